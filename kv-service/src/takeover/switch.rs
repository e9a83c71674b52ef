//! The last step of a takeover: swaps the staged kvd data directory with etcd's, safely across crashes.
//!
//! Invariant (one owner): a single rename is the commit point. Before the rename, etcd's data is untouched. After it,
//! etcd's files are in the temporary directory, and the next startup completes any remaining moves.
//!
//! That rename atomically swaps the two entries named `member`, so etcd never finds an empty data directory. File systems
//! without `RENAME_EXCHANGE` need two renames, and `member` is briefly missing in between.
//!
//! In the nested layout, etcd's old files stay under `member`, so a script that deletes `member` leaves the data
//! directory empty, as `etcdutl` requires.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::io::Errno;

use super::fence::Fence;
use crate::node::layout::{self, ETCD_LOG, MEMBER, UNFINISHED, aside, displaced_member};

/// The file in [`UNFINISHED`] that records the plan. Its presence marks the staged data as complete.
pub(super) const PLAN: &str = "plan.json";

pub(crate) fn is_decided(dir: &Path) -> bool {
    displaced_member(dir).is_some()
}

/// Commits the takeover by swapping the `member` entries. This is the point of no return.
pub(super) fn decide(dir: &Path) -> io::Result<()> {
    let unfinished = dir.join(UNFINISHED);
    let prepared = unfinished.join(MEMBER);
    match renameat_with(CWD, &prepared, CWD, dir.join(MEMBER), RenameFlags::EXCHANGE) {
        Err(Errno::INVAL | Errno::NOSYS | Errno::OPNOTSUPP) => {
            fs::rename(dir.join(MEMBER), aside(&unfinished, prepared.is_dir()))
        }
        exchanged => Ok(exchanged?),
    }
}

/// Moves everything from the temporary directory into the data directory. Returns the new path of etcd's files.
pub(crate) fn complete(dir: &Path) -> io::Result<PathBuf> {
    let unfinished = dir.join(UNFINISHED);
    let etcd = displaced_member(dir).ok_or(io::ErrorKind::NotFound)?;
    File::open(&unfinished)?.sync_all()?;
    File::open(dir)?.sync_all()?;
    Fence::of(&etcd.join(ETCD_LOG)).lift()?;
    let mut names = Vec::new();
    for file in unfinished.read_dir()? {
        names.push(file?.file_name());
    }
    // Move `member` first, because it keeps etcd from starting. Move etcd's files last, because their presence tells the
    // next startup to finish the moves (invariant `one owner`).
    names.sort_by_key(|name| (unfinished.join(name) == etcd, name != MEMBER));
    for name in names {
        let path = unfinished.join(&name);
        if name == PLAN {
            fs::remove_file(path)?;
        } else if path == etcd {
            fs::rename(path, aside(dir, dir.join(MEMBER).is_dir()))?;
        } else {
            fs::rename(path, dir.join(&name))?;
        }
        File::open(dir)?.sync_all()?;
    }
    fs::remove_dir_all(unfinished)?;
    Ok(aside(dir, layout::data(dir) != dir))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::layout::{Contents, ETCD_DATABASE};

    /// Prepares a directory with etcd's data, and its copy.
    fn prepared(nests: bool) -> tempfile::TempDir {
        let directory = tempfile::tempdir().unwrap();
        let member = directory.path().join(MEMBER);
        fs::create_dir_all(member.join("snap")).unwrap();
        fs::write(member.join(ETCD_DATABASE), "etcd").unwrap();
        Fence::of(&member.join(ETCD_LOG)).set().unwrap();
        let unfinished = directory.path().join(UNFINISHED);
        if nests {
            layout::nest(&unfinished).unwrap();
        }
        fs::create_dir_all(layout::data(&unfinished).join("log")).unwrap();
        layout::mark(&unfinished).unwrap();
        fs::write(unfinished.join(PLAN), "").unwrap();
        assert!(
            !is_decided(directory.path()),
            "without etcd's files, the temporary directory can be incomplete"
        );
        directory
    }

    fn check_completion(dir: &Path, nests: bool) {
        assert!(is_decided(dir));
        let kept = complete(dir).unwrap();
        assert_eq!(Contents::of(dir), if nests { Contents::Nested } else { Contents::Flat });
        assert!(layout::data(dir).join("log").exists() && !dir.join(UNFINISHED).exists());
        assert_eq!(kept, aside(dir, nests));
        assert!(kept.join(ETCD_DATABASE).exists() && !Fence::of(&kept.join(ETCD_LOG)).is_set());
        assert!(!dir.join(PLAN).exists());
    }

    #[test]
    fn the_next_start_completes_an_interrupted_takeover() {
        for (nests, moved) in [(true, &[][..]), (false, &[]), (false, &["log"])] {
            let directory = prepared(nests);
            let dir = directory.path();
            decide(dir).unwrap();
            for name in moved {
                fs::rename(dir.join(UNFINISHED).join(name), dir.join(name)).unwrap();
            }
            check_completion(dir, nests);
        }
    }

    #[test]
    fn startup_completes_a_two_rename_takeover_from_0_1_4() {
        for (nests, moved) in [(true, &[][..]), (false, &[]), (false, &[MEMBER]), (false, &[MEMBER, "log"])] {
            let directory = prepared(nests);
            let dir = directory.path();
            let unfinished = dir.join(UNFINISHED);
            fs::rename(dir.join(MEMBER), aside(&unfinished, nests)).unwrap();
            for name in moved {
                fs::rename(unfinished.join(name), dir.join(name)).unwrap();
            }
            check_completion(dir, nests);
        }
    }
}
