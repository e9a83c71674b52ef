//! Chooses which thread runs a connection, or one of its watch streams.
//!
//! On a machine with few cores, waking another thread costs more than serving a small request. A connection therefore
//! runs on the consensus thread as long as its requests are cheap, and moves to the worker threads temporarily when
//! they become expensive. On a machine with more cores, all connections stay on the worker threads.
//!
//! Invariant (consensus first): connections delay a consensus task by at most about [`MAX_INLINE_ROUND_TIME`] per
//! *round* (one pass of the runtime over all ready tasks).

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};
use tokio::runtime::Handle;
use tokio::task::yield_now;
use tokio::time::sleep;

use crate::limits::{
    MAX_INLINE_CONNECTIONS, MAX_INLINE_POLL_TIME, MAX_INLINE_ROUND_TIME, MAX_MEASURED_POLLS, WORKER_STAY_TIME,
};
use crate::tasks::workers::Workers;

thread_local! {
    /// The time spent polling connections since the last reset, which happens at the end of a round.
    static ROUND_TIME: Cell<Duration> = const { Cell::new(Duration::ZERO) };
    /// Set when the connection being polled is about to do slow work.
    static WANTS_WORKER: Cell<bool> = const { Cell::new(false) };
}

/// Returns the consensus thread if a new connection should start there, given `open` existing connections.
pub(super) fn shared_thread(workers: &Workers, open: usize) -> Option<&Handle> {
    workers.shared_thread().filter(|_| open < MAX_INLINE_CONNECTIONS)
}

/// Accepts a socket and registers it with `thread`'s runtime, or with the caller's if `thread` is `None`.
pub(super) async fn accept_for<T>(thread: Option<&Handle>, accept: impl Future<Output = T>) -> T {
    let mut accept = pin!(accept);
    poll_fn(|context| {
        let _entered = thread.map(Handle::enter);
        accept.as_mut().poll(context)
    })
    .await
}

/// Runs a connection or a stream, moving it to the workers and back as needed. It stays on the workers while `may_share`
/// is false. Must be spawned on the consensus thread. Returns `None` if the node shuts down.
pub(super) async fn share_thread<T: Send + 'static>(
    workers: Workers,
    may_share: impl Fn() -> bool + Clone + Send + Sync + 'static,
    mut task: Pin<Box<impl Future<Output = T> + Send + ?Sized + 'static>>,
) -> Option<T> {
    let mut polls_to_measure = MAX_MEASURED_POLLS;
    loop {
        let inline = poll_fn(|context| match may_share() {
            true => poll_inline(task.as_mut(), &mut polls_to_measure, context),
            false => Poll::Ready(Exit::Migrate),
        });
        if let Exit::Done(output) = inline.await {
            return Some(output);
        }
        let may_share = may_share.clone();
        let on_worker = async move { (stay_on_worker(task.as_mut(), may_share).await, task) };
        match workers.run(on_worker).await? {
            (Exit::Done(output), _) => return Some(output),
            (Exit::Migrate, returned) => task = returned,
        }
    }
}

async fn stay_on_worker<T>(
    mut task: Pin<&mut (impl Future<Output = T> + ?Sized)>,
    may_share: impl Fn() -> bool,
) -> Exit<T> {
    let mut stay = Box::pin(sleep(WORKER_STAY_TIME));
    poll_fn(move |context| {
        WANTS_WORKER.set(false);
        match task.as_mut().poll(context) {
            Poll::Ready(output) => Poll::Ready(Exit::Done(output)),
            Poll::Pending if WANTS_WORKER.get() => {
                stay.set(sleep(WORKER_STAY_TIME));
                Poll::Pending
            }
            Poll::Pending if may_share() => stay.as_mut().poll(context).map(|()| Exit::Migrate),
            Poll::Pending => Poll::Pending,
        }
    })
    .await
}

/// Whether the caller is a task of the consensus thread.
pub(super) fn is_on_consensus_thread(workers: &Workers) -> bool {
    workers.shared_thread().is_some_and(|shared| shared.id() == Handle::current().id())
}

/// Moves the calling connection or stream off the consensus thread. Call this before slow work.
pub(super) async fn leave_consensus_thread() {
    WANTS_WORKER.set(true);
    yield_now().await;
}

enum Exit<T> {
    Done(T),
    Migrate,
}

fn poll_inline<T>(
    task: Pin<&mut (impl Future<Output = T> + ?Sized)>,
    polls_to_measure: &mut u8,
    context: &mut Context<'_>,
) -> Poll<Exit<T>> {
    let used = ROUND_TIME.get();
    if used >= MAX_INLINE_ROUND_TIME {
        return Poll::Ready(Exit::Migrate);
    }
    WANTS_WORKER.set(false);
    let (began, cpu_before) = (Instant::now(), (*polls_to_measure > 0).then(cpu_time));
    let polled = task.poll(context);
    let took = began.elapsed();
    ROUND_TIME.set(used + took);
    if used < MAX_INLINE_POLL_TIME && used + took >= MAX_INLINE_POLL_TIME {
        // Reset the counter at the end of the round: a new task runs after all tasks that are already ready.
        tokio::spawn(async { ROUND_TIME.set(Duration::ZERO) });
    }
    // A poll can be slow because the connection is expensive, or because the thread was preempted. To tell which, also
    // measure the CPU time of the polls that follow a slow one.
    *polls_to_measure =
        if took >= MAX_INLINE_POLL_TIME { MAX_MEASURED_POLLS } else { polls_to_measure.saturating_sub(1) };
    let is_expensive = took >= MAX_INLINE_POLL_TIME
        && cpu_before.is_some_and(|before| cpu_time() >= before + MAX_INLINE_POLL_TIME);
    match polled {
        Poll::Pending if is_expensive || WANTS_WORKER.get() => Poll::Ready(Exit::Migrate),
        polled => polled.map(Exit::Done),
    }
}

fn cpu_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::thread;

    use tokio::runtime::Builder;

    use super::*;

    #[tokio::test]
    async fn a_limited_number_of_connections_shares_the_thread() {
        let workers = Workers::new(Handle::current(), Some(Handle::current()));
        assert!(shared_thread(&workers, MAX_INLINE_CONNECTIONS - 1).is_some());
        assert!(shared_thread(&workers, MAX_INLINE_CONNECTIONS).is_none());
    }

    #[test]
    fn a_busy_connection_moves_to_a_worker_and_returns() {
        let consensus = Builder::new_current_thread().enable_all().build().unwrap();
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let (consensus_thread, (done, is_done)) = (thread::current().id(), std::sync::mpsc::channel());
        let on_consensus_thread = move || thread::current().id() == consensus_thread;
        consensus.block_on(share_thread(
            Workers::new(runtime.handle().clone(), None),
            || true,
            Box::pin(async move {
                let (at_first, began) = (on_consensus_thread(), cpu_time());
                while cpu_time() - began < 2 * MAX_INLINE_POLL_TIME {}
                yield_now().await;
                let after_work = on_consensus_thread();
                while !on_consensus_thread() {
                    sleep(WORKER_STAY_TIME / 10).await;
                }
                leave_consensus_thread().await;
                done.send([at_first, after_work, on_consensus_thread()]).unwrap();
            }),
        ));
        assert_eq!(is_done.try_recv(), Ok([true, false, false]));
    }
}
