//! A benchmark cluster with one task per `RawNode`. Each task drains its inbox before requesting the next `Ready`.

use std::collections::VecDeque;

use raft::eraftpb::Message;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::oneshot;
use tokio::task::{JoinSet, yield_now};

use super::member::{LEADER, Member, Output};
use crate::callers::Cluster;
use crate::workload::{HEARTBEAT_INTERVAL, Tally};

/// The maximum number of inputs per `Ready`. High enough that the benchmark never reaches it.
const MAX_BATCH: usize = 4096;

enum Input {
    Message(Message),
    Write { command: Vec<u8>, reply: oneshot::Sender<usize> },
    Tick,
    Status(oneshot::Sender<Status>),
}

struct Status {
    leads: bool,
    tally: Tally,
}

struct Links {
    inboxes: [UnboundedSender<Input>; 3],
    /// Callers awaiting replies, oldest first. The leader never changes, so commands are applied in this order.
    callers: VecDeque<oneshot::Sender<usize>>,
}

impl Output for Links {
    fn send(&mut self, to: usize, message: Message) {
        // Sending fails only during shutdown.
        _ = self.inboxes[to].send(Input::Message(message));
    }

    fn reply(&mut self, reply: usize) {
        if let Some(caller) = self.callers.pop_front() {
            _ = caller.send(reply);
        }
    }
}

async fn run(mut member: Member, mut inbox: UnboundedReceiver<Input>, mut links: Links) {
    let mut inputs = Vec::new();
    let mut commands = Vec::new();
    member.flush(&mut links);
    while inbox.recv_many(&mut inputs, MAX_BATCH).await > 0 {
        for input in inputs.drain(..) {
            match input {
                Input::Message(message) => member.receive(message),
                Input::Write { command, reply } => {
                    commands.push(command);
                    links.callers.push_back(reply);
                }
                Input::Tick => member.tick(),
                Input::Status(asker) => _ = asker.send(Status { leads: member.leads(), tally: member.tally }),
            }
        }
        if !commands.is_empty() {
            member.propose(commands.drain(..));
        }
        member.flush(&mut links);
    }
}

/// Sends ticks from a separate task, so that the node tasks wait only on their inboxes.
async fn tick(inboxes: [UnboundedSender<Input>; 3]) {
    loop {
        tokio::time::sleep(HEARTBEAT_INTERVAL).await;
        for inbox in &inboxes {
            _ = inbox.send(Input::Tick);
        }
    }
}

pub(crate) struct Nodes {
    inboxes: [UnboundedSender<Input>; 3],
    tasks: JoinSet<()>,
}

impl Nodes {
    pub(crate) async fn start() -> Self {
        let channels = [(); 3].map(|()| unbounded_channel());
        let inboxes = channels.each_ref().map(|(sender, _)| sender.clone());
        let mut tasks = JoinSet::new();
        for (at, (_, inbox)) in channels.into_iter().enumerate() {
            let links = Links { inboxes: inboxes.clone(), callers: VecDeque::new() };
            tasks.spawn(run(Member::new(at), inbox, links));
        }
        tasks.spawn(tick(inboxes.clone()));
        let cluster = Self { inboxes, tasks };
        while !cluster.status(LEADER).await.leads {
            yield_now().await;
        }
        cluster
    }

    async fn status(&self, node: usize) -> Status {
        let (asker, status) = oneshot::channel();
        _ = self.inboxes[node].send(Input::Status(asker));
        status.await.expect("the node runs")
    }
}

impl Cluster for Nodes {
    async fn write(&self, command: Vec<u8>) {
        let (reply, outcome) = oneshot::channel();
        _ = self.inboxes[LEADER].send(Input::Write { command, reply });
        outcome.await.expect("the leader commits each command");
    }

    async fn tally(&self, node: usize) -> Tally {
        self.status(node).await.tally
    }

    async fn stop(mut self) {
        self.tasks.shutdown().await;
    }
}
