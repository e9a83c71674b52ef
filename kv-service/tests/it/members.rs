//! Tests membership changes while clients write. No acknowledged write may be lost or applied twice.
//!
//! The environment variable `KV_CHANGES` sets how often the tests repeat their changes (default 1).

use std::time::Duration;

use rustix::process::Signal;

use crate::browsing::pasting::{after, bash};
use crate::cluster::{Cluster, Node, eventually};
use crate::load::Load;

fn rounds() -> usize {
    std::env::var("KV_CHANGES").map_or(1, |text| text.parse().expect("KV_CHANGES is a number"))
}

/// Waits for more writes. Prints how long the test step `step` took, and the longest time without an
/// acknowledged write.
async fn told(load: &Load, step: &str, took: Duration) {
    load.more(100).await;
    println!(
        "{step}: done after {took:.1?}, longest time without an acknowledged write {:.1?}",
        load.outage()
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_grows_from_three_to_five_and_shrinks_to_three_under_load() {
    let mut cluster = Cluster::start(3);
    cluster.leader().await;
    let load = Load::start(&cluster);
    load.more(200).await;
    load.outage();
    for _ in 0..rounds() {
        for _ in 0..2 {
            let at = cluster.add();
            let said = cluster.admit(at, &[]).await.succeeds();
            told(&load, &format!("{} added", cluster.nodes[at].name), said.took).await;
        }
        assert_eq!(cluster.voters().await.len(), 5);
        // The test first removes a follower, and then the leader.
        for leads in [false, true] {
            let leader = cluster.leader().await;
            let is_member = |at: &usize| cluster.nodes[*at].is_running();
            let gone = match leads {
                true => leader,
                false => (0..cluster.nodes.len()).filter(is_member).find(|at| *at != leader).unwrap(),
            };
            let name = cluster.nodes[gone].name.clone();
            let said = cluster.kvctl(&["member", "remove", &name]).await.succeeds();
            assert!(said.out.contains(&name) && said.out.contains("no longer a member"), "{said:?}");
            told(&load, &format!("{name} removed (leader: {leads})"), said.took).await;
            cluster.nodes[gone].says("this node is not a member of its cluster").await;
            assert!(cluster.nodes[gone].terminate().await.success());
        }
        assert_eq!(cluster.voters().await.len(), 3);
    }
    let written = load.check(&cluster).await;
    cluster.settle().await;
    println!("{written} tokens acknowledged");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_lost_its_directory_is_replaced_under_load_at_the_same_name_and_addresses() {
    let mut cluster = Cluster::start(3);
    cluster.leader().await;
    let load = Load::start(&cluster);
    load.more(200).await;
    // Each round first replaces a follower, and then the leader.
    for leads in [false, true].repeat(rounds()) {
        let leader = cluster.leader().await;
        let lost = if leads { leader } else { (leader + 1) % 3 };
        let name = cluster.nodes[lost].name.clone();
        let before = cluster.nodes[lost].serves().await.node_id;
        load.outage();
        cluster.nodes[lost].wipe();
        cluster.nodes[lost].start();
        cluster.nodes[lost].says("unknown node").await;
        let added = cluster.admit(lost, &[]).await;
        let replace = after(&added.err, ", run ");
        added.fails(1, &["is already used by member", "kvctl member replace"]);
        let said = bash(&cluster, &replace).succeeds();
        told(&load, &format!("{name} wiped and replaced"), said.took).await;
        let again = cluster.kvctl(&["member", "replace", &name]).await.succeeds();
        assert!(again.err.contains("not lost") && !again.out.contains("since entry"), "{again:?}");
        let led = cluster.led().await;
        let member = led.members.iter().find(|member| member.name == name).unwrap();
        assert!(member.voter && member.node_id != before && led.members.len() == 3, "{:?}", led.members);
        let status = cluster.nodes[lost].serves().await;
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
    load.more(200).await;
    load.outage();
    for _ in 0..rounds() {
        let leader = cluster.leader().await;
        let name = cluster.nodes[(leader + 1) % 3].name.clone();
        let said = cluster.kvctl(&["leader", "move", &name]).await.succeeds();
        assert!(said.out.contains(&format!("{name} (")), "{said:?}");
        assert_eq!(cluster.led().await.name, name);
        told(&load, &format!("leadership moved to {name}"), said.took).await;

        let said = cluster.kvctl(&["leader", "move", "-o", "json"]).await.succeeds();
        let told_leader: serde_json::Value = serde_json::from_str(&said.out).unwrap();
        let led = cluster.led().await;
        assert_eq!(told_leader["leader_id"], led.node_id.as_str());
        assert_ne!(led.name, name);
        told(&load, "leadership moved to the best successor", said.took).await;

        let again = cluster.kvctl(&["leader", "move", &led.name]).await.succeeds();
        assert!(again.out.contains(&led.name), "it leads already: {again:?}");
    }
    load.check(&cluster).await;
    cluster.settle().await;
}

#[tokio::test]
async fn a_learner_gets_the_data_and_can_be_promoted() {
    let mut cluster = Cluster::start(1);
    cluster.client().put(b"key", b"value").await.unwrap();
    let at = cluster.add();
    cluster.admit(at, &["--learner"]).await.succeeds();
    cluster.nodes[at].has_applied("key", b"value").await;
    assert_eq!(cluster.voters().await, ["n1"]);
    let listed = cluster.kvctl(&["member", "list"]).await.succeeds().out;
    assert!(listed.contains("LEADER") && listed.contains("learner"), "{listed}");
    cluster.kvctl(&["member", "promote", "n2"]).await.succeeds();
    assert_eq!(cluster.voters().await, ["n1", "n2"]);
    let listed = cluster.kvctl(&["member", "list", "-o", "json"]).await.succeeds().out;
    let listed: serde_json::Value = serde_json::from_str(&listed).unwrap();
    let members = listed["members"].as_array().unwrap();
    assert!(members.iter().all(|member| member["role"] == "voter" && member["lag"].is_u64()), "{listed}");
    cluster.admit(at, &[]).await.succeeds();
    cluster.settle().await;
}

#[tokio::test]
async fn a_learner_is_replaced_by_a_learner() {
    let mut cluster = Cluster::start(1);
    cluster.client().put(b"key", b"value").await.unwrap();
    let at = cluster.add();
    cluster.admit(at, &["--learner"]).await.succeeds();
    let before = cluster.nodes[at].serves().await.node_id;
    cluster.nodes[at].wipe();
    cluster.nodes[at].start();
    cluster.nodes[at].says("unknown node").await;
    let said = cluster.kvctl(&["member", "replace", "n2"]).await.succeeds();
    assert!(said.out.contains("is a learner, since entry"), "{said:?}");
    cluster.nodes[at].has_applied("key", b"value").await;
    assert_eq!(cluster.voters().await, ["n1"]);
    assert_ne!(cluster.nodes[at].serves().await.node_id, before);
}

#[tokio::test]
async fn a_repeated_replacement_waits_for_the_one_in_progress() {
    let mut cluster = Cluster::start(3);
    let lost = cluster.follower().await;
    let name = cluster.nodes[lost].name.clone();
    cluster.nodes[lost].wipe();
    cluster.nodes[lost].start();
    let id = cluster.nodes[lost].serves().await.node_id;
    let Node { client, peer, .. } = &cluster.nodes[lost];
    let replace = ["member", "replace", &name, "--peer", peer, "--client", client, "--id", &id];
    // The new node is suspended, so it is added as a learner but cannot catch up and become a voter.
    cluster.nodes[lost].signal(Signal::STOP);
    let begun = cluster.kvctl(&[&replace[..], &["--wait", "100ms"]].concat()).await;
    begun.fails(6, &["not finished"]);
    cluster.nodes[lost].signal(Signal::CONT);
    let said = cluster.kvctl(&["member", "replace", &name]).await.succeeds();
    assert!(said.out.contains(&format!("{name} ({id}) is a voter")), "{said:?}");
    assert_eq!(cluster.voters().await.len(), 3);
}

#[tokio::test]
async fn a_repeated_replacement_by_a_node_with_another_name_has_no_effect() {
    let mut cluster = Cluster::start(3);
    let gone = cluster.follower().await;
    let name = cluster.nodes[gone].name.clone();
    let at = cluster.add();
    let Node { name: newcomer, client, peer, .. } = &cluster.nodes[at];
    let replace = ["member", "replace", &name, "--name", newcomer, "--peer", peer, "--client", client];
    let said = cluster.kvctl(&replace).await.succeeds();
    assert!(said.out.contains("is a voter, since entry"), "{said:?}");
    let again = cluster.kvctl(&replace).await.succeeds();
    assert!(again.err.contains("is not a member") && !again.out.contains("since entry"), "{again:?}");
    cluster.kvctl(&["member", "replace", &name]).await.fails(3, &["no member has the name"]);
    let voters = cluster.voters().await;
    assert!(voters.len() == 3 && !voters.contains(&name) && voters.contains(newcomer), "{voters:?}");
}

#[tokio::test]
async fn a_member_that_was_started_with_other_addresses_is_reachable_after_it_is_added_with_them() {
    let mut cluster = Cluster::start(3);
    let learner = cluster.add();
    cluster.admit(learner, &["--learner"]).await.succeeds();
    let voter = (cluster.leader().await + 1) % 3;
    for (at, flags) in [(voter, &[][..]), (learner, &["--learner"])] {
        let before = cluster.nodes[at].serves().await.node_id;
        cluster.nodes[at].kill();
        cluster.nodes[at].move_away();
        cluster.nodes[at].start();
        cluster.client().put(b"key", cluster.nodes[at].name.as_bytes()).await.unwrap();
        cluster.admit(at, flags).await.succeeds();
        cluster.nodes[at].has_applied("key", cluster.nodes[at].name.as_bytes()).await;
        let led = cluster.led().await;
        let member = led.members.iter().find(|member| member.node_id == before).unwrap();
        let known = (&member.peer_address, &member.client_address, member.voter);
        assert_eq!(known, (&cluster.nodes[at].peer, &cluster.nodes[at].client, at == voter));
        let again = cluster.admit(at, flags).await.succeeds();
        assert!(!again.out.contains("since entry"), "{again:?}");
    }
    assert_eq!(cluster.voters().await.len(), 3);
}

#[tokio::test]
async fn a_member_that_was_removed_while_it_was_down_reports_it_and_can_return() {
    let mut cluster = Cluster::start(3);
    let away = cluster.follower().await;
    let name = cluster.nodes[away].name.clone();
    cluster.client().put(b"key", b"value").await.unwrap();
    cluster.nodes[away].has_applied("key", b"value").await;
    cluster.nodes[away].kill();
    cluster.kvctl(&["member", "remove", &name]).await.succeeds();
    cluster.client().put(b"key", b"other").await.unwrap();
    cluster.nodes[away].start();
    let note = eventually("a note", async || cluster.nodes[away].status().await?.note).await;
    assert!(
        note.contains("no longer a member")
            && note.contains("reports its removal")
            && note.contains("member add"),
        "{note}"
    );
    cluster.nodes[away].says("no longer a member of its cluster").await;
    cluster.admit(away, &[]).await.succeeds();
    cluster.nodes[away].has_applied("key", b"other").await;
    eventually("the note to go", async || cluster.nodes[away].status().await?.note.is_none().then_some(()))
        .await;
    assert_eq!(cluster.voters().await.len(), 3);
}

#[tokio::test]
async fn a_removed_member_reports_it_after_a_restart_and_answers_no_reads() {
    let mut cluster = Cluster::start(3);
    let removed = cluster.follower().await;
    let name = cluster.nodes[removed].name.clone();
    cluster.client().put(b"key", b"value").await.unwrap();
    cluster.nodes[removed].has_applied("key", b"value").await;
    cluster.kvctl(&["member", "remove", &name]).await.succeeds();
    for _ in 0..2 {
        let note = eventually("a note", async || cluster.nodes[removed].status().await?.note).await;
        assert!(note.contains("a member of its cluster") && note.contains("kvctl member add"), "{note}");
        let node = &cluster.nodes[removed];
        let status = node.serves().await;
        assert_eq!((status.leader_id, node.applied("key").await), (None, None));
        assert!(cluster.nodes[removed].terminate().await.success());
        cluster.nodes[removed].start();
        cluster.nodes[removed].serves().await;
    }
    let listed = cluster.kvctl(&["status"]).await.succeeds().out;
    assert!(listed.contains("not a member"), "{listed}");
}

#[tokio::test]
async fn a_removed_member_that_a_new_leader_contacts_stays_removed() {
    let mut cluster = Cluster::start(3);
    let removed = cluster.follower().await;
    let name = cluster.nodes[removed].name.clone();
    cluster.kvctl(&["member", "remove", &name]).await.succeeds();
    eventually("a note", async || cluster.nodes[removed].status().await?.note).await;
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
    eventually("its call", async || (cluster.nodes[removed].status().await?.term >= term).then_some(()))
        .await;
    let again = "this node is a member of its cluster again";
    let status = cluster.nodes[removed].serves().await;
    assert!(status.note.is_some() && !cluster.nodes[removed].log().contains(again), "{status:?}");
    cluster.admit(removed, &[]).await.succeeds();
    cluster.nodes[removed].says(again).await;
}
