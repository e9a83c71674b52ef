//! Tests the tokio node: calls through its handle, and the outcomes of these calls when the node stops.

mod turns;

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

use crate::support::ledger::{Ledger, PANIC, POISON};
use crate::support::prompt::{PromptLog, PromptSnapshots};
use crate::support::{id, offer, put, remove, voters};

/// Waits for a future, and panics after 20 seconds.
async fn soon<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(Duration::from_secs(20), future).await.expect("it takes too long")
}

/// The event channels of all nodes.
type Hub = Arc<Mutex<BTreeMap<NodeId, mpsc::Sender<TransportEvent>>>>;

/// A transport that delivers messages directly to the other nodes. The test itself completes the snapshot
/// transfers that a node has accepted.
struct HubTransport {
    own: NodeId,
    hub: Hub,
    accepted: mpsc::UnboundedSender<Box<dyn ChunkSink>>,
}

impl Transport for HubTransport {
    fn send(&mut self, to: NodeId, message: Message) -> Result<(), SendError> {
        let hub = self.hub.lock().unwrap();
        let peer = hub.get(&to).ok_or(SendError::UnknownPeer { to })?;
        let event = TransportEvent::Message { from: self.own, message };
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
struct Running<M: StateMachine = Ledger> {
    handle: NodeHandle<M>,
    task: NodeTask,
    sinks: Sinks,
    log: PromptLog,
    snapshots: PromptSnapshots,
    accepted: mpsc::UnboundedReceiver<Box<dyn ChunkSink>>,
}

impl<M: StateMachine> Running<M> {
    fn start(number: u64, hub: &Hub, log: LogImage, snapshots: SnapshotImage, state_machine: M) -> Self {
        let (sinks, events) = channels();
        let (log, recovered) = SimLog::open(log, sinks.log.clone());
        let log = PromptLog { log, stuck: Arc::new(AtomicBool::new(false)) };
        let (store, _) = SimSnapshots::open(snapshots, sinks.snapshots.clone());
        let snapshots = PromptSnapshots { store, fatal_error: Arc::default() };
        hub.lock().unwrap().insert(id(number), sinks.transport.clone());
        let (accepted_sender, accepted) = mpsc::unbounded_channel();
        let transport = HubTransport { own: id(number), hub: Arc::clone(hub), accepted: accepted_sender };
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

    fn disk_sticks(&self) {
        self.log.stuck.store(true, Ordering::Relaxed);
    }

    fn disk_recovers(&self) {
        self.log.stuck.store(false, Ordering::Relaxed);
        self.log.run();
    }

    async fn becomes(&self, role: RoleName) {
        soon(self.handle.observe().wait_for(|observed| observed.role == role)).await.unwrap();
    }
}

fn blank(number: u64) -> Running {
    Running::start(number, &Hub::default(), LogImage::default(), SnapshotImage::default(), Ledger::default())
}

/// A single-node cluster with a leader.
async fn alone() -> Running {
    let node = blank(1);
    soon(node.handle.initialize(voters([1]))).await.unwrap();
    node
}

async fn propose(handle: &NodeHandle<Ledger>, command: &str) -> Result<usize, ProposeError> {
    let command = bytes::Bytes::copy_from_slice(command.as_bytes());
    soon(handle.propose(command)).await.map(|applied| applied.reply)
}

fn commands(ledger: &Ledger) -> Vec<String> {
    ledger.commands.clone()
}

#[tokio::test]
async fn a_cluster_of_one_takes_commands_and_answers_reads() {
    let node = alone().await;
    let handle = &node.handle;
    assert_eq!(propose(handle, "a").await, Ok(1));
    assert_eq!(propose(handle, "b").await, Ok(2));
    for consistency in [Consistency::Linearizable, Consistency::Serializable] {
        assert_eq!(soon(handle.read(consistency, commands)).await.unwrap(), ["a", "b"]);
    }
    let index = soon(handle.read_index()).await.unwrap();
    assert_eq!(index, LogIndex(4), "the configuration, the no-op, a and b");
    soon(handle.wait_applied(index)).await.unwrap();
    let status = soon(handle.status()).await.unwrap();
    assert_eq!(
        (status.raft.role, status.raft.commit_index, status.applied.index),
        (RoleName::Leader, index, index)
    );
    let again = soon(handle.initialize(voters([1]))).await;
    assert!(matches!(again, Err(ProposeError::AlreadyInitialized { .. })));
}

#[tokio::test]
async fn observers_see_the_cluster_its_configuration_and_its_leader() {
    let node = blank(1);
    let mut observed = node.handle.observe();
    let before = observed.borrow_and_update().clone();
    assert_eq!(
        (before.role, before.term, before.leader, before.configuration),
        (RoleName::Follower, Term(0), None, None)
    );
    soon(node.handle.initialize(voters([1]))).await.unwrap();
    let leading = soon(observed.wait_for(|observed| observed.own_term_committed)).await.unwrap().clone();
    assert_eq!((leading.role, leading.term, leading.leader), (RoleName::Leader, Term(2), Some(id(1))));
    assert_eq!(leading.cluster_id, Some(voters([1]).cluster_id()));
    assert_eq!(leading.configuration.as_deref(), Some(&voters([1])));
}

#[tokio::test]
async fn a_batch_keeps_its_order_and_each_command_gets_its_own_reply() {
    let node = alone().await;
    let batch = (0..500).map(|n| Command { head: b"head-".as_slice().into(), body: n.to_string().into() });
    let replies = soon(node.handle.propose_batch(batch.collect())).await;
    let replies: Vec<_> = replies.into_iter().map(|reply| reply.unwrap().reply).collect();
    assert_eq!(replies, (1..=500).collect::<Vec<_>>());
    let commands = soon(node.handle.read(Consistency::Linearizable, commands)).await.unwrap();
    assert_eq!((commands.len(), commands[499].as_str()), (500, "head-499"));
    let blocks = node.log.log.with_durable(|log| log.blocks().count());
    assert!(blocks < 100, "{blocks} blocks; commands that arrive together share a block");
}

#[tokio::test]
async fn waiting_for_an_index_ends_when_it_is_applied() {
    let node = alone().await;
    node.disk_sticks();
    let (done, outcome) = tokio::sync::oneshot::channel();
    let command = bytes::Bytes::from_static(b"x");
    soon(node.handle.submit(command.into(), |result| drop(done.send(result)))).await;
    // The first status may be taken before the command is appended, so the test requests the status twice.
    soon(node.handle.status()).await.unwrap();
    let status = soon(node.handle.status()).await.unwrap();
    assert_eq!((status.raft.last.index, status.applied.index), (LogIndex(3), LogIndex(2)));
    let mut waiting = Box::pin(node.handle.wait_applied(LogIndex(3)));
    tokio::select! {
        biased;
        _ = &mut waiting => panic!("the entry is not durable yet"),
        _ = node.handle.status() => {}
    }
    node.disk_recovers();
    soon(waiting).await.unwrap();
    assert_eq!(soon(outcome).await.unwrap().unwrap().reply, 1);
}

#[tokio::test]
async fn shutdown_answers_all_waiting_callers() {
    let node = alone().await;
    node.disk_sticks();
    let (done, pending) = tokio::sync::oneshot::channel();
    let command = bytes::Bytes::from_static(b"x");
    soon(node.handle.submit(command.into(), |result| drop(done.send(result)))).await;
    let observed = node.handle.observe();
    soon(node.handle.shutdown()).await;
    assert_eq!(
        soon(pending).await.unwrap().unwrap_err(),
        ProposeError::Unknown,
        "the command may still be applied"
    );
    soon(node.task).await.unwrap().unwrap();
    assert_eq!(
        propose(&node.handle, "late").await,
        Err(ProposeError::Stopped),
        "the command is never applied"
    );
    let late = soon(node.handle.propose_batch(vec![Command::default(), Command::default()])).await;
    assert!(late.iter().all(|result| matches!(result, Err(ProposeError::Stopped))));
    for consistency in [Consistency::Linearizable, Consistency::Serializable] {
        assert_eq!(soon(node.handle.read(consistency, commands)).await, Err(ReadError::Stopped));
    }
    assert_eq!(soon(node.handle.read_index()).await, Err(ReadError::Stopped));
    assert_eq!(soon(node.handle.wait_applied(LogIndex(99))).await, Err(ReadError::Stopped));
    assert_eq!(soon(node.handle.initialize(voters([1]))).await, Err(ProposeError::Stopped));
    assert_eq!(soon(node.handle.status()).await, None);
    assert!(observed.has_changed().is_err(), "observers learn that the node has stopped");
    soon(node.handle.shutdown()).await;
    soon(node.handle.trigger_snapshot()).await;
}

#[tokio::test]
async fn a_read_that_waits_for_a_quorum_is_refused_at_shutdown() {
    let hub = Hub::default();
    let node = Running::start(1, &hub, LogImage::default(), SnapshotImage::default(), Ledger::default());
    let (sender, _never_read) = mpsc::channel(1_000);
    hub.lock().unwrap().insert(id(2), sender);
    let founding = voters([1, 2]);
    let handle = node.handle.clone();
    let initialized = tokio::spawn(async move { handle.initialize(founding).await });
    node.becomes(RoleName::PreCandidate).await;
    let vote = |pre, term| TransportEvent::Message {
        from: id(2),
        message: if pre {
            crate::support::pre_vote_answer(term, true)
        } else {
            crate::support::vote(term, true)
        },
    };
    node.sinks.transport.send(vote(true, 2)).await.unwrap();
    node.sinks.transport.send(vote(false, 2)).await.unwrap();
    node.becomes(RoleName::Leader).await;
    let (done, read) = tokio::sync::oneshot::channel();
    let respond =
        |result: Result<(&Ledger, _), ReadError>| drop(done.send(result.map(|(state, _)| commands(state))));
    soon(node.handle.submit_read(Consistency::Linearizable, respond)).await;
    soon(node.handle.shutdown()).await;
    assert_eq!(soon(read).await.unwrap(), Err(ReadError::Stopped));
    assert_eq!(soon(initialized).await.unwrap(), Err(ProposeError::Unknown));
}

#[tokio::test]
async fn a_command_that_cannot_be_applied_stops_the_node_with_an_error() {
    let node = alone().await;
    assert_eq!(propose(&node.handle, "fine").await, Ok(1));
    assert_eq!(propose(&node.handle, POISON).await, Err(ProposeError::Unknown));
    let halt = soon(node.task).await.unwrap().unwrap_err();
    assert!(matches!(halt, Halt::StateMachineFailed { .. }), "{halt}");
    assert_eq!(propose(&node.handle, "late").await, Err(ProposeError::Stopped));
    assert_eq!(soon(node.handle.read(Consistency::Serializable, commands)).await, Err(ReadError::Stopped));
}

#[tokio::test]
async fn a_panic_of_the_state_machine_on_a_background_thread_stops_the_node() {
    let node = alone().await;
    assert_eq!(propose(&node.handle, PANIC).await, Err(ProposeError::Unknown));
    let halt = soon(node.task).await.unwrap().unwrap_err();
    assert!(halt.to_string().contains("the state machine panicked: "), "{halt}");
}

#[tokio::test]
async fn a_failed_log_stops_the_node_with_an_error() {
    let node = alone().await;
    node.log.log.fail(Arc::new(std::io::Error::other("fdatasync: EIO")));
    let halt = soon(node.task).await.unwrap().unwrap_err();
    assert_eq!(halt.to_string(), "log store failed: fdatasync: EIO");
}

#[tokio::test]
async fn a_snapshot_store_with_a_fatal_error_stops_the_node() {
    let reason: StoreError = Arc::new(std::io::Error::other("fsync: EIO"));
    for is_receiving in [false, true] {
        let node = alone().await;
        node.snapshots.fatal_error.set(Arc::clone(&reason)).unwrap();
        if is_receiving {
            let offer = offer(2, SnapshotMeta::NONE);
            let failed = TransportEvent::SnapshotReceived { from: id(2), offer, complete: false };
            node.sinks.transport.send(failed).await.unwrap();
        } else {
            let (last, reason) = (SnapshotMeta::NONE.last, Arc::clone(&reason));
            (node.sinks.snapshots)(SnapshotEvent::Failed { last, received: false, reason });
        }
        let halt = soon(node.task).await.unwrap().unwrap_err();
        assert_eq!(halt.to_string(), "snapshot store failed: fsync: EIO");
    }
}

#[tokio::test]
async fn a_node_starts_again_from_its_snapshot_and_log() {
    let node = alone().await;
    for command in ["a", "b"] {
        propose(&node.handle, command).await.unwrap();
    }
    soon(node.handle.trigger_snapshot()).await;
    propose(&node.handle, "c").await.unwrap();
    soon(node.handle.shutdown()).await;
    soon(node.task).await.unwrap().unwrap();
    let snapshots = node.snapshots.store.crash(false);
    assert_eq!(snapshots.files().len(), 1);
    let log = node.log.log.with_durable(LogImage::clone);
    let node = Running::start(1, &Hub::default(), log, snapshots, Ledger::default());
    assert_eq!(soon(node.handle.read(Consistency::Serializable, commands)).await.unwrap()[..2], ["a", "b"]);
    node.becomes(RoleName::Leader).await;
    assert_eq!(propose(&node.handle, "d").await, Ok(4));
    assert_eq!(
        soon(node.handle.read(Consistency::Linearizable, commands)).await.unwrap(),
        ["a", "b", "c", "d"]
    );
}

/// `change_members` returns only when the final configuration, after the joint one, is committed. Before that
/// commit, a crash could lose the final configuration and leave the joint one in effect.
#[tokio::test]
async fn a_change_of_several_members_ends_when_the_configuration_that_follows_is_committed() {
    let node = alone().await;
    let mut observed = node.handle.observe();
    soon(node.handle.change_members(vec![put(2, MemberRole::Learner)])).await.unwrap();
    assert!(observed.borrow_and_update().configuration_committed);
    node.disk_sticks();
    let handle = node.handle.clone();
    let changes = vec![remove(2), put(3, MemberRole::Learner)];
    let change = tokio::spawn(async move { handle.change_members(changes).await });
    let joint =
        soon(observed.wait_for(|seen| seen.configuration_index == LogIndex(4))).await.unwrap().clone();
    assert!(!joint.configuration_committed && joint.configuration.unwrap().is_joint());
    node.log.log.run();
    let last = soon(observed.wait_for(|seen| seen.configuration_index == LogIndex(5))).await.unwrap().clone();
    assert!(!last.configuration_committed);
    for _ in 0..10 {
        soon(node.handle.status()).await.unwrap();
    }
    assert!(!change.is_finished());
    node.disk_recovers();
    let id = soon(change).await.unwrap().unwrap();
    assert_eq!((id.index, observed.borrow().configuration_committed), (LogIndex(4), true));
}

/// Proposes a command to all nodes in turn until one of them accepts it. Returns the reply.
async fn propose_to_any(nodes: &[Running], command: &str) -> usize {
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
        Running::start(number, &hub, LogImage::default(), SnapshotImage::default(), Ledger::default())
    };
    let mut nodes: Vec<Running> = (1..=3).map(start).collect();
    let founding = voters(1..=3);
    let first = nodes[0].handle.clone();
    let configuration = founding.clone();
    let initialized = tokio::spawn(async move { first.initialize(configuration).await });
    for node in &nodes[1..] {
        let greeted = TransportEvent::Greeted { cluster_id: founding.cluster_id() };
        node.sinks.transport.send(greeted).await.unwrap();
    }
    soon(initialized).await.unwrap().unwrap();
    assert_eq!(soon(propose_to_any(&nodes, "a")).await, 1);
    let leads = |node: &Running| node.handle.observe().borrow().role == RoleName::Leader;
    let leader = nodes.iter().position(leads).unwrap_or_default();
    let stopped = nodes.remove(leader);
    soon(stopped.handle.shutdown()).await;
    soon(stopped.task).await.unwrap().unwrap();
    assert_eq!(soon(propose_to_any(&nodes, "b")).await, 2);
    for node in &nodes {
        let last = soon(node.handle.status()).await.unwrap().raft.last.index;
        soon(node.handle.wait_applied(last)).await.unwrap();
        assert_eq!(soon(node.handle.read(Consistency::Serializable, commands)).await.unwrap(), ["a", "b"]);
    }
}

/// A [`Ledger`] that loads a snapshot only when the test allows it.
struct SlowToLoad {
    ledger: Ledger,
    go: Mutex<blocking::Receiver<()>>,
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
        self.go.lock().unwrap().recv()?;
        self.ledger.restore(reader)
    }
}

/// A read that arrives while a node loads a snapshot waits until the snapshot is loaded. Meanwhile the node
/// still commits entries.
#[tokio::test]
async fn a_read_during_the_loading_of_a_snapshot_gets_the_loaded_state() {
    let source_node = alone().await;
    for command in ["a", "b"] {
        propose(&source_node.handle, command).await.unwrap();
    }
    soon(source_node.handle.trigger_snapshot()).await;
    soon(source_node.handle.status()).await.unwrap();
    let (info, mut source) = source_node.snapshots.source().unwrap();

    let (load, go) = blocking::channel();
    let slow = SlowToLoad { ledger: Ledger::default(), go: Mutex::new(go) };
    let mut node = Running::start(7, &Hub::default(), LogImage::default(), SnapshotImage::default(), slow);
    let cluster_id = voters([1]).cluster_id();
    node.sinks.transport.send(TransportEvent::Greeted { cluster_id }).await.unwrap();
    let offer = SnapshotOffer { info: info.clone(), ..offer(2, info.meta.clone()) };
    let offered =
        TransportEvent::SnapshotOffered { from: id(1), transfer: TransferId(1), offer: offer.clone() };
    node.sinks.transport.send(offered).await.unwrap();
    let mut sink = soon(node.accepted.recv()).await.unwrap();
    sink.have().unwrap();
    for number in 0..info.chunk_count() {
        sink.write_chunk(number, &source.read_chunk(number).unwrap()).unwrap();
    }
    sink.finish().unwrap();
    let received = TransportEvent::SnapshotReceived { from: id(1), offer, complete: true };
    node.sinks.transport.send(received).await.unwrap();
    let installed = async { while node.handle.status().await.unwrap().raft.snapshot != info.meta.last {} };
    soon(installed).await;

    let (done, read) = tokio::sync::oneshot::channel();
    let respond = |state: Result<(&SlowToLoad, _), ReadError>| {
        drop(done.send(state.map(|(state, _)| state.ledger.commands.clone())));
    };
    soon(node.handle.submit_read(Consistency::Serializable, respond)).await;
    let status = soon(node.handle.status()).await.unwrap();
    assert_eq!(
        (status.raft.commit_index, status.applied.index),
        (LogIndex(4), LogIndex(0)),
        "the node still commits entries"
    );
    load.send(()).unwrap();
    assert_eq!(soon(read).await.unwrap().unwrap(), ["a", "b"]);
    soon(node.handle.wait_applied(LogIndex(4))).await.unwrap();
}

/// A [`Ledger`] that records how many bytes the node applies before it lets another task run.
struct PauseCounter {
    ledger: Ledger,
    /// The number of times that another task has run.
    pauses: Arc<AtomicU64>,
    last_pause: u64,
    bytes_since: usize,
    most_bytes: usize,
}

impl StateMachine for PauseCounter {
    type Reply = usize;

    fn apply(&mut self, batch: &[Block], replies: &mut Vec<usize>) -> Result<(), ApplyError> {
        let pause = self.pauses.load(Ordering::Relaxed);
        if std::mem::replace(&mut self.last_pause, pause) != pause {
            self.bytes_since = 0;
        }
        self.bytes_since += batch.iter().map(Block::encoded_bytes).sum::<usize>();
        self.most_bytes = self.most_bytes.max(self.bytes_since);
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
    let node = alone().await;
    let long = bytes::Bytes::from(vec![b'x'; 64 << 10]);
    for reply in soon(node.handle.propose_batch(vec![long.into(); COMMANDS])).await {
        reply.unwrap();
    }
    soon(node.handle.shutdown()).await;
    let log = node.log.log.with_durable(LogImage::clone);

    let pauses = Arc::new(AtomicU64::new(0));
    let state = PauseCounter {
        ledger: Ledger::default(),
        pauses: Arc::clone(&pauses),
        last_pause: 0,
        bytes_since: 0,
        most_bytes: 0,
    };
    let node = Running::start(1, &Hub::default(), log, SnapshotImage::default(), state);
    let other = tokio::spawn(async move {
        loop {
            pauses.fetch_add(1, Ordering::Relaxed);
            tokio::task::yield_now().await;
        }
    });
    node.becomes(RoleName::Leader).await;
    let sizes = |state: &PauseCounter| (state.ledger.commands.len(), state.most_bytes);
    let (commands, most_bytes) = soon(node.handle.read(Consistency::Linearizable, sizes)).await.unwrap();
    other.abort();
    assert_eq!(commands, COMMANDS);
    assert!(most_bytes <= 2 << 20, "the node applied {most_bytes} bytes without a pause");
}
