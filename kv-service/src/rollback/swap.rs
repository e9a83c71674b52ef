//! The last step of a rollback: exchanges kvd's `member` directory (the *outgoing* directory) for one that etcd can use
//! (the *incoming* directory). To survive crashes, the work is staged in `rollback.part`:
//!
//! ```text
//! rollback.part/scratch     files derived from an export; the only ones that are ever deleted
//!              /restored    the incoming directory, from etcdutl; after the exchange, the outgoing one
//!              /etcd.old    used instead of `restored` when rolling back to etcd's original files
//!              /member      the outgoing directory
//! kvd.old-N                 the final name of rollback.part
//! ```
//! Invariant (one exchange): a single rename exchanges the two directories. The incoming directory contains a marker
//! file, so `complete_or_undo` can tell whether that rename happened. If so, it completes the attempt, and otherwise
//! undoes it.
//!
//! Invariant (fenced until complete): the incoming directory's WAL is blocked by a sealed [`Fence`] until all files are
//! in place, so neither etcd nor a new takeover (migration to kvd) starts on a mix of old and new files.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Result, anyhow};
use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::io::Errno;

use super::directories::Directories;
use super::etcdutl;
use super::position::Receipt;
use crate::layout::{
    self, ETCD_WAL, MEMBER, OLD_ETCD_DIR, ROLLBACK_MARKER, ROLLBACK_RECEIPT, TAKEOVER_STAGING,
};
use crate::node::data_dir::{LOCK, LOG, SNAPSHOTS, SmallFile};
use crate::takeover::fence::Fence;

const STAGING_DIR: &str = "rollback.part";
const SCRATCH: &str = "scratch";
const RESTORED: &str = "restored";

/// Holds the restored WAL in the incoming directory, until it is installed in the WAL directory.
const NEW_WAL: &str = "rollback.wal";

/// Unblocks etcd's WAL. Creates no file, because the takeover's copy of the data may have filled the disk.
pub(super) fn lift_fence(directories: &Directories) -> Result<()> {
    let failed = |error| install_error(directories, &error);
    let copy = directories.data.join(TAKEOVER_STAGING);
    if copy.exists() {
        rename(&copy, &layout::unused_old_path(&directories.data, "kvd")).map_err(failed)?;
    }
    directories.fence().lift().map_err(failed)
}

/// Restores the etcd files that the takeover moved aside.
pub(super) fn move_back(directories: &Directories) -> Result<()> {
    run_staged(directories, |staging| {
        rename(&directories.original_member(), &staging.join(OLD_ETCD_DIR))?;
        exchange(directories, &staging.join(OLD_ETCD_DIR))
    })
}

/// Installs the `member` directory that `restore` creates in a scratch directory.
pub(super) fn replace(
    directories: &Directories,
    receipt: &Receipt,
    restore: impl FnOnce(&Path) -> io::Result<PathBuf>,
) -> Result<()> {
    run_staged(directories, |staging| {
        fs::create_dir(staging.join(SCRATCH))?;
        let restored = restore(&staging.join(SCRATCH))?;
        fs::rename(restored.join(ETCD_WAL), restored.join(NEW_WAL))?;
        fs::write(restored.join(ROLLBACK_RECEIPT), serde_json::to_vec(receipt)?)?;
        directories.chown_and_sync(&restored)?;
        rename(&restored, &staging.join(RESTORED))?;
        exchange(directories, &staging.join(RESTORED))
    })
}

/// Runs `steps` and then [`complete_or_undo`], even after a failure, so that a full disk gets its space back.
fn run_staged(directories: &Directories, steps: impl FnOnce(&Path) -> io::Result<()>) -> Result<()> {
    let staging = directories.data.join(STAGING_DIR);
    let attempted = create_directory(directories, &staging).and_then(|()| steps(&staging));
    let recovered = complete_or_undo(directories);
    attempted.map_err(|error| install_error(directories, &error))?;
    recovered
}

fn install_error(directories: &Directories, error: &io::Error) -> anyhow::Error {
    anyhow!(
        "cannot install into {} and {}: {error}. No data is lost. Fix the error and run the command again",
        directories.data.display(),
        directories.wal().display()
    )
}

fn exchange(directories: &Directories, incoming: &Path) -> io::Result<()> {
    let member = directories.member();
    let wal = directories.wal_of(incoming);
    create_directory(directories, &wal)?;
    Fence::new(&wal).seal()?;
    directories.chown_and_sync(&Fence::new(&wal).path())?;
    File::create(incoming.join(ROLLBACK_MARKER))?;
    sync_dir(incoming)?;
    // A data directory created by `kvd run` has no `member` to exchange, so create one.
    if !member.exists() {
        layout::write_markers(&directories.data)?;
        directories.chown_and_sync(&member)?;
    }
    match renameat_with(CWD, incoming, CWD, &member, RenameFlags::EXCHANGE) {
        Err(Errno::INVAL | Errno::NOSYS | Errno::OPNOTSUPP) => {
            fs::rename(&member, incoming.with_file_name(MEMBER))?;
            fs::rename(incoming, member)
        }
        exchanged => Ok(exchanged?),
    }
}

/// Completes or undoes an installation attempt (invariant `one exchange`).
pub(super) fn complete_or_undo(directories: &Directories) -> Result<()> {
    let staging = directories.data.join(STAGING_DIR);
    let recovered = if directories.member().join(ROLLBACK_MARKER).exists() {
        complete(directories, &staging)
    } else if staging.exists() {
        undo(directories, &staging)
    } else {
        Ok(())
    };
    recovered.map_err(|error| install_error(directories, &error))
}

fn undo(directories: &Directories, staging: &Path) -> io::Result<()> {
    let member = directories.member();
    if !member.exists() && staging.join(MEMBER).exists() {
        rename(&staging.join(MEMBER), &member)?;
    }
    let original = staging.join(OLD_ETCD_DIR);
    if original.exists() {
        Fence::new(&original.join(ETCD_WAL)).remove()?;
        rename(&original, &layout::old_etcd_path(&directories.data, member.is_dir()))?;
    }
    // If it still contains `NEW_WAL`, the directory was never installed and can be discarded.
    if staging.join(RESTORED).join(NEW_WAL).exists() {
        rename(&staging.join(RESTORED), &staging.join(SCRATCH).join(RESTORED))?;
    }
    clean_up_staging(directories, staging)
}

fn complete(directories: &Directories, staging: &Path) -> io::Result<()> {
    let member = directories.member();
    sync_dir(&directories.data)?;
    if staging.exists() {
        if !directories.fence().is_sealed() {
            return Err(io::Error::other("the interrupted installation used a different --wal-dir"));
        }
        collect_outgoing(directories, staging)?;
        if member.join(NEW_WAL).exists() {
            replace_wal(directories, &member.join(NEW_WAL))?;
            rename(&member.join(NEW_WAL), &staging.join(SCRATCH).join(NEW_WAL))?;
        }
        clean_up_staging(directories, staging)?;
    }
    if !directories.fence().has_segments() {
        return Err(io::Error::other("the interrupted installation used a different --wal-dir"));
    }
    directories.fence().remove()?;
    fs::remove_file(member.join(ROLLBACK_MARKER))?;
    sync_dir(&member)
}

/// Moves all of kvd's files into `staging`, laid out as a data directory, so that a later takeover does not find them.
fn collect_outgoing(directories: &Directories, staging: &Path) -> io::Result<()> {
    if !staging.join(MEMBER).exists() {
        let name = if staging.join(RESTORED).exists() { RESTORED } else { OLD_ETCD_DIR };
        rename(&staging.join(name), &staging.join(MEMBER))?;
    }
    // In the flat layout, kvd's files are directly in the data directory instead of under `member`.
    let is_flat = staging.join(MEMBER).is_file() || directories.data.join(LOCK).exists();
    let mut names = Vec::new();
    for entry in directories.data.read_dir()? {
        names.extend(entry?.file_name().into_string());
    }
    // Move the lock file last, so that `is_flat` still holds when resuming after a crash.
    names.sort_by_key(|name| name == LOCK);
    for name in names {
        let is_node_file = [LOCK, LOG, SNAPSHOTS].contains(&&*name) || SmallFile::is_known(&name);
        if name == TAKEOVER_STAGING || name == OLD_ETCD_DIR || (is_flat && is_node_file) {
            rename(&directories.data.join(&name), &staging.join(&name))?;
        }
    }
    Ok(())
}

/// Moves the old segments to a subdirectory and copies the new ones in. The WAL directory itself cannot be renamed,
/// because it may be a mount point.
fn replace_wal(directories: &Directories, new_wal: &Path) -> io::Result<()> {
    let wal = directories.wal();
    let archive = layout::unused_old_path(&wal, "kvd");
    let outdated: Vec<_> = directories.fence().segments().collect();
    for segment in outdated {
        create_directory(directories, &archive)?;
        rename(&segment, &archive.join(segment.file_name().unwrap_or_default()))?;
    }
    for segment in Fence::new(new_wal).segments() {
        let target = wal.join(segment.file_name().unwrap_or_default());
        if fs::hard_link(&segment, &target).is_err() {
            // Use a temporary file, so that a partial copy neither fills the disk nor is mistaken for an old segment.
            let partial = target.with_extension("tmp");
            fs::copy(&segment, &partial).inspect_err(|_| drop(fs::remove_file(&partial)))?;
            fs::rename(partial, &target)?;
        }
        directories.chown_and_sync(&target)?;
    }
    sync_dir(&wal)
}

/// Deletes the scratch files, and renames the staging directory to `kvd.old-N` if anything is left in it.
fn clean_up_staging(directories: &Directories, staging: &Path) -> io::Result<()> {
    let scratch = staging.join(SCRATCH);
    if scratch.exists() {
        etcdutl::await_exit(&scratch)?;
        fs::remove_dir_all(scratch)?;
    }
    if staging.read_dir()?.next().is_none() {
        return fs::remove_dir(staging);
    }
    rename(staging, &layout::unused_old_path(&directories.data, "kvd"))
}

/// Durably creates a directory and its missing parents, owned by the user that the node runs as.
fn create_directory(directories: &Directories, path: &Path) -> io::Result<()> {
    let Some(parent) = path.parent().filter(|_| !path.exists()) else { return Ok(()) };
    create_directory(directories, parent)?;
    fs::create_dir(path)?;
    directories.chown_and_sync(path)?;
    sync_dir(parent)
}

fn rename(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)?;
    [to, from].into_iter().filter_map(Path::parent).try_for_each(sync_dir)
}

fn sync_dir(directory: &Path) -> io::Result<()> {
    File::open(directory)?.sync_all()
}
