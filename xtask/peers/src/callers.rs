//! Benchmarks a three-node cluster on a tokio runtime. Each caller is a task that issues writes one at a time.

use std::num::NonZero;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};
use tokio::runtime::Builder;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::workload::{MAX_LOG, Sample, Tally, command, median};

/// How long a run may exceed its planned duration before the cluster is considered stuck.
const PATIENCE: Duration = Duration::from_secs(60);

/// Three nodes with a leader.
pub(crate) trait Cluster: Send + Sync + 'static {
    /// After this many writes, the measurement continues with a new cluster.
    const MAX_WRITES: usize = MAX_LOG;

    /// Returns when the leader has applied the command. Panics if the write fails.
    fn write(&self, command: Vec<u8>) -> impl Future<Output = ()> + Send;

    /// Returns the applied state of `node` (0 to 2).
    async fn tally(&self, node: usize) -> Tally;

    async fn stop(self);
}

/// The completed writes and their costs.
#[derive(Default)]
struct Writes {
    tally: Tally,
    /// In microseconds.
    latencies: Vec<f64>,
    cpu_time: Duration,
}

impl Writes {
    fn add(&mut self, mut other: Self) {
        self.tally.add(other.tally);
        self.latencies.append(&mut other.latencies);
        self.cpu_time += other.cpu_time;
    }
}

/// tokio's default: one worker thread per core.
pub(crate) fn default_workers() -> usize {
    std::thread::available_parallelism().map_or(1, NonZero::get)
}

fn process_cpu_time() -> Duration {
    clock_gettime(ClockId::ProcessCPUTime).try_into().expect("CPU time is not negative")
}

pub(crate) fn measure<C, F>(
    start: impl Fn() -> F,
    workers: usize,
    callers: usize,
    duration: Duration,
) -> Sample
where
    C: Cluster,
    F: Future<Output = C>,
{
    let mut all = Writes::default();
    let mut spent = Duration::ZERO;
    while spent < duration {
        // Use a fresh runtime for each cluster, so that the previous cluster's tasks and cleanup cannot skew the result.
        let runtime = Builder::new_multi_thread().worker_threads(workers).enable_all().build();
        let (writes, took) = runtime.expect("the system can start threads").block_on(async {
            let run = async { load(start().await, callers, duration - spent).await };
            timeout(duration + PATIENCE, run).await.expect("each node applies all commands in time")
        });
        all.add(writes);
        spent += took;
    }
    let writes_per_second = all.tally.commands as f64 / spent.as_secs_f64();
    let cpu_time = all.cpu_time.as_secs_f64() * 1e6 / all.tally.commands as f64;
    Sample { writes_per_second, latency: median(all.latencies), cpu_time: Some(cpu_time) }
}

/// Writes until `duration` elapses or the log is full, then verifies and stops the nodes.
async fn load<C: Cluster>(cluster: C, callers: usize, duration: Duration) -> (Writes, Duration) {
    // The first write may have to wait for the election, so it is not measured.
    let mut expected = Tally::default();
    cluster.write(command(0)).await;
    expected.count(0);

    let cluster = Arc::new(cluster);
    let is_over = Arc::new(AtomicBool::new(false));
    let alarm = Arc::clone(&is_over);
    let began = Instant::now();
    let cpu_time_before = process_cpu_time();
    tokio::spawn(async move {
        sleep(duration).await;
        alarm.store(true, Ordering::Relaxed);
    });
    let mut tasks = JoinSet::new();
    for caller in 1..=callers {
        tasks.spawn(call(Arc::clone(&cluster), caller, callers, Arc::clone(&is_over)));
    }
    let results = tasks.join_all().await;
    let took = began.elapsed();
    let cpu_time = process_cpu_time() - cpu_time_before;

    let mut writes = Writes { cpu_time, ..Writes::default() };
    results.into_iter().for_each(|result| writes.add(result));
    expected.add(writes.tally);
    let cluster = Arc::into_inner(cluster).expect("all callers have ended");
    for node in 0..3 {
        // A follower may learn the last commit index only from the next heartbeat.
        while cluster.tally(node).await.commands < expected.commands {
            sleep(Duration::from_millis(1)).await;
        }
        assert_eq!(
            cluster.tally(node).await,
            expected,
            "node {node} has applied exactly the written commands"
        );
    }
    cluster.stop().await;
    (writes, took)
}

async fn call<C: Cluster>(
    cluster: Arc<C>,
    caller: usize,
    callers: usize,
    is_over: Arc<AtomicBool>,
) -> Writes {
    let mut writes = Writes::default();
    for number in (caller..=C::MAX_WRITES).step_by(callers) {
        let began = (callers == 1).then(Instant::now);
        cluster.write(command(number)).await;
        if let Some(began) = began {
            writes.latencies.push(began.elapsed().as_secs_f64() * 1e6);
        }
        writes.tally.count(number);
        if is_over.load(Ordering::Relaxed) {
            break;
        }
    }
    // Stop the other callers too, so that the load is constant throughout the measurement.
    is_over.store(true, Ordering::Relaxed);
    writes
}
