//! Tests that each turn (event loop iteration) is bounded, and that reads are served while a slow entry is applied.

use std::thread::{self, ThreadId};

use raft_core::block::EntryRef;
use raft_core::state_machine::LONG_COST;

use super::*;

/// A [`Ledger`] that applies the command `long` only when the test allows it. The command `scan` visits all
/// earlier commands.
#[derive(Clone)]
struct Gated {
    ledger: Ledger,
    supports_read_copies: bool,
    gate_rx: Arc<Mutex<blocking::Receiver<()>>>,
    dropped: mpsc::UnboundedSender<ThreadId>,
    /// The most commands that the scans of one batch have visited.
    max_visits: usize,
}

impl StateMachine for Gated {
    type Reply = usize;

    fn apply(&mut self, batch: &[Block], replies: &mut Vec<usize>) -> Result<(), ApplyError> {
        let count =
            |name: &[u8]| batch.iter().flat_map(Block::entries).filter(|entry| entry.payload == name).count();
        if count(b"long") > 0 {
            self.gate_rx.lock().unwrap().recv()?;
        }
        self.ledger.apply(batch, replies)?;
        self.max_visits = self.max_visits.max(count(b"scan") * self.ledger.commands.len());
        Ok(())
    }

    fn cost(&self, entry: &EntryRef<'_>) -> u64 {
        match entry.payload {
            b"long" => LONG_COST,
            b"scan" => 2 + self.ledger.commands.len() as u64,
            _ => 1,
        }
    }

    fn copy_for_reads(&self) -> Option<Self> {
        self.supports_read_copies.then(|| self.clone())
    }

    fn freeze(&self) -> Box<dyn SnapshotView> {
        self.ledger.freeze()
    }

    fn restore(&mut self, reader: &mut dyn Read) -> Result<(), ApplyError> {
        self.ledger.restore(reader)
    }
}

impl Drop for Gated {
    fn drop(&mut self) {
        _ = self.dropped.send(thread::current().id());
    }
}

/// Returns a leader that has applied the command `a`, a sender that unblocks one `long` command, and a channel that
/// reports which thread drops each copy of the state.
async fn start_gated(
    supports_read_copies: bool,
) -> (NodeHandle<Gated>, blocking::Sender<()>, mpsc::UnboundedReceiver<ThreadId>) {
    let ((gate, gate_rx), (dropped, drops)) = (blocking::channel(), mpsc::unbounded_channel());
    let state = Gated {
        ledger: Ledger::default(),
        supports_read_copies,
        gate_rx: Arc::new(gate_rx.into()),
        dropped,
        max_visits: 0,
    };
    let node = TestNode::start(1, &Hub::default(), LogImage::default(), SnapshotImage::default(), state);
    with_timeout(node.handle.initialize(voters([1]))).await.unwrap();
    with_timeout(node.handle.propose(b"a".to_vec())).await.unwrap();
    (node.handle, gate, drops)
}

async fn commit(node: &NodeHandle<Gated>, command: &[u8]) {
    let before = node.status().await.unwrap().raft.commit_index;
    node.submit(command.to_vec().into(), drop).await;
    with_timeout(async { while node.status().await.unwrap().raft.commit_index == before {} }).await;
}

fn command_count(state: &Gated) -> usize {
    state.ledger.commands.len()
}

#[tokio::test]
async fn a_copy_serves_only_the_reads_that_need_not_see_a_long_entry() {
    let (node, gate, mut drops) = start_gated(true).await;
    commit(&node, b"long").await;
    commit(&node, b"b").await;
    let (done, linearizable) = tokio::sync::oneshot::channel();
    node.submit_read(Consistency::Linearizable, |state| done.send(command_count(state.unwrap().0)).unwrap())
        .await;
    assert_eq!(with_timeout(node.read(Consistency::Serializable, command_count)).await, Ok(1));
    let ahead = node.read_ahead(|state, unapplied| {
        let payloads: Vec<_> = unapplied.iter().flat_map(Block::entries).map(|entry| entry.payload).collect();
        (command_count(state), payloads.join(&b' '))
    });
    assert_eq!(with_timeout(ahead).await, Ok((1, b"long b".to_vec())));
    gate.send(()).unwrap();
    assert_eq!(with_timeout(linearizable).await, Ok(3));
    assert_ne!(with_timeout(drops.recv()).await.unwrap(), thread::current().id());
}

#[tokio::test]
async fn many_reads_that_become_ready_at_once_take_several_turns() {
    let (node, gate, _) = start_gated(false).await;
    commit(&node, b"long").await;
    let turns = Arc::new(Mutex::new(BTreeMap::<u64, usize>::new()));
    for _ in 0..10_000 {
        let (turns, handle) = (Arc::clone(&turns), node.clone());
        let count =
            move || *turns.lock().unwrap().entry(handle.metrics().turn.read().count()).or_default() += 1;
        node.submit_read(Consistency::Serializable, move |_| count()).await;
    }
    with_timeout(node.status()).await.unwrap();
    gate.send(()).unwrap();
    assert_eq!(with_timeout(node.read(Consistency::Serializable, command_count)).await, Ok(2));
    let turns = turns.lock().unwrap();
    assert_eq!(turns.values().sum::<usize>(), 10_000);
    assert!(turns.values().all(|reads| *reads <= 4096), "{turns:?}");
    assert!(node.metrics().longest_turn() <= node.metrics().turn.read().total);
}

#[tokio::test]
async fn large_proposals_take_several_turns() {
    let (node, ..) = start_gated(false).await;
    let (long, before) = (bytes::Bytes::from(vec![b'x'; 64 << 10]), node.metrics().turn.read().count());
    for _ in 0..128 {
        node.submit(long.clone().into(), drop).await;
    }
    with_timeout(node.status()).await.unwrap();
    assert!(node.metrics().turn.read().count() >= before + 4);
}

#[tokio::test]
async fn earlier_entries_of_a_batch_cannot_hide_the_cost_of_later_ones() {
    let (node, ..) = start_gated(false).await;
    let commands = [vec![Command::from(b"put".to_vec()); 400], vec![b"scan".to_vec().into(); 200]];
    assert!(with_timeout(node.propose_batch(commands.concat())).await.iter().all(Result::is_ok));
    let visits = with_timeout(node.read(Consistency::Serializable, |state| state.max_visits)).await.unwrap();
    assert!(visits <= 4096, "{visits}");
}
