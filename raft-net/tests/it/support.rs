//! Helpers: nodes, a network with faults, a peer that the test controls frame by frame, and recorded log
//! lines.

pub(crate) mod files;
mod raw;
mod traces;
mod wires;

pub(crate) use raw::RawPeer;
pub(crate) use traces::Traces;
pub(crate) use wires::Wires;

use std::sync::Arc;
use std::time::Duration;

use raft_core::block::{BlockBuilder, EntryKind};
use raft_core::configuration::{Configuration, Member, MemberRole};
use raft_core::message::{AppendEntries, Heartbeat, Message};
use raft_core::time::Time;
use raft_core::transport::{Transport, TransportEvent};
use raft_core::types::{ClusterId, EntryId, LogIndex, NodeId, Term};
use raft_net::frame::FrameLimits;
use raft_net::{Local, NetTransport, Options};
use tokio::sync::mpsc;
use tokio::time::timeout;

pub(crate) const CLUSTER: ClusterId = ClusterId(0xc1);
pub(crate) const LIMITS: FrameLimits = FrameLimits { head_bytes: 1 << 20, tail_bytes: 1 << 20 };

/// With tokio's clock paused, this wait takes no real time.
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) fn id(bits: u64) -> NodeId {
    NodeId::new(bits).unwrap()
}

/// The cluster member with the id `bits`, named `n{bits}`, at `n{bits}:1`.
pub(crate) fn local(bits: u64) -> Local {
    Local {
        node_id: id(bits),
        name: format!("n{bits}"),
        peer_address: format!("n{bits}:1"),
        client_address: format!("n{bits}:2"),
        cluster_id: Some(CLUSTER),
        join: Vec::new(),
    }
}

pub(crate) fn options() -> Options {
    Options { limits: LIMITS, ..Options::default() }
}

pub(crate) fn member(local: &Local) -> Member {
    Member {
        id: local.node_id,
        role: MemberRole::Voter,
        newest_version: 1,
        name: local.name.clone(),
        peer_address: local.peer_address.clone(),
        client_address: local.client_address.clone(),
    }
}

pub(crate) fn configuration(members: &[Local]) -> Arc<Configuration> {
    Arc::new(Configuration::new(1, members.iter().map(member).collect()).unwrap())
}

/// A heartbeat that contains `number`, so that a test can recognise the message.
pub(crate) fn heartbeat(number: u64) -> Message {
    let (term, leader_commit, sent_at) = (Term(1), LogIndex(0), Time::ZERO);
    Message::Heartbeat(Heartbeat { term, leader_commit, read_seq: number, sent_at })
}

/// An AppendEntries with one entry.
pub(crate) fn append(number: u64, payload: &[u8]) -> Message {
    let mut builder = BlockBuilder::new();
    builder.push(EntryKind::Normal, &[payload]);
    Message::AppendEntries(AppendEntries {
        term: Term(1),
        prev_entry: EntryId::new(Term(1), LogIndex(6)),
        blocks: vec![builder.finish(LogIndex(7), Term(1)).unwrap()].into(),
        leader_commit: LogIndex(0),
        read_seq: number,
        sent_at: Time::ZERO,
    })
}

/// A transport and the events that it reports.
pub(crate) struct Node {
    pub transport: NetTransport,
    pub events: mpsc::Receiver<TransportEvent>,
}

impl Node {
    /// Starts the node `local` on `wires`. It listens at its peer address.
    pub(crate) fn start(wires: &Wires, local: Local, options: Options) -> Self {
        Self::start_with_events(wires, local, options, 1024)
    }

    /// Like [`Self::start`], with a channel for `capacity` events.
    pub(crate) fn start_with_events(wires: &Wires, local: Local, options: Options, capacity: usize) -> Self {
        let (sender, events) = mpsc::channel(capacity);
        let listener = Box::new(wires.network.listen(&local.peer_address));
        let transport = NetTransport::start(local, options, Arc::new(wires.clone()), listener, sender);
        Self { transport, events }
    }

    /// Starts the members of one cluster. Each has the full configuration.
    pub(crate) fn start_cluster<const N: usize>(wires: &Wires) -> [Self; N] {
        let locals: [Local; N] = std::array::from_fn(|number| local(number as u64 + 1));
        let configuration = configuration(&locals);
        locals.map(|local| {
            let mut node = Self::start(wires, local, options());
            node.transport.set_configuration(&configuration);
            node
        })
    }

    pub(crate) fn send(&mut self, to: u64, message: Message) {
        self.transport.send(id(to), message).unwrap();
    }

    /// Waits for the next event. Fails if there is none.
    pub(crate) async fn event(&mut self) -> TransportEvent {
        timeout(WAIT_TIMEOUT, self.events.recv())
            .await
            .expect("an event in time")
            .expect("a running transport")
    }

    /// Waits for the next event that `filter` accepts, and ignores all others.
    pub(crate) async fn event_where<T>(&mut self, filter: impl Fn(TransportEvent) -> Option<T>) -> T {
        loop {
            if let Some(found) = filter(self.event().await) {
                return found;
            }
        }
    }

    /// Waits for the next message, and ignores other events. Also returns the sender.
    pub(crate) async fn message(&mut self) -> (u64, Message) {
        self.event_where(|event| match event {
            TransportEvent::Message { from, message } => Some((from.get(), message)),
            _ => None,
        })
        .await
    }

    pub(crate) async fn wait_for_unreachable(&mut self, peer: u64) {
        self.event_where(|event| match event {
            TransportEvent::Unreachable { peer: found } if found == id(peer) => Some(()),
            _ => None,
        })
        .await;
    }

    /// Waits until the transport reports that the process of `peer` has ended.
    pub(crate) async fn wait_for_gone(&mut self, peer: u64) {
        self.event_where(|event| match event {
            TransportEvent::Gone { peer: found } if found == id(peer) => Some(()),
            _ => None,
        })
        .await;
    }

    /// Sends `message` to `to` repeatedly until `receiver` gets it, because connecting takes time.
    pub(crate) async fn send_until_received(&mut self, to: u64, receiver: &mut Self, message: Message) {
        let arrived = async {
            loop {
                let _sent_or_not_connected = self.transport.send(id(to), message.clone());
                let retry_delay = Duration::from_millis(20);
                if let Ok((_, found)) = timeout(retry_delay, receiver.message()).await
                    && found == message
                {
                    return;
                }
            }
        };
        timeout(WAIT_TIMEOUT, arrived).await.expect("a connection in time");
    }
}
