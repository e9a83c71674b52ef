//! Tests replicas of an application's own state machine.

use kv_service::replica::{Application, Options, Replica};
use raft_core::RoleName;
use raft_core::node::Consistency;
use serde::{Deserialize, Serialize};

use crate::cluster::{eventually, free_addresses};

#[derive(Clone, Default, Serialize, Deserialize)]
struct Counter(i64);

impl Application for Counter {
    type Command = i64;
    type Reply = i64;

    fn apply(&mut self, delta: i64) -> i64 {
        self.0 += delta;
        self.0
    }
}

#[tokio::test]
async fn a_follower_forwards_each_command_once_and_returns_its_reply() {
    let (dir, addresses) = (tempfile::tempdir().unwrap(), free_addresses(3));
    let mut replicas = Vec::new();
    for (number, address) in addresses.iter().enumerate() {
        let options = Options::new(dir.path().join(number.to_string()), address.parse().unwrap(), &addresses);
        replicas.push(Replica::start(options, Counter::default()).await.unwrap());
    }
    let follower = eventually("a follower that knows its leader", async || {
        replicas.iter().find(|replica| {
            let observed = replica.node().observe();
            let seen = observed.borrow();
            seen.leader.is_some() && seen.role != RoleName::Leader
        })
    })
    .await;
    for (delta, sum) in [(5, 5), (-2, 3), (10, 13)] {
        assert_eq!(follower.forward(&delta).await.unwrap(), sum);
        let applied = follower.read(Consistency::Serializable, |counter| counter.0).await.unwrap();
        assert_eq!(applied, sum, "the follower applies the command before it returns the reply");
    }
    for replica in &replicas {
        let read = async || replica.read(Consistency::Linearizable, |counter| counter.0).await.ok();
        assert_eq!(eventually("a read", read).await, 13);
    }
    for replica in replicas {
        replica.stop().await.unwrap();
    }
}
