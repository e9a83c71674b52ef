//! Runs jobs on several threads.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::{iter, panic, thread};

pub(crate) fn cores() -> usize {
    thread::available_parallelism().map_or(1, usize::from)
}

/// Calls `job(worker_index, item)` for each item on `workers` threads. Returns the results in input order.
pub(crate) fn map<T: Sync, R: Send>(
    items: &[T],
    workers: usize,
    job: impl Fn(usize, &T) -> R + Sync,
) -> Vec<R> {
    let next = AtomicUsize::new(0);
    let work = &|worker| -> Vec<_> {
        let positions = iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
        positions.map_while(|index| Some((index, job(worker, items.get(index)?)))).collect()
    };
    let mut results: Vec<_> = thread::scope(|scope| {
        let threads: Vec<_> = (0..workers).map(|worker| scope.spawn(move || work(worker))).collect();
        threads
            .into_iter()
            .flat_map(|thread| thread.join().unwrap_or_else(|panic| panic::resume_unwind(panic)))
            .collect()
    });
    results.sort_by_key(|(index, _)| *index);
    results.into_iter().map(|(_, result)| result).collect()
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;

    use super::*;

    #[test]
    fn jobs_run_concurrently_and_results_keep_input_order() {
        let barrier = Barrier::new(3);
        let doubled = map(&[1, 2, 3, 4, 5, 6], 3, |_, number| {
            barrier.wait();
            2 * number
        });
        assert_eq!(doubled, [2, 4, 6, 8, 10, 12]);
    }
}
