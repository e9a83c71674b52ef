//! Chooses where to store an undo plan without starving a colocated node of disk space or memory.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::fs::{self, DirBuilder, File};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::{env, fmt, io};

use anyhow::{Result, bail};
use kv_client::internal::system_memory::{Cgroup, is_on_tmpfs};
use tempfile::TempPath;

use super::Undo;
use crate::backing::Backing;
use crate::output_file::{DirectorySync, rename_durably};
use crate::state_dir;

const NAME_PREFIX: &str = "kvctl-undo-";
const PARTIAL_EXTENSION: &str = "part";
const PLAN_EXTENSION: &str = "plan";

/// Disk space to leave free, as a multiple of the plan's size. A node on the same disk writes the restored values three
/// times: to its log and to two snapshots.
const DISK_RESERVE_FACTOR: u64 = 3;

/// Upper bound on the container memory reserved for the node's and `kvctl`'s buffers.
const MEMORY_RESERVE_BYTES: u64 = 32 << 20;

/// A plan on tmpfs may use at most 1/64 of the container's memory limit. A node in the same container counts tmpfs
/// files as its own memory use, and would compact its history to free memory.
const TMPFS_DIVISOR: u64 = 64;

const COPY_BYTES: u64 = 1 << 20;

enum Location {
    Directory(PathBuf),
    /// If `shrinks` is set, the plan's memory is freed gradually as its steps are applied.
    Memory {
        shrinks: bool,
    },
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Directory(dir) => dir.display().fmt(f),
            Self::Memory { .. } => f.write_str("memory"),
        }
    }
}

/// Returns the plan directories in order of preference. Returns none if the cluster ID is unknown, because a saved plan
/// could then be resumed on the wrong cluster.
fn directories(undo: &Undo<'_>) -> Vec<PathBuf> {
    match (&undo.cluster_id, &undo.request.plan_dir) {
        (None, _) => Vec::new(),
        (_, Some(dir)) => vec![dir.clone()],
        (_, None) => state_dir::path().into_iter().chain([env::temp_dir()]).collect(),
    }
}

/// Returns the paths of this user's saved plans. Also deletes partial files left behind by a killed process.
pub(super) fn saved_plans(undo: &Undo<'_>) -> Vec<PathBuf> {
    let user = rustix::process::geteuid().as_raw();
    let mut plans = Vec::new();
    for entry in directories(undo).iter().flat_map(fs::read_dir).flatten().flatten() {
        if !entry.file_name().to_string_lossy().starts_with(NAME_PREFIX) {
            continue;
        }
        // Ignore other users' files, since anyone could plant a plan in a shared directory.
        let owned_by_user =
            entry.metadata().ok().filter(|metadata| metadata.is_file() && metadata.uid() == user);
        let Some(metadata) = owned_by_user else { continue };
        let path = entry.path();
        // Writers lock the file before writing, so a non-empty, unlocked file is abandoned.
        let is_abandoned =
            || metadata.len() > 0 && File::open(&path).is_ok_and(|file| file.try_lock().is_ok());
        match path.extension().and_then(|extension| extension.to_str()) {
            Some(PLAN_EXTENSION) => plans.push(path),
            Some(PARTIAL_EXTENSION) if is_abandoned() => _ = fs::remove_file(&path),
            _ => {}
        }
    }
    plans
}

/// Storage for a plan being written. Falls back to the next location if a write fails or space runs low.
pub(super) struct Spool {
    current: Option<PartialPlan>,
    untried: VecDeque<Location>,
    failures: Vec<String>,
}

impl Spool {
    pub(super) fn new(undo: &Undo<'_>) -> Self {
        let mut untried: VecDeque<_> = directories(undo).into_iter().map(Location::Directory).collect();
        if undo.request.plan_dir.is_none() || untried.is_empty() {
            untried.push_back(Location::Memory { shrinks: undo.request.selection.namespace().is_none() });
        }
        Self { current: None, untried, failures: Vec::new() }
    }

    pub(super) fn append(&mut self, bytes: &[u8]) -> Result<()> {
        loop {
            if let Some(partial) = &mut self.current {
                match partial.append(bytes) {
                    Ok(()) => return Ok(()),
                    Err(error) => self.failures.push(format!("{}: {error}", partial.location)),
                }
            }
            self.relocate()?;
        }
    }

    fn relocate(&mut self) -> Result<()> {
        while let Some(location) = self.untried.pop_front() {
            let name = location.to_string();
            match PartialPlan::create(location, self.current.as_ref()) {
                Ok(partial) => {
                    self.current = Some(partial);
                    return Ok(());
                }
                Err(error) => self.failures.push(format!("{name}: {error}")),
            }
        }
        bail!(
            "cannot save the plan ({}), so nothing was changed: choose a directory with --plan-dir, or run kvctl on \
             another machine",
            self.failures.join("; ")
        )
    }

    /// Makes the file durable under its final name, and also returns its length. A plan in memory has no path.
    pub(super) fn publish(self) -> io::Result<(Backing, u64, Option<PathBuf>)> {
        let PartialPlan { backing, path, length, .. } = self.current.expect("a plan is never empty");
        let Some(temporary) = path else { return Ok((backing, length, None)) };
        let path = temporary.with_extension(PLAN_EXTENSION);
        rename_durably(temporary, &path, DirectorySync::BestEffort)?;
        Ok((backing, length, Some(path)))
    }
}

struct PartialPlan {
    location: Location,
    backing: Backing,
    path: Option<TempPath>,
    length: u64,
}

impl PartialPlan {
    fn create(location: Location, previous: Option<&Self>) -> io::Result<Self> {
        let (backing, path) = match &location {
            Location::Directory(dir) => {
                create_private(dir).map(|(file, path)| (Backing::File(file), Some(path)))?
            }
            Location::Memory { .. } => {
                // If memory does run out, make the OOM killer choose this process rather than a colocated node.
                _ = fs::write("/proc/self/oom_score_adj", "1000");
                (Backing::Memory(RefCell::default()), None)
            }
        };
        let mut partial = Self { location, backing, path, length: 0 };
        while let Some(previous) = previous.filter(|previous| partial.length < previous.length) {
            let mut chunk = vec![0; COPY_BYTES.min(previous.length - partial.length) as usize];
            previous.backing.read_at(&mut chunk, partial.length)?;
            partial.append(&chunk)?;
        }
        Ok(partial)
    }

    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        let added = bytes.len() as u64;
        let plan_bytes = self.length + added;
        match &self.location {
            Location::Directory(dir) => check_disk(dir, added, plan_bytes)?,
            Location::Memory { shrinks: true } => check_memory(added, plan_bytes)?,
            // Count the plan twice, because it stays in memory while the node stores the restored values.
            Location::Memory { shrinks: false } => check_memory(added + plan_bytes, plan_bytes)?,
        }
        self.backing.write_at(bytes, self.length)?;
        if let Backing::File(file) = &self.backing {
            // Flush now, because dirty pages count towards a container's memory limit.
            file.sync_data()?;
        }
        self.length = plan_bytes;
        Ok(())
    }
}

fn check_disk(dir: &Path, needed: u64, plan_bytes: u64) -> io::Result<()> {
    if is_on_tmpfs(dir) && Cgroup::find().is_some_and(|cgroup| plan_bytes > cgroup.capacity() / TMPFS_DIVISOR)
    {
        return Err(io::Error::other("the directory is on tmpfs, which uses this container's memory"));
    }
    let disk = rustix::fs::statvfs(dir)?;
    let free = disk.f_bavail.saturating_mul(disk.f_frsize);
    // A file system without a size limit reports no blocks.
    if disk.f_blocks > 0 && free < needed + DISK_RESERVE_FACTOR * plan_bytes {
        return Err(io::Error::other("the plan would take more than a quarter of the free space"));
    }
    Ok(())
}

fn check_memory(needed: u64, plan_bytes: u64) -> io::Result<()> {
    let Some(cgroup) = Cgroup::find() else { return Ok(()) };
    if cgroup.available() < needed + MEMORY_RESERVE_BYTES.min(cgroup.capacity() / 8).min(plan_bytes) {
        return Err(io::Error::other("the plan would exhaust this container's memory"));
    }
    Ok(())
}

fn create_private(dir: &Path) -> io::Result<(File, TempPath)> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    let suffix = format!(".{PARTIAL_EXTENSION}");
    // `tempfile` makes the file readable only by its owner.
    let file = tempfile::Builder::new().prefix(NAME_PREFIX).suffix(&suffix).tempfile_in(dir)?;
    file.as_file().lock()?;
    Ok(file.into_parts())
}
