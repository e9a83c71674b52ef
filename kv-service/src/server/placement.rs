//! Chooses the thread of a connection on a machine with few cores.
//!
//! There, waking another thread costs more than a small request. So a connection runs on the consensus thread while it
//! causes little work, and moves to the workers for a while otherwise. With more cores, all connections stay on the
//! workers.
//!
//! Invariant (consensus first): in each [`PERIOD`], the connections together use the consensus thread for at most
//! [`ALLOWANCE`] and one more poll.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};
use tokio::task::yield_now;
use tokio::time::sleep;

use crate::tasks::workers::Workers;

const PERIOD: Duration = Duration::from_millis(20);
const ALLOWANCE: Duration = Duration::from_millis(15);

/// A connection moves after a poll that needs this much processor time.
const LONG_POLL: Duration = Duration::from_millis(1);

/// How long a connection stays on the workers.
const STAY: Duration = Duration::from_millis(250);

thread_local! {
    /// The start of the current period, and the processor time of the connections since then.
    static USED: Cell<(Instant, Duration)> = Cell::new((Instant::now(), Duration::ZERO));
    /// Whether the connection that this thread polls is about to do long work.
    static LEAVES: Cell<bool> = const { Cell::new(false) };
}

/// Runs a connection. The caller is a task of the consensus thread.
pub(super) async fn share_thread(
    workers: Workers,
    mut connection: Pin<Box<impl Future<Output = ()> + Send + 'static>>,
) {
    while poll_fn(|context| poll_here(connection.as_mut(), context)).await == End::Moves {
        let away = workers.run(async move {
            let mut stay = Box::pin(sleep(STAY));
            let end = poll_fn(|context| {
                LEAVES.set(false);
                match connection.as_mut().poll(context) {
                    Poll::Ready(()) => Poll::Ready(End::Closed),
                    Poll::Pending if LEAVES.get() => {
                        stay.set(sleep(STAY));
                        Poll::Pending
                    }
                    Poll::Pending => stay.as_mut().poll(context).map(|()| End::Moves),
                }
            });
            (end.await == End::Moves).then_some(connection)
        });
        let Some(returned) = away.await.flatten() else { return };
        connection = returned;
    }
}

/// Moves the connection of the caller off the consensus thread, before work that can take long.
pub(super) async fn leave_consensus_thread() {
    LEAVES.set(true);
    yield_now().await;
}

#[derive(PartialEq, Eq)]
enum End {
    Closed,
    Moves,
}

fn poll_here(connection: Pin<&mut impl Future<Output = ()>>, context: &mut Context<'_>) -> Poll<End> {
    let now = Instant::now();
    let (since, used) =
        Some(USED.get()).filter(|(since, _)| now < *since + PERIOD).unwrap_or((now, Duration::ZERO));
    if used >= ALLOWANCE {
        return Poll::Ready(End::Moves);
    }
    LEAVES.set(false);
    let began = processor_time();
    let polled = connection.poll(context);
    // Reading the processor time is a system call. The elapsed time is cheaper, and differs only if the thread was
    // preempted.
    let elapsed = now.elapsed();
    let took = if elapsed < LONG_POLL / 20 { elapsed } else { processor_time().saturating_sub(began) };
    USED.set((since, used + took));
    match polled {
        Poll::Pending if took >= LONG_POLL || LEAVES.get() => Poll::Ready(End::Moves),
        polled => polled.map(|()| End::Closed),
    }
}

fn processor_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::thread;

    use tokio::runtime::Builder;

    use super::*;

    #[test]
    fn a_busy_connection_moves_to_a_worker_and_returns() {
        let consensus = Builder::new_current_thread().enable_all().build().unwrap();
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let (home, (done, is_done)) = (thread::current().id(), std::sync::mpsc::channel());
        let is_home = move || thread::current().id() == home;
        consensus.block_on(share_thread(
            Workers::new(runtime.handle().clone(), None),
            Box::pin(async move {
                let (at_first, began) = (is_home(), processor_time());
                while processor_time() - began < LONG_POLL {}
                yield_now().await;
                let after_work = is_home();
                while !is_home() {
                    sleep(STAY / 10).await;
                }
                leave_consensus_thread().await;
                done.send([at_first, after_work, is_home()]).unwrap();
            }),
        ));
        assert_eq!(is_done.try_recv(), Ok([true, false, false]));
    }
}
