//! Reads the history of the store while the clients write. Compacts the revisions that this program
//! has already read.

use std::mem;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use kv_client::command::RangeQuery;
use kv_client::{Client, Error};

use crate::clients::{Shared, oldest_if_compacted};
use crate::record::{Changes, History, Pairs, Record, apply_changes, difference};

const MAX_CONCURRENT_READS: usize = 32;
/// Once the store holds this many revisions, the test compacts about half of them.
const MAX_REVISIONS: usize = 2000;
const READ_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

pub(crate) struct HistoryReader {
    shared: Arc<Shared>,
    client: Client,
    history: History,
    /// The keys at the last revision of `history`.
    keys: Pairs,
    /// The oldest revision that the store may still contain.
    oldest: usize,
}

impl HistoryReader {
    pub(crate) fn new(shared: Arc<Shared>) -> Self {
        let client = shared.root_client(0, READ_TIMEOUT);
        Self { shared, client, history: vec![Changes::new()], keys: Pairs::new(), oldest: 1 }
    }

    /// Reads new revisions until the run is stopped.
    pub(crate) async fn run(mut self) -> Self {
        while !self.shared.is_stopped() {
            // Reads can fail during faults. The next iteration of the loop continues at the same
            // revision.
            _ = self.read_to(self.shared.revision.load(SeqCst)).await;
            // The compaction keeps all revisions that a watcher has not received yet.
            let watched = usize::try_from(self.shared.min_watched_revision()).unwrap_or(usize::MAX);
            let compact_to = watched.min(self.history.len().saturating_sub(MAX_REVISIONS / 2));
            if self.history.len() >= self.oldest + MAX_REVISIONS && compact_to > self.oldest {
                self.oldest = compact_to;
                // Errors are ignored, because the next compaction also covers these revisions.
                _ = self.client.compact(self.oldest as u64).await;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        self
    }

    /// Rereads all revisions that are not compacted yet, and adds the whole history to the record.
    pub(crate) async fn finish(mut self, record: &mut Record) -> Result<(), Error> {
        // While disks are full, the cluster compacts its history by itself. So the oldest readable revision
        // may be later than `self.oldest`.
        if let Err(error) = keys_at(self.client.clone(), self.oldest as u64).await {
            self.oldest = oldest_if_compacted(&error).ok_or(error)? as usize;
        }
        self.history.truncate(self.oldest);
        self.keys.clear();
        self.history.iter().for_each(|changes| apply_changes(&mut self.keys, changes));
        let newest = self.client.get("r0").await?.revision;
        self.read_to(newest).await?;
        (record.history, record.oldest) = (self.history, self.oldest as u64);
        Ok(())
    }

    /// Reads all revisions after the last revision in `history`, up to `newest` (inclusive).
    async fn read_to(&mut self, newest: u64) -> Result<(), Error> {
        while (self.history.len() as u64) < newest {
            let next = self.history.len() as u64 + 1;
            let read = |revision| tokio::spawn(keys_at(self.client.clone(), revision));
            let reads: Vec<_> = (next..=newest).take(MAX_CONCURRENT_READS).map(read).collect();
            for keys in reads {
                let keys = keys.await.expect("reading does not panic")?;
                let before = mem::replace(&mut self.keys, keys);
                self.history.push(difference(&before, &self.keys));
            }
        }
        Ok(())
    }
}

async fn keys_at(client: Client, revision: u64) -> Result<Pairs, Error> {
    let mut scan = client.scan(RangeQuery { revision, ..RangeQuery::default() });
    let mut keys = Pairs::new();
    while let Some(record) = scan.next().await? {
        keys.insert(record.key.to_vec(), (record.meta, record.value.to_vec()));
    }
    Ok(keys)
}
