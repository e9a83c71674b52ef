//! Reads the time and the user of revisions, and finds the revision of a time.

use std::collections::BTreeMap;

use kv_client::command::{ChangeRecords, KeyValues};
use kv_client::{Stamp, TimeError};

use super::{Feed, Store};

/// Stamps by revision.
pub type Stamps = BTreeMap<u64, Stamp>;

impl Store {
    /// Whether any revision has had a stamp.
    pub const fn has_stamps(&self) -> bool {
        self.state.keys.has_stamps
    }

    /// The stamps of these keys at a readable revision, or at the newest one if `revision` is 0.
    pub fn stamps_of_keys<'a>(&self, keys: impl IntoIterator<Item = &'a [u8]>, revision: u64) -> Stamps {
        let mut stamps = Stamps::new();
        for version in keys.into_iter().filter_map(|key| self.state.keys.get_at(key, revision)) {
            stamps.entry(version.revision()).or_insert_with(|| version.stamp().expand());
        }
        stamps
    }

    /// Like [`stamps_of_keys`](Self::stamps_of_keys), for the records of a page.
    pub fn stamps_of_page(&self, records: &[u8], revision: u64) -> Stamps {
        self.stamps_of_keys(KeyValues::new(records).flatten().map(|pair| pair.key), revision)
    }

    /// Returns the revision that was current at `time_ms`. `now_ms` is this node's clock, if it trusts that.
    pub fn revision_at(&self, time_ms: u64, now_ms: Option<u64>) -> Result<u64, TimeError> {
        self.state.keys.revision_at(time_ms, now_ms)
    }
}

impl Feed {
    /// The stamps of the change records that this feed has returned.
    pub fn stamps_of_changes(&self, records: &[u8]) -> Stamps {
        let revisions = ChangeRecords::new(records).flatten().map(|change| change.new.meta.mod_revision);
        revisions.filter_map(|revision| Some((revision, self.keys.stamp_of(revision)?.expand()))).collect()
    }
}
