//! Exports and imports key versions in revision order. Used for etcd-format backups, for undo, and to find large deletions
//! when sizing the history.

use std::borrow::Cow;
use std::io::{self, Write};
use std::mem;
use std::time::Duration;

use kv_client::command::KeyValue;

use super::keys::{Keys, Version, prefetch};
use super::snapshot::{self, Records, Restorer};
use super::stamp_records::StampWriter;
use super::{KEY_OVERHEAD_BYTES, Keep, Loaded, RestoreError, Store};

/// The lowest cluster version at which a node sends backups in etcd's format. Older binaries would mistake such a file for
/// etcd's own snapshot, and restore it without sessions or a revision bump.
const ETCD_FORMAT_MIN_VERSION: u32 = 4;

/// A version of a key.
#[derive(Clone, Copy)]
pub enum Record<'a> {
    Put(KeyValue<'a>),
    Delete { revision: u64, key: &'a [u8] },
}

impl<'a> Record<'a> {
    pub(super) fn from_version(version: &'a Version) -> Self {
        match version.is_tombstone() {
            true => Self::Delete { revision: version.revision(), key: version.key() },
            false => Self::Put(version.pair()),
        }
    }

    pub const fn key(self) -> &'a [u8] {
        match self {
            Self::Put(pair) => pair.key,
            Self::Delete { key, .. } => key,
        }
    }

    pub const fn revision(self) -> u64 {
        match self {
            Self::Put(pair) => pair.meta.mod_revision,
            Self::Delete { revision, .. } => revision,
        }
    }
}

/// A read-only copy of the store, prepared for export.
pub struct Export {
    store: Store,
    base: Vec<Version>,
}

impl Export {
    pub fn new(store: &Store) -> Self {
        Self { base: base_versions(&store.state.keys), store: store.clone() }
    }

    pub const fn store(&self) -> &Store {
        &self.store
    }

    /// Visits the versions that were current at the start of the history, then every later change, in revision order.
    pub fn visit(&self, mut visit: impl FnMut(Record<'_>) -> io::Result<()>) -> io::Result<()> {
        prefetch::in_groups(self.versions(), |group| {
            prefetch::metadata(group.iter().copied());
            prefetch::values(group.iter().copied());
            group.iter().try_for_each(|version| visit(Record::from_version(version)))
        })
    }

    fn versions(&self) -> impl Iterator<Item = &Version> {
        self.base.iter().chain(self.store.state.keys.history().map(|change| &change.new))
    }

    /// Writes a snapshot that omits the records produced by [`visit`](Self::visit). In their place, a format with stamps
    /// has one stamp for each of their revisions.
    pub fn write_without_keys(&self, out: &mut impl Write) -> io::Result<()> {
        let keys = &self.store.state.keys;
        let changes = keys.count_changes_after(keys.history_start());
        snapshot::write(&self.store.state, out, |out| {
            let mut stamps = StampWriter::default();
            let mut revision = 0;
            for version in self.versions().take_while(|_| keys.has_stamps) {
                if mem::replace(&mut revision, version.revision()) != revision {
                    stamps.write(out, version.stamp())?;
                }
            }
            Ok((self.base.len() as u64, changes as u64))
        })
    }

    /// Records the duration of the export in the metrics.
    pub fn record_save(&self, time: Duration) {
        self.store.state.activity.saves.record(time);
    }
}

/// Returns the versions that were current at the start of the history, sorted by revision. Uses 8 bytes per key.
fn base_versions(keys: &Keys) -> Vec<Version> {
    let start = keys.history_start();
    let mut base = Vec::with_capacity(keys.len() as usize + keys.count_changes_after(start));
    base.extend(keys.current().filter(|version| version.revision() <= start).cloned());
    base.extend(keys.history().filter_map(|change| keys.saved_base(change)).map(Cow::into_owned));
    base.sort_unstable_by_key(Version::revision);
    base
}

/// Rebuilds a store from an [`Export`]'s key records and its keyless snapshot.
pub struct Import<'a> {
    restored: Restorer,
    remaining_records: Records<'a>,
    /// The revision of the last record.
    revision: u64,
}

impl<'a> Import<'a> {
    /// `without_keys` must supply the output of [`Export::write_without_keys`].
    pub fn new(without_keys: &'a mut dyn io::Read, keep: Keep) -> Result<Self, RestoreError> {
        let mut remaining_records = Records::new(without_keys);
        Ok(Self {
            restored: Restorer::new(&remaining_records.next()?, keep)?,
            remaining_records,
            revision: 0,
        })
    }

    /// Adds the next record. Returns `None` if it is inconsistent with the history so far.
    pub fn add(&mut self, record: Record<'_>) -> Option<()> {
        if mem::replace(&mut self.revision, record.revision()) != record.revision() {
            self.restored.read_next_stamp(&mut self.remaining_records).ok()?;
        }
        match record {
            Record::Put(pair) => self.restored.add_version(pair),
            Record::Delete { revision, key } => self.restored.add_deletion(revision, key),
        }
    }

    pub fn finish(self) -> Result<Loaded, RestoreError> {
        self.restored.finish(self.remaining_records)
    }
}

impl Store {
    /// The changes in the newest revision, if they are still in the history.
    pub fn newest_changes(&self) -> impl Iterator<Item = Record<'_>> {
        let keys = &self.state.keys;
        keys.changes_in_write_order(keys.revision().max(keys.history_start() + 1), 0)
            .map(|change| Record::from_version(&change.new))
    }

    /// The largest peak-to-trough drop in the size of the live data within the history. Like the storage quota, it
    /// counts keys, values and a fixed overhead per key.
    pub fn largest_size_drop(&self) -> u64 {
        let size = |version: &Version| match version.is_tombstone() {
            true => 0,
            false => (version.key().len() + version.value().len()) as u64 + KEY_OVERHEAD_BYTES,
        };
        let mut below_peak = 0_u64;
        let mut largest = 0;
        for change in self.state.keys.history().filter(|change| !change.is_repeated) {
            below_peak = (below_peak + change.old.as_ref().map_or(0, size)).saturating_sub(size(&change.new));
            largest = largest.max(below_peak);
        }
        largest
    }

    /// Whether both stores have the same users, roles and leases.
    pub fn has_same_users_and_leases(&self, other: &Self) -> bool {
        let identity = |lease: super::Lease| (lease.id, lease.granted);
        self.state.access_sum.get() == other.state.access_sum.get()
            && self.leases().map(identity).eq(other.leases().map(identity))
    }

    /// Reads the cluster time from the first bytes of a snapshot.
    pub fn cluster_time_of_snapshot(mut head: &[u8]) -> Option<u64> {
        let restored = Restorer::new(&Records::new(&mut head).next().ok()?, Keep::Summary).ok()?;
        Some(restored.cluster_time())
    }

    /// Whether every member can restore an etcd-format backup without losing information.
    pub const fn allows_etcd_format(&self) -> bool {
        self.state.cluster_version >= ETCD_FORMAT_MIN_VERSION
    }
}
