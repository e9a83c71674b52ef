//! Tests the client addresses that members carry.

use std::collections::BTreeMap;

use futures_util::future::join_all;
use kv_service_replica::{ExtraOptions, Options, ReplicaBuilder, StartError, restore_backup};

use super::{Counter, Node, TestSite, leader};
use crate::waiting::eventually;

/// Starts replica `number` at the site's address `at`.
async fn start(site: &TestSite, number: usize, at: usize, client_address: Option<&str>) -> Node {
    let adjust = |options: &mut Options, extra: &mut ExtraOptions| {
        options.dir = site.dir.path().join(number.to_string());
        options.name = number.to_string();
        extra.client_address = client_address.map(str::to_owned);
    };
    site.start(at, "", adjust).await
}

/// The client addresses in the order of the members' names.
async fn listed(replica: &Node) -> Vec<String> {
    let members = replica.members().await.expect("the cluster serves");
    let by_name: BTreeMap<_, _> =
        members.into_iter().map(|member| (member.name, member.client_address)).collect();
    by_name.into_values().collect()
}

async fn wait_until_listed(replica: &Node, expected: &[&str]) {
    eventually("the client addresses", async || (listed(replica).await == expected).then_some(())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_replica_lists_them_and_they_follow_a_member_that_restarts_or_moves() {
    let site = TestSite::new(5);
    let founders = [Some("a"), Some("b"), None].into_iter().enumerate();
    let mut replicas = join_all(founders.map(|(at, address)| start(&site, at, at, address))).await;
    assert_eq!(listed(&replicas[2]).await, ["a", "b", &site.addresses[2]]);
    replicas.push(start(&site, 3, 3, Some(r#"{"zone": "Zürich"}"#)).await);
    let follower = (leader(&replicas).await + 1) % 3;
    replicas[follower].add_member(&site.addresses[3]).await.unwrap();
    assert_eq!(listed(&replicas[0]).await[3], r#"{"zone": "Zürich"}"#);

    for (number, at, address) in [(1, 4, Some("moved")), (2, 2, Some("new")), (3, 3, None)] {
        replicas[number].stop_shared().await.unwrap();
        replicas[number] = start(&site, number, at, address).await;
        replicas[number].execute(&1).await.unwrap();
    }
    let expected = ["a", "moved", "new", &site.addresses[3]];
    wait_until_listed(&replicas[0], &expected).await;
    let now = replicas[1].leaders().next().await.unwrap().leader.unwrap();
    assert_eq!(now.client_address, expected[now.name.parse::<usize>().unwrap()]);
}

#[tokio::test]
async fn a_leader_records_its_own_and_a_restore_sets_it_at_once() {
    let site = TestSite::new(1);
    let builder = |dir: &str, client_address: &str| {
        let options =
            Options::new(site.dir.path().join(dir), site.addresses[0].parse().unwrap(), &site.addresses);
        let mut builder = ReplicaBuilder::new(options).client_address(client_address);
        (builder.extra.create_at_once, builder.extra.log.segment_bytes) = (true, 1 << 20);
        builder
    };
    let refused = builder("data", &"x".repeat(4097)).start(Counter(0)).await;
    assert!(matches!(refused, Err(StartError::ClientAddress { limit: 4096, .. })));
    let backup = site.dir.path().join("backup");
    for address in ["x".repeat(4096), "second".to_owned()] {
        let replica = builder("data", &address).start(Counter(0)).await.unwrap();
        let mut leaders = replica.leaders();
        while leaders.next().await.unwrap().leader.is_none_or(|leader| leader.client_address != address) {}
        replica.save_backup(&backup).await.unwrap();
        replica.stop().await.unwrap();
    }
    let restored = builder("restored", "third");
    restore_backup(&backup, &restored.options, &restored.extra).await.unwrap();
    assert_eq!(listed(&restored.start(Counter(0)).await.unwrap()).await, ["third"]);
}
