//! Keeps a command that loads a store within what its container has left, because a node may be serving beside it.
//!
//! The command measures as it reads, and stops before it has changed anything. So only a measurement refuses a load, and
//! estimates merely name the memory that it would need.

use std::cell::Cell;
use std::io::{self, Read};
use std::path::Path;

use raft_core::block::Block;

use super::pressure::extrapolate;
use super::system::{self, Cgroup};
use crate::store::Store;

const MIB: u64 = 1 << 20;

/// Stays free for the page cache, and for the buffers with which the command writes its result.
const OWN_RESERVE_BYTES: u64 = 12 * MIB;

/// The other processes in the container can still double their memory, up to this growth.
const MAX_OTHERS_RESERVE_BYTES: u64 = 24 * MIB;

/// A byte of a backup takes less memory than this, even if all keys are empty.
const MAX_MEMORY_PER_BYTE: u64 = 16;

/// The least input between two measurements, and before the first one.
const MIN_STEP_BYTES: u64 = 64 << 10;

/// The most, because the other processes grow too.
const MAX_STEP_BYTES: u64 = 4 * MIB;

/// A command does not fit into its container.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error(
    "this command needs about {} MiB of memory, but its container has {} MiB left; nothing was changed: raise the \
     memory limit, or use another container",
    (.needed.max(.left) + OWN_RESERVE_BYTES + MAX_OTHERS_RESERVE_BYTES) / MIB,
    (.left + .reserve) / MIB
)]
pub(crate) struct Shortage {
    /// The estimated memory of the whole process. Like `left`, it excludes the reserve.
    pub(crate) needed: u64,
    left: u64,
    reserve: u64,
}

impl Shortage {
    pub(crate) fn of(error: &io::Error) -> Option<Self> {
        error.get_ref()?.downcast_ref().copied()
    }
}

impl From<Shortage> for io::Error {
    fn from(shortage: Shortage) -> Self {
        Self::new(io::ErrorKind::OutOfMemory, shortage)
    }
}

/// The memory for one load.
pub(crate) struct Allowance {
    cgroup: Option<Cgroup>,
    /// The size of the whole input, and the part of it that was read.
    input: Cell<u64>,
    consumed: Cell<u64>,
    measure_at: Cell<u64>,
    shortage: Cell<Option<Shortage>>,
}

impl Allowance {
    /// Outside a cgroup with a limit, the allowance is unlimited.
    pub(crate) fn new(input_bytes: u64) -> Self {
        Self::within(Cgroup::find(), input_bytes)
    }

    const fn within(cgroup: Option<Cgroup>, input_bytes: u64) -> Self {
        Self {
            cgroup,
            input: Cell::new(input_bytes),
            consumed: Cell::new(0),
            measure_at: Cell::new(MIN_STEP_BYTES),
            shortage: Cell::new(None),
        }
    }

    /// Starts another load.
    pub(crate) fn restart(&self, input_bytes: u64) {
        self.input.set(input_bytes);
        self.consumed.set(0);
        self.measure_at.set(MIN_STEP_BYTES);
    }

    /// Call this before `bytes` of the input become a part of the store.
    pub(crate) fn consume(&self, bytes: u64) -> io::Result<()> {
        self.verdict()?;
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
        let tombstones = store.deletion_bytes_of(block);
        if tombstones >= MIN_STEP_BYTES {
            self.reserve(tombstones)?;
        }
        self.consume(block.entries().map(|entry| entry.payload.len() as u64).sum())
    }

    /// Fails unless the process can take `bytes` more. Returns what is left after that.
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
        let Some(own) = system::resident() else { return Ok(u64::MAX) };
        let charges = cgroup.charges();
        let others = charges.anonymous.saturating_sub(own);
        let unused = cgroup.capacity().saturating_sub(others + charges.tmpfs + charges.sockets);
        let reserve = unused.min(OWN_RESERVE_BYTES + others.min(MAX_OTHERS_RESERVE_BYTES));
        let left = unused - reserve;
        if left < own + system::HUGE_PAGE_BYTES {
            system::disable_huge_pages();
        }
        left.checked_sub(own + bytes).ok_or_else(|| {
            let remaining = self.input.get().saturating_sub(self.consumed.get());
            Shortage { needed: extrapolate(own, self.consumed.get(), remaining) + bytes, left, reserve }
        })
    }

    /// Fails if the load has stopped for lack of memory. Its own error then says nothing about the input.
    pub(crate) fn verdict(&self) -> io::Result<()> {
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
    fn a_load_stops_when_its_container_fills_and_names_the_memory_for_the_whole_input() {
        let root = tempfile::tempdir().unwrap();
        let write = |path: &str, text: String| {
            fs::create_dir_all(root.path().join(path).parent().unwrap()).unwrap();
            fs::write(root.path().join(path), text).unwrap();
        };
        let limit = 1_u64 << 40;
        write("proc/self/cgroup", "0::/\n".into());
        write("sys/fs/cgroup/memory.max", limit.to_string());
        write("sys/fs/cgroup/memory.stat", format!("anon 0\nfile {limit}\n"));
        let allowance = Allowance::within(Cgroup::below(root.path()), 1 << 36);
        let read = || io::copy(&mut allowance.meter(io::repeat(0).take(8 * MIB)), &mut io::sink());
        read().expect("the kernel reclaims the page cache");
        write("sys/fs/cgroup/memory.stat", format!("anon 0\nshmem {}\n", limit - 5 * MIB));
        let error = read().unwrap_err();
        assert!(error.to_string().contains("has 5 MiB left"), "{error}");
        assert!(Shortage::of(&error).unwrap().needed > 1 << 36);
        assert!(allowance.verdict().is_err());
    }
}
