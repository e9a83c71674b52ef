//! Keeps the preflight from taking the disk space and memory that etcd needs.

use std::env;
use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use anyhow::{Result, anyhow, bail};
use raft_core::fs::{Fs, StdFs};

use crate::config::TakeoverConfig;
use crate::memory::system::{self, Cgroup};

const MIB: u64 = 1 << 20;

/// Space reserved for etcd's WAL: the current 64 MB segment and one preallocated spare.
const ETCD_WAL_BYTES: u64 = 128 * MIB;

/// Creates a private, unnamed temporary file, so nothing is left behind even if the preflight is killed.
pub(super) fn create(settings: &TakeoverConfig, bytes: u64) -> Result<File> {
    let mut failures = Vec::new();
    for dir in [env::temp_dir(), "/var/tmp".into(), settings.dir.clone()] {
        let checked = check_disk(&dir, settings, bytes);
        match checked.and_then(|()| tempfile::tempfile_in(&dir).map_err(|error| anyhow!(error.kind()))) {
            Ok(file) => return Ok(file),
            Err(failure) => failures.push(format!("{}: {failure}", dir.display())),
        }
    }
    bail!("no directory can hold a copy of the database ({}): set TMPDIR", failures.join("; "))
}

fn check_disk(dir: &Path, settings: &TakeoverConfig, bytes: u64) -> Result<()> {
    let free = StdFs.available(dir).map_err(|error| anyhow!(error.kind()))?;
    let device = |path: &Path| path.metadata().map(|metadata| metadata.dev()).ok();
    let is_shared = [&settings.dir, &settings.wal_dir].iter().any(|etcd_dir| device(etcd_dir) == device(dir));
    // On a shared disk, leave enough space for etcd to defragment or receive a snapshot.
    let needed = if is_shared { 2 * bytes + ETCD_WAL_BYTES } else { bytes + bytes / 8 };
    if free < needed {
        bail!("needs {} MiB, has {} MiB free", needed.div_ceil(MIB), free / MIB);
    }
    if system::is_on_tmpfs(dir) {
        // On tmpfs, both the copy and the converted store must fit in memory.
        check_memory(3 * bytes, bytes)?;
    }
    Ok(())
}

/// Checks that `needed` bytes are available after reserving memory for etcd: page cache for its memory-mapped database,
/// plus a quarter of the remainder.
pub(super) fn check_memory(needed: u64, database_bytes: u64) -> Result<()> {
    let in_cgroup = Cgroup::find().map(|cgroup| cgroup.available());
    let Some(available) = system::available().into_iter().chain(in_cgroup).min() else { return Ok(()) };
    let spare = available.saturating_sub(database_bytes) / 4 * 3;
    if needed > spare {
        bail!(
            "the dry run needs {} MiB of memory, but only {} MiB can be spared while etcd is running: add \
             memory, do the dry run outside etcd's container, or compact and defragment etcd",
            needed.div_ceil(MIB),
            spare / MIB
        );
    }
    Ok(())
}
