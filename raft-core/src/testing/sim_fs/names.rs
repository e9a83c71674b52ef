//! The directory entries ("names") of a simulated disk. Tracks which of them survive a power failure.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::path::{Component, Path, PathBuf};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Inode(pub(super) u64);

/// The file or directory that a path names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Entry {
    Directory,
    File(Inode),
}

/// The creation, rename or removal of a directory entry. A power failure keeps or undoes it atomically.
#[derive(Clone)]
struct Change {
    entry: Entry,
    removed: Option<PathBuf>,
    added: Option<PathBuf>,
    /// The directories that must still be synced before this change is durable.
    unsynced_dirs: BTreeSet<PathBuf>,
}

/// The files and directories by their absolute path.
type Entries = BTreeMap<PathBuf, Entry>;

/// All names on a disk.
///
/// Invariant (names): applying the `pending` changes to `durable` gives `cached`, unless a sync of a directory
/// has failed.
#[derive(Clone)]
pub(super) struct Names {
    cached: Entries,
    durable: Entries,
    pending: Vec<Change>,
}

impl Default for Names {
    fn default() -> Self {
        let root = Entries::from([(PathBuf::from("/"), Entry::Directory)]);
        Self { cached: root.clone(), durable: root, pending: Vec::new() }
    }
}

impl Names {
    pub(super) fn get(&self, path: &Path) -> Option<Entry> {
        self.cached.get(path).copied()
    }

    /// Looks up the file or directory at `path`. Fails if the parent directory does not exist.
    pub(super) fn find(&self, path: &Path) -> io::Result<Option<Entry>> {
        let ancestor = path.ancestors().skip(1).find_map(|ancestor| Some((ancestor, self.get(ancestor)?)));
        match ancestor {
            Some((_, Entry::File(_))) => Err(ErrorKind::NotADirectory.into()),
            Some((directory, _)) if Some(directory) != path.parent() => Err(ErrorKind::NotFound.into()),
            _ => Ok(self.get(path)),
        }
    }

    /// All files and directories under a directory, with their paths relative to this directory.
    pub(super) fn descendants(&self, directory: &Path) -> io::Result<impl Iterator<Item = (&Path, Entry)>> {
        match self.find(directory)?.ok_or(ErrorKind::NotFound)? {
            Entry::Directory => {}
            Entry::File(_) => return Err(ErrorKind::NotADirectory.into()),
        }
        let entries = self.cached.iter().filter(move |(path, _)| *path != directory);
        Ok(entries.filter_map(move |(path, entry)| Some((path.strip_prefix(directory).ok()?, *entry))))
    }

    /// Adds, moves or removes a directory entry. The change is durable once all affected directories are synced.
    pub(super) fn change(&mut self, entry: Entry, removed: Option<PathBuf>, added: Option<PathBuf>) {
        let directories = removed.iter().chain(&added).filter_map(|path| path.parent());
        let unsynced_dirs = directories.map(Path::to_owned).collect();
        let change = Change { entry, removed, added, unsynced_dirs };
        apply(&mut self.cached, &change);
        self.pending.push(change);
    }

    /// The number of changes that a power failure can undo.
    pub(super) fn pending(&self) -> usize {
        self.pending.len()
    }

    pub(super) fn sync(&mut self, directory: &Path) {
        for change in &mut self.pending {
            change.unsynced_dirs.remove(directory);
            if change.unsynced_dirs.is_empty() {
                apply(&mut self.durable, change);
            }
        }
        self.pending.retain(|change| !change.unsynced_dirs.is_empty());
    }

    /// Simulates a failed fsync on Linux: the directory's pending changes do not become durable, even if a later fsync
    /// succeeds.
    pub(super) fn fail_sync(&mut self, directory: &Path) {
        self.pending.retain(|change| !change.unsynced_dirs.contains(directory));
    }

    pub(super) fn sync_all(&mut self) {
        self.pending.clear();
        self.durable.clone_from(&self.cached);
    }

    /// The directory entries after a power failure. `survives` is called for each pending change, in order,
    /// and returns whether the change survives.
    pub(super) fn after_power_cut(&self, mut survives: impl FnMut() -> bool) -> Self {
        let mut all = self.durable.clone();
        self.pending.iter().filter(|_| survives()).for_each(|change| apply(&mut all, change));
        let mut durable = all.clone();
        durable.retain(|path, _| path.ancestors().all(|ancestor| all.contains_key(ancestor)));
        Self { cached: durable.clone(), durable, pending: Vec::new() }
    }

    /// The files that have a directory entry, or can have one after a power failure.
    pub(super) fn files(&self) -> BTreeSet<Inode> {
        let entries = self.cached.values().chain(self.durable.values());
        let entries = entries.chain(self.pending.iter().map(|change| &change.entry));
        entries.filter_map(|entry| if let Entry::File(node) = entry { Some(*node) } else { None }).collect()
    }
}

/// Makes `path` absolute and removes its `.` components. Relative paths are resolved against the root.
pub(super) fn absolute(path: &Path) -> io::Result<PathBuf> {
    if path.components().any(|component| component == Component::ParentDir) {
        return Err(ErrorKind::Unsupported.into());
    }
    Ok(Path::new("/").join(path).components().filter(|component| *component != Component::CurDir).collect())
}

fn apply(entries: &mut Entries, change: &Change) {
    if let Some(path) = change.removed.as_ref().filter(|path| entries.get(*path) == Some(&change.entry)) {
        entries.remove(path);
    }
    entries.extend(change.added.clone().map(|path| (path, change.entry)));
}
