//! Connects the store to the server's memory control. The store publishes its size, the *footprint*, and receives a
//! memory budget for applying entries.
//!
//! Invariant (no entry kills): applying an entry never causes an OOM kill. The store
//! [defers](raft_core::state_machine::StateMachine::defers) an entry that does not fit in memory, and pauses a snapshot load when
//! memory runs out. This affects when entries are applied, but never their result.

use std::io::{self, Read};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, AtomicUsize};
use std::time::Duration;

use super::Activity;
use super::keys::{Footprint, Keys};

/// Deletions that need at most this much memory are never deferred, so that an operator can always free space.
const SMALL_DELETION_BYTES: u64 = 256 << 10;

/// The polling interval while a snapshot load is waiting for memory.
const LOAD_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Shared between the store and other threads.
#[derive(Debug)]
pub struct MemoryState {
    live: AtomicU64,
    history: AtomicU64,
    deletion: AtomicU64,
    /// The store's remaining memory budget.
    pub(super) free: AtomicI64,
    is_waiting: AtomicBool,
    /// Bytes read so far from the snapshot being loaded.
    loaded: AtomicU64,
    /// The total size of the large results that this node's clients are waiting for.
    awaited: AtomicUsize,
    /// Whether the store skips building a large result if it exceeds `awaited`. Every node applies every entry, but
    /// only the node with the waiting client needs the result.
    builds_only_awaited: AtomicBool,
}

impl Default for MemoryState {
    fn default() -> Self {
        Self {
            live: 0.into(),
            history: 0.into(),
            deletion: 0.into(),
            free: i64::MAX.into(),
            is_waiting: false.into(),
            loaded: 0.into(),
            awaited: 0.into(),
            builds_only_awaited: false.into(),
        }
    }
}

impl MemoryState {
    pub(super) fn publish(&self, keys: &Keys) {
        let Footprint { live, history, deletion } = keys.footprint();
        self.live.store(live, Relaxed);
        self.history.store(history, Relaxed);
        self.deletion.store(deletion, Relaxed);
    }

    /// The footprint after the last batch.
    pub fn footprint(&self) -> Footprint {
        Footprint {
            live: self.live.load(Relaxed),
            history: self.history.load(Relaxed),
            deletion: self.deletion.load(Relaxed),
        }
    }

    pub fn set_free(&self, bytes: i64) {
        self.free.store(bytes, Relaxed);
    }

    pub fn deletion_budget(&self) -> u64 {
        self.free.load(Relaxed).max(0).cast_unsigned().max(SMALL_DELETION_BYTES)
    }

    /// Whether an entry or a snapshot load is waiting for memory.
    pub fn is_waiting(&self) -> bool {
        self.is_waiting.load(Relaxed)
    }

    pub fn loaded_bytes(&self) -> u64 {
        self.loaded.load(Relaxed)
    }

    /// Stores `is_waiting` and returns it.
    pub(super) fn set_waiting(&self, is_waiting: bool) -> bool {
        // This runs for every entry, and an unconditional write would invalidate other threads' cache lines.
        if self.is_waiting() != is_waiting {
            self.is_waiting.store(is_waiting, Relaxed);
        }
        is_waiting
    }

    pub fn build_only_awaited(&self) {
        self.builds_only_awaited.store(true, Relaxed);
    }

    /// The size limit for the large results that the store builds.
    pub(super) fn awaited_bytes(&self) -> usize {
        if self.builds_only_awaited.load(Relaxed) { self.awaited.load(Relaxed) } else { usize::MAX }
    }
}

/// A guard that tells the store that a local client is waiting for a result of up to `bytes` bytes.
#[derive(Debug)]
pub struct AwaitedResult {
    activity: Arc<Activity>,
    bytes: usize,
}

impl AwaitedResult {
    pub fn new(activity: &Arc<Activity>, bytes: usize) -> Self {
        activity.memory.awaited.fetch_add(bytes, Relaxed);
        Self { activity: Arc::clone(activity), bytes }
    }
}

impl Drop for AwaitedResult {
    fn drop(&mut self) {
        self.activity.memory.awaited.fetch_sub(self.bytes, Relaxed);
    }
}

/// A snapshot reader that blocks while the node is out of memory.
pub(super) struct ThrottledReader<'a> {
    reader: &'a mut dyn Read,
    memory: &'a MemoryState,
}

impl<'a> ThrottledReader<'a> {
    pub(super) fn new(reader: &'a mut dyn Read, memory: &'a MemoryState) -> Self {
        memory.loaded.store(0, Relaxed);
        // Report no history, because compaction cannot shrink a store that is still loading.
        memory.history.store(0, Relaxed);
        Self { reader, memory }
    }
}

impl Read for ThrottledReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.memory.set_waiting(self.memory.free.load(Relaxed) < 0) {
            std::thread::sleep(LOAD_POLL_INTERVAL);
        }
        let count = self.reader.read(buffer)?;
        self.memory.loaded.fetch_add(count as u64, Relaxed);
        Ok(count)
    }
}
