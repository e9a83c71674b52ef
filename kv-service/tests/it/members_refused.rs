//! Tests membership changes that the cluster must refuse.

use kv_client::protocol::MemberChange;
use rustix::process::Signal;

use crate::cluster::{Cluster, Node, eventually};

#[tokio::test]
async fn a_change_that_leaves_too_few_voters_in_reach_is_refused_unless_forced() {
    let mut cluster = Cluster::start(3);
    let leader = cluster.leader().await;
    let (dead, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let names: Vec<_> = cluster.nodes.iter().map(|node| node.name.clone()).collect();
    let silent_ms = async |cluster: &Cluster| {
        let members = cluster.nodes[leader].status().await?.members;
        let member = members.into_iter().find(|member| member.name == names[dead])?;
        member.silent_ms.filter(|_| member.has_answered)
    };
    eventually("the follower to respond to the leader", async || silent_ms(&cluster).await).await;
    cluster.nodes[dead].kill();
    let is_silent = async || silent_ms(&cluster).await.filter(|silent| *silent > 1000);
    eventually("the leader to notice the dead follower", is_silent).await;
    let refused = cluster.kvctl(&["member", "remove", &names[other]]).await;
    refused.fails(4, &["2 of the 2 voters", "only 1 can be reached", &names[dead], "--force"]);
    cluster.client().put(b"key", b"value").await.unwrap();
    let at = cluster.add();
    let name = cluster.nodes[at].name.clone();
    cluster.add_member(at, &["--voter"]).await.fails(4, &["3 of the 4 voters", &name]);
    assert_eq!(cluster.voters().await.len(), 3, "nothing has changed");

    cluster.kvctl(&["member", "remove", &names[dead]]).await.succeeds();
    assert_eq!(cluster.voters().await.len(), 2);
    cluster.client().put(b"key", b"other").await.unwrap();
}

#[tokio::test]
async fn a_second_change_is_refused_while_the_first_one_is_in_progress() {
    // With this election timeout, the leader does not step down for several seconds, although no
    // follower answers.
    let cluster = Cluster::start_with(3, &["--election-timeout", "4s"]);
    let leader = cluster.leader().await;
    let followers = [(leader + 1) % 3, (leader + 2) % 3];
    let before = cluster.nodes[leader].wait_for_status().await.log.last_index;
    let removed_id = cluster.nodes[followers[0]].wait_for_status().await.node_id;
    let remove = vec![MemberChange::Remove { id: u64::from_str_radix(&removed_id, 16).unwrap() }];
    let client = cluster.nodes[leader].direct_client();
    followers.iter().for_each(|&at| cluster.nodes[at].signal(Signal::STOP));
    let ghost = ["--peer", "127.0.0.1:1", "--client", "127.0.0.1:1", "--id", "00000000000000ab", "--learner"];
    let add = [&["--timeout", "500ms", "member", "add", "ghost"][..], &ghost].concat();
    let (first, ()) = tokio::join!(client.change_members(remove, false), async {
        eventually("the first change", async || {
            (cluster.nodes[leader].status().await?.log.last_index > before).then_some(())
        })
        .await;
        cluster.kvctl(&add).await.times_out(&["another change is in progress"]);
        followers.iter().for_each(|&at| cluster.nodes[at].signal(Signal::CONT));
    });
    first.unwrap();
    assert_eq!(cluster.voters().await.len(), 2);
}

#[tokio::test]
async fn an_invalid_change_is_refused_with_its_reason() {
    let mut cluster = Cluster::start(1);
    cluster.leader().await;
    cluster.kvctl(&["member", "remove", "n9"]).await.fails(3, &["no member has the name or id n9", "n1 ("]);
    cluster.kvctl(&["member", "remove", "n1"]).await.fails(4, &["no voter would be left"]);
    cluster.kvctl(&["leader", "move", "n9"]).await.fails(3, &["n9"]);
    cluster.kvctl(&["leader", "move"]).await.fails(4, &["no other voter", "add a voter"]);
    let ghost = ["--peer", "127.0.0.1:1", "--client", "127.0.0.1:1", "--id", "00000000000000ab", "--voter"];
    let added = cluster.kvctl(&[&["member", "add", "ghost"][..], &ghost].concat()).await;
    added.fails(1, &["is not responding at", "Omit --voter", "--force"]);
    let at = cluster.add();
    let (client, peer) = (cluster.nodes[at].client.clone(), cluster.nodes[at].peer.clone());
    let wrong_name = ["member", "add", "n7", "--peer", &peer, "--client", &client];
    cluster.kvctl(&wrong_name).await.fails(1, &["its name is n2, not n7"]);
    let wrong_peer = ["member", "add", "n2", "--peer", "127.0.0.1:1", "--client", &client];
    cluster.kvctl(&wrong_peer).await.fails(1, &["its peer address is"]);
    let unreachable_client = ["member", "add", "n2", "--peer", &peer, "--client", "127.0.0.1:1"];
    cluster.kvctl(&unreachable_client).await.fails(1, &["cannot get the ID of the node", "--id"]);
    let other = Cluster::start(1);
    other.leader().await;
    let Node { client, peer, .. } = &other.nodes[0];
    let foreign = ["member", "add", "n1", "--peer", peer, "--client", client];
    cluster.kvctl(&foreign).await.fails(1, &["belongs to cluster", "cannot add the node"]);
    let both = format!("{},{client}", cluster.nodes[0].client);
    let status = crate::cluster::kvctl().args(["-e", &both, "--timeout", "20s", "status"]).output().unwrap();
    let status = crate::operator::CommandOutput::new(status, std::time::Duration::ZERO);
    assert!(status.out.contains("other cluster"), "{status:?}");
    status.fails(1, &["belong to another cluster: "]);
    assert_eq!(cluster.voters().await, ["n1"]);
    cluster.client().put(b"key", b"value").await.unwrap();
}

#[tokio::test]
async fn the_list_shows_no_last_contact_for_a_learner_that_never_answered() {
    let cluster = Cluster::start(1);
    cluster.leader().await;
    let ghost = ["--peer", "127.0.0.1:1", "--client", "127.0.0.1:1", "--id", "00000000000000ab", "--learner"];
    cluster.kvctl(&[&["member", "add", "ghost"][..], &ghost].concat()).await.succeeds();
    let listed = cluster.kvctl(&["member", "list"]).await.succeeds().out;
    let row = listed.lines().find(|line| line.starts_with("ghost")).unwrap();
    assert!(!row.contains("ms ago"), "{listed}");
}
