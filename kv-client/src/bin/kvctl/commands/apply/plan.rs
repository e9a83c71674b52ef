//! Compares files with keys, and builds the transaction that removes the difference.

use std::fmt;
use std::str::FromStr;

use anyhow::{Result, ensure};
use kv_client::command::{
    Comparison, KeyRange, Keys, MAX_COMMAND_BYTES, MAX_VALUE_BYTES, Operation, Relation, Target, Transaction,
    prefix_end,
};
use ring::digest;

use super::directory::Directory;
use super::stored::Stored;
use crate::exit::Kind;
use crate::format;

/// A key whose value differs from its file. `None` stands for a missing key or file.
pub(super) struct Change<'a> {
    pub(super) key: &'a [u8],
    pub(super) stored: Option<&'a [u8]>,
    pub(super) file: Option<&'a [u8]>,
}

pub(super) struct Plan<'a> {
    pub(super) prefix: &'a [u8],
    pub(super) stored: &'a Stored,
    /// Sorted by key.
    pub(super) changes: Vec<Change<'a>>,
    pub(super) unchanged: usize,
}

impl<'a> Plan<'a> {
    pub(super) fn new(prefix: &'a [u8], directory: &'a Directory, stored: &'a Stored) -> Self {
        let mut changes = Vec::new();
        for (key, file) in &directory.files {
            let value = stored.keys.get(&key[..]).map(|record| &record.value[..]);
            if value != Some(file) {
                changes.push(Change { key, stored: value, file: Some(file) });
            }
        }
        let unchanged = directory.files.len() - changes.len();
        for (key, record) in &stored.keys {
            if !directory.files.contains_key(&key[..]) {
                changes.push(Change { key, stored: Some(&record.value), file: None });
            }
        }
        changes.sort_unstable_by_key(|change| change.key);
        Self { prefix, stored, changes, unchanged }
    }

    /// Refuses to overwrite a leased key, which would take a lock from its holder.
    pub(super) fn check_leases(&self, current: &Stored) -> Result<()> {
        match self.changes.iter().find(|change| current.leased.contains(change.key)) {
            Some(change) => Err(Kind::ConditionFailed.error(format!(
                "the key \"{}\" has a file, but belongs to a lease, so nothing was changed: remove the file, or wait \
                 until the lease ends",
                format::text(change.key)
            ))),
            None => Ok(()),
        }
    }

    /// Checks the limits that every node accepts, so that a dry run needs no permission to write.
    pub(super) fn check_size(&self) -> Result<()> {
        let sizes = self.changes.iter().map(|change| (change.file.map_or(0, <[u8]>::len), change.key));
        let (largest, key) = sizes.max().unwrap_or_default();
        let key = format::text(key);
        ensure!(
            largest <= MAX_VALUE_BYTES,
            "the file for \"{key}\" has {largest} bytes (expected at most {MAX_VALUE_BYTES}), so nothing was changed: \
             split or remove it"
        );
        let guards = Guards::new(self.prefix, self.stored);
        let mut encoded = Vec::new();
        let is_valid = self.transaction(&guards).encode_wide(&mut encoded).is_ok();
        ensure!(
            is_valid && encoded.len() <= MAX_COMMAND_BYTES,
            "{} changes and the checks of {} existing keys do not fit into one transaction of {MAX_COMMAND_BYTES} \
             bytes, so nothing was changed: apply fewer changes at a time, or each subdirectory with its own prefix. \
             The largest change is \"{key}\", with {largest} bytes",
            self.changes.len(),
            self.stored.keys.len()
        );
        Ok(())
    }

    /// The transaction fails if a key without a lease has been changed, deleted or created since it was read.
    pub(super) fn transaction<'t>(&'t self, guards: &'t Guards) -> Transaction<'t> {
        let mut transaction = Transaction::default();
        for (key, revision) in self.stored.revisions() {
            transaction.compare.push(Comparison::equal(key, Target::ModRevision(revision)));
        }
        let target = Target::ModRevision(self.stored.revision() + 1);
        for (start, end) in &guards.0 {
            let keys = Keys::Range(KeyRange { start, end });
            transaction.compare.push(Comparison { keys, relation: Relation::Less, target });
        }
        for Change { key, file, .. } in &self.changes {
            transaction.then.push(file.map_or(Operation::delete(key), |value| Operation::put(key, value)));
        }
        transaction
    }

    pub(super) fn id(&self) -> PlanId {
        let mut hash = digest::Context::new(&digest::SHA256);
        let mut add = |key: &[u8], number: u64, value: &[u8]| {
            for part in [&(key.len() as u64).to_le_bytes()[..], key, &number.to_le_bytes(), value] {
                hash.update(part);
            }
        };
        add(self.prefix, self.stored.keys.len() as u64, &[]);
        for (key, revision) in self.stored.revisions() {
            add(key, revision, &[]);
        }
        for Change { key, file, .. } in &self.changes {
            add(key, file.map_or(u64::MAX, |value| value.len() as u64), file.unwrap_or_default());
        }
        let start = *hash.finish().as_ref().first_chunk().expect("SHA-256 has more than 8 bytes");
        PlanId { revision: self.stored.revision(), hash: u64::from_be_bytes(start) }
    }
}

/// The ranges in which no key may be created: the prefix without its leased keys, whose holders may write or delete them
/// at any time. A comparison cannot exempt a *new* leased key, so the caller must then try again with new ranges.
pub(super) struct Guards(Vec<(Vec<u8>, Vec<u8>)>);

impl Guards {
    pub(super) fn new(prefix: &[u8], stored: &Stored) -> Self {
        let mut ranges = Vec::new();
        let mut start = prefix.to_vec();
        for key in &stored.leased {
            ranges.push((start, key.to_vec()));
            start = [&key[..], &[0]].concat();
        }
        ranges.push((start, prefix_end(prefix)));
        ranges.retain(|(start, end)| start < end);
        Self(ranges)
    }
}

/// Identifies the keys that a dry run has read, and the changes that it has shown. Unlike a revision alone, the hash also
/// covers the files, and reveals a deleted key after the history has been compacted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct PlanId {
    /// Lets an error name a key that was written after the dry run.
    pub(super) revision: u64,
    hash: u64,
}

impl fmt::Display for PlanId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{:016x}", self.revision, self.hash)
    }
}

impl FromStr for PlanId {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parse = || {
            let (revision, hash) = text.trim().split_once('-')?;
            Some(Self { revision: revision.parse().ok()?, hash: u64::from_str_radix(hash, 16).ok()? })
        };
        parse().ok_or("expected the ID that a dry run has printed, such as 42-9f3c51a07be2d648")
    }
}
