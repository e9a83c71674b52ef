//! The last step of a takeover: swaps the staged kvd data directory with etcd's, safely across crashes.
//!
//! Invariant (one owner): a single rename is the commit point. Before the rename, etcd's data is untouched. After it,
//! etcd's files are in the staging directory, and the next startup completes any remaining moves.
//!
//! That rename atomically swaps `member` in the data directory with `member` in the staging directory, so etcd never
//! finds an empty data directory. File systems without `RENAME_EXCHANGE` need two renames, and `member` is briefly
//! missing in between.
//!
//! In the nested layout, both kvd's data and etcd's old files end up under `member`. A script that deletes `member`
//! therefore leaves the data directory empty, as `etcdutl` requires.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::io::Errno;

use super::fence::Fence;
use crate::layout::{self, ETCD_WAL, MEMBER, TAKEOVER_STAGING, displaced_member, old_etcd_path};

/// The file in [`TAKEOVER_STAGING`] that records the plan. Its presence marks the staged data as complete.
pub(super) const PLAN: &str = "plan.json";

pub(crate) fn is_committed(dir: &Path) -> bool {
    displaced_member(dir).is_some()
}

/// Commits the takeover by swapping the `member` entries. This is the point of no return.
pub(super) fn commit(dir: &Path) -> io::Result<()> {
    let staging_dir = dir.join(TAKEOVER_STAGING);
    let staged_member = staging_dir.join(MEMBER);
    match renameat_with(CWD, &staged_member, CWD, dir.join(MEMBER), RenameFlags::EXCHANGE) {
        Err(Errno::INVAL | Errno::NOSYS | Errno::OPNOTSUPP) => {
            fs::rename(dir.join(MEMBER), old_etcd_path(&staging_dir, staged_member.is_dir()))
        }
        exchanged => Ok(exchanged?),
    }
}

/// Moves everything from the staging directory into the data directory. Returns the new path of etcd's files.
pub(crate) fn complete(dir: &Path) -> io::Result<PathBuf> {
    let staging_dir = dir.join(TAKEOVER_STAGING);
    let etcd_files = displaced_member(dir).ok_or(io::ErrorKind::NotFound)?;
    File::open(&staging_dir)?.sync_all()?;
    File::open(dir)?.sync_all()?;
    Fence::new(&etcd_files.join(ETCD_WAL)).lift()?;
    let mut names = Vec::new();
    for file in staging_dir.read_dir()? {
        names.push(file?.file_name());
    }
    // Move `member` first, because it keeps etcd from starting. Move etcd's files last, because their presence tells the
    // next startup to finish the moves (invariant `one owner`).
    names.sort_by_key(|name| (staging_dir.join(name) == etcd_files, name != MEMBER));
    for name in names {
        let path = staging_dir.join(&name);
        if name == PLAN {
            fs::remove_file(path)?;
        } else if path == etcd_files {
            fs::rename(path, old_etcd_path(dir, dir.join(MEMBER).is_dir()))?;
        } else {
            fs::rename(path, dir.join(&name))?;
        }
        File::open(dir)?.sync_all()?;
    }
    fs::remove_dir_all(staging_dir)?;
    Ok(old_etcd_path(dir, layout::storage_dir(dir) != dir))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::layout::{Contents, ETCD_DATABASE};

    /// Creates a data directory that holds etcd's files and the staged kvd data.
    fn staged_takeover(is_nested: bool) -> tempfile::TempDir {
        let directory = tempfile::tempdir().unwrap();
        let member = directory.path().join(MEMBER);
        fs::create_dir_all(member.join("snap")).unwrap();
        fs::write(member.join(ETCD_DATABASE), "etcd").unwrap();
        Fence::new(&member.join(ETCD_WAL)).set().unwrap();
        let staging_dir = directory.path().join(TAKEOVER_STAGING);
        if is_nested {
            layout::create_nested(&staging_dir).unwrap();
        }
        fs::create_dir_all(layout::storage_dir(&staging_dir).join("log")).unwrap();
        layout::write_markers(&staging_dir).unwrap();
        fs::write(staging_dir.join(PLAN), "").unwrap();
        assert!(
            !is_committed(directory.path()),
            "the takeover is not committed until etcd's files are in the staging directory"
        );
        directory
    }

    fn check_completion(dir: &Path, is_nested: bool) {
        assert!(is_committed(dir));
        let etcd_archive = complete(dir).unwrap();
        assert_eq!(Contents::detect(dir), if is_nested { Contents::Nested } else { Contents::Flat });
        assert!(layout::storage_dir(dir).join("log").exists() && !dir.join(TAKEOVER_STAGING).exists());
        assert_eq!(etcd_archive, old_etcd_path(dir, is_nested));
        assert!(
            etcd_archive.join(ETCD_DATABASE).exists() && !Fence::new(&etcd_archive.join(ETCD_WAL)).is_set()
        );
        assert!(!dir.join(PLAN).exists());
    }

    #[test]
    fn the_next_start_completes_an_interrupted_takeover() {
        for (is_nested, moved) in [(true, &[][..]), (false, &[]), (false, &["log"])] {
            let directory = staged_takeover(is_nested);
            let dir = directory.path();
            commit(dir).unwrap();
            for name in moved {
                fs::rename(dir.join(TAKEOVER_STAGING).join(name), dir.join(name)).unwrap();
            }
            check_completion(dir, is_nested);
        }
    }

    #[test]
    fn startup_completes_a_two_rename_takeover_from_0_1_4() {
        for (is_nested, moved) in
            [(true, &[][..]), (false, &[]), (false, &[MEMBER]), (false, &[MEMBER, "log"])]
        {
            let directory = staged_takeover(is_nested);
            let dir = directory.path();
            let staging_dir = dir.join(TAKEOVER_STAGING);
            fs::rename(dir.join(MEMBER), old_etcd_path(&staging_dir, is_nested)).unwrap();
            for name in moved {
                fs::rename(staging_dir.join(name), dir.join(name)).unwrap();
            }
            check_completion(dir, is_nested);
        }
    }
}
