//! Tests members that join and restart using etcd's procedure.

use std::net::SocketAddrV4;

use futures_util::future::try_join_all;
use kv_client::etcd::etcdserverpb::{
    Member, MemberAddRequest, MemberAddResponse, MemberPromoteRequest, MemberPromoteResponse,
    MemberRemoveRequest, MemberRemoveResponse, MemberUpdateRequest, MemberUpdateResponse,
};
use rustix::process::Signal;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpListener;

use super::members;
use crate::cluster::{Cluster, Node, eventually, free_addresses, kvd};
use crate::etcd::store::put;
use crate::etcd::{Failed, Grpc, grpc_error};

const LIKE_ETCD: &[&str] = &["--etcd-membership"];
const NOT_IN_SYNC: &str = "etcdserver: can only promote a learner member which is in sync with leader";

/// Prepares `count` nodes, and starts the first as a single-node cluster.
async fn start_first_of(count: usize, flags: &[&str]) -> (Cluster, Grpc) {
    let mut cluster = Cluster::plan(count, flags);
    let first = &mut cluster.nodes[0];
    first.set_join(&first.peer.clone());
    first.start();
    first.direct_client().put("early", "1").await.expect("the node leads");
    let grpc = Grpc::connect(&first.client).await;
    (cluster, grpc)
}

fn url(address: &str) -> Vec<String> {
    vec![format!("http://{address}")]
}

async fn add(grpc: &Grpc, peer_ur_ls: Vec<String>, is_learner: bool) -> Result<Member, Failed> {
    let request = MemberAddRequest { peer_ur_ls, is_learner };
    let added: MemberAddResponse = grpc.call("etcdserverpb.Cluster/MemberAdd", request).await?;
    Ok(added.member.expect("the new member"))
}

async fn promote(grpc: &Grpc, id: u64) -> Result<MemberPromoteResponse, Failed> {
    grpc.call("etcdserverpb.Cluster/MemberPromote", MemberPromoteRequest { id }).await
}

async fn remove(grpc: &Grpc, id: u64) -> Result<MemberRemoveResponse, Failed> {
    grpc.call("etcdserverpb.Cluster/MemberRemove", MemberRemoveRequest { id }).await
}

async fn id_of(node: &Node) -> u64 {
    u64::from_str_radix(&node.wait_for_status().await.node_id, 16).expect("an id")
}

async fn assert_exits_with(node: &mut Node, text: &str) {
    assert!(!node.wait_for_exit().await.success());
    let log = node.log();
    assert!(log.lines().last().is_some_and(|line| line.contains(text)), "{log}");
}

#[tokio::test]
async fn a_learner_is_added_before_it_starts_and_promoted_only_in_sync() {
    let (mut cluster, grpc) = start_first_of(2, &[]).await;
    let new = &mut cluster.nodes[1];
    let added = add(&grpc, url(&new.peer), true).await.unwrap();
    let id = added.id;
    assert_eq!(added, Member { id, peer_ur_ls: url(&new.peer), is_learner: true, ..Member::default() });
    assert_eq!(promote(&grpc, id).await, Err(grpc_error(9, NOT_IN_SYNC)));

    new.start_with(&["--join-existing"]);
    new.wait_for_value("early", b"1").await;
    assert_eq!(id_of(new).await, id);
    new.signal(Signal::STOP);
    put(&grpc, "late", "2").await;
    assert_eq!(promote(&grpc, id).await, Err(grpc_error(9, NOT_IN_SYNC)));
    new.signal(Signal::CONT);
    new.wait_for_value("late", b"2").await;
    let started = Member { name: new.name.clone(), client_ur_ls: url(&new.client), ..added };
    assert!(members(&grpc).await.contains(&started));

    let promoted = eventually("the promotion", async || promote(&grpc, id).await.ok()).await;
    assert!(promoted.members.contains(&Member { is_learner: false, ..started }));
    assert_eq!(promote(&grpc, id).await, Err(grpc_error(9, "etcdserver: can only promote a learner member")));
}

#[tokio::test]
async fn a_member_joins_although_its_peer_url_was_spelled_in_another_way() {
    let (mut cluster, grpc) = start_first_of(2, &["--max-learners", "2"]).await;
    let new = &mut cluster.nodes[1];
    let socket: SocketAddrV4 = new.peer.parse().unwrap();
    // The resolver reads a single number as an IPv4 address, so the test needs no host name.
    let spelled = |port| url(&format!("{}:{port}", socket.ip().to_bits()));
    add(&grpc, spelled(1), true).await.unwrap();
    let added = add(&grpc, spelled(socket.port()), true).await.unwrap();
    new.start_with(&["--join-existing"]);
    new.wait_for_value("early", b"1").await;
    assert_eq!(id_of(new).await, added.id);
}

#[tokio::test]
async fn a_removal_at_the_leader_waits_for_an_earlier_change() {
    let ((cluster, grpc), mut ids) = (start_first_of(5, &[]).await, Vec::new());
    for node in &cluster.nodes[1..] {
        ids.push(add(&grpc, url(&node.peer), true).await.unwrap().id);
    }
    try_join_all(ids.into_iter().map(|id| remove(&grpc, id))).await.unwrap();
    assert_eq!(members(&grpc).await.len(), 1);
}

#[tokio::test]
async fn invalid_membership_changes_return_etcd_errors() {
    let (cluster, grpc) = start_first_of(4, &["--max-learners", "1"]).await;
    let peer = |at: usize| url(&cluster.nodes[at].peer);
    for urls in [vec![], vec!["a:1".to_owned()], url("a"), url("a:1/path")] {
        assert_eq!(
            add(&grpc, urls, true).await,
            Err(grpc_error(3, "etcdserver: given member URLs are invalid"))
        );
    }
    let (id, taken) =
        (add(&grpc, peer(1), true).await.unwrap().id, grpc_error(9, "etcdserver: Peer URLs already exists"));
    assert_eq!(add(&grpc, peer(0), false).await.unwrap_err(), taken);
    assert_eq!(add(&grpc, [peer(2), peer(1)].concat(), false).await.unwrap_err(), taken);
    let update = MemberUpdateRequest { id, peer_ur_ls: peer(0) };
    assert_eq!(
        grpc.call::<_, MemberUpdateResponse>("etcdserverpb.Cluster/MemberUpdate", update).await,
        Err(taken)
    );
    assert_eq!(
        add(&grpc, peer(2), true).await,
        Err(grpc_error(9, "etcdserver: too many learner members in cluster"))
    );
    assert!(!add(&grpc, peer(2), false).await.unwrap().is_learner);
    let too_few = grpc_error(2, "etcdserver: re-configuration failed due to not enough started members");
    assert_eq!(add(&grpc, peer(3), false).await.unwrap_err(), too_few);
    assert_eq!(remove(&grpc, id_of(&cluster.nodes[0]).await).await, Err(too_few));
    for id in [0, 1] {
        assert_eq!(promote(&grpc, id).await, Err(grpc_error(5, "etcdserver: member not found")));
        assert_eq!(remove(&grpc, id).await, Err(grpc_error(5, "etcdserver: member not found")));
    }
    // Unstarted members do not count towards the majority.
    put(&grpc, "a", "1").await;
}

#[tokio::test]
async fn a_wiped_member_returns_only_after_it_is_removed_and_added() {
    let mut cluster = Cluster::start_with(3, LIKE_ETCD);
    let at = cluster.follower().await;
    let grpc = Grpc::connect(&cluster.nodes[(at + 1) % 3].client).await;
    put(&grpc, "a", "1").await;
    let node = &mut cluster.nodes[at];
    let old = id_of(node).await;
    node.wipe();
    for flags in [&[][..], &["--join-existing"]] {
        node.start_with(flags);
        assert_exits_with(node, "has already been bootstrapped").await;
    }
    eventually("the removal", async || remove(&grpc, old).await.ok()).await;
    node.start();
    assert_exits_with(node, "run etcdctl member add first").await;
    node.wait_for_log("begin with etcdctl member remove").await;

    let new = add(&grpc, url(&node.peer), false).await.unwrap().id;
    node.start();
    node.wait_for_value("a", b"1").await;
    assert!(new != old && id_of(node).await == new);
    node.wipe();
    node.start();
    assert_exits_with(node, "has already been bootstrapped").await;
}

#[tokio::test]
async fn only_one_of_two_nodes_adopts_a_reserved_id() {
    let (mut cluster, grpc) = start_first_of(3, LIKE_ETCD).await;
    let peer = cluster.nodes[1].peer.clone();
    add(&grpc, url(&peer), true).await.unwrap();
    // Both nodes wait for the cluster, so their claims arrive together.
    cluster.nodes[0].kill();
    for node in &mut cluster.nodes[1..] {
        node.start_with(&["--join-existing", "--advertise-peer", &peer]);
        node.wait_for_log("cannot tell this node its reserved id").await;
    }
    assert!(cluster.nodes[1].terminate().await.success(), "a signal ends the wait");
    cluster.nodes[..2].iter_mut().for_each(Node::start);
    let has_adopted = |at: &usize| cluster.nodes[*at].log().contains("adopted the id");
    let winner = eventually("an adoption", async || (1..3).find(has_adopted)).await;
    assert_exits_with(&mut cluster.nodes[3 - winner], "has already been bootstrapped").await;
}

#[tokio::test]
async fn a_restart_publishes_the_name_and_the_client_urls_and_ignores_the_initial_cluster() {
    let ((mut cluster, grpc), (other, _)) =
        tokio::join!(start_first_of(2, LIKE_ETCD), start_first_of(1, &[]));
    let node = &mut cluster.nodes[1];
    let added = add(&grpc, url(&node.peer), true).await.unwrap();
    node.start_with(&["--join-existing"]);
    node.wait_for_log("established TCP streaming connection with remote peer").await;

    (node.name, node.client) = ("renamed".to_owned(), free_addresses(1).remove(0));
    let client_ur_ls = vec![format!("http://{}", node.client), "https://localhost:2379".to_owned()];
    node.set_join(&other.nodes[0].peer);
    node.restart_with(&["--client-urls", &client_ur_ls.join(","), "--cluster-token", "stale"]);
    let expected = Member { name: node.name.clone(), client_ur_ls, ..added };
    eventually("the new URLs", async || members(&grpc).await.contains(&expected).then_some(())).await;

    let learner_grpc = Grpc::connect(&node.client).await;
    assert_eq!(remove(&learner_grpc, expected.id).await.unwrap().members.len(), 1);
    node.wait_for_log("the member has been permanently removed from the cluster").await;
}

#[tokio::test]
async fn only_nodes_with_the_same_token_create_a_cluster() {
    let mut cluster = Cluster::plan(2, LIKE_ETCD);
    cluster.nodes[0].start_with(&["--cluster-token", "blue"]);
    cluster.nodes[1].start();
    for node in &cluster.nodes {
        node.wait_for_log("Use the same cluster token").await;
        assert_eq!(node.wait_for_status().await.cluster_id, None);
    }
    cluster.nodes[1].restart_with(&["--cluster-token", "blue"]);
    cluster.leader().await;
}

#[tokio::test]
async fn only_nodes_with_the_same_snapshot_create_a_cluster_and_only_once() {
    let (old, grpc) = start_first_of(1, &[]).await;
    for file in ["first", "second"] {
        put(&grpc, "file", file).await;
        old.kvctl(&["snapshot", "save", &old.scratch().join(file).to_string_lossy()]).await.succeeds();
    }
    let mut cluster = Cluster::plan(3, LIKE_ETCD);
    let initial_cluster: Vec<_> =
        cluster.nodes.iter().map(|node| format!("{}=http://{}", node.name, node.peer)).collect();
    let restore = |node: &Node, file: &str| {
        let mut command = kvd();
        command.args(["snapshot", "restore"]).arg(old.scratch().join(file)).arg("--data-dir").arg(&node.dir);
        command.args(["--name", &node.name, "--initial-cluster", &initial_cluster.join(",")]);
        let output = command.arg("--initial-advertise-peer-urls").args(url(&node.peer)).output().unwrap();
        assert!(output.status.success(), "{output:?}");
    };
    // As in etcd, the addresses given to the restore override those given at startup.
    let stale = free_addresses(1).remove(0);
    for node in &mut cluster.nodes[..2] {
        restore(node, "second");
        node.set_join(&stale);
        node.start_with(&["--advertise-peer", &stale]);
    }
    let node = &mut cluster.nodes[2];
    restore(node, "first");
    node.start();
    node.wait_for_log("restore the same file").await;
    node.wipe();
    restore(node, "second");
    node.start();
    cluster.leader().await;
    cluster.settle().await;

    let (grpc, node) = (Grpc::connect(&cluster.nodes[0].client).await, &mut cluster.nodes[2]);
    let id = id_of(node).await;
    node.wipe();
    restore(node, "second");
    node.start();
    assert_exits_with(node, "has already been bootstrapped").await;
    eventually("the removal", async || remove(&grpc, id).await.ok()).await;
    add(&grpc, url(&node.peer), false).await.unwrap();
    std::fs::remove_dir_all(&node.dir).unwrap();
    node.start_with(&["--join-existing"]);
    node.wait_for_value("file", b"second").await;
    cluster.settle().await;
}

/// Responds like etcd's peer port, which waits for a whole line before it rejects a request.
async fn imitate_etcd(listener: TcpListener) {
    while let Ok((stream, _)) = listener.accept().await {
        tokio::spawn(async move {
            let mut stream = BufReader::new(stream);
            let mut line = Vec::new();
            stream.read_until(b'\n', &mut line).await?;
            let response = if line.starts_with(b"GET /members ") {
                "HTTP/1.1 200 OK\r\nX-Etcd-Cluster-Id: cdf818194e3a8c32\r\n\r\n"
            } else {
                "HTTP/1.1 400 Bad Request\r\n\r\n"
            };
            stream.write_all(response.as_bytes()).await
        });
    }
}

#[tokio::test]
async fn a_new_node_reports_that_a_listed_node_runs_etcd() {
    for flags in [&[][..], &["--join-existing"], &["--join-existing", "--etcd-membership"]] {
        let mut cluster = Cluster::plan(3, flags);
        let etcd = cluster.nodes[2].peer.clone();
        tokio::spawn(imitate_etcd(TcpListener::bind(&etcd).await.unwrap()));
        cluster.nodes[1].start();
        cluster.nodes[1].wait_for_log(&format!("{etcd} runs etcd, and kvd cannot join")).await;
    }
}
