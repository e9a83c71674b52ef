//! Rereads the objects that a restore of the latest state needs, so that damage is found before a disaster.
//!
//! A bucket charges for requests and downloads. A scrub therefore reads only the entries that are new since the last one,
//! and starts over from the full backup once a day.

use std::io;
use std::time::Duration;

use tokio::time::Instant;

use super::catalog::{Catalog, Chain};
use super::damage::ADVICE;
use super::entries;
use super::full::IntegrityCache;
use super::target::Target;

const REREAD_INTERVAL: Duration = Duration::from_hours(24);

pub(super) const MIN_PAUSE: Duration = Duration::from_secs(20);

/// Scrubs of new entries average at most this many bytes, and one listed object, per second.
const BYTES_PER_SECOND: u64 = 64 << 10;

#[derive(Clone, Copy, Debug)]
pub(super) struct Scrub {
    /// The last log index that was found intact.
    through: u64,
    /// When the entries after `through` may be read.
    continue_at: Instant,
    start_over_at: Instant,
}

impl Scrub {
    pub(super) fn new() -> Self {
        let now = Instant::now();
        Self { through: 0, continue_at: now, start_over_at: now + REREAD_INTERVAL }
    }

    /// Whether there is something new to read in a chain that ends at `last_index`.
    pub(super) fn is_due(&self, last_index: u64) -> bool {
        self.through < last_index && self.continue_at <= Instant::now()
    }

    /// Returns whether the entries after the latest full backup are usable, as far as is known. If not, the scrub stays
    /// due until a new full backup has made them unnecessary.
    pub(super) fn run(
        &mut self,
        target: &dyn Target,
        integrity: &mut IntegrityCache,
        chain: &Chain,
    ) -> io::Result<bool> {
        if self.start_over_at <= Instant::now() {
            *self = Self::new();
            // The rest of the pass then rereads the full backup.
            integrity.forget_newest();
        }
        if !self.is_due(chain.end().index) {
            return Ok(true);
        }
        let start = chain.full_backups().next_back().map_or(chain.end().index, |full| full.end.index);
        let mut bytes = 0;
        for object in chain.entries_between(self.through.max(start) + 1, u64::MAX) {
            if integrity.damages.read(target, object, || entries::download(target, object))?.is_none() {
                return Ok(false);
            }
            self.through = object.end.index;
            bytes += object.bytes;
        }
        let pause = Duration::from_secs((bytes / BYTES_PER_SECOND).max(chain.objects.len() as u64));
        self.through = chain.end().index;
        self.continue_at = Instant::now() + MIN_PAUSE.max(pause);
        Ok(true)
    }
}

/// Describes the latest entries that are missing after one of the chain's full backups. `uploaded` is the index that the
/// leader had reached before the listing, which may skip newer objects.
pub(super) fn describe_gap(catalog: &Catalog, chain: &Chain, uploaded: u64) -> Option<String> {
    let mut until = uploaded.min(chain.end().index);
    for full in chain.full_backups().rev() {
        let reached = chain.last_contiguous_index(full.end.index);
        // Retention keeps what this chain shares with another one, but deletes the expired objects after the fork.
        let forks_here =
            |other: &Chain| other.path != chain.path && chain.last_shared_index(other) == Some(reached);
        if reached < until && !catalog.leaf_chains().iter().any(forks_here) {
            return Some(format!(
                "has lost the object with log entry {} in {}. {ADVICE}",
                reached + 1,
                chain.path
            ));
        }
        until = until.min(full.end.index);
    }
    None
}
