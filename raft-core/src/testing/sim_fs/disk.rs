//! A simulated disk: files, names, locks and planned faults.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use super::faults::{Fate, Faults, OperationKind};
use super::file_data::FileData;
use super::names::{Entry, Names, Node, absolute};
use super::power::PowerLoss;

/// The disk that the handles of a [`SimFs`](super::SimFs) share.
pub(super) struct Disk {
    pub(super) seed: u64,
    pub(super) faults: Faults,
    files: BTreeMap<Node, FileData>,
    names: Names,
    next_node: u64,
    locked: BTreeSet<Node>,
}

impl Disk {
    pub(super) fn new(seed: u64) -> Self {
        let (faults, names) = (Faults::default(), Names::new());
        Self { seed, faults, files: BTreeMap::new(), names, next_node: 0, locked: BTreeSet::new() }
    }

    // Operations on names.

    pub(super) fn create_dir_all(&mut self, path: &Path) -> io::Result<()> {
        self.faults.check_alive()?;
        let mut missing: Vec<PathBuf> = Vec::new();
        for folder in absolute(path)?.ancestors() {
            match self.names.get(folder) {
                Some(Entry::Folder) => break,
                Some(Entry::File(_)) => return Err(ErrorKind::NotADirectory.into()),
                None => missing.push(folder.to_owned()),
            }
        }
        if !missing.is_empty() {
            self.begin(OperationKind::CreateDir, path)?;
        }
        missing.into_iter().rev().for_each(|folder| self.names.change(Entry::Folder, None, Some(folder)));
        Ok(())
    }

    pub(super) fn read_dir(&self, path: &Path) -> io::Result<Vec<String>> {
        self.faults.check_alive()?;
        let path = absolute(path)?;
        let names = self.names.below(&path)?.filter(|(path, _)| path.components().count() == 1);
        Ok(names.map(|(path, _)| path.display().to_string()).collect())
    }

    pub(super) fn create_new(&mut self, path: &Path) -> io::Result<Node> {
        self.faults.check_alive()?;
        let added = absolute(path)?;
        if self.names.find(&added)?.is_some() {
            return Err(ErrorKind::AlreadyExists.into());
        }
        self.begin(OperationKind::CreateFile, path)?;
        let node = Node(self.next_node);
        self.next_node += 1;
        self.files.insert(node, FileData::default());
        self.names.change(Entry::File(node), None, Some(added));
        Ok(node)
    }

    pub(super) fn open(&self, path: &Path) -> io::Result<Node> {
        self.faults.check_alive()?;
        self.find_file(path)
    }

    pub(super) fn rename(&mut self, from: &Path, to: &Path) -> io::Result<()> {
        self.faults.check_alive()?;
        let (node, added) = (self.find_file(from)?, absolute(to)?);
        if self.names.find(&added)? == Some(Entry::Folder) {
            return Err(ErrorKind::IsADirectory.into());
        }
        self.begin(OperationKind::Rename, from)?;
        self.names.change(Entry::File(node), Some(absolute(from)?), Some(added));
        Ok(())
    }

    pub(super) fn remove_file(&mut self, path: &Path) -> io::Result<()> {
        self.faults.check_alive()?;
        let node = self.find_file(path)?;
        self.begin(OperationKind::RemoveFile, path)?;
        self.names.change(Entry::File(node), Some(absolute(path)?), None);
        Ok(())
    }

    pub(super) fn sync_dir(&mut self, path: &Path, suppressed: bool) -> io::Result<()> {
        self.faults.check_alive()?;
        let folder = absolute(path)?;
        self.names.find(&folder)?.ok_or(ErrorKind::NotFound)?;
        match self.faults.begin(OperationKind::SyncDir, path.to_owned())? {
            Fate::Broken(error) => {
                self.names.fail_sync(&folder);
                return Err(error);
            }
            Fate::Whole if suppressed => {}
            Fate::Whole => self.names.sync(&folder),
        }
        Ok(())
    }

    pub(super) fn lock(&mut self, path: &Path) -> io::Result<Node> {
        let node = match self.open(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => self.create_new(path)?,
            found => found?,
        };
        if self.locked.insert(node) { Ok(node) } else { Err(ErrorKind::WouldBlock.into()) }
    }

    pub(super) fn unlock(&mut self, node: Node) {
        self.locked.remove(&node);
    }

    // Operations on files.

    pub(super) fn cached(&self, node: Node) -> io::Result<&[u8]> {
        self.faults.check_alive()?;
        Ok(self.files[&node].cached())
    }

    pub(super) fn write(&mut self, node: Node, path: &Path, bytes: &[u8], offset: u64) -> io::Result<()> {
        let offset = usize::try_from(offset).map_err(|_| ErrorKind::FileTooLarge)?;
        let (bytes, outcome) = match self.faults.begin(OperationKind::Write, path.to_owned())? {
            Fate::Whole => (bytes, Ok(())),
            Fate::Broken(error) => {
                let kept = self.faults.broken_write(self.seed, bytes.len());
                (&bytes[..kept], Err(error))
            }
        };
        let room = self.room_for(node).saturating_sub(offset);
        let file = self.file(node);
        file.write(&bytes[..bytes.len().min(room)], offset);
        outcome?;
        if bytes.len() > room { Err(ErrorKind::StorageFull.into()) } else { Ok(()) }
    }

    pub(super) fn set_len(&mut self, node: Node, path: &Path, length: u64) -> io::Result<()> {
        self.begin(OperationKind::SetLen, path)?;
        let length = usize::try_from(length).map_err(|_| ErrorKind::FileTooLarge)?;
        if length > self.room_for(node) {
            return Err(ErrorKind::StorageFull.into());
        }
        self.file(node).set_len(length);
        Ok(())
    }

    pub(super) fn sync_data(&mut self, node: Node, path: &Path, suppressed: bool) -> io::Result<()> {
        let fate = self.faults.begin(OperationKind::SyncData, path.to_owned())?;
        let file = self.file(node);
        match fate {
            Fate::Broken(error) => {
                file.fail_sync();
                return Err(error);
            }
            Fate::Whole if suppressed => {}
            Fate::Whole => file.sync(),
        }
        Ok(())
    }

    pub(super) fn drop_cache(&mut self, node: Node) -> io::Result<()> {
        self.faults.check_alive()?;
        self.file(node).drop_cache();
        Ok(())
    }

    // Functions for tests, which do not count as operations.

    pub(super) fn settle(&mut self) {
        self.files.values_mut().for_each(FileData::sync);
        self.names.settle();
    }

    pub(super) fn contents(&self, path: &Path) -> io::Result<&[u8]> {
        Ok(self.files[&self.find_file(path)?].cached())
    }

    pub(super) fn set_contents(&mut self, path: &Path, bytes: Vec<u8>) -> io::Result<()> {
        let node = self.find_file(path)?;
        self.files.insert(node, FileData::durable(bytes));
        Ok(())
    }

    pub(super) fn damage(&mut self, pattern: &[u8]) -> usize {
        self.files.values_mut().map(|file| file.damage(pattern)).sum()
    }

    pub(super) fn image(&self, path: &Path) -> io::Result<BTreeMap<String, Vec<u8>>> {
        let path = absolute(path)?;
        let bytes = |entry| {
            if let Entry::File(node) = entry { Some(self.files[&node].cached().to_vec()) } else { None }
        };
        let files = self.names.below(&path)?;
        Ok(files.filter_map(|(path, entry)| Some((path.display().to_string(), bytes(entry)?))).collect())
    }

    /// The number of effects that a power failure can undo now.
    pub(super) fn unsynced(&self) -> usize {
        let of = |file: &FileData| usize::from(file.length_is_unsynced()) + file.dirty_sectors();
        self.named_files().map(|(_, file)| of(file)).sum::<usize>() + self.names.pending()
    }

    pub(super) fn after_power_cut(&self, choice: PowerLoss) -> Self {
        let mut number = 0;
        let mut next = || {
            number += 1;
            number - 1
        };
        let mut files = BTreeMap::new();
        for (node, file) in self.named_files() {
            let keep_length = file.length_is_unsynced() && choice.keeps(self.seed, next());
            let image = file.after_power_cut(keep_length, |_| choice.sector(self.seed, next()));
            files.insert(node, FileData::durable(image));
        }
        let names = self.names.after_power_cut(|| choice.keeps(self.seed, next()));
        let named = names.files();
        files.retain(|node, _| named.contains(node));
        self.for_next_process(files, names)
    }

    pub(super) fn after_kill(&self) -> Self {
        let files = self.named_files().map(|(node, file)| (node, file.clone())).collect();
        self.for_next_process(files, self.names.clone())
    }

    fn for_next_process(&self, files: BTreeMap<Node, FileData>, names: Names) -> Self {
        Self { files, names, faults: self.faults.for_next_process(), locked: BTreeSet::new(), ..*self }
    }

    // Helper functions.

    /// Begins an operation that has no effect if it fails.
    fn begin(&mut self, kind: OperationKind, path: &Path) -> io::Result<()> {
        match self.faults.begin(kind, path.to_owned())? {
            Fate::Whole => Ok(()),
            Fate::Broken(error) => Err(error),
        }
    }

    fn file(&mut self, node: Node) -> &mut FileData {
        self.files.get_mut(&node).expect("a file lives as long as its disk")
    }

    /// The files that have a name, or can have one after a power failure.
    fn named_files(&self) -> impl Iterator<Item = (Node, &FileData)> {
        let named = self.names.files();
        self.files.iter().filter(move |(node, _)| named.contains(node)).map(|(&node, file)| (node, file))
    }

    /// The total size of all files in bytes.
    pub(super) fn used(&self) -> usize {
        self.named_files().map(|(_, file)| file.cached().len()).sum()
    }

    /// The maximum length of `node` in bytes, which is never less than the current length.
    fn room_for(&self, node: Node) -> usize {
        let Some(capacity) = self.faults.capacity else { return usize::MAX };
        self.files[&node].cached().len() + capacity.saturating_sub(self.used())
    }

    fn find_file(&self, path: &Path) -> io::Result<Node> {
        match self.names.find(&absolute(path)?)? {
            Some(Entry::File(node)) => Ok(node),
            Some(Entry::Folder) => Err(ErrorKind::IsADirectory.into()),
            None => Err(ErrorKind::NotFound.into()),
        }
    }
}
