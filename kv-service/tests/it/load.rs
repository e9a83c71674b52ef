//! Runs writers, and compares the outcome of each write with the final state. The store must apply
//! each acknowledged write exactly once, and each write with an unknown outcome at most once. It
//! must never apply a refused write.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use kv_client::{Client, Error};
use tokio::task::JoinHandle;

use crate::cluster::{Cluster, WAIT_TIMEOUT, eventually};

const WRITERS: usize = 16;
/// The number of tokens (consecutive numbers) that a writer appends to one key before it uses the
/// next key. The limit keeps values short, because each append copies the whole value.
const TOKENS_PER_KEY: u64 = 100;

/// The outcomes of one writer's calls.
#[derive(Default)]
struct Outcomes {
    acknowledged: Vec<u64>,
    unknown: Vec<u64>,
    not_applied: Vec<u64>,
    increments: u64,
    increments_unknown: u64,
}

struct Shared {
    stop: AtomicBool,
    acknowledged: AtomicU64,
    outage_timer: Mutex<OutageTimer>,
}

/// Measures the longest time without an acknowledged write.
struct OutageTimer {
    last: Instant,
    longest: Duration,
}

/// Writers that run in the background.
pub(crate) struct Load {
    shared: Arc<Shared>,
    writers: Vec<JoinHandle<Outcomes>>,
}

impl Load {
    pub(crate) fn start(cluster: &Cluster) -> Self {
        Self::with_timeout(cluster, WAIT_TIMEOUT)
    }

    /// Every second writer uses a shorter timeout than `timeout`, so that some outcomes are unknown. Half of the
    /// writers send their writes to any node, which forwards them to the leader.
    pub(crate) fn with_timeout(cluster: &Cluster, timeout: Duration) -> Self {
        let outage_timer = Mutex::new(OutageTimer { last: Instant::now(), longest: Duration::ZERO });
        let shared = Arc::new(Shared {
            stop: AtomicBool::default(),
            acknowledged: AtomicU64::default(),
            outage_timer,
        });
        let writer = |number: usize| {
            let timeout = if number.is_multiple_of(2) { timeout } else { Duration::from_millis(300) };
            let client = match number / 2 % 2 {
                0 => cluster.client(),
                _ => cluster.client_through(&[number % 3, (number + 1) % 3, (number + 2) % 3]),
            };
            let client = client.with_deadline(timeout);
            tokio::spawn(write(number, client, Arc::clone(&shared)))
        };
        let writers = (0..WRITERS).map(writer).collect();
        Self { shared, writers }
    }

    /// Waits until `count` more writes are acknowledged.
    pub(crate) async fn wait_for_writes(&self, count: u64) {
        let before = self.acknowledged();
        eventually("acknowledged writes", async || (self.acknowledged() >= before + count).then_some(()))
            .await;
    }

    /// Returns the longest time without an acknowledged write since the last call of this method.
    /// The result includes the time since the last acknowledged write.
    pub(crate) fn outage(&self) -> Duration {
        let mut outage_timer = self.shared.outage_timer.lock().expect("no writer panics while it holds it");
        std::mem::take(&mut outage_timer.longest).max(outage_timer.last.elapsed())
    }

    pub(crate) fn acknowledged(&self) -> u64 {
        self.shared.acknowledged.load(Ordering::Relaxed)
    }

    /// Stops the writers and compares their outcomes with the state of the cluster. Returns the
    /// number of acknowledged writes.
    pub(crate) async fn check(self, cluster: &Cluster) -> u64 {
        self.shared.stop.store(true, Ordering::Relaxed);
        let mut all_outcomes = Vec::new();
        for writer in self.writers {
            all_outcomes.push(writer.await.expect("no writer panics"));
        }
        check_tokens(&cluster.client(), &all_outcomes).await;
        check_counter(&cluster.client(), &all_outcomes).await;
        let count =
            |field: fn(&Outcomes) -> &Vec<u64>| all_outcomes.iter().map(field).map(Vec::len).sum::<usize>();
        let (unknown, not_applied) =
            (count(|outcomes| &outcomes.unknown), count(|outcomes| &outcomes.not_applied));
        println!("{unknown} tokens with an unknown outcome, {not_applied} not applied");
        self.shared.acknowledged.load(Ordering::Relaxed)
    }
}

async fn write(writer: usize, client: Client, shared: Arc<Shared>) -> Outcomes {
    let mut outcomes = Outcomes::default();
    for token in 0.. {
        let key = format!("tokens-{writer}/{}", token / TOKENS_PER_KEY);
        if shared.stop.load(Ordering::Relaxed) {
            break;
        }
        match client.append(key.as_bytes(), format!("{token};").as_bytes()).await {
            Ok(_) => {
                outcomes.acknowledged.push(token);
                shared.record_ack();
            }
            Err(Error::Unknown(_)) => outcomes.unknown.push(token),
            Err(Error::NotApplied(_)) => outcomes.not_applied.push(token),
            Err(error) => panic!("writer {writer}: {error}"),
        }
        match client.increment(b"counter", 1).await {
            Ok(_) => outcomes.increments += 1,
            Err(Error::Unknown(_)) => outcomes.increments_unknown += 1,
            Err(Error::NotApplied(_)) => {}
            Err(error) => panic!("writer {writer}: {error}"),
        }
    }
    outcomes
}

impl Shared {
    fn record_ack(&self) {
        self.acknowledged.fetch_add(1, Ordering::Relaxed);
        let mut outage_timer = self.outage_timer.lock().expect("no writer panics while it holds it");
        let now = Instant::now();
        outage_timer.longest = outage_timer.longest.max(now - outage_timer.last);
        outage_timer.last = now;
    }
}

async fn check_tokens(client: &Client, all_outcomes: &[Outcomes]) {
    for (writer, outcomes) in all_outcomes.iter().enumerate() {
        let (mut values, mut applied) = (client.prefix(format!("tokens-{writer}/")), Vec::<u64>::new());
        while let Some(record) = values.next().await.expect("the cluster serves") {
            let text = std::str::from_utf8(&record.value).expect("tokens are text");
            applied.extend(text.split_terminator(';').map(|token| token.parse::<u64>().expect("a number")));
        }
        assert!(!applied.is_empty(), "writer {writer} has written nothing");
        applied.sort_unstable();
        let occurrences = |token: &u64| {
            applied.partition_point(|other| other <= token) - applied.partition_point(|other| other < token)
        };
        for token in &outcomes.acknowledged {
            assert_eq!(occurrences(token), 1, "writer {writer}: acknowledged token {token}");
        }
        for token in &outcomes.unknown {
            assert!(
                occurrences(token) <= 1,
                "writer {writer}: token {token} with an unknown outcome was applied twice"
            );
        }
        for token in &outcomes.not_applied {
            assert_eq!(
                occurrences(token),
                0,
                "writer {writer}: token {token} was applied, but reported as not applied"
            );
        }
        let max_applied = outcomes.acknowledged.len() + outcomes.unknown.len();
        assert!(
            applied.len() <= max_applied,
            "writer {writer}: {} tokens applied, {max_applied} written",
            applied.len()
        );
    }
}

async fn check_counter(client: &Client, all_outcomes: &[Outcomes]) {
    let found = client.get(b"counter").await.expect("the cluster serves");
    let text = found.value.expect("the writers have counted").bytes;
    let counter = std::str::from_utf8(&text).ok().and_then(|text| text.parse().ok());
    let counter: u64 = counter.expect("a number");
    let acknowledged: u64 = all_outcomes.iter().map(|outcomes| outcomes.increments).sum();
    let unknown: u64 = all_outcomes.iter().map(|outcomes| outcomes.increments_unknown).sum();
    assert!(
        (acknowledged..=acknowledged + unknown).contains(&counter),
        "{counter}, but {acknowledged} acknowledged, {unknown} unknown"
    );
}
