//! Fair scheduling of expensive work between connections, with two levels of semaphores.
//!
//! A request acquires a permit from its connection first, and then from the node. Each connection therefore occupies
//! only a few slots in the node's queue, however many requests it sends.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::limits::{
    COPYING_WRITE_PERMITS, FORWARDED_READ_PERMITS, LARGE_RESULT_PERMITS, LARGE_WRITE_PERMITS,
    LONG_READ_PERMITS, PermitLimits, READ_PERMITS, SCANNING_WRITE_PERMITS, WATCH_PERMITS, affordable_workers,
};

/// A kind of expensive work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Work {
    /// A read of at most a thousand keys, on a worker.
    Read,
    /// A read of any number of keys, on its own thread.
    LongRead,
    /// A read-only transaction that visits more keys than a write is allowed to. It can run until its deadline, so it has
    /// its own queue.
    VeryLongRead,
    /// A long read that a follower forwards to the leader. The follower enforces the limit, because the leader treats
    /// all forwarded requests as coming from one connection.
    ForwardedRead,
    /// A read of the changes for a watch.
    Watch,
    /// A write that scans ranges, blocking later writes on every node. Its size is the number of keys visited.
    ScanningWrite,
    /// A write with a large command. Its size is in bytes.
    LargeWrite,
    /// A write that copies existing values, such as an append. One small request can copy several MiB, and the quota
    /// includes these bytes only after the entry is applied.
    CopyingWrite,
    /// A write that returns unpaginated ranges. The size of the results is unknown until the write is applied.
    LargeResults,
}

impl Work {
    const ALL: [Self; 9] = [
        Self::Read,
        Self::LongRead,
        Self::VeryLongRead,
        Self::ForwardedRead,
        Self::Watch,
        Self::ScanningWrite,
        Self::LargeWrite,
        Self::CopyingWrite,
        Self::LargeResults,
    ];

    /// The permits needed for work of this size, capped at the per-connection limit so that oversized work runs alone.
    fn permits(self, size: usize) -> u32 {
        size.min(self.limits().per_connection) as u32
    }

    const fn limits(self) -> PermitLimits {
        match self {
            Self::Read => READ_PERMITS,
            Self::LongRead | Self::VeryLongRead => LONG_READ_PERMITS,
            Self::ForwardedRead => FORWARDED_READ_PERMITS,
            Self::Watch => WATCH_PERMITS,
            Self::ScanningWrite => SCANNING_WRITE_PERMITS,
            Self::LargeWrite => LARGE_WRITE_PERMITS,
            Self::CopyingWrite => COPYING_WRITE_PERMITS,
            Self::LargeResults => LARGE_RESULT_PERMITS,
        }
    }
}

/// The permits of a node or of a connection.
#[derive(Debug)]
pub(crate) struct Permits([Arc<Semaphore>; Work::ALL.len()]);

/// Permission to run one piece of work, released on drop.
pub(crate) struct Permit {
    _connection: OwnedSemaphorePermit,
    _node: OwnedSemaphorePermit,
}

impl Permits {
    pub(in crate::service) fn for_node(workers: usize, memory_limit: Option<u64>) -> Self {
        let workers = workers.min(memory_limit.map_or(usize::MAX, affordable_workers));
        Self(Work::ALL.map(|work| Arc::new(Semaphore::new(work.limits().per_node(workers)))))
    }

    pub(in crate::service) fn for_connection() -> Self {
        Self(Work::ALL.map(|work| Arc::new(Semaphore::new(work.limits().per_connection))))
    }

    fn semaphore(&self, work: Work) -> Arc<Semaphore> {
        Arc::clone(&self.0[work as usize])
    }

    /// Whether work of this kind is running or queued, in which case its permit or its future shares the semaphore.
    pub(in crate::service) fn is_in_use(&self, work: Work) -> bool {
        Arc::strong_count(&self.0[work as usize]) > 1
    }

    #[cfg(all(test, tokio_unstable, feature = "slow-tests"))]
    pub(in crate::service) fn any_in_use(&self) -> bool {
        Work::ALL.into_iter().any(|work| self.is_in_use(work))
    }

    /// Acquires permits from `connection`, and then from the node (`self`).
    pub(in crate::service) async fn acquire(&self, connection: &Self, work: Work, size: usize) -> Permit {
        let _connection = connection
            .semaphore(work)
            .acquire_many_owned(work.permits(size))
            .await
            .expect("the semaphore is never closed");
        Permit {
            _connection,
            _node: self
                .semaphore(work)
                .acquire_many_owned(work.permits(size))
                .await
                .expect("the semaphore is never closed"),
        }
    }

    pub(in crate::service) fn try_acquire(
        &self,
        connection: &Self,
        work: Work,
        size: usize,
    ) -> Option<Permit> {
        let _connection = connection.semaphore(work).try_acquire_many_owned(work.permits(size)).ok()?;
        Some(Permit {
            _connection,
            _node: self.semaphore(work).try_acquire_many_owned(work.permits(size)).ok()?,
        })
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn a_request_does_not_wait_behind_the_queue_of_another_connection() {
        for work in Work::ALL {
            let (node, noisy, quiet) =
                (Permits::for_node(1, None), Permits::for_connection(), Permits::for_connection());
            let size = work.limits().per_connection.div_ceil(100);
            let mut queue: Vec<_> = (0..2000).map(|_| Box::pin(node.acquire(&noisy, work, size))).collect();
            let running: Vec<_> = queue.iter_mut().filter_map(FutureExt::now_or_never).collect();
            assert_eq!(running.len(), work.limits().per_connection / size);
            let waiting = Box::pin(node.acquire(&quiet, work, size));

            assert!(waiting.now_or_never().is_some(), "{work:?}");
        }
    }
}
