//! Tests membership changes while clients write. No acknowledged write may be lost or applied twice.
//!
//! The environment variable `KV_CHANGES` sets how often the tests repeat their changes (default 1).

use std::time::Duration;

use rustix::process::Signal;

use crate::browsing::pasting::{bash, text_after};
use crate::cluster::{Cluster, Node, eventually};
use crate::load::Load;

fn rounds() -> usize {
    std::env::var("KV_CHANGES").map_or(1, |text| text.parse().expect("KV_CHANGES is a number"))
}

/// Waits for more writes, then prints how long `step` took and the longest write outage.
async fn report_step(load: &Load, step: &str, took: Duration) {
    load.wait_for_writes(100).await;
    println!(
        "{step}: done after {took:.1?}, longest time without an acknowledged write {:.1?}",
        load.outage()
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_cluster_grows_from_three_to_five_and_shrinks_to_three_under_load() {
    let mut cluster = Cluster::start(3);
    cluster.leader().await;
    let load = Load::start(&cluster);
    load.wait_for_writes(200).await;
    load.outage();
    for _ in 0..rounds() {
        for _ in 0..2 {
            let at = cluster.add();
            let output = cluster.add_member(at, &[]).await.succeeds();
            report_step(&load, &format!("{} added", cluster.nodes[at].name), output.elapsed).await;
        }
        assert_eq!(cluster.voters().await.len(), 5);
        // The test first removes a follower, and then the leader.
        for is_leader in [false, true] {
            let leader = cluster.leader().await;
            let is_member = |at: &usize| cluster.nodes[*at].is_running();
            let removed = match is_leader {
                true => leader,
                false => (0..cluster.nodes.len()).filter(is_member).find(|at| *at != leader).unwrap(),
            };
            let name = cluster.nodes[removed].name.clone();
            let output = cluster.kvctl(&["member", "remove", &name]).await.succeeds();
            assert!(output.out.contains(&name) && output.out.contains("no longer a member"), "{output:?}");
            report_step(&load, &format!("{name} removed (leader: {is_leader})"), output.elapsed).await;
            cluster.nodes[removed].wait_for_log("this node is not a member of its cluster").await;
            assert!(cluster.nodes[removed].terminate().await.success());
        }
        assert_eq!(cluster.voters().await.len(), 3);
    }
    let written = load.check(&cluster).await;
    cluster.settle().await;
    println!("{written} tokens acknowledged");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_member_that_lost_its_directory_is_replaced_under_load_at_the_same_name_and_addresses() {
    let mut cluster = Cluster::start(3);
    cluster.leader().await;
    let load = Load::start(&cluster);
    load.wait_for_writes(200).await;
    // Each round first replaces a follower, and then the leader.
    for is_leader in [false, true].repeat(rounds()) {
        let leader = cluster.leader().await;
        let lost = if is_leader { leader } else { (leader + 1) % 3 };
        let name = cluster.nodes[lost].name.clone();
        let before = cluster.nodes[lost].wait_for_status().await.node_id;
        load.outage();
        cluster.nodes[lost].wipe();
        cluster.nodes[lost].start();
        cluster.nodes[lost].wait_for_log("unknown node").await;
        let added = cluster.add_member(lost, &[]).await;
        let replace = text_after(&added.err, ", run ");
        added.fails(1, &["is already used by member", "kvctl member replace"]);
        let output = bash(&cluster, &replace).succeeds();
        report_step(&load, &format!("{name} wiped and replaced"), output.elapsed).await;
        let again = cluster.kvctl(&["member", "replace", &name]).await.succeeds();
        assert!(again.err.contains("not lost") && !again.out.contains("since entry"), "{again:?}");
        let leader_status = cluster.leader_status().await;
        let member = leader_status.members.iter().find(|member| member.name == name).unwrap();
        assert!(
            member.voter && member.node_id != before && leader_status.members.len() == 3,
            "{:?}",
            leader_status.members
        );
        let status = cluster.nodes[lost].wait_for_status().await;
        assert_eq!((status.node_id, status.note), (member.node_id.clone(), None));
    }
    load.check(&cluster).await;
    cluster.settle().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_moves_to_the_chosen_node_under_load() {
    let cluster = Cluster::start(3);
    cluster.leader().await;
    let load = Load::start(&cluster);
    load.wait_for_writes(200).await;
    load.outage();
    for _ in 0..rounds() {
        let leader = cluster.leader().await;
        let name = cluster.nodes[(leader + 1) % 3].name.clone();
        let output = cluster.kvctl(&["leader", "move", &name]).await.succeeds();
        assert!(output.out.contains(&format!("{name} (")), "{output:?}");
        assert_eq!(cluster.leader_status().await.name, name);
        report_step(&load, &format!("leadership moved to {name}"), output.elapsed).await;

        let output = cluster.kvctl(&["leader", "move", "-o", "json"]).await.succeeds();
        let reported: serde_json::Value = serde_json::from_str(&output.out).unwrap();
        let leader_status = cluster.leader_status().await;
        assert_eq!(reported["leader_id"], leader_status.node_id.as_str());
        assert_ne!(leader_status.name, name);
        report_step(&load, "leadership moved to the best successor", output.elapsed).await;

        let again = cluster.kvctl(&["leader", "move", &leader_status.name]).await.succeeds();
        assert!(again.out.contains(&leader_status.name), "it leads already: {again:?}");
    }
    load.check(&cluster).await;
    cluster.settle().await;
}

#[tokio::test]
async fn a_learner_gets_the_data_and_can_be_promoted() {
    let mut cluster = Cluster::start(1);
    cluster.client().put(b"key", b"value").await.unwrap();
    let at = cluster.add();
    cluster.add_member(at, &["--learner"]).await.succeeds();
    cluster.nodes[at].wait_for_value("key", b"value").await;
    assert_eq!(cluster.voters().await, ["n1"]);
    let listed = cluster.kvctl(&["member", "list"]).await.succeeds().out;
    assert!(listed.contains("LEADER") && listed.contains("learner"), "{listed}");
    cluster.kvctl(&["member", "promote", "n2"]).await.succeeds();
    assert_eq!(cluster.voters().await, ["n1", "n2"]);
    let listed = cluster.kvctl(&["member", "list", "-o", "json"]).await.succeeds().out;
    let listed: serde_json::Value = serde_json::from_str(&listed).unwrap();
    let members = listed["members"].as_array().unwrap();
    assert!(members.iter().all(|member| member["role"] == "voter" && member["lag"].is_u64()), "{listed}");
    cluster.add_member(at, &[]).await.succeeds();
    cluster.settle().await;
}

#[tokio::test]
async fn a_learner_is_replaced_by_a_learner() {
    let mut cluster = Cluster::start(1);
    cluster.client().put(b"key", b"value").await.unwrap();
    let at = cluster.add();
    cluster.add_member(at, &["--learner"]).await.succeeds();
    let before = cluster.nodes[at].wait_for_status().await.node_id;
    cluster.nodes[at].wipe();
    cluster.nodes[at].start();
    cluster.nodes[at].wait_for_log("unknown node").await;
    let output = cluster.kvctl(&["member", "replace", "n2"]).await.succeeds();
    assert!(output.out.contains("is a learner, since entry"), "{output:?}");
    cluster.nodes[at].wait_for_value("key", b"value").await;
    assert_eq!(cluster.voters().await, ["n1"]);
    assert_ne!(cluster.nodes[at].wait_for_status().await.node_id, before);
}

#[tokio::test]
async fn a_new_member_loads_its_snapshot_while_it_arrives() {
    let mut cluster = crate::lost_files::stopped_with_snapshots().await;
    cluster.nodes[0].start();
    cluster.client().put(b"last", b"value").await.unwrap();
    let at = cluster.add();
    cluster.add_member(at, &["--learner"]).await.succeeds();
    cluster.nodes[at].wait_for_value("last", b"value").await;
    cluster.nodes[at].wait_for_log("the snapshot was loaded while it arrived").await;
    cluster.settle().await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_repeated_replacement_waits_for_the_one_in_progress() {
    let mut cluster = Cluster::start(3);
    let lost = cluster.follower().await;
    let name = cluster.nodes[lost].name.clone();
    cluster.nodes[lost].wipe();
    cluster.nodes[lost].start();
    let id = cluster.nodes[lost].wait_for_status().await.node_id;
    let Node { client, peer, .. } = &cluster.nodes[lost];
    let replace = ["member", "replace", &name, "--peer", peer, "--client", client, "--id", &id];
    // The new node is suspended, so it is added as a learner but cannot catch up and become a voter.
    cluster.nodes[lost].signal(Signal::STOP);
    let first_attempt = cluster.kvctl(&[&replace[..], &["--wait", "100ms"]].concat()).await;
    first_attempt.fails(6, &["not finished"]);
    cluster.nodes[lost].signal(Signal::CONT);
    let output = cluster.kvctl(&["member", "replace", &name]).await.succeeds();
    assert!(output.out.contains(&format!("{name} ({id}) is a voter")), "{output:?}");
    assert_eq!(cluster.voters().await.len(), 3);
}

/// Restarts a follower with an empty data directory at new addresses.
async fn rebuild_elsewhere(cluster: &mut Cluster) -> usize {
    let lost = cluster.follower().await;
    let node = &mut cluster.nodes[lost];
    node.wipe();
    node.change_addresses();
    node.start();
    node.wait_for_log("unknown node").await;
    lost
}

#[tokio::test]
async fn a_rebuilt_member_prints_the_command_that_replaces_it() {
    let mut cluster = Cluster::start(3);
    cluster.client().put(b"key", b"value").await.unwrap();
    let lost = rebuild_elsewhere(&mut cluster).await;
    let note = eventually("the advice", async || {
        cluster.nodes[lost].status().await?.note.filter(|note| note.contains("unknown node"))
    })
    .await;
    assert!(note.split_whitespace().count() < 80, "{note}");
    let replace = text_after(&note, ", run kvctl ");
    let words: Vec<_> = replace.split_whitespace().collect();
    let refused = cluster.add_member(lost, &[]).await;
    assert!(refused.err.contains(&words[2..].join(" ")), "{refused:?}");
    cluster.kvctl(&words).await.succeeds();
    cluster.nodes[lost].wait_for_value("key", b"value").await;
    assert_eq!(cluster.voters().await.len(), 3);
}

#[tokio::test]
async fn a_replacement_that_was_recorded_at_the_old_addresses_can_be_corrected() {
    let mut cluster = Cluster::start(3);
    cluster.client().put(b"key", b"value").await.unwrap();
    let lost = rebuild_elsewhere(&mut cluster).await;
    let id = cluster.nodes[lost].wait_for_status().await.node_id;
    let Node { name, client, peer, .. } = &cluster.nodes[lost];
    let replace = async |flags: &[&str]| cluster.kvctl(&[&["member", "replace", name], flags].concat()).await;
    let first = replace(&[]).await;
    assert!(first.err.contains("--peer HOST:PORT") && !first.err.contains("--id"), "{first:?}");
    replace(&["--id", &id, "--wait", "100ms"]).await.fails(6, &["with --peer and --client"]);
    replace(&["--peer", peer, "--client", client]).await.succeeds();
    cluster.nodes[lost].wait_for_value("key", b"value").await;
    let members = cluster.leader_status().await.members;
    let member = members.iter().find(|member| member.node_id == id).unwrap();
    assert_eq!((&member.peer_address, &member.client_address, member.voter), (peer, client, true));
}

#[tokio::test]
async fn a_replacement_with_the_old_id_changes_no_address() {
    let cluster = Cluster::start(3);
    cluster.client().put(b"key", b"value").await.unwrap();
    let old = cluster.follower().await;
    cluster.nodes[old].wait_for_value("key", b"value").await;
    let id = cluster.nodes[old].wait_for_status().await.node_id;
    let Node { name, peer, .. } = &cluster.nodes[old];
    let flags = ["--id", &id, "--peer", "127.0.0.1:1", "--client", "127.0.0.1:1"];
    let refused = cluster.kvctl(&[&["member", "replace", name], &flags[..]].concat()).await;
    assert!(refused.code != Some(0) && refused.err.contains("omit --id"), "{refused:?}");
    let members = cluster.leader_status().await.members;
    assert!(members.iter().any(|member| member.node_id == id && member.peer_address == *peer));
}

#[tokio::test]
async fn a_repeated_replacement_by_a_node_with_another_name_has_no_effect() {
    let mut cluster = Cluster::start(3);
    let removed = cluster.follower().await;
    let name = cluster.nodes[removed].name.clone();
    let at = cluster.add();
    let Node { name: newcomer, client, peer, .. } = &cluster.nodes[at];
    let replace = ["member", "replace", &name, "--name", newcomer, "--peer", peer, "--client", client];
    let output = cluster.kvctl(&replace).await.succeeds();
    assert!(output.out.contains("is a voter, since entry"), "{output:?}");
    let again = cluster.kvctl(&replace).await.succeeds();
    assert!(again.err.contains("is not a member") && !again.out.contains("since entry"), "{again:?}");
    cluster.kvctl(&["member", "replace", &name]).await.fails(3, &["no member has the name"]);
    let voters = cluster.voters().await;
    assert!(voters.len() == 3 && !voters.contains(&name) && voters.contains(newcomer), "{voters:?}");
}

#[tokio::test]
async fn adding_a_member_again_updates_its_addresses() {
    let mut cluster = Cluster::start(3);
    let learner = cluster.add();
    cluster.add_member(learner, &["--learner"]).await.succeeds();
    let voter = (cluster.leader().await + 1) % 3;
    for (at, flags) in [(voter, &[][..]), (learner, &["--learner"])] {
        let before = cluster.nodes[at].wait_for_status().await.node_id;
        cluster.nodes[at].kill();
        cluster.nodes[at].change_addresses();
        cluster.nodes[at].start();
        cluster.client().put(b"key", cluster.nodes[at].name.as_bytes()).await.unwrap();
        cluster.add_member(at, flags).await.succeeds();
        cluster.nodes[at].wait_for_value("key", cluster.nodes[at].name.as_bytes()).await;
        let leader_status = cluster.leader_status().await;
        let member = leader_status.members.iter().find(|member| member.node_id == before).unwrap();
        let known = (&member.peer_address, &member.client_address, member.voter);
        assert_eq!(known, (&cluster.nodes[at].peer, &cluster.nodes[at].client, at == voter));
        let again = cluster.add_member(at, flags).await.succeeds();
        assert!(!again.out.contains("since entry"), "{again:?}");
    }
    assert_eq!(cluster.voters().await.len(), 3);
}

#[tokio::test]
async fn a_member_that_was_removed_while_it_was_down_reports_it_and_can_return() {
    let mut cluster = Cluster::start(3);
    let removed = cluster.follower().await;
    let name = cluster.nodes[removed].name.clone();
    cluster.client().put(b"key", b"value").await.unwrap();
    cluster.nodes[removed].wait_for_value("key", b"value").await;
    let id = cluster.nodes[removed].wait_for_status().await.node_id;
    cluster.nodes[removed].kill();
    cluster.kvctl(&["member", "remove", &name]).await.succeeds();
    cluster.client().put(b"key", b"other").await.unwrap();
    cluster.nodes[removed].start();
    cluster.nodes[removed].wait_for_log("reports its removal").await;
    cluster.nodes[removed].wait_for_closed_port().await;
    cluster.add_member(removed, &["--id", &id]).await.succeeds();
    cluster.nodes[removed].wait_for_value("key", b"other").await;
    eventually("the note to go", async || {
        cluster.nodes[removed].status().await?.note.is_none().then_some(())
    })
    .await;
    assert_eq!(cluster.voters().await.len(), 3);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_removed_member_closes_its_port_again_after_a_restart() {
    let mut cluster = Cluster::start(3);
    let removed = cluster.follower().await;
    let name = cluster.nodes[removed].name.clone();
    cluster.client().put(b"key", b"value").await.unwrap();
    cluster.nodes[removed].wait_for_value("key", b"value").await;
    cluster.kvctl(&["member", "remove", &name]).await.succeeds();
    let node = &mut cluster.nodes[removed];
    for starts in 1..=2 {
        let has_reported =
            async || node.log().matches("another member with kvctl member add").count() >= starts;
        eventually("the report", async || has_reported().await.then_some(())).await;
        node.wait_for_closed_port().await;
        assert!(node.terminate().await.success());
        node.start();
    }
}

#[tokio::test]
async fn a_removed_member_that_a_new_leader_contacts_stays_removed() {
    let mut cluster = Cluster::start(3);
    let removed = cluster.follower().await;
    let name = cluster.nodes[removed].name.clone();
    let id = cluster.nodes[removed].wait_for_status().await.node_id;
    cluster.kvctl(&["member", "remove", &name]).await.succeeds();
    cluster.nodes[removed].wait_for_closed_port().await;
    // Restarts both remaining members. The new leader does not know at first that the removal is committed,
    // so it also contacts the removed node.
    let others = [(removed + 1) % 3, (removed + 2) % 3];
    others.iter().for_each(|&at| cluster.nodes[at].kill());
    others.iter().for_each(|&at| cluster.nodes[at].start());
    let term = eventually("another leader", async || {
        let status = cluster.nodes[others[0]].status().await?;
        status.leader_id.map(|_| status.term)
    })
    .await;
    cluster.nodes[removed].wait_for_log(&format!("term={term}")).await;
    let rejoined_message = "this node is a member of its cluster again";
    assert!(!cluster.nodes[removed].log().contains(rejoined_message));
    cluster.add_member(removed, &["--id", &id]).await.succeeds();
    cluster.nodes[removed].wait_for_log(rejoined_message).await;
}
