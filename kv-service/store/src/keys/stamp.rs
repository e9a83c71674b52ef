//! When a revision was written, and by whom. Every version has a copy of its revision's stamp, so a key keeps it for as
//! long as the version lives, whatever happens to the history or to the user.

use kv_client::{Stamp as OwnedStamp, Trigger};
use triomphe::Arc;
use xxhash_rust::xxh3::{xxh3_64, xxh3_128_with_seed};

/// The bytes of a time in milliseconds, which are enough until the year 10889.
const TIME_BYTES: usize = 6;

/// The name of a user. Its versions share one allocation, which is freed with the last of them.
#[derive(Clone, Debug)]
pub(crate) struct Author(Arc<Name>);

#[derive(Debug)]
struct Name {
    text: Box<str>,
    hash: u64,
}

impl Author {
    pub(crate) fn new(name: &str) -> Self {
        Self(Arc::new(Name { text: name.into(), hash: xxh3_64(name.as_bytes()) }))
    }

    pub(crate) fn name(&self) -> &str {
        &self.0.text
    }
}

/// The compact form of a [`kv_client::Stamp`].
#[derive(Clone, Debug)]
pub(crate) struct Stamp {
    pub(crate) author: Option<Author>,
    /// Milliseconds since 1970, little-endian, or 0 if the time is unknown.
    time: [u8; TIME_BYTES],
    pub(crate) trigger: Trigger,
}

const _: () = assert!(size_of::<Stamp>() == 16);

impl Default for Stamp {
    fn default() -> Self {
        Self::UNKNOWN
    }
}

impl Stamp {
    pub(crate) const UNKNOWN: Self = Self { author: None, time: [0; _], trigger: Trigger::Unknown };

    pub(crate) fn new(author: Option<Author>, time_ms: Option<u64>, trigger: Trigger) -> Self {
        let time = match time_ms.map(u64::to_le_bytes) {
            Some([time @ .., 0, 0]) => time,
            _ => [0; _],
        };
        Self { author, time, trigger }
    }

    pub(crate) fn time_ms(&self) -> Option<u64> {
        let mut bytes = [0; 8];
        bytes[..TIME_BYTES].copy_from_slice(&self.time);
        Some(u64::from_le_bytes(bytes)).filter(|time| *time > 0)
    }

    pub(crate) fn is_known(&self) -> bool {
        self.trigger != Trigger::Unknown
    }

    /// Encodes the time and the trigger.
    pub(crate) fn encode(&self) -> [u8; TIME_BYTES + 1] {
        let mut bytes = [self.trigger as u8; _];
        bytes[..TIME_BYTES].copy_from_slice(&self.time);
        bytes
    }

    pub(crate) fn decode(author: Option<Author>, bytes: &[u8]) -> Option<Self> {
        let [time @ .., trigger] = <[u8; TIME_BYTES + 1]>::try_from(bytes).ok()?;
        let triggers = [Trigger::Unknown, Trigger::Write, Trigger::Revoke, Trigger::Expire];
        Some(Self { author, time, trigger: *triggers.get(usize::from(trigger))? })
    }

    /// The contribution of one version at `revision` to the state hash. It is 0 for an unknown stamp, which leaves the
    /// hashes of earlier formats as they are.
    pub(super) fn hash(&self, revision: u64) -> u128 {
        if !self.is_known() {
            return 0;
        }
        let mut bytes = [0; 8 + TIME_BYTES + 1];
        bytes[..8].copy_from_slice(&revision.to_le_bytes());
        bytes[8..].copy_from_slice(&self.encode());
        xxh3_128_with_seed(&bytes, self.author.as_ref().map_or(0, |author| author.0.hash))
    }

    pub(crate) fn expand(&self) -> OwnedStamp {
        let mut stamp = OwnedStamp::default();
        stamp.time_ms = self.time_ms();
        stamp.user = self.author.as_ref().map(|author| author.name().to_owned());
        stamp.trigger = self.trigger;
        stamp
    }
}
