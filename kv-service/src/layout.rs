//! Locates a node's files within its data directory. There are two layouts, because `kvd etcd` shares the directory
//! with etcd's tools and deployment scripts.
//!
//! ```text
//! flat     DIR/LOCK, log/, snap/, …     see `node::data_dir`
//!          DIR/member                   a plain file, under kvd etcd
//! nested   DIR/member/kvd/LOCK, …
//!          DIR/member/snap              a plain file
//!          DIR/member/wal/….wal         a placeholder, created once the node has its identity
//! ```
//! Scripts reset a member by deleting `member`, and check for `member/wal` to see whether it has data, so `kvd etcd` uses
//! the nested layout for new directories. An existing directory always keeps its layout.
//!
//! Invariant (etcd fails here): etcd needs the directories `member` and `member/snap`. A plain file in their place
//! makes etcd exit before it writes anything. Older `kvd` releases mistake `member/snap` for etcd's data, and refuse the
//! directory.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};

use crate::node::data_dir::{LOCK, LOG, SNAPSHOTS};

pub(crate) const MEMBER: &str = "member";

/// Paths of etcd's database and WAL, relative to [`MEMBER`].
pub(crate) const ETCD_DATABASE: &str = "snap/db";
pub(crate) const ETCD_WAL: &str = "wal";

/// Staging directory for a takeover (the in-place migration of etcd's data).
pub(crate) const TAKEOVER_STAGING: &str = "takeover.part";

/// What etcd's `member` directory is renamed to after a takeover.
pub(crate) const OLD_ETCD_DIR: &str = "etcd.old";

/// The files in [`MEMBER`] that record a finished and an unfinished `kvd rollback install`.
pub(crate) const ROLLBACK_RECEIPT: &str = "rollback.json";
pub(crate) const ROLLBACK_MARKER: &str = "rollback.pending";

const ETCD_SNAPSHOTS: &str = "snap";
const FIRST_ETCD_SEGMENT: &str = "0000000000000000-0000000000000000.wal";
const NESTED: &str = "kvd";

const NOTICE: &str = "This directory contains kvd data. This file keeps etcd from starting here with an empty store.\n\
    To move the data to etcd, see \"Go back to etcd\" in the kvd manual.\n";

pub(crate) fn default_wal_dir(dir: &Path) -> PathBuf {
    dir.join(MEMBER).join(ETCD_WAL)
}

/// Whether the directory has etcd's data, or an interrupted takeover.
pub(crate) fn needs_takeover(dir: &Path) -> bool {
    displaced_member(dir).is_some() || Contents::detect(dir) == Contents::Etcd
}

/// Like [`staged_etcd_member`], but `None` if etcd's database is back in place because the takeover was rolled back.
pub(crate) fn displaced_member(dir: &Path) -> Option<PathBuf> {
    staged_etcd_member(dir).filter(|_| !dir.join(MEMBER).join(ETCD_DATABASE).exists())
}

/// Finds etcd's `member` directory if an interrupted takeover left it in [`TAKEOVER_STAGING`].
pub(crate) fn staged_etcd_member(dir: &Path) -> Option<PathBuf> {
    let staging = dir.join(TAKEOVER_STAGING);
    let exchanged = staging.join(MEMBER);
    if exchanged.join(ETCD_DATABASE).exists() {
        return Some(exchanged);
    }
    [true, false].into_iter().map(|use_nested| old_etcd_path(&staging, use_nested)).find(|path| path.exists())
}

/// Where a takeover leaves etcd's files.
pub(crate) fn old_etcd_path(dir: &Path, use_nested: bool) -> PathBuf {
    if use_nested { dir.join(MEMBER).join(OLD_ETCD_DIR) } else { dir.join(OLD_ETCD_DIR) }
}

/// Returns the first unused path of the form `dir/NAME.old-N`, for moving files aside.
pub(crate) fn unused_old_path(dir: &Path, name: &str) -> PathBuf {
    let mut paths = (1..).map(|number| dir.join(format!("{name}.old-{number}")));
    paths.find(|path| path.symlink_metadata().is_err()).expect("some numeric suffix is unused")
}

/// What a data directory contains.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Contents {
    Nothing,
    Flat,
    Nested,
    Etcd,
    /// `kvd` data alongside a second data set, from `kvd` or etcd.
    Mixed,
    /// The path is the `member` subdirectory of a data directory.
    Member,
}

impl Contents {
    pub(crate) fn detect(dir: &Path) -> Self {
        let member = dir.join(MEMBER);
        if dir.join(ETCD_DATABASE).exists() || dir.join(ETCD_SNAPSHOTS).is_file() {
            return Self::Member;
        }
        let has_nested = is_nested(&member);
        let has_etcd =
            member.join(ETCD_SNAPSHOTS).is_dir() || (!has_nested && member.join(ETCD_WAL).exists());
        match (is_flat(dir), has_nested, has_etcd) {
            (false, false, false) => Self::Nothing,
            (true, false, false) => Self::Flat,
            (false, true, false) => Self::Nested,
            (false, false, true) => Self::Etcd,
            _ => Self::Mixed,
        }
    }

    /// Returns an error message if these contents make `dir` unusable for a node.
    pub(crate) fn unusable_reason(self, dir: &Path) -> Option<String> {
        let problem = match self {
            Self::Nothing | Self::Flat | Self::Nested => return None,
            Self::Etcd => {
                "contains etcd data. To take it over, start kvd etcd with the same flags as etcd. Otherwise, \
                 choose another directory, or move the member subdirectory aside"
            }
            Self::Mixed => {
                "contains kvd data, but its member subdirectory also holds etcd data or another node's data. If \
                 you restored a snapshot there with etcdutl, move aside member/kvd and everything outside \
                 member/. Otherwise, move aside every directory in member/ except member/kvd"
            }
            Self::Member => {
                "is the member subdirectory of an etcd or kvd data directory: specify its parent directory"
            }
        };
        Some(format!("{} {problem}", dir.display()))
    }
}

fn is_nested(member: &Path) -> bool {
    member.join(NESTED).is_dir() || member.join(ETCD_SNAPSHOTS).is_file()
}

/// Whether `dir` has the flat layout. An etcd data directory may contain an unrelated `log` directory, so if `member`
/// is a directory, kvd's lock file must exist too.
fn is_flat(dir: &Path) -> bool {
    let member = dir.join(MEMBER);
    let has_data = dir.join(LOG).is_dir() || dir.join(SNAPSHOTS).is_dir();
    member.is_file() || (has_data && (dir.join(LOCK).exists() || !member.exists()))
}

/// The directory with the log and the snapshots of the node in `dir`.
pub(crate) fn storage_dir(dir: &Path) -> PathBuf {
    let member = dir.join(MEMBER);
    if is_nested(&member) && !is_flat(dir) { member.join(NESTED) } else { dir.to_owned() }
}

/// The inverse of `storage_dir`: returns the data directory as the operator configured it.
pub(crate) fn configured_dir(storage: &Path) -> &Path {
    let grandparent = storage.ancestors().nth(2).filter(|dir| storage_dir(dir) == storage);
    grandparent.unwrap_or(storage)
}

/// Sets up the nested layout in an unused directory. The new directories are fsynced later, when the lock is taken.
pub(crate) fn create_nested(dir: &Path) -> io::Result<()> {
    let member = dir.join(MEMBER);
    fs::create_dir_all(&member)?;
    add_notice(&member.join(ETCD_SNAPSHOTS))
}

/// Creates the marker files that keep etcd from starting in this directory and tell scripts that the node has data.
pub(crate) fn write_markers(dir: &Path) -> io::Result<()> {
    let member = dir.join(MEMBER);
    if storage_dir(dir) == dir {
        return add_notice(&member);
    }
    fs::create_dir_all(member.join(ETCD_WAL))?;
    add_notice(&member.join(ETCD_WAL).join(FIRST_ETCD_SEGMENT))?;
    add_notice(&member.join(ETCD_SNAPSHOTS))?;
    File::open(member)?.sync_all()
}

/// Durably creates a file, unless it exists.
fn add_notice(path: &Path) -> io::Result<()> {
    let mut file = match File::create_new(path) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => return Ok(()),
        created => created?,
    };
    // Ignore write errors such as a full disk: an empty file works just as well.
    _ = file.write_all(NOTICE.as_bytes());
    File::open(path.parent().unwrap_or(path))?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Paths that end with a slash are directories.
    fn inspect(paths: &str) -> (Contents, String) {
        let dir = tempfile::tempdir().unwrap();
        for path in paths.split_whitespace() {
            let full_path = dir.path().join(path);
            fs::create_dir_all(if path.ends_with('/') { &full_path } else { full_path.parent().unwrap() })
                .unwrap();
            if !path.ends_with('/') {
                File::create(full_path).unwrap();
            }
        }
        (
            Contents::detect(dir.path()),
            storage_dir(dir.path()).strip_prefix(&dir).unwrap().display().to_string(),
        )
    }

    #[test]
    fn layout_is_detected_from_the_files_present() {
        for (paths, contents, data) in [
            ("", Contents::Nothing, ""),
            ("lost+found/ member/", Contents::Nothing, ""),
            ("log/", Contents::Flat, ""),
            ("member", Contents::Flat, ""),
            ("LOCK log/ member/", Contents::Flat, ""),
            ("member/snap", Contents::Nested, "member/kvd"),
            ("member/kvd/ member/wal/", Contents::Nested, "member/kvd"),
            ("member/kvd/ log/", Contents::Nested, "member/kvd"),
            ("member/snap/db", Contents::Etcd, ""),
            ("member/wal/ log/", Contents::Etcd, ""),
            ("LOCK log/ member/snap/db", Contents::Mixed, ""),
            ("member/kvd/ member/snap/db", Contents::Mixed, "member/kvd"),
            ("snap/db", Contents::Member, ""),
            ("snap kvd/", Contents::Member, ""),
        ] {
            assert_eq!(inspect(paths), (contents, data.to_owned()), "{paths}");
        }
    }
}
