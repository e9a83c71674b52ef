//! A simulated disk: files, directory entries, locks and planned faults.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::path::Path;

use super::faults::{Faults, OperationKind};
use super::file_data::FileData;
use super::names::{Entry, Inode, Names, absolute};
use super::power::PowerLoss;

/// The disk state shared by all clones of a [`SimFs`](super::SimFs).
#[derive(Default)]
pub(super) struct Disk {
    pub(super) seed: u64,
    pub(super) faults: Faults,
    pub(super) files: BTreeMap<Inode, FileData>,
    pub(super) names: Names,
    pub(super) next_inode: u64,
    pub(super) locked: BTreeSet<Inode>,
}

impl Disk {
    pub(super) fn create_new(&mut self, path: &Path) -> io::Result<Inode> {
        let added = absolute(path)?;
        if self.names.find(&added)?.is_some() {
            return Err(ErrorKind::AlreadyExists.into());
        }
        self.begin(OperationKind::CreateFile, path)?;
        let node = Inode(self.next_inode);
        self.next_inode += 1;
        self.files.insert(node, FileData::default());
        self.names.change(Entry::File(node), None, Some(added));
        Ok(node)
    }

    /// The number of unsynced sectors, file lengths and name changes, each of which a power failure can undo.
    pub(super) fn unsynced(&self) -> usize {
        let count_unsynced = |file: &FileData| usize::from(file.length_is_unsynced()) + file.dirty_sectors();
        self.linked_files().map(|(_, file)| count_unsynced(file)).sum::<usize>() + self.names.pending()
    }

    pub(super) fn after_power_cut(&self, choice: PowerLoss) -> Self {
        let mut effects = 0..;
        let mut next = || effects.next().expect("the range has no end");
        let mut files = BTreeMap::new();
        for (node, file) in self.linked_files() {
            let keep_length = file.length_is_unsynced() && choice.keeps(self.seed, next());
            let image =
                file.after_power_cut(keep_length, || choice.surviving_sector_bytes(self.seed, next()));
            files.insert(node, FileData::durable(image));
        }
        let names = self.names.after_power_cut(|| choice.keeps(self.seed, next()));
        let linked = names.files();
        files.retain(|node, _| linked.contains(node));
        self.for_next_process(files, names)
    }

    pub(super) fn after_kill(&self) -> Self {
        let files = self.linked_files().map(|(node, file)| (node, file.clone())).collect();
        self.for_next_process(files, self.names.clone())
    }

    fn for_next_process(&self, files: BTreeMap<Inode, FileData>, names: Names) -> Self {
        let faults = Faults { capacity: self.faults.capacity, ..Faults::default() };
        Self { files, names, faults, locked: BTreeSet::new(), ..*self }
    }

    /// Begins an operation that has no effect if it fails.
    pub(super) fn begin(&mut self, kind: OperationKind, path: &Path) -> io::Result<()> {
        self.faults.begin(kind, path)?
    }

    pub(super) fn file(&mut self, node: Inode) -> &mut FileData {
        self.files.get_mut(&node).expect("a file lives as long as its disk")
    }

    /// The files that have a directory entry, or can have one after a power failure.
    fn linked_files(&self) -> impl Iterator<Item = (Inode, &FileData)> {
        let linked = self.names.files();
        self.files.iter().filter(move |(node, _)| linked.contains(node)).map(|(&node, file)| (node, file))
    }

    /// The total size of all files in bytes.
    pub(super) fn used(&self) -> usize {
        self.linked_files().map(|(_, file)| file.cached().len()).sum()
    }

    /// The free space in bytes, or `None` if the disk has no limit.
    pub(super) fn available(&self) -> Option<usize> {
        self.faults.capacity.map(|capacity| capacity.saturating_sub(self.used()))
    }

    /// The length in bytes to which the file `node` can grow before the disk is full.
    pub(super) fn max_file_len(&self, node: Inode) -> usize {
        self.available().map_or(usize::MAX, |free| self.files[&node].cached().len() + free)
    }

    pub(super) fn find_file(&self, path: &Path) -> io::Result<Inode> {
        match self.names.find(&absolute(path)?)? {
            Some(Entry::File(node)) => Ok(node),
            Some(Entry::Directory) => Err(ErrorKind::IsADirectory.into()),
            None => Err(ErrorKind::NotFound.into()),
        }
    }
}
