//! Rereads the objects that a restore of the latest state needs, so that corruption is found before a disaster.

use std::io;
use std::time::Duration;

use super::catalog::Chain;
use super::entries;
use super::target::Target;

/// The pause after a scrub of a small backup.
pub(super) const MIN_PAUSE: Duration = Duration::from_secs(20);

/// A bucket charges for requests and for downloads, so scrubs average at most one object and this many bytes per second.
const BYTES_PER_SECOND: u64 = 64 << 10;

pub(super) struct Corruption {
    key: String,
    error: io::Error,
}

impl Corruption {
    pub(super) fn is_part_of(&self, chain: &Chain) -> bool {
        chain.objects.iter().any(|object| object.key == self.key)
    }

    pub(super) fn warning(&self) -> String {
        format!(
            "has the corrupt object {} ({}). The leader repairs the backup with a new full backup, but the revisions in \
             between cannot be restored: check the target's storage, and run kvd snapshot verify",
            self.key, self.error
        )
    }
}

/// Finds the first unusable object among those that follow the chain's latest full backup.
pub(super) fn find_corruption(target: &dyn Target, chain: &Chain) -> io::Result<Option<Corruption>> {
    let Some(full) = chain.full_backups().next_back() else { return Ok(None) };
    for object in chain.entries_between(full.end.index + 1, u64::MAX) {
        match entries::download(target, object) {
            Err(error) if entries::is_unusable(&error) => {
                return Ok(Some(Corruption { key: object.key.clone(), error }));
            }
            downloaded => drop(downloaded?),
        }
    }
    Ok(None)
}

/// How long to wait after a scrub of this chain.
pub(super) fn pause(chain: &Chain) -> Duration {
    let start = chain.full_backups().next_back().map_or(0, |full| full.end.index);
    let bytes: u64 =
        chain.objects.iter().filter(|object| object.end.index >= start).map(|object| object.bytes).sum();
    MIN_PAUSE.max(Duration::from_secs((bytes / BYTES_PER_SECOND).max(chain.objects.len() as u64)))
}
