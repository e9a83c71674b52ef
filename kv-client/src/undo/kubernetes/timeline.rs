//! Finds the revisions at which a Kubernetes namespace was active.
//!
//! A deletion begins with a write that sets the Namespace's `deletionTimestamp`. The namespace controller then deletes
//! the objects, reports its progress in further writes, and finally removes the key.
//!
//! An encrypted Namespace cannot be parsed, so its phase is inferred from the default ServiceAccount. Every active
//! namespace has that account, and the controller deletes it before its first progress report.

use std::collections::BTreeSet;

use super::{Metadata, Namespace};
use crate::undo::Lifetime;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    Active,
    Terminating,
    Encrypted,
    Absent,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Event {
    Namespace(Phase),
    Account { exists: bool },
}

/// The changes of a namespace's [`timeline_keys`](Namespace::timeline_keys).
#[derive(Debug)]
#[non_exhaustive]
pub struct Timeline {
    keys: [Vec<u8>; 2],
    events: BTreeSet<(u64, Event)>,
}

impl Timeline {
    /// Creates an empty timeline.
    #[must_use]
    pub fn new(namespace: &Namespace) -> Self {
        Self { keys: namespace.timeline_keys(), events: BTreeSet::new() }
    }

    /// Records the `state` of a key at a revision: its value and version, or `None` if the key does not exist. Calls
    /// may be repeated and may come in any order. Keys other than the two timeline keys are ignored.
    pub fn record(&mut self, key: &[u8], revision: u64, state: Option<(&[u8], u64)>) {
        let [namespace, account] = &self.keys;
        if key == namespace {
            let phase = state.map_or(Phase::Absent, |(value, version)| phase_of(value, version));
            self.events.insert((revision, Event::Namespace(phase)));
        } else if key == account {
            self.events.insert((revision, Event::Account { exists: state.is_some() }));
        }
    }

    /// Returns the periods in which the namespace was active, oldest first.
    #[must_use]
    pub fn lifetimes(&self) -> Vec<Lifetime> {
        let mut lifetimes = Vec::new();
        let mut active_since = None;
        for (revision, is_active) in self.versions() {
            if is_active {
                active_since.get_or_insert(revision);
            } else if let Some(from) = active_since.take() {
                lifetimes.push(Lifetime { from, through: Some(revision - 1) });
            }
        }
        lifetimes.extend(active_since.map(|from| Lifetime { from, through: None }));
        lifetimes
    }

    /// Returns the revision of each change of the Namespace, and whether the namespace was active afterwards.
    fn versions(&self) -> Vec<(u64, bool)> {
        let mut versions = Vec::new();
        let mut has_account = false;
        // An encrypted version counts as active if the ServiceAccount still exists when the version is overwritten.
        let mut encrypted_revision = None;
        for &(revision, event) in &self.events {
            match event {
                Event::Account { exists } => has_account = exists,
                Event::Namespace(phase) => {
                    versions.extend(encrypted_revision.take().map(|written_at| (written_at, has_account)));
                    match phase {
                        Phase::Encrypted => encrypted_revision = Some(revision),
                        _ => versions.push((revision, phase == Phase::Active)),
                    }
                }
            }
        }
        versions.extend(encrypted_revision.map(|written_at| (written_at, has_account)));
        versions
    }
}

fn phase_of(value: &[u8], version: u64) -> Phase {
    match Metadata::of(value) {
        Some(metadata) if metadata.is_terminating() => Phase::Terminating,
        // Version 1 is the creation, so it is active even if it is encrypted.
        None if version > 1 => Phase::Encrypted,
        _ => Phase::Active,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each character of `changes` is one revision, starting at 1. `a`, `t` and `d` make the Namespace active,
    /// terminating and deleted. `c` and `u` create and update an encrypted Namespace. `+` and `-` create and delete the
    /// default ServiceAccount.
    fn lifetimes(changes: &str) -> Vec<(u64, Option<u64>)> {
        let namespace = Namespace::new(b"/", "shop");
        let [key, account] = namespace.timeline_keys();
        let mut timeline = Timeline::new(&namespace);
        for (index, change) in changes.bytes().enumerate().rev() {
            let state: Option<(&[u8], u64)> = match change {
                b'a' => Some((br#"{"metadata":{}}"#, 2)),
                b't' => Some((br#"{"metadata":{"deletionTimestamp":"t"}}"#, 2)),
                b'c' | b'+' => Some((b"k8s:enc:", 1)),
                b'u' => Some((b"k8s:enc:", 2)),
                _ => None,
            };
            timeline.record(if b"+-".contains(&change) { &account } else { &key }, index as u64 + 1, state);
        }
        timeline.lifetimes().iter().map(|lifetime| (lifetime.from, lifetime.through)).collect()
    }

    #[test]
    fn a_lifetime_ends_before_the_write_that_begins_the_deletion() {
        for changes in ["a+at-td", "a+at", "a+ad", "c+uu-ud", "c+uu-", "u+uu-uud"] {
            assert_eq!(lifetimes(changes), [(1, Some(3))], "{changes}");
        }
        assert_eq!(lifetimes("c+u-+u-d"), [(1, Some(5))]);
        assert_eq!(lifetimes("atdtdatda"), [(1, Some(1)), (6, Some(6)), (9, None)]);
    }

    #[test]
    fn a_history_that_starts_inside_the_deletion_has_no_lifetime() {
        for changes in ["", "d", "ttd", "+u-ud", "uud"] {
            assert_eq!(lifetimes(changes), [], "{changes}");
        }
    }
}
