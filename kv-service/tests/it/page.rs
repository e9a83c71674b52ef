//! Tests that the page `/ui` and `kvctl doctor` name the cause of real faults.

use std::time::Duration;

use kv_client::command::{AccessChange, Secret};
use tokio::net::TcpListener;

use crate::browser::Browser;
use crate::cluster::{Cluster, eventually};
use crate::slow;

#[tokio::test]
#[ignore = "needs chromium"]
async fn the_page_shows_nodes_that_fail() {
    // The election timeout is long, so that the load of starting the browser does not cause an election.
    let mut cluster = Cluster::start_with(3, &["--election-timeout", "2s"]);
    let leader = cluster.leader().await;
    cluster.settle().await;
    let Some(mut page) = Browser::open(&cluster, leader).await else { return };
    let [first, second] = [(leader + 1) % 3, (leader + 2) % 3];
    let names: Vec<_> = cluster.nodes.iter().map(|node| node.name.clone()).collect();
    page.wait_for_text(&["All 3 members are healthy", &format!("{} is the leader.", names[leader])]).await;
    cluster.nodes[first].kill();
    page.wait_for_text(&["with 1 problem", &format!("{} is not responding.", names[first])]).await;
    cluster.nodes[second].kill();
    page.wait_for_text(&["Writes have stopped: no quorum", "Start kvd on"]).await;
}

#[tokio::test]
#[ignore = "needs chromium"]
async fn a_teams_page_shows_its_full_role() {
    let cluster = Cluster::start(1);
    let root = cluster.client();
    root.put("pay/large", vec![0; 2000]).await.unwrap();
    for command in ["role add pay", "role allow pay read-write pay/ --prefix", "role limit pay --bytes 1000"]
    {
        cluster.kvctl(&Vec::from_iter(command.split(' '))).await.succeeds();
    }
    for name in ["root", "pay"] {
        let password = Some(Secret("secret".to_owned()));
        root.change_access(AccessChange::AddUser { name: name.to_owned(), password }).await.unwrap();
        cluster.kvctl(&["user", "grant", name, name]).await.succeeds();
    }
    let Some(mut page) = Browser::open(&cluster, 0).await else { return };
    page.wait_for_text(&["is the only voter"]).await;
    root.change_access(AccessChange::Enable).await.unwrap();
    page.visit(&format!("http://{}/ui", cluster.nodes[0].client), Some("pay:secret")).await;
    page.wait_for_text(&["A role is at its limit", "the role \"pay\" stores", "requires the root role"])
        .await;
}

/// Waits until `kvctl doctor` reports exactly this problem of the node `name`, and the page shows `on_page`.
async fn wait_for_diagnosis(cluster: &Cluster, name: &str, problem: &str, on_page: &str) {
    let doctor = eventually(problem, async || {
        let output = cluster.kvctl(&["doctor", "--seconds", "2"]).await.out;
        println!("{output}");
        let found: Vec<_> = output.lines().filter(|line| line.starts_with(name)).collect();
        matches!(found[..], [only] if only.contains(problem)).then_some(())
    });
    let page = async {
        if let Some(mut page) = Browser::open(cluster, cluster.leader().await).await {
            page.wait_for_text(&[on_page]).await;
        }
    };
    let write = async {
        let client = cluster.client();
        loop {
            drop(client.put("key", "value").await);
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    // The browser starts last, because the CPU time that it takes would be a second problem.
    let diagnose = async {
        doctor.await;
        page.await;
    };
    tokio::select! {
        () = diagnose => {}
        () = write => {}
    }
}

#[tokio::test]
#[ignore = "timed: must run alone"]
async fn timed_a_slow_disk_is_named() {
    let cluster = Cluster::start(3);
    let node = &cluster.nodes[cluster.follower().await];
    let Some(_fault) = slow::disk(node, Duration::from_millis(150)).await else { return };
    wait_for_diagnosis(
        &cluster,
        &node.name,
        "the disk is slow",
        &format!("The disk on {} is slow.", node.name),
    )
    .await;
}

#[tokio::test]
#[ignore = "timed: must run alone"]
async fn timed_a_starved_process_is_named() {
    let cluster = Cluster::start(3);
    let node = &cluster.nodes[cluster.follower().await];
    let _fault = slow::cpu(node);
    wait_for_diagnosis(
        &cluster,
        &node.name,
        "too little CPU time",
        &format!("{} is not getting enough CPU time.", node.name),
    )
    .await;
}

#[tokio::test]
#[ignore = "timed: must run alone"]
async fn timed_a_slow_network_is_named() {
    let mut cluster = Cluster::start(1);
    cluster.leader().await;
    let remote = cluster.add();
    let (node, proxy) = (&mut cluster.nodes[remote], TcpListener::bind("127.0.0.1:0").await.unwrap());
    let address = proxy.local_addr().unwrap().to_string();
    node.restart_with(&["--advertise-peer", &address, "--join-existing"]);
    node.wait_for_status().await;
    let _fault = slow::network(proxy, node.peer.clone(), Duration::from_millis(300));
    let add =
        ["member", "add", "n2", "--learner", "--peer", &address, "--client", &cluster.nodes[remote].client];
    cluster.kvctl(&add).await.succeeds();
    let problem = "network between n1 and n2 is slow";
    wait_for_diagnosis(&cluster, "n2", problem, problem).await;
}
