//! Tests the tokio node: calls through its handle, and the outcomes of these calls when the node stops.

mod queue;
mod turns;

use std::assert_matches;
use std::collections::BTreeMap;
use std::io::Read;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, mpsc as blocking};
use std::time::Duration;

use raft_core::configuration::MemberRole;
use raft_core::driver::{Parts, SnapshotPolicy};
use raft_core::error::{Halt, ProposeError, ReadError};
use raft_core::node::{Command, Consistency, NodeHandle, NodeTask, Sinks, channels, start};
use raft_core::snapshot::{ChunkSink, ChunkSource, SnapshotMeta, SnapshotOffer, SnapshotView};
use raft_core::state_machine::{ApplyError, StateMachine};
use raft_core::storage::{SnapshotEvent, SnapshotStore, StoreError};
use raft_core::testing::sim_log::{LogImage, SimLog};
use raft_core::testing::sim_snapshots::{SimSnapshots, SnapshotImage};
use raft_core::transport::{SendError, TransferId, Transport, TransportEvent};
use raft_core::types::ClusterId;
use raft_core::{Block, Configuration, LogIndex, Message, NodeId, Options, RoleName, Term};
use tokio::sync::mpsc;

use crate::support::immediate_stores::{ImmediateLog, ImmediateSnapshots};
use crate::support::ledger::{Ledger, PANIC, POISON};
use crate::support::{id, offer, put, remove, voters};

async fn with_timeout<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(Duration::from_secs(20), future).await.expect("timed out")
}

/// The event channels of all nodes.
type Hub = Arc<Mutex<BTreeMap<NodeId, mpsc::Sender<TransportEvent>>>>;

/// A transport that delivers messages directly to the other nodes. The test itself completes the snapshot
/// transfers that a node has accepted.
struct HubTransport {
    local_id: NodeId,
    hub: Hub,
    accepted: mpsc::UnboundedSender<Box<dyn ChunkSink>>,
}

impl Transport for HubTransport {
    fn send(&mut self, to: NodeId, message: Message) -> Result<(), SendError> {
        let hub = self.hub.lock().unwrap();
        let peer = hub.get(&to).ok_or(SendError::UnknownPeer { to })?;
        let event = TransportEvent::Message { from: self.local_id, message };
        peer.try_send(event).map_err(|_| SendError::Unavailable { to })
    }

    fn set_configuration(&mut self, _configuration: &Arc<Configuration>) {}

    fn set_cluster(&mut self, _cluster_id: ClusterId) {}

    fn send_snapshot(&mut self, _to: NodeId, _offer: SnapshotOffer, _source: Box<dyn ChunkSource>) {
        panic!("no test needs a snapshot transfer");
    }

    fn accept_snapshot(&mut self, _transfer: TransferId, sink: Box<dyn ChunkSink>) {
        self.accepted.send(sink).unwrap();
    }

    fn refuse_snapshot(&mut self, _transfer: TransferId) {}
}

/// A running node, and everything that the test needs to control it.
struct TestNode<M: StateMachine = Ledger> {
    handle: NodeHandle<M>,
    task: NodeTask,
    sinks: Sinks,
    log: ImmediateLog,
    snapshots: ImmediateSnapshots,
    accepted: mpsc::UnboundedReceiver<Box<dyn ChunkSink>>,
}

impl<M: StateMachine> TestNode<M> {
    fn start(number: u64, hub: &Hub, log: LogImage, snapshots: SnapshotImage, state_machine: M) -> Self {
        let (sinks, events) = channels();
        let (log, recovered) = SimLog::open(log, sinks.log.clone());
        let log = ImmediateLog { log, stuck: Arc::new(AtomicBool::new(false)) };
        let (store, _) = SimSnapshots::open(snapshots, sinks.snapshots.clone());
        let snapshots = ImmediateSnapshots { store, fatal_error: Arc::default() };
        hub.lock().unwrap().insert(id(number), sinks.transport.clone());
        let (accepted_sender, accepted) = mpsc::unbounded_channel();
        let transport =
            HubTransport { local_id: id(number), hub: Arc::clone(hub), accepted: accepted_sender };
        let parts = Parts {
            id: id(number),
            options: Options { election_timeout: Duration::from_millis(200), ..crate::support::options() },
            policy: SnapshotPolicy { every_bytes: usize::MAX, alignment: 1 },
            seed: number,
            recovered,
            log: log.clone(),
            transport,
            snapshots: snapshots.clone(),
            state_machine,
        };
        let (handle, task) = start(parts, events).unwrap();
        Self { handle, task, sinks, log, snapshots, accepted }
    }

    fn disk_stalls(&self) {
        self.log.stuck.store(true, Ordering::Relaxed);
    }

    fn disk_recovers(&self) {
        self.log.stuck.store(false, Ordering::Relaxed);
        self.log.run();
    }

    async fn wait_for_role(&self, role: RoleName) {
        with_timeout(self.handle.observe().wait_for(|observed| observed.role == role)).await.unwrap();
    }
}

fn start_blank(number: u64) -> TestNode {
    TestNode::start(number, &Hub::default(), LogImage::default(), SnapshotImage::default(), Ledger::default())
}

/// A single-node cluster with a leader.
async fn start_single_node() -> TestNode {
    let node = start_blank(1);
    with_timeout(node.handle.initialize(voters([1]))).await.unwrap();
    node
}

async fn propose(handle: &NodeHandle<Ledger>, command: &str) -> Result<usize, ProposeError> {
    let command = bytes::Bytes::copy_from_slice(command.as_bytes());
    with_timeout(handle.propose(command)).await.map(|applied| applied.reply)
}

fn commands(ledger: &Ledger) -> Vec<String> {
    ledger.commands.clone()
}

#[tokio::test]
async fn a_cluster_of_one_takes_commands_and_answers_reads() {
    let node = start_single_node().await;
    let handle = &node.handle;
    assert_eq!(propose(handle, "a").await, Ok(1));
    assert_eq!(propose(handle, "b").await, Ok(2));
    for consistency in [Consistency::Linearizable, Consistency::Serializable] {
        assert_eq!(with_timeout(handle.read(consistency, commands)).await.unwrap(), ["a", "b"]);
    }
    let index = with_timeout(handle.read_index()).await.unwrap();
    assert_eq!(index, LogIndex(4), "the configuration, the no-op, a and b");
    with_timeout(handle.wait_applied(index)).await.unwrap();
    let status = with_timeout(handle.status()).await.unwrap();
    assert_eq!(
        (status.raft.role, status.raft.commit_index, status.applied.index),
        (RoleName::Leader, index, index)
    );
    let again = with_timeout(handle.initialize(voters([1]))).await;
    assert_matches!(again, Err(ProposeError::AlreadyInitialized { .. }));
}

#[tokio::test]
async fn observers_see_the_cluster_its_configuration_and_its_leader() {
    let node = start_blank(1);
    let mut observed = node.handle.observe();
    let before = observed.borrow_and_update().clone();
    assert_eq!(
        (before.role, before.term, before.leader, before.configuration),
        (RoleName::Follower, Term(0), None, None)
    );
    with_timeout(node.handle.initialize(voters([1]))).await.unwrap();
    let leading =
        with_timeout(observed.wait_for(|observed| observed.own_term_committed)).await.unwrap().clone();
    assert_eq!((leading.role, leading.term, leading.leader), (RoleName::Leader, Term(2), Some(id(1))));
    assert_eq!(leading.cluster_id, Some(voters([1]).cluster_id()));
    assert_eq!(leading.configuration.as_deref(), Some(&voters([1])));
}

#[tokio::test]
async fn a_batch_keeps_its_order_and_each_command_gets_its_own_reply() {
    let node = start_single_node().await;
    let batch = (0..500).map(|n| Command { head: b"head-".as_slice().into(), body: n.to_string().into() });
    let replies = with_timeout(node.handle.propose_batch(batch.collect())).await;
    let replies: Vec<_> = replies.into_iter().map(|reply| reply.unwrap().reply).collect();
    assert_eq!(replies, (1..=500).collect::<Vec<_>>());
    let commands = with_timeout(node.handle.read(Consistency::Linearizable, commands)).await.unwrap();
    assert_eq!((commands.len(), commands[499].as_str()), (500, "head-499"));
    let blocks = node.log.log.with_durable(|log| log.blocks().count());
    assert!(blocks < 100, "{blocks} blocks; commands that arrive together share a block");
}

#[tokio::test]
async fn waiting_for_an_index_ends_when_it_is_applied() {
    let node = start_single_node().await;
    node.disk_stalls();
    let (done, outcome) = tokio::sync::oneshot::channel();
    let command = bytes::Bytes::from_static(b"x");
    with_timeout(node.handle.submit(command.into(), |result| drop(done.send(result)))).await;
    // The first status may be taken before the command is appended, so the test requests the status twice.
    with_timeout(node.handle.status()).await.unwrap();
    let status = with_timeout(node.handle.status()).await.unwrap();
    assert_eq!((status.raft.last.index, status.applied.index), (LogIndex(3), LogIndex(2)));
    let mut waiting = Box::pin(node.handle.wait_applied(LogIndex(3)));
    tokio::select! {
        biased;
        _ = &mut waiting => panic!("the entry is not durable yet"),
        _ = node.handle.status() => {}
    }
    node.disk_recovers();
    with_timeout(waiting).await.unwrap();
    assert_eq!(with_timeout(outcome).await.unwrap().unwrap().reply, 1);
}

#[tokio::test]
async fn shutdown_answers_all_waiting_callers() {
    let node = start_single_node().await;
    node.disk_stalls();
    let (done, pending) = tokio::sync::oneshot::channel();
    let command = bytes::Bytes::from_static(b"x");
    with_timeout(node.handle.submit(command.into(), |result| drop(done.send(result)))).await;
    let observed = node.handle.observe();
    with_timeout(node.handle.shutdown()).await;
    assert_eq!(
        with_timeout(pending).await.unwrap().unwrap_err(),
        ProposeError::Unknown,
        "the command may still be applied"
    );
    with_timeout(node.task).await.unwrap().unwrap();
    assert_eq!(
        propose(&node.handle, "late").await,
        Err(ProposeError::Stopped),
        "the command is never applied"
    );
    let late = with_timeout(node.handle.propose_batch(vec![Command::default(), Command::default()])).await;
    assert!(late.iter().all(|result| matches!(result, Err(ProposeError::Stopped))));
    for consistency in [Consistency::Linearizable, Consistency::Serializable] {
        assert_eq!(with_timeout(node.handle.read(consistency, commands)).await, Err(ReadError::Stopped));
    }
    assert_eq!(with_timeout(node.handle.read_index()).await, Err(ReadError::Stopped));
    assert_eq!(with_timeout(node.handle.wait_applied(LogIndex(99))).await, Err(ReadError::Stopped));
    assert_eq!(with_timeout(node.handle.initialize(voters([1]))).await, Err(ProposeError::Stopped));
    assert_eq!(with_timeout(node.handle.status()).await, None);
    assert!(observed.has_changed().is_err(), "observers learn that the node has stopped");
    with_timeout(node.handle.shutdown()).await;
    with_timeout(node.handle.trigger_snapshot()).await;
}

#[tokio::test]
async fn a_read_that_waits_for_a_quorum_is_refused_at_shutdown() {
    let hub = Hub::default();
    let node = TestNode::start(1, &hub, LogImage::default(), SnapshotImage::default(), Ledger::default());
    let (sender, _never_read) = mpsc::channel(1_000);
    hub.lock().unwrap().insert(id(2), sender);
    let initial = voters([1, 2]);
    let handle = node.handle.clone();
    let initialized = tokio::spawn(async move { handle.initialize(initial).await });
    node.wait_for_role(RoleName::PreCandidate).await;
    let vote = |pre, term| TransportEvent::Message {
        from: id(2),
        message: if pre {
            crate::support::pre_vote_response(term, true)
        } else {
            crate::support::vote(term, true)
        },
    };
    node.sinks.transport.send(vote(true, 2)).await.unwrap();
    node.sinks.transport.send(vote(false, 2)).await.unwrap();
    node.wait_for_role(RoleName::Leader).await;
    let (done, read) = tokio::sync::oneshot::channel();
    let respond =
        |result: Result<(&Ledger, _), ReadError>| drop(done.send(result.map(|(state, _)| commands(state))));
    with_timeout(node.handle.submit_read(Consistency::Linearizable, respond)).await;
    with_timeout(node.handle.shutdown()).await;
    assert_eq!(with_timeout(read).await.unwrap(), Err(ReadError::Stopped));
    assert_eq!(with_timeout(initialized).await.unwrap(), Err(ProposeError::Unknown));
}

#[tokio::test]
async fn a_command_that_cannot_be_applied_stops_the_node_with_an_error() {
    let node = start_single_node().await;
    assert_eq!(propose(&node.handle, "fine").await, Ok(1));
    assert_eq!(propose(&node.handle, POISON).await, Err(ProposeError::Unknown));
    let halt = with_timeout(node.task).await.unwrap().unwrap_err();
    assert_matches!(halt, Halt::StateMachineFailed { .. });
    assert_eq!(propose(&node.handle, "late").await, Err(ProposeError::Stopped));
    assert_eq!(
        with_timeout(node.handle.read(Consistency::Serializable, commands)).await,
        Err(ReadError::Stopped)
    );
}

#[tokio::test]
async fn a_panic_of_the_state_machine_on_a_background_thread_stops_the_node() {
    let node = start_single_node().await;
    assert_eq!(propose(&node.handle, PANIC).await, Err(ProposeError::Unknown));
    let halt = with_timeout(node.task).await.unwrap().unwrap_err();
    assert!(halt.to_string().contains("the state machine panicked: "), "{halt}");
}

#[tokio::test]
async fn a_failed_log_stops_the_node_with_an_error() {
    let node = start_single_node().await;
    node.log.log.fail(Arc::new(std::io::Error::other("fdatasync: EIO")));
    let halt = with_timeout(node.task).await.unwrap().unwrap_err();
    assert_eq!(halt.to_string(), "log store failed: fdatasync: EIO");
}

#[tokio::test]
async fn a_snapshot_store_with_a_fatal_error_stops_the_node() {
    let reason: StoreError = Arc::new(std::io::Error::other("fsync: EIO"));
    for is_receiving in [false, true] {
        let node = start_single_node().await;
        node.snapshots.fatal_error.set(Arc::clone(&reason)).unwrap();
        if is_receiving {
            let offer = offer(2, SnapshotMeta::NONE);
            let failed = TransportEvent::SnapshotReceived { from: id(2), offer, complete: false };
            node.sinks.transport.send(failed).await.unwrap();
        } else {
            let (last, reason) = (SnapshotMeta::NONE.last, Arc::clone(&reason));
            (node.sinks.snapshots)(SnapshotEvent::Failed { last, received: false, reason });
        }
        let halt = with_timeout(node.task).await.unwrap().unwrap_err();
        assert_eq!(halt.to_string(), "snapshot store failed: fsync: EIO");
    }
}

#[tokio::test]
async fn a_node_starts_again_from_its_snapshot_and_log() {
    let node = start_single_node().await;
    for command in ["a", "b"] {
        propose(&node.handle, command).await.unwrap();
    }
    with_timeout(node.handle.trigger_snapshot()).await;
    propose(&node.handle, "c").await.unwrap();
    with_timeout(node.handle.shutdown()).await;
    with_timeout(node.task).await.unwrap().unwrap();
    let snapshots = node.snapshots.store.crash(false);
    assert_eq!(snapshots.files().len(), 1);
    let log = node.log.log.with_durable(LogImage::clone);
    let node = TestNode::start(1, &Hub::default(), log, snapshots, Ledger::default());
    assert_eq!(
        with_timeout(node.handle.read(Consistency::Serializable, commands)).await.unwrap()[..2],
        ["a", "b"]
    );
    node.wait_for_role(RoleName::Leader).await;
    assert_eq!(propose(&node.handle, "d").await, Ok(4));
    assert_eq!(
        with_timeout(node.handle.read(Consistency::Linearizable, commands)).await.unwrap(),
        ["a", "b", "c", "d"]
    );
}

/// `change_members` returns only when the final configuration, after the joint one, is committed. Before that
/// commit, a crash could lose the final configuration and leave the joint one in effect.
#[tokio::test]
async fn a_joint_change_returns_when_the_final_configuration_is_committed() {
    let node = start_single_node().await;
    let mut observed = node.handle.observe();
    with_timeout(node.handle.change_members(vec![put(2, MemberRole::Learner)])).await.unwrap();
    assert!(observed.borrow_and_update().configuration_committed);
    node.disk_stalls();
    let handle = node.handle.clone();
    let changes = vec![remove(2), put(3, MemberRole::Learner)];
    let change = tokio::spawn(async move { handle.change_members(changes).await });
    let joint = with_timeout(observed.wait_for(|seen| seen.configuration_index == LogIndex(4)))
        .await
        .unwrap()
        .clone();
    assert!(!joint.configuration_committed && joint.configuration.unwrap().is_joint());
    node.log.log.run();
    let last = with_timeout(observed.wait_for(|seen| seen.configuration_index == LogIndex(5)))
        .await
        .unwrap()
        .clone();
    assert!(!last.configuration_committed);
    for _ in 0..10 {
        with_timeout(node.handle.status()).await.unwrap();
    }
    assert!(!change.is_finished());
    node.disk_recovers();
    let id = with_timeout(change).await.unwrap().unwrap();
    assert_eq!((id.index, observed.borrow().configuration_committed), (LogIndex(4), true));
}

/// Proposes a command to all nodes in turn until one of them accepts it. Returns the reply.
async fn propose_to_any(nodes: &[TestNode], command: &str) -> usize {
    loop {
        for node in nodes {
            if let Ok(reply) = propose(&node.handle, command).await {
                return reply;
            }
        }
        tokio::task::yield_now().await;
    }
}

#[tokio::test]
async fn three_nodes_continue_after_their_leader_has_stopped() {
    let hub = Hub::default();
    let start = |number| {
        TestNode::start(number, &hub, LogImage::default(), SnapshotImage::default(), Ledger::default())
    };
    let mut nodes: Vec<TestNode> = (1..=3).map(start).collect();
    let initial = voters(1..=3);
    let first = nodes[0].handle.clone();
    let configuration = initial.clone();
    let initialized = tokio::spawn(async move { first.initialize(configuration).await });
    for node in &nodes[1..] {
        let greeted = TransportEvent::Greeted { cluster_id: initial.cluster_id() };
        node.sinks.transport.send(greeted).await.unwrap();
    }
    with_timeout(initialized).await.unwrap().unwrap();
    assert_eq!(with_timeout(propose_to_any(&nodes, "a")).await, 1);
    let leads = |node: &TestNode| node.handle.observe().borrow().role == RoleName::Leader;
    let leader = nodes.iter().position(leads).unwrap_or_default();
    let stopped = nodes.remove(leader);
    with_timeout(stopped.handle.shutdown()).await;
    with_timeout(stopped.task).await.unwrap().unwrap();
    assert_eq!(with_timeout(propose_to_any(&nodes, "b")).await, 2);
    for node in &nodes {
        let last = with_timeout(node.handle.status()).await.unwrap().raft.last.index;
        with_timeout(node.handle.wait_applied(last)).await.unwrap();
        assert_eq!(
            with_timeout(node.handle.read(Consistency::Serializable, commands)).await.unwrap(),
            ["a", "b"]
        );
    }
}

/// A [`Ledger`] that loads a snapshot only when the test allows it.
struct SlowToLoad {
    ledger: Ledger,
    gate_rx: Mutex<blocking::Receiver<()>>,
}

impl StateMachine for SlowToLoad {
    type Reply = usize;

    fn apply(&mut self, batch: &[Block], replies: &mut Vec<usize>) -> Result<(), ApplyError> {
        self.ledger.apply(batch, replies)
    }

    fn freeze(&self) -> Box<dyn SnapshotView> {
        self.ledger.freeze()
    }

    fn restore(&mut self, reader: &mut dyn Read) -> Result<(), ApplyError> {
        self.gate_rx.lock().unwrap().recv()?;
        self.ledger.restore(reader)
    }
}

/// A read that arrives while a node loads a snapshot waits until the snapshot is loaded. Meanwhile the node
/// still commits entries.
#[tokio::test]
async fn a_read_during_the_loading_of_a_snapshot_gets_the_loaded_state() {
    let source_node = start_single_node().await;
    for command in ["a", "b"] {
        propose(&source_node.handle, command).await.unwrap();
    }
    with_timeout(source_node.handle.trigger_snapshot()).await;
    with_timeout(source_node.handle.status()).await.unwrap();
    let (info, mut source) = source_node.snapshots.source().unwrap();

    let (gate_tx, gate_rx) = blocking::channel();
    let slow = SlowToLoad { ledger: Ledger::default(), gate_rx: Mutex::new(gate_rx) };
    let mut node = TestNode::start(7, &Hub::default(), LogImage::default(), SnapshotImage::default(), slow);
    let cluster_id = voters([1]).cluster_id();
    node.sinks.transport.send(TransportEvent::Greeted { cluster_id }).await.unwrap();
    let offer = SnapshotOffer { info: info.clone(), ..offer(2, info.meta.clone()) };
    let offered =
        TransportEvent::SnapshotOffered { from: id(1), transfer: TransferId(1), offer: offer.clone() };
    node.sinks.transport.send(offered).await.unwrap();
    let mut sink = with_timeout(node.accepted.recv()).await.unwrap();
    sink.have().unwrap();
    for number in 0..info.chunk_count() {
        sink.write_chunk(number, &source.read_chunk(number).unwrap()).unwrap();
    }
    sink.finish().unwrap();
    let received = TransportEvent::SnapshotReceived { from: id(1), offer, complete: true };
    node.sinks.transport.send(received).await.unwrap();
    let installed = async { while node.handle.status().await.unwrap().raft.snapshot != info.meta.last {} };
    with_timeout(installed).await;

    let (done, read) = tokio::sync::oneshot::channel();
    let respond = |state: Result<(&SlowToLoad, _), ReadError>| {
        drop(done.send(state.map(|(state, _)| state.ledger.commands.clone())));
    };
    with_timeout(node.handle.submit_read(Consistency::Serializable, respond)).await;
    let status = with_timeout(node.handle.status()).await.unwrap();
    assert_eq!(
        (status.raft.commit_index, status.applied.index),
        (LogIndex(4), LogIndex(0)),
        "the node still commits entries"
    );
    gate_tx.send(()).unwrap();
    assert_eq!(with_timeout(read).await.unwrap().unwrap(), ["a", "b"]);
    with_timeout(node.handle.wait_applied(LogIndex(4))).await.unwrap();
}

/// A [`Ledger`] that records how many bytes the node applies before it lets another task run.
struct YieldCounter {
    ledger: Ledger,
    /// The number of times that another task has run.
    yields: Arc<AtomicU64>,
    last_yield_count: u64,
    bytes_since_yield: usize,
    max_bytes: usize,
}

impl StateMachine for YieldCounter {
    type Reply = usize;

    fn apply(&mut self, batch: &[Block], replies: &mut Vec<usize>) -> Result<(), ApplyError> {
        let yield_count = self.yields.load(Ordering::Relaxed);
        if std::mem::replace(&mut self.last_yield_count, yield_count) != yield_count {
            self.bytes_since_yield = 0;
        }
        self.bytes_since_yield += batch.iter().map(Block::encoded_bytes).sum::<usize>();
        self.max_bytes = self.max_bytes.max(self.bytes_since_yield);
        self.ledger.apply(batch, replies)
    }

    fn freeze(&self) -> Box<dyn SnapshotView> {
        self.ledger.freeze()
    }

    fn restore(&mut self, reader: &mut dyn Read) -> Result<(), ApplyError> {
        self.ledger.restore(reader)
    }
}

/// A node that replays a long log must let other tasks run during the replay. The tasks that read the sockets
/// share the node's thread, and without them the node could not answer heartbeats.
#[tokio::test]
async fn other_tasks_run_while_a_node_replays_a_long_log() {
    const COMMANDS: usize = 160;
    let node = start_single_node().await;
    let long = bytes::Bytes::from(vec![b'x'; 64 << 10]);
    for reply in with_timeout(node.handle.propose_batch(vec![long.into(); COMMANDS])).await {
        reply.unwrap();
    }
    with_timeout(node.handle.shutdown()).await;
    let log = node.log.log.with_durable(LogImage::clone);

    let yields = Arc::new(AtomicU64::new(0));
    let state = YieldCounter {
        ledger: Ledger::default(),
        yields: Arc::clone(&yields),
        last_yield_count: 0,
        bytes_since_yield: 0,
        max_bytes: 0,
    };
    let node = TestNode::start(1, &Hub::default(), log, SnapshotImage::default(), state);
    let other = tokio::spawn(async move {
        loop {
            yields.fetch_add(1, Ordering::Relaxed);
            tokio::task::yield_now().await;
        }
    });
    node.wait_for_role(RoleName::Leader).await;
    let sizes = |state: &YieldCounter| (state.ledger.commands.len(), state.max_bytes);
    let (commands, max_bytes) =
        with_timeout(node.handle.read(Consistency::Linearizable, sizes)).await.unwrap();
    other.abort();
    assert_eq!(commands, COMMANDS);
    assert!(max_bytes <= 2 << 20, "the node applied {max_bytes} bytes without yielding");
}
