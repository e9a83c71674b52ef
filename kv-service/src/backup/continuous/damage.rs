//! Remembers the corrupt and unreadable objects that the leader has found, and names them in a warning.
//!
//! An object can stay unreadable while the target works, for example after a lifecycle rule has archived it. Its error
//! must not end a maintenance pass, or no full backup would ever replace it. Mistaking a short fault for such an object
//! costs one full backup, and a warning that ends when the object is read again.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::time::Duration;

use tokio::time::Instant;

use super::catalog::Catalog;
use super::entries::is_unusable;
use super::names::Object;
use super::target::Target;

/// The pause before an unreadable object is tried again doubles up to this, because each attempt may download it.
const MAX_RETRY_PAUSE: Duration = Duration::from_hours(1);

#[derive(Debug)]
struct Damage {
    object: Object,
    error: io::Error,
    found_at: Instant,
    tried_at: Instant,
}

impl Damage {
    fn is_corrupt(&self) -> bool {
        matches!(self.error.kind(), ErrorKind::InvalidData | ErrorKind::Unsupported)
    }
}

/// The damaged objects, by key.
#[derive(Debug, Default)]
pub(super) struct Damages(BTreeMap<String, Damage>);

impl Damages {
    /// Runs `read`. Returns `None` if the object is damaged or gone, and an error only if the target is unavailable.
    pub(super) fn read<T>(
        &mut self,
        target: &dyn Target,
        object: &Object,
        read: impl Fn() -> io::Result<T>,
    ) -> io::Result<Option<T>> {
        if self.contains(object) {
            return Ok(None);
        }
        let result = match read() {
            // A deposed leader has deleted it since the listing. Any gap that this leaves shows in the next listing.
            Err(error) if error.kind() == ErrorKind::NotFound && !target.exists(&object.key)? => {
                return Ok(None);
            }
            Err(error) if !is_unusable(&error) => {
                target.check_available()?;
                read()
            }
            result => result,
        };
        Ok(result.map_err(|error| self.insert(object, error)).ok())
    }

    fn insert(&mut self, object: &Object, error: io::Error) {
        tracing::error!("cannot use the backup object {}", object.name_in(&error));
        let now = Instant::now();
        self.0.insert(
            object.key.clone(),
            Damage { object: object.clone(), error, found_at: now, tried_at: now },
        );
    }

    pub(super) fn contains(&self, object: &Object) -> bool {
        self.0.contains_key(&object.key)
    }

    pub(super) fn remove(&mut self, object: &Object) {
        self.0.remove(&object.key);
    }

    /// Forgets the objects that were deleted, and the unreadable ones that `read` can read again.
    pub(super) fn refresh(&mut self, catalog: &Catalog, read: impl Fn(&Object) -> io::Result<()>) {
        if self.0.is_empty() {
            return;
        }
        let listed: BTreeMap<_, _> = catalog.objects().map(|object| (&object.key, object)).collect();
        self.0.retain(|key, damage| {
            // The earlier listing may have lacked the size of an unreadable object.
            let Some(object) = listed.get(key) else { return false };
            let pause = MAX_RETRY_PAUSE.min(damage.tried_at - damage.found_at);
            if damage.is_corrupt() || damage.tried_at.elapsed() < pause {
                return true;
            }
            let Err(error) = read(object) else { return false };
            damage.error = error;
            damage.tried_at = Instant::now();
            true
        });
    }

    /// The text continues a sentence that starts with "the backup to TARGET".
    pub(super) fn warning(&self) -> Option<String> {
        let (_, damage) = self.0.last_key_value()?;
        let kind = if damage.is_corrupt() { "corrupt" } else { "unreadable" };
        let others = match self.0.len() - 1 {
            0 => String::new(),
            count => format!(" (the log names {count} more)"),
        };
        Some(format!("has the {kind} object {}{others}. {ADVICE}", damage.object.name_in(&damage.error)))
    }
}

pub(super) const ADVICE: &str = "The leader keeps the latest state restorable, if necessary with a new full backup, but \
    earlier revisions may be lost: check the target's storage and lifecycle rules, and run kvd snapshot verify";
