//! Opens a snapshot directory in two steps. The first step, `look`, finds and verifies the newest snapshot. The second
//! step, `repair`, renames corrupt files and removes partial files that no transfer can resume.
//!
//! The first step syncs the newest snapshot and the directory, then reads and verifies the whole file. If the
//! snapshot is corrupt, the store tries the next older one, and stops at the first intact snapshot.
//!
//! Invariant (look, then repair): the first step changes nothing. The caller starts the second step only
//! after it has opened its other storage, such as the log. So if opening fails, the directory is unchanged. If
//! the process crashes while opening the store, the next attempt finds the same snapshots.

use std::fmt;
use std::path::{Path, PathBuf};

use raft_core::fs::Fs;
use raft_core::snapshot::SnapshotInfo;
use raft_core::storage::{Sink, SnapshotEvent};
use raft_core::types::EntryId;

use crate::directory::{Directory, drop_cache, sync_file};
use crate::error::{FsError, OpenError};
use crate::file_error::FileError;
use crate::name::Name;
use crate::options::Options;
use crate::preview::Verification;
use crate::scan::Verified;
use crate::store::SnapshotFiles;

/// What to do when a snapshot is corrupt.
const ADVICE: &str = "the state can be recovered from an older snapshot and the log, or from another node. \
    Never replace the whole directory with an older copy, which would be missing votes and acknowledged entries";

impl<F: Fs> SnapshotFiles<F> {
    /// Opens the snapshots in `dir`. Creates the directory if it does not exist. The parent of `dir` should
    /// already be synced to disk. The store reports the result of each job to `events`.
    ///
    /// Opening reads and verifies the whole newest snapshot. If this snapshot is corrupt, the store renames
    /// it, lists it in the [`OpenReport`], and uses the next older one. If you also open a log, call
    /// [`look`](Self::look) instead, so that nothing changes if the log cannot be opened.
    ///
    /// # Errors
    /// See [`OpenError`]. On an error, all snapshots are unchanged.
    pub fn open(
        dir: &Path,
        fs: F,
        options: Options,
        events: Sink<SnapshotEvent>,
    ) -> Result<(Self, OpenReport), OpenError> {
        Ok(Self::look(dir, fs, options)?.repair(events))
    }

    /// Examines the snapshots in `dir` like [`open`](Self::open), but changes none of them. This function
    /// creates only the directory and its lock file. Call [`Findings::repair`] after you have opened your other
    /// storage, such as the log.
    ///
    /// # Errors
    /// See [`OpenError`].
    pub fn look(dir: &Path, fs: F, options: Options) -> Result<Findings<F>, OpenError> {
        Self::look_verified(dir, fs, options, None)
    }

    /// Like [`look`](Self::look), but does not read a snapshot again that [`load_newest`](crate::internal::load_newest) has just
    /// verified in this directory.
    ///
    /// # Errors
    /// See [`OpenError`].
    pub fn look_verified(
        dir: &Path,
        fs: F,
        options: Options,
        verification: Option<Verification<F>>,
    ) -> Result<Findings<F>, OpenError> {
        Findings::scan(dir, fs, options, verification)
    }
}

/// What the store found and cleaned up when it was opened.
#[derive(Debug, Default)]
pub struct OpenReport {
    /// The newest intact snapshot. `None` if there is none.
    pub latest: Option<SnapshotInfo>,
    /// Corrupt snapshots that are newer than `latest`.
    pub damaged: Vec<Damaged>,
    /// Partial files of received snapshots. A later transfer of the same file resumes from the chunks already
    /// received.
    pub resumable: Vec<PathBuf>,
    /// Partial files that the store removed, because no transfer can resume them.
    pub removed: Vec<PathBuf>,
    /// Files that could not be renamed or removed. The store still works. Check the permissions of the
    /// directory.
    pub refused: Vec<FsError>,
}

/// A published snapshot that has become corrupt.
#[derive(Debug)]
pub struct Damaged {
    /// The snapshot's last entry, according to its file name. If the log has already been compacted up to this entry,
    /// there is a gap between any older snapshot and the log.
    pub last: EntryId,
    /// The file, and what is wrong with it.
    pub reason: FileError,
    /// The new path of the file. `None` if the file has not been renamed.
    pub set_aside: Option<PathBuf>,
}

impl Damaged {
    /// What an operator can do about the corruption.
    #[must_use]
    pub const fn advice(&self) -> &'static str {
        ADVICE
    }
}

impl fmt::Display for Damaged {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}; ", self.reason)?;
        match &self.set_aside {
            Some(path) => write!(
                f,
                "the file was renamed to {} and can be removed when you no longer need it",
                path.display()
            )?,
            None => f.write_str("the file was left in place")?,
        }
        write!(f, "; {ADVICE}")
    }
}

/// The result of [`SnapshotFiles::look`](crate::SnapshotFiles::look). The directory stays locked and unchanged
/// until [`repair`](Self::repair) is called. Dropping the findings unlocks the directory.
pub struct Findings<F: Fs> {
    directory: Directory<F>,
    options: Options,
    names: Vec<Name>,
    latest: Option<Verified<F::File>>,
    /// The published snapshots, oldest first, each identified by its last entry. Excludes the snapshots in `damaged`.
    published: Vec<EntryId>,
    damaged: Vec<Damaged>,
}

impl<F: Fs> Findings<F> {
    /// Examines `dir`. Creates the directory if it does not exist.
    fn scan(
        dir: &Path,
        fs: F,
        options: Options,
        mut verification: Option<Verification<F>>,
    ) -> Result<Self, OpenError> {
        options.check()?;
        let directory = Directory::open(fs, dir)?;
        let names = directory.names()?;
        let mut published: Vec<_> = names.iter().filter_map(published_entry).collect();
        published.sort_unstable_by_key(|last| last.index);
        let (mut latest, mut damaged) = (None, Vec::new());
        while let Some(&last) = published.last() {
            let verified = match verification.take_if(|verification| verification.last() == last) {
                Some(Verification(snapshot)) => Ok(snapshot),
                None => verify_snapshot(&directory, last, &options)?,
            };
            match verified {
                Ok(snapshot) => {
                    latest = Some(snapshot);
                    break;
                }
                Err(reason) => {
                    damaged.push(Damaged { last, reason, set_aside: None });
                    published.pop();
                }
            }
        }
        Ok(Self { directory, options, names, latest, published, damaged })
    }

    /// The newest intact snapshot.
    #[must_use]
    pub fn latest(&self) -> Option<&SnapshotInfo> {
        self.latest.as_ref().map(|snapshot| &snapshot.info)
    }

    /// The corrupt snapshots that are newer than the newest intact one. The newest is first.
    #[must_use]
    pub fn damaged(&self) -> &[Damaged] {
        &self.damaged
    }

    /// Like [`damaged`](Self::damaged), but consumes the findings. Use it if you will not call
    /// [`repair`](Self::repair).
    #[must_use]
    pub fn into_damaged(self) -> Vec<Damaged> {
        self.damaged
    }

    /// Renames corrupt snapshots, removes partial files that no transfer can resume, and returns the open
    /// store. The store reports the result of each job to `events`. The returned [`OpenReport`] lists the
    /// files that could not be renamed or removed.
    pub fn repair(self, events: Sink<SnapshotEvent>) -> (SnapshotFiles<F>, OpenReport) {
        let Self { directory, options, names, latest, published, damaged } = self;
        let info = latest.as_ref().map(|snapshot| snapshot.info.clone());
        let mut report = OpenReport { latest: info, ..OpenReport::default() };
        report.rename_corrupt(&directory, damaged);
        report.remove_leftovers(&directory, &names, published.last().copied().unwrap_or_default());
        (SnapshotFiles::new(directory, options, latest, published, events), report)
    }
}

impl<F: Fs> fmt::Debug for Findings<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { published, damaged, .. } = self;
        f.debug_struct("Findings")
            .field("published", published)
            .field("damaged", damaged)
            .finish_non_exhaustive()
    }
}

const fn published_entry(name: &Name) -> Option<EntryId> {
    match name {
        Name::Snapshot(last) => Some(*last),
        Name::Corrupt(_) | Name::Creating(_) | Name::Receiving(..) => None,
    }
}

/// Reads and verifies one published snapshot. The inner error means that the file is corrupt.
fn verify_snapshot<F: Fs>(
    directory: &Directory<F>,
    last: EntryId,
    options: &Options,
) -> Result<Result<Verified<F::File>, FileError>, OpenError> {
    let path = directory.path_of(Name::Snapshot(last));
    let file = directory.open_file(&path)?;
    sync_file(&file, &path)?;
    drop_cache(&file, &path)?;
    let read = Verified::read(file, options);
    match read.and_then(|snapshot| snapshot.check_name(last)) {
        Ok(snapshot) => Ok(Ok(snapshot)),
        Err(flaw) if flaw.is_corruption() => Ok(Err(flaw.with_path(path))),
        Err(flaw) => Err(OpenError::File(flaw.with_path(path))),
    }
}

impl OpenReport {
    /// Renames corrupt snapshots. This method does not sync the directory, so a crash may undo the renames. That
    /// is harmless: the store detects the corruption again when it is next opened.
    fn rename_corrupt<F: Fs>(&mut self, directory: &Directory<F>, damaged: Vec<Damaged>) {
        for mut corrupt in damaged {
            let new_path = directory.path_of(Name::Corrupt(corrupt.last));
            match directory.rename(&corrupt.reason.path, &new_path) {
                Ok(()) => corrupt.set_aside = Some(new_path),
                Err(error) => self.refused.push(error),
            }
            self.damaged.push(corrupt);
        }
    }

    /// Removes partial files that no transfer can resume. These files belong to snapshots that this node
    /// was creating, or to received snapshots that are not newer than `latest`.
    fn remove_leftovers<F: Fs>(&mut self, directory: &Directory<F>, names: &[Name], latest: EntryId) {
        for name in names {
            let path = directory.path_of(*name);
            match name {
                Name::Snapshot(_) | Name::Corrupt(_) => {}
                Name::Receiving(last, _) if last.index > latest.index => self.resumable.push(path),
                Name::Creating(_) | Name::Receiving(..) => match directory.remove(&path) {
                    Ok(()) => self.removed.push(path),
                    Err(error) => self.refused.push(error),
                },
            }
        }
    }
}
