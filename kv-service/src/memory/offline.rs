//! Stops offline commands, such as a restore, before they exhaust their container's memory. An OOM kill could take down a
//! node that runs in the same container.
//!
//! A command measures its memory as it loads the store, and fails before it changes anything. Only a measurement can stop a
//! load. Estimates serve only to tell the operator how much memory to provide.

use std::cell::Cell;
use std::fmt;
use std::io::{self, Read};
use std::path::Path;

use raft_core::block::Block;

use super::pressure::extrapolate;
use super::system::{self, Cgroup};
use crate::store::Store;

const MIB: u64 = 1 << 20;

/// Memory kept free for the page cache and the command's output buffers.
const COMMAND_RESERVE_BYTES: u64 = 12 * MIB;

/// The command leaves enough memory for the container's other processes to double in size, but no more than this.
const MAX_OTHERS_RESERVE_BYTES: u64 = 24 * MIB;

/// Upper bound on the memory used per byte of backup, even if all keys are empty.
const MAX_MEMORY_PER_BYTE: u64 = 16;

/// The minimum number of input bytes to read before each measurement.
const MIN_STEP_BYTES: u64 = 64 << 10;

/// The maximum number of input bytes between measurements. Bounded because other processes can grow meanwhile.
const MAX_STEP_BYTES: u64 = 4 * MIB;

/// The smallest increase in memory that an error message recommends.
const MIN_INCREASE_BYTES: u64 = 8 * MIB;

/// A command ran out of memory in its container.
#[derive(Clone, Copy, Debug, thiserror::Error)]
pub(crate) struct Shortage {
    /// The estimated memory of the whole process. Like `available`, it excludes the reserve.
    pub(crate) needed: u64,
    /// The additional memory for the [log](Allowance::expect_log), if none of it is ever compacted.
    log_growth: u64,
    available: u64,
    reserve: u64,
}

impl fmt::Display for Shortage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let with_reserve = |bytes: u64| (bytes + COMMAND_RESERVE_BYTES + MAX_OTHERS_RESERVE_BYTES) / MIB;
        // Always recommend more than `available`, which proved too little, even if the estimate is lower.
        let minimum = self.available + (self.available / 8).max(MIN_INCREASE_BYTES);
        let needed = with_reserve(self.needed.max(minimum));
        let worst_case = with_reserve(self.needed + self.log_growth);
        write!(f, "this command needs about {needed} MiB of memory")?;
        if worst_case > needed {
            write!(f, " (up to {worst_case} MiB if the data or its history grew after the full backup)")?;
        }
        write!(
            f,
            ", but its container has {} MiB left; nothing was changed. Raise the memory limit, or run the \
             command in another container",
            (self.available + self.reserve) / MIB
        )
    }
}

impl Shortage {
    pub(crate) fn from_io_error(error: &io::Error) -> Option<Self> {
        error.get_ref()?.downcast_ref().copied()
    }
}

impl From<Shortage> for io::Error {
    fn from(shortage: Shortage) -> Self {
        Self::new(io::ErrorKind::OutOfMemory, shortage)
    }
}

/// Tracks one load against the container's free memory.
pub(crate) struct Allowance {
    cgroup: Option<Cgroup>,
    /// The resident memory before the load, which does not scale with the input.
    baseline: u64,
    /// The sizes of the input and of the log that follows it, and the bytes read from both so far.
    input: Cell<u64>,
    log: Cell<u64>,
    consumed: Cell<u64>,
    measure_at: Cell<u64>,
    shortage: Cell<Option<Shortage>>,
}

impl Allowance {
    /// Outside a cgroup with a limit, the allowance is unlimited.
    pub(crate) fn new(input_bytes: u64) -> Self {
        Self::with_cgroup(Cgroup::find(), input_bytes)
    }

    fn with_cgroup(cgroup: Option<Cgroup>, input_bytes: u64) -> Self {
        Self {
            baseline: cgroup.as_ref().and_then(|_| system::resident()).unwrap_or(0),
            cgroup,
            input: Cell::new(input_bytes),
            log: Cell::new(0),
            consumed: Cell::new(0),
            measure_at: Cell::new(MIN_STEP_BYTES),
            shortage: Cell::new(None),
        }
    }

    /// Starts another load.
    pub(crate) fn restart(&self, input_bytes: u64) {
        self.input.set(input_bytes);
        self.log.set(0);
        self.consumed.set(0);
        self.measure_at.set(MIN_STEP_BYTES);
    }

    /// Corrects the size of the input, once its uncompressed size is known.
    pub(crate) fn expect_input(&self, bytes: u64) {
        self.input.set(bytes);
    }

    /// Sets the size of the log to be replayed after a full backup. It affects only the worst-case estimate, because the
    /// log's compactions may free as much memory as its writes use.
    pub(crate) fn expect_log(&self, bytes: u64) {
        self.log.set(bytes);
    }

    /// Call this before loading another `bytes` of input into the store.
    pub(crate) fn consume(&self, bytes: u64) -> io::Result<()> {
        self.check()?;
        let consumed = self.consumed.get() + bytes;
        if consumed >= self.measure_at.get() {
            let step = self.reserve(bytes)? / MAX_MEMORY_PER_BYTE;
            self.measure_at.set(consumed + step.clamp(MIN_STEP_BYTES, MAX_STEP_BYTES));
        }
        self.consumed.set(consumed);
        Ok(())
    }

    /// Call this before `store` applies `block`. A short entry can delete many keys, and each leaves a tombstone.
    pub(crate) fn admit(&self, store: &Store, block: &Block) -> io::Result<()> {
        if self.cgroup.is_none() {
            return Ok(());
        }
        let tombstones = store.block_deletion_bytes(block);
        if tombstones >= MIN_STEP_BYTES {
            self.reserve(tombstones)?;
        }
        self.consume(block.entries().map(|entry| entry.payload.len() as u64).sum())
    }

    /// Checks that the process can allocate another `bytes`, and returns how much memory would remain.
    pub(crate) fn reserve(&self, bytes: u64) -> io::Result<u64> {
        let measured = self.measure(bytes).or_else(|_| {
            mimalloc::collect(true);
            self.measure(bytes)
        });
        self.shortage.set(measured.err());
        Ok(measured?)
    }

    /// Like [`reserve`](Self::reserve), for new files at `path`. They take memory only on tmpfs.
    pub(crate) fn reserve_files(path: &Path, bytes: u64) -> io::Result<()> {
        if system::is_on_tmpfs(path) {
            Self::new(0).reserve(bytes)?;
        }
        Ok(())
    }

    fn measure(&self, bytes: u64) -> Result<u64, Shortage> {
        let Some(cgroup) = &self.cgroup else { return Ok(u64::MAX) };
        let Some(resident) = system::resident() else { return Ok(u64::MAX) };
        let charges = cgroup.charges();
        let others = charges.anonymous.saturating_sub(resident);
        let unused = cgroup.capacity().saturating_sub(others + charges.tmpfs + charges.sockets);
        let reserve = unused.min(COMMAND_RESERVE_BYTES + others.min(MAX_OTHERS_RESERVE_BYTES));
        let available = unused - reserve;
        if available < resident + system::HUGE_PAGE_BYTES {
            system::disable_huge_pages();
        }
        available.checked_sub(resident + bytes).ok_or_else(|| {
            let (needed, log_growth) = self.estimate(resident);
            Shortage { needed: needed + bytes, log_growth, available, reserve }
        })
    }

    /// Extrapolates from `resident`. Returns the memory needed for the whole input, and the worst-case extra for the log.
    fn estimate(&self, resident: u64) -> (u64, u64) {
        let consumed = self.consumed.get();
        let used = resident.saturating_sub(self.baseline);
        let memory_after =
            |total: u64| self.baseline + extrapolate(used, consumed, total.saturating_sub(consumed));
        let needed = memory_after(self.input.get());
        (needed, memory_after(self.input.get() + self.log.get()) - needed)
    }

    /// Fails if the load ran out of memory. Check this first, so that the loader's error is not mistaken for corruption.
    pub(crate) fn check(&self) -> io::Result<()> {
        self.shortage.get().map_or(Ok(()), |shortage| Err(shortage.into()))
    }

    /// Returns a reader that [consumes](Self::consume) what it reads.
    pub(crate) fn meter(&self, inner: impl Read) -> impl Read {
        Metered { inner, allowance: self }
    }
}

struct Metered<'a, R> {
    inner: R,
    allowance: &'a Allowance,
}

impl<R: Read> Read for Metered<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(buffer)?;
        self.allowance.consume(count as u64)?;
        Ok(count)
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn the_error_always_recommends_more_memory_than_is_left() {
        for (estimate, displayed) in [(20, 79), (35, 79), (36, 79), (100, 136)] {
            let shortage =
                Shortage { needed: estimate * MIB, log_growth: 0, available: 35 * MIB, reserve: 36 * MIB };
            let expected =
                format!("needs about {displayed} MiB of memory, but its container has 71 MiB left");
            assert!(shortage.to_string().contains(&expected), "{shortage}");
        }
    }

    #[test]
    fn neither_the_log_nor_the_idle_process_inflates_the_estimate() {
        let allowance = Allowance { baseline: 10 * MIB, ..Allowance::with_cgroup(None, 45 * MIB) };
        allowance.expect_log(200 * MIB);
        allowance.consume(20 * MIB).unwrap();
        let (needed, log_growth) = allowance.estimate(35 * MIB);
        let message = Shortage { needed, log_growth, available: 34 * MIB, reserve: 36 * MIB }.to_string();
        assert!(message.contains("needs about 102 MiB of memory (up to 352 MiB if"), "{message}");
    }

    #[test]
    fn a_load_that_fills_its_container_fails_with_an_estimate_for_the_whole_input() {
        let root = tempfile::tempdir().unwrap();
        let write = |path: &str, text: String| {
            fs::create_dir_all(root.path().join(path).parent().unwrap()).unwrap();
            fs::write(root.path().join(path), text).unwrap();
        };
        let limit = 1_u64 << 40;
        write("proc/self/cgroup", "0::/\n".into());
        write("sys/fs/cgroup/memory.max", limit.to_string());
        write("sys/fs/cgroup/memory.stat", format!("anon 0\nfile {limit}\n"));
        let allowance = Allowance::with_cgroup(Cgroup::below(root.path()), 1 << 36);
        let read = || io::copy(&mut allowance.meter(io::repeat(0).take(8 * MIB)), &mut io::sink());
        read().expect("the kernel reclaims the page cache");
        write("sys/fs/cgroup/memory.stat", format!("anon 0\nshmem {}\n", limit - 5 * MIB));
        let error = read().unwrap_err();
        assert!(error.to_string().contains("has 5 MiB left"), "{error}");
        assert!(Shortage::from_io_error(&error).unwrap().needed > 1 << 36);
        assert!(allowance.check().is_err());
    }
}
