//! A benchmark cluster of three `raft_core::node` tasks.

use raft_core::node::{self, Consistency, NodeHandle, NodeTask};
use raft_core::storage::{LogEvent, Sink};
use raft_core::transport::TransportEvent;
use tokio::sync::mpsc;

use super::parts::{LEADER, Queue, configuration, parts};
use crate::callers::Cluster;
use crate::workload::Tally;

impl Queue<LogEvent> for Sink<LogEvent> {
    fn push(&self, event: LogEvent) -> bool {
        self(event);
        true
    }
}

impl Queue<TransportEvent> for mpsc::Sender<TransportEvent> {
    fn push(&self, event: TransportEvent) -> bool {
        self.try_send(event).is_ok()
    }
}

pub(crate) struct Nodes {
    handles: Vec<NodeHandle<Tally>>,
    tasks: Vec<NodeTask>,
}

impl Nodes {
    pub(crate) async fn start() -> Self {
        let channels = [(); 3].map(|()| node::channels());
        let inboxes = channels.each_ref().map(|(sinks, _)| sinks.transport.clone());
        let mut handles = Vec::new();
        let mut tasks = Vec::new();
        for (at, (sinks, events)) in channels.into_iter().enumerate() {
            let parts = parts(at, sinks.log, inboxes.clone());
            let (handle, task) = node::start(parts, events).expect("valid options");
            handles.push(handle);
            tasks.push(task);
        }
        handles[LEADER].initialize(configuration()).await.expect("the nodes create a cluster");
        Self { handles, tasks }
    }
}

impl Cluster for Nodes {
    async fn write(&self, command: Vec<u8>) {
        self.handles[LEADER].propose(command).await.expect("the leader commits each command");
    }

    async fn tally(&self, node: usize) -> Tally {
        self.handles[node].read(Consistency::Serializable, |tally| *tally).await.expect("the node runs")
    }

    async fn stop(self) {
        for (handle, task) in self.handles.iter().zip(self.tasks) {
            handle.shutdown().await;
            task.await.expect("the node does not panic").expect("the node does not halt");
        }
    }
}
