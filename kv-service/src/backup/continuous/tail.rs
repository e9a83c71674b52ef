//! Finds a cluster's latest backup object without listing the whole target. Followers use this to detect backup lag. A
//! target gains 17,280 objects a day, so a full listing could take longer than the lag threshold itself.
//!
//! Directory names sort by creation time and object names by log index, so a listing can start near the end.

use std::io;

use super::names::{Directory, Object};
use super::target::Target;

/// How many of the newest directories to search. The current leader's directory is usually the last, but a deposed
/// leader or a cluster running on cloned disks may have created later ones.
const MAX_DIRECTORIES: usize = 8;

/// The factor by which the search window grows after a miss.
const WINDOW_GROWTH: u64 = 16;

/// A directory whose last object is this much older than the latest one is inactive.
const INACTIVE_AFTER_MS: u64 = 30_000;

/// The directories that the leaders of a cluster have created, oldest first.
pub(super) fn directories(target: &dyn Target, cluster: &str) -> io::Result<Vec<Directory>> {
    let paths = target.directories(cluster)?;
    Ok(paths.iter().map(|path| Directory::parse(path)).filter(|directory| directory.created_ms > 0).collect())
}

/// Returns the newest object at or after `known`, using a single listing.
pub(super) fn newest_since(target: &dyn Target, cluster: &str, known: &Object) -> io::Result<Option<Object>> {
    let just_before = &known.key[..known.key.len() - 1];
    Ok(newest(&list(target, cluster, just_before)?).cloned())
}

/// Lists growing ranges of objects, working backwards from log index `near`. Stops early once it finds an object that
/// ends at or after index `expected`. Returns the newest object found.
pub(super) fn search(
    target: &dyn Target,
    directories: &[Directory],
    near: u64,
    expected: u64,
) -> io::Result<Option<Object>> {
    let mut objects = Vec::new();
    for directory in directories.iter().rev().take(MAX_DIRECTORIES) {
        // A leader running kvd 0.1.3 re-uploads old entries. Names sort by first index, so its newest object may sort
        // early. Keep widening the window until an object reaches `expected`.
        let min_index = if directory.is_format_1() { expected } else { 0 };
        let path = directory.to_string();
        let mut window = WINDOW_GROWTH;
        loop {
            let start = near.saturating_sub(window);
            let listed = list(target, &path, &format!("{path}/{start:020}"))?;
            if start == 0 || listed.iter().any(|object| object.end.index >= min_index && !object.is_full()) {
                objects.extend(listed);
                break;
            }
            window = window.saturating_mul(WINDOW_GROWTH);
        }
        if newest(&objects).is_some_and(|object| object.end.index >= expected) {
            break;
        }
    }
    Ok(newest(&objects).cloned())
}

fn list(target: &dyn Target, directory: &str, after: &str) -> io::Result<Vec<Object>> {
    Ok(target.list(directory, after)?.iter().filter_map(|(key, bytes)| Object::parse(key, *bytes)).collect())
}

/// Returns the object with the highest log index, ignoring inactive directories. After a rollback to older disks, the
/// inactive directories hold the highest indexes and would mask backup lag.
fn newest(objects: &[Object]) -> Option<&Object> {
    let last = objects.iter().max_by_key(|object| &object.key)?;
    let is_active = |object: &&Object| {
        object.directory() == last.directory() || object.end.time_ms + INACTIVE_AFTER_MS >= last.end.time_ms
    };
    objects.iter().filter(is_active).max_by_key(|object| (object.end.index, &object.key))
}
