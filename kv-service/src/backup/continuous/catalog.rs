//! Groups the objects in a backup target into *chains*. A chain is a sequence of directories that successive leaders
//! wrote for the same log. Each directory names its parent, and *inherits* the parent's objects up to a given log
//! index. Object names alone are enough to plan a restore or a deletion.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use raft_core::block::EntryKind;

use super::entries::{self, Fingerprints};
use super::names::{DIVERGED, Directory, Object, Parent, VANISHED};
use super::target::Target;
use crate::store::journal::HistoryPoint;
use crate::store::wall_clock::TOLERANCE_MS;

/// The objects of a target, or of one cluster in it.
#[derive(Debug, Default)]
pub(super) struct Catalog {
    /// The non-empty directories, keyed by path.
    directories: BTreeMap<String, (Directory, Vec<Arc<Object>>)>,
    /// The paths of the directories with the flag [`DIVERGED`].
    pub(super) flagged: BTreeSet<String>,
    /// Whether the listed directory has the flag [`VANISHED`].
    pub(super) has_vanished_flag: bool,
}

/// The objects in a directory and its ancestors, which all belong to the same log.
#[derive(Clone, Debug)]
pub(super) struct Chain {
    /// The path of the last directory.
    pub(super) path: String,
    pub(super) directory: Directory,
    /// Sorted by last log index. Never empty.
    pub(super) objects: Vec<Arc<Object>>,
    /// Whether one of its directories has the flag [`DIVERGED`].
    pub(super) is_flagged: bool,
}

impl Catalog {
    /// Lists the objects below a directory of the target.
    pub(super) fn list(target: &dyn Target, directory: &str) -> io::Result<Self> {
        let listing = target.list(directory, "")?;
        let flags =
            listing.iter().filter_map(|(key, _)| key.rsplit_once('/')).filter(|(_, name)| *name == DIVERGED);
        let flagged = flags.map(|(directory, _)| directory.to_owned()).collect();
        Ok(Self {
            flagged,
            has_vanished_flag: listing
                .iter()
                .any(|(key, _)| key.rsplit_once('/') == Some((directory, VANISHED))),
            ..Self::from_objects(listing.iter().filter_map(|(key, bytes)| Object::parse(key, *bytes)))
        })
    }

    pub(super) fn from_objects(objects: impl Iterator<Item = Object>) -> Self {
        let mut directories = BTreeMap::<_, (_, Vec<_>)>::new();
        for object in objects {
            let path = object.directory();
            let directory =
                directories.entry(path.to_owned()).or_insert_with(|| (Directory::parse(path), Vec::new()));
            directory.1.push(Arc::new(object));
        }
        Self { directories, ..Self::default() }
    }

    pub(super) fn objects(&self) -> impl Iterator<Item = &Arc<Object>> + Clone {
        self.directories.values().flat_map(|(_, objects)| objects)
    }

    /// The directories of a cluster, in the order of their creation.
    pub(super) fn directories<'a>(
        &'a self,
        cluster: &'a str,
    ) -> impl DoubleEndedIterator<Item = &'a Directory> {
        self.directories
            .values()
            .map(|(directory, _)| directory)
            .filter(move |directory| directory.cluster == cluster)
    }

    /// The chain that ends with this directory.
    pub(super) fn chain(&self, path: &str) -> Option<Chain> {
        let (last, objects) = self.directories.get(path)?;
        let mut chain = Chain {
            path: path.to_owned(),
            directory: last.clone(),
            objects: objects.clone(),
            is_flagged: self.flagged.contains(path),
        };
        let mut child = last;
        // The bound guards against a cycle of parent links.
        for _ in 0..self.directories.len() {
            let Some(parent) = &child.parent else { break };
            let is_parent = |(directory, _): &&(Directory, _)| {
                directory.id == parent.id && directory.cluster == last.cluster
            };
            let Some((directory, objects)) = self.directories.values().find(is_parent) else { break };
            chain.objects.extend(objects.iter().filter(|object| is_inherited(object, parent)).cloned());
            chain.is_flagged |= self.flagged.contains(objects[0].directory());
            child = directory;
        }
        chain.sort();
        Some(chain)
    }

    /// Returns the chain that ends at each directory, except where a child inherits all of the directory's objects. The
    /// chains are sorted by end position. A late upload by a deposed leader shows up as an extra chain, which
    /// [`merged`](Self::merged) eliminates.
    pub(super) fn leaf_chains(&self) -> Vec<Chain> {
        let mut children = BTreeMap::<_, Vec<&Parent>>::new();
        for (directory, _) in self.directories.values() {
            if let Some(parent) = &directory.parent {
                children.entry((&directory.cluster, &parent.id)).or_default().push(parent);
            }
        }
        let mut leaf_chains = Vec::new();
        for (path, (directory, objects)) in &self.directories {
            let inherits_all = |parent: &&Parent| objects.iter().all(|object| is_inherited(object, parent));
            if !children
                .get(&(&directory.cluster, &directory.id))
                .is_some_and(|all| all.iter().any(inherits_all))
            {
                leaf_chains.extend(self.chain(path));
            }
        }
        leaf_chains.sort_by_key(Chain::end);
        leaf_chains
    }

    /// Like `leaf_chains`, but if one chain is a prefix of another, merges the two. Chains stay separate if an
    /// unreadable object prevents the comparison, so that the object stops no restore that does not need it.
    pub(super) fn merged(&self, target: &dyn Target) -> io::Result<Vec<Chain>> {
        let mut merged: Vec<Chain> = Vec::new();
        'ends: for leaf in self.leaf_chains().into_iter().rev() {
            for longer in &mut merged {
                if longer.extends(&leaf, target).or_else(|_| target.check_available().map(|()| false))? {
                    longer.objects.extend(leaf.objects);
                    longer.sort();
                    continue 'ends;
                }
            }
            merged.push(leaf);
        }
        merged.reverse();
        Ok(merged)
    }
}

fn is_inherited(object: &Object, parent: &Parent) -> bool {
    let is_later_mark =
        object.is_mark() && object.end.index == parent.index && object.end.time_ms > parent.time_ms;
    object.end.index <= parent.index && !is_later_mark
}

impl Chain {
    fn sort(&mut self) {
        let sort_key = |object: &Object| {
            (object.end.index, object.has_reliable_time(), object.is_mark(), object.end.time_ms, object.kind)
        };
        self.objects.sort_by(|a, b| sort_key(a).cmp(&sort_key(b)).then_with(|| a.key.cmp(&b.key)));
        self.objects.dedup_by(|a, b| a.key == b.key);
    }

    /// The latest restore point.
    pub(super) fn end(&self) -> HistoryPoint {
        self.objects.last().map(|object| object.end).unwrap_or_default()
    }

    /// The position of the oldest full backup, or of the first object if there is none.
    pub(super) fn start(&self) -> HistoryPoint {
        self.full_backups()
            .next()
            .or(self.objects.first().map(Arc::as_ref))
            .map(|object| object.end)
            .unwrap_or_default()
    }

    pub(super) fn full_backups(&self) -> impl DoubleEndedIterator<Item = &Object> {
        self.objects.iter().map(Arc::as_ref).filter(|object| object.is_full())
    }

    pub(super) fn entry_objects(&self) -> impl DoubleEndedIterator<Item = &Object> {
        self.objects.iter().map(Arc::as_ref).filter(|object| object.first_index().is_some())
    }

    /// The objects that have entries in this range.
    pub(super) fn entries_between(&self, first: u64, last: u64) -> impl Iterator<Item = &Object> {
        self.entry_objects()
            .filter(move |object| object.end.index >= first && object.first_index() <= Some(last))
    }

    /// The last log index reachable from `index` without a gap, judging by object names.
    pub(super) fn last_contiguous_index(&self, index: u64) -> u64 {
        let follow = |last: u64, object: &Object| match object.first_index() <= Some(last + 1) {
            true => last.max(object.end.index),
            false => last,
        };
        self.entry_objects().fold(index, follow)
    }

    /// The last restorable log index, judging by object names.
    pub(super) fn restorable_index(&self) -> Option<u64> {
        self.full_backups().next_back().map(|full| self.last_contiguous_index(full.end.index))
    }

    fn first_index(&self) -> u64 {
        self.entry_objects().filter_map(Object::first_index).min().unwrap_or(self.start().index)
    }

    /// Whether the log index ranges of the two chains overlap.
    pub(super) fn overlaps(&self, other: &Self) -> bool {
        self.first_index() <= other.end().index && other.first_index() <= self.end().index
    }

    /// The log index of the last object that the two chains share.
    pub(super) fn last_shared_index(&self, other: &Self) -> Option<u64> {
        let keys: BTreeSet<_> = other.objects.iter().map(|object| &object.key).collect();
        self.objects.iter().rfind(|object| keys.contains(&object.key)).map(|object| object.end.index)
    }

    /// Whether the [`end`](Self::end) timestamp comes from a mark (idle heartbeat). Unlike an entry's timestamp, a mark
    /// proves that no later entry existed at that time.
    fn ends_with_mark(&self, target: &dyn Target) -> io::Result<bool> {
        let Some(last) = self.objects.last() else { return Ok(false) };
        if last.first_index().is_none() {
            return Ok(last.is_mark());
        }
        match entries::load(target, last) {
            Err(error) if entries::is_unusable(&error) => Ok(false),
            stored => Ok(stored?.bounds.mark.is_some()),
        }
    }

    /// Whether this chain has an entry with a higher index than `mark` but an earlier time. That is impossible if the
    /// same cluster wrote both.
    ///
    /// This reads the entries' timestamps, because the time in an object's name can be too early: an object that holds
    /// only a term's first entry is named with the previous object's time. A command without a timestamp counts as a
    /// contradiction. It may come from a clone of the cluster with a wrong clock, so the operator must choose which
    /// chain to restore.
    fn contradicts(&self, mark: HistoryPoint, target: &dyn Target) -> io::Result<bool> {
        let is_early = |time_ms: u64| time_ms + TOLERANCE_MS < mark.time_ms;
        let later = self.entries_between(mark.index + 1, u64::MAX);
        for object in later.take_while(|object| is_early(object.end.time_ms)) {
            let stored = match entries::load(target, object) {
                Err(error) if entries::is_unusable(&error) => continue,
                stored => stored?,
            };
            for (entry, entry_time) in stored.with_times().filter(|(entry, _)| entry.id.index.0 > mark.index)
            {
                if entry_time.time_ms().map_or(entry.kind == EntryKind::Normal, is_early) {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    /// Whether `shorter` is a prefix of this chain.
    pub(super) fn extends(&self, shorter: &Self, target: &dyn Target) -> io::Result<bool> {
        if self.directory.cluster != shorter.directory.cluster {
            return Ok(false);
        }
        if self.contradicts(shorter.end(), target)? && shorter.ends_with_mark(target)? {
            return Ok(false);
        }
        entries::log_contains(target, shorter.entry_objects().rev(), |range| {
            let mut fingerprints = Fingerprints::new();
            for object in self.entries_between(*range.start(), *range.end()) {
                match entries::load(target, object) {
                    Err(error) if entries::is_unusable(&error) => {}
                    loaded => fingerprints.extend(entries::fingerprints(&loaded?.records)),
                }
            }
            Ok(fingerprints)
        })
    }
}
