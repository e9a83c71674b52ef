//! Three replicas of kv-service with their default options: TCP, and a log that is synced before each reply.

use std::path::Path;
use std::time::Duration;

use kv_service::replica::{Application, Consistency, Options, Replica, ReplicaBuilder, Simple};
use serde_bytes::ByteBuf;
use tempfile::TempDir;

use crate::callers::Cluster;
use crate::workload::Tally;

impl Application for Tally {
    type Command = ByteBuf;
    type Reply = usize;

    fn apply(&mut self, command: ByteBuf) -> usize {
        Self::apply(self, &command)
    }
}

pub(crate) struct Replicas {
    replicas: Vec<Replica<Simple<Tally>>>,
    leader: usize,
    directory: TempDir,
}

impl Replicas {
    pub(crate) async fn start(parent: &Path) -> Self {
        let directory = tempfile::tempdir_in(parent).expect("the directory exists and is writable");
        let mut replicas = Vec::new();
        for options in Options::on_loopback(directory.path(), 3).expect("the system has free ports") {
            replicas.push(
                ReplicaBuilder::new(options).start(Tally::default()).await.expect("the replica starts"),
            );
        }
        let mut leader = 0;
        while !matches!(replicas[leader].is_leader().await, Ok(true)) {
            leader = (leader + 1) % replicas.len();
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        Self { replicas, leader, directory }
    }
}

impl Cluster for Replicas {
    /// Unlimited, because a replica compacts its log.
    const MAX_WRITES: usize = usize::MAX;

    async fn write(&self, command: Vec<u8>) {
        let command = ByteBuf::from(command);
        self.replicas[self.leader].execute(&command).await.expect("the leader commits each command");
    }

    async fn tally(&self, node: usize) -> Tally {
        self.replicas[node].read(Consistency::Serializable, |tally| *tally).await.expect("the replica runs")
    }

    async fn stop(self) {
        for replica in self.replicas {
            replica.stop().await.expect("the replica does not halt");
        }
        self.directory.close().expect("the directory is removable");
    }
}
