//! Runs writers, and compares the outcome of each write with the final state. The store must apply
//! each acknowledged write exactly once, and each write with an unknown outcome at most once. It
//! must never apply a refused write.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use kv_client::{Client, Error};
use tokio::task::JoinHandle;

use crate::cluster::{Cluster, PATIENCE, eventually};

const WRITERS: usize = 16;
/// The number of tokens (consecutive numbers) that a writer appends to one key before it uses the
/// next key. The limit keeps values short, because each append copies the whole value.
const TOKENS_PER_KEY: u64 = 100;

/// The outcomes of one writer's calls.
#[derive(Default)]
struct Account {
    acknowledged: Vec<u64>,
    unknown: Vec<u64>,
    not_applied: Vec<u64>,
    increments: u64,
    increments_unknown: u64,
}

/// The state that all writers share.
struct Shared {
    stop: AtomicBool,
    acknowledged: AtomicU64,
    pace: Mutex<Pace>,
}

/// Measures the longest time without an acknowledged write.
struct Pace {
    last: Instant,
    longest: Duration,
}

/// Writers that run in the background.
pub(crate) struct Load {
    shared: Arc<Shared>,
    writers: Vec<JoinHandle<Account>>,
}

impl Load {
    /// Starts writers whose calls have the time limit [`PATIENCE`].
    pub(crate) fn start(cluster: &Cluster) -> Self {
        Self::with_patience(cluster, PATIENCE)
    }

    /// Starts writers whose calls have the time limit `patience`. Every second writer has a shorter
    /// time limit, so that some outcomes are unknown. Half of the writers send their writes to any
    /// node, which forwards them to the leader.
    pub(crate) fn with_patience(cluster: &Cluster, patience: Duration) -> Self {
        let pace = Mutex::new(Pace { last: Instant::now(), longest: Duration::ZERO });
        let shared =
            Arc::new(Shared { stop: AtomicBool::default(), acknowledged: AtomicU64::default(), pace });
        let writer = |number: usize| {
            let patience = if number.is_multiple_of(2) { patience } else { Duration::from_millis(300) };
            let client = match number / 2 % 2 {
                0 => cluster.client(),
                _ => cluster.client_through(&[number % 3, (number + 1) % 3, (number + 2) % 3]),
            };
            let client = client.with_deadline(patience);
            tokio::spawn(write(number, client, Arc::clone(&shared)))
        };
        let writers = (0..WRITERS).map(writer).collect();
        Self { shared, writers }
    }

    /// Waits until `count` more writes are acknowledged.
    pub(crate) async fn more(&self, count: u64) {
        let before = self.acknowledged();
        eventually("acknowledged writes", async || (self.acknowledged() >= before + count).then_some(()))
            .await;
    }

    /// Returns the longest time without an acknowledged write since the last call of this method.
    /// The result includes the time since the last acknowledged write.
    pub(crate) fn outage(&self) -> Duration {
        let mut pace = self.shared.pace.lock().expect("no writer panics while it holds it");
        std::mem::take(&mut pace.longest).max(pace.last.elapsed())
    }

    pub(crate) fn acknowledged(&self) -> u64 {
        self.shared.acknowledged.load(Ordering::Relaxed)
    }

    /// Stops the writers and compares their outcomes with the state of the cluster. Returns the
    /// number of acknowledged writes.
    pub(crate) async fn check(self, cluster: &Cluster) -> u64 {
        self.shared.stop.store(true, Ordering::Relaxed);
        let mut accounts = Vec::new();
        for writer in self.writers {
            accounts.push(writer.await.expect("a writer ends well"));
        }
        check_tokens(&cluster.client(), &accounts).await;
        check_counter(&cluster.client(), &accounts).await;
        let count = |of: fn(&Account) -> &Vec<u64>| accounts.iter().map(of).map(Vec::len).sum::<usize>();
        let (unknown, not_applied) =
            (count(|account| &account.unknown), count(|account| &account.not_applied));
        println!("{unknown} tokens with an unknown outcome, {not_applied} not applied");
        self.shared.acknowledged.load(Ordering::Relaxed)
    }
}

async fn write(writer: usize, client: Client, shared: Arc<Shared>) -> Account {
    let mut account = Account::default();
    for token in 0.. {
        let key = format!("tokens-{writer}/{}", token / TOKENS_PER_KEY);
        if shared.stop.load(Ordering::Relaxed) {
            break;
        }
        match client.append(key.as_bytes(), format!("{token};").as_bytes()).await {
            Ok(_) => {
                account.acknowledged.push(token);
                shared.count();
            }
            Err(Error::Unknown(_)) => account.unknown.push(token),
            Err(Error::NotApplied(_)) => account.not_applied.push(token),
            Err(error) => panic!("writer {writer}: {error}"),
        }
        match client.increment(b"counter", 1).await {
            Ok(_) => account.increments += 1,
            Err(Error::Unknown(_)) => account.increments_unknown += 1,
            Err(Error::NotApplied(_)) => {}
            Err(error) => panic!("writer {writer}: {error}"),
        }
    }
    account
}

impl Shared {
    fn count(&self) {
        self.acknowledged.fetch_add(1, Ordering::Relaxed);
        let mut pace = self.pace.lock().expect("no writer panics while it holds it");
        let now = Instant::now();
        pace.longest = pace.longest.max(now - pace.last);
        pace.last = now;
    }
}

async fn check_tokens(client: &Client, accounts: &[Account]) {
    for (writer, account) in accounts.iter().enumerate() {
        let (mut values, mut applied) = (client.prefix(format!("tokens-{writer}/")), Vec::<u64>::new());
        while let Some(record) = values.next().await.expect("the cluster serves") {
            let text = std::str::from_utf8(&record.value).expect("tokens are text");
            applied.extend(text.split_terminator(';').map(|token| token.parse::<u64>().expect("a number")));
        }
        assert!(!applied.is_empty(), "writer {writer} has written nothing");
        applied.sort_unstable();
        let times = |token: &u64| {
            applied.partition_point(|other| other <= token) - applied.partition_point(|other| other < token)
        };
        for token in &account.acknowledged {
            assert_eq!(times(token), 1, "writer {writer}: acknowledged token {token}");
        }
        for token in &account.unknown {
            assert!(
                times(token) <= 1,
                "writer {writer}: token {token} with an unknown outcome was applied twice"
            );
        }
        for token in &account.not_applied {
            assert_eq!(
                times(token),
                0,
                "writer {writer}: token {token} was applied, but reported as not applied"
            );
        }
        let known = account.acknowledged.len() + account.unknown.len();
        assert!(applied.len() <= known, "writer {writer}: {} tokens applied, {known} written", applied.len());
    }
}

async fn check_counter(client: &Client, accounts: &[Account]) {
    let found = client.get(b"counter").await.expect("the cluster serves");
    let text = found.value.expect("the writers have counted").bytes;
    let counter = std::str::from_utf8(&text).ok().and_then(|text| text.parse().ok());
    let counter: u64 = counter.expect("a number");
    let sure: u64 = accounts.iter().map(|account| account.increments).sum();
    let unsure: u64 = accounts.iter().map(|account| account.increments_unknown).sum();
    assert!(
        (sure..=sure + unsure).contains(&counter),
        "{counter}, but {sure} acknowledged, {unsure} unknown"
    );
}
