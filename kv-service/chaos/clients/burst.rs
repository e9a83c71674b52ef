//! A client that writes several large log entries at once.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use kv_client::command::{Operation, Transaction};

use super::{Recorder, Shared};
use crate::record::Call;

/// The first caller number of a burst, above those of the other clients.
const FIRST_CALLER: usize = 10_000;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Burst {
    pub(crate) writes: usize,
    pub(crate) value_bytes: usize,
}

impl Burst {
    pub(crate) const fn bytes(self) -> usize {
        self.writes * self.value_bytes
    }

    /// Sends all writes to `node` concurrently, and returns them with their outcomes.
    pub(crate) async fn send(self, node: usize, timeout: Duration, shared: Arc<Shared>) -> Vec<Call> {
        // The writes share one session, so that none waits behind a large entry to open its own.
        let client = shared.client(node, timeout);
        let writes = (0..self.writes).map(|write| {
            self.write(Recorder {
                number: FIRST_CALLER + write,
                home: node,
                client: client.clone(),
                shared: Arc::clone(&shared),
                calls: Vec::new(),
            })
        });
        join_all(writes).await.into_iter().flatten().collect()
    }

    /// The large value is in the branch that never runs. It is replicated but not stored, because the harness
    /// reads the whole store at every revision.
    async fn write(self, mut recorder: Recorder) -> Vec<Call> {
        let id = recorder.shared.next_id().to_string();
        let large = vec![b'x'; self.value_bytes];
        let transaction = Transaction {
            then: vec![Operation::put(b"r0", id.as_bytes())],
            or_else: vec![Operation::put(b"r0", &large)],
            ..Transaction::default()
        };
        recorder.transact(transaction).await;
        recorder.calls
    }
}
