//! Tests clusters whose members switch their peer ports to TLS one by one.

use kv_client::TcpConnector;
use kv_client::etcd::etcdserverpb::{MemberListRequest, MemberListResponse, MemberUpdateRequest};
use kv_client::grpc::{Grpc, GrpcError};
use tokio::io::AsyncReadExt;
use tokio::net::TcpListener;
use tokio::time::timeout;

use crate::cluster::{Cluster, Node, WAIT_TIMEOUT, eventually, free_addresses};
use crate::listeners::words;
use crate::pki::{TestCa, host};

/// The first byte of a TLS handshake.
const TLS: u8 = 0x16;

/// Starts or restarts a node that advertises `address`.
fn restart_at(node: &mut Node, scheme: &str, address: &str, flags: &str) {
    node.kill_if_running();
    node.flags.clear();
    let urls = format!("--listen-peer {scheme}://{} --peer-urls {scheme}://{address}", node.peer);
    node.start_with(&words(&format!("--etcd-membership --advertise-peer {address} {urls} {flags}")));
}

fn restart(node: &mut Node, scheme: &str, flags: &str) {
    restart_at(node, scheme, &node.peer.clone(), flags);
}

/// Starts nodes that have certificates but no TLS. Returns the flags for the certificates.
async fn start_plaintext(cluster: &mut Cluster, ca: &TestCa) -> String {
    let flags = ca.flags("peer", cluster);
    cluster.nodes.iter_mut().for_each(|node| restart(node, "http", &flags));
    for node in &cluster.nodes {
        node.wait_for_log("the leader has confirmed this member").await;
    }
    flags
}

async fn id_of(node: &Node) -> u64 {
    u64::from_str_radix(&node.wait_for_status().await.node_id, 16).expect("an id")
}

async fn update_peer_url(through: &Node, id: u64, url: String) -> Result<(), GrpcError> {
    let grpc = Grpc::connect(&TcpConnector, &through.client).await.expect("the node listens");
    grpc.call("etcdserverpb.Cluster/MemberUpdate", &MemberUpdateRequest { id, peer_ur_ls: vec![url] }).await
}

async fn set_https_peer_url(node: &Node) {
    let id = id_of(node).await;
    eventually("the update", async || update_peer_url(node, id, format!("https://{}", node.peer)).await.ok())
        .await;
}

/// Each node forwards a write, and applies it.
async fn assert_all_serve(cluster: &Cluster, step: &str) {
    for (at, node) in cluster.nodes.iter().enumerate() {
        cluster.client_through(&[at]).put(node.name.as_str(), step).await.expect("the node serves");
        node.wait_for_value(&node.name, step.as_bytes()).await;
    }
}

async fn assert_only_tls_connections(socket: &TcpListener) {
    let mut seen = 0;
    while seen < 6 {
        let (mut stream, _) =
            timeout(WAIT_TIMEOUT, socket.accept()).await.expect("a caller").expect("a stream");
        if let Ok(first) = stream.read_u8().await {
            assert_eq!(first, TLS);
            seen += 1;
        }
    }
}

#[tokio::test]
async fn all_members_serve_after_each_step_of_the_switch() {
    let (mut cluster, ca) = (Cluster::plan(3, &[]), TestCa::new());
    let flags = start_plaintext(&mut cluster, &ca).await;
    for at in 0..3 {
        set_https_peer_url(&cluster.nodes[at]).await;
        restart(&mut cluster.nodes[at], "https", &flags);
        assert_all_serve(&cluster, &format!("step {at}")).await;
    }
    let grpc = Grpc::connect(&TcpConnector, &cluster.nodes[0].client).await.unwrap();
    let list: MemberListResponse = grpc
        .call("etcdserverpb.Cluster/MemberList", &MemberListRequest { linearizable: true })
        .await
        .unwrap();
    assert_eq!(list.members.iter().filter(|member| member.peer_ur_ls[0].starts_with("https")).count(), 3);
}

#[tokio::test]
async fn a_member_that_has_missed_the_switch_of_the_others_catches_up() {
    let (mut cluster, ca) = (Cluster::plan(3, &[]), TestCa::new());
    let flags = start_plaintext(&mut cluster, &ca).await;
    cluster.nodes[2].kill();
    for node in &mut cluster.nodes[..2] {
        set_https_peer_url(node).await;
        restart(node, "https", &flags);
    }
    cluster.client_through(&[0, 1]).put("key", "value").await.unwrap();
    cluster.nodes[2].start();
    assert_all_serve(&cluster, "back").await;
}

#[tokio::test]
async fn nodes_with_both_schemes_create_a_cluster() {
    let (mut cluster, ca) = (Cluster::plan(2, &[]), TestCa::new());
    let flags = format!("{} --join-urls http://{}", ca.flags("peer", &cluster), cluster.nodes[0].peer);
    restart(&mut cluster.nodes[0], "http", &flags);
    restart(&mut cluster.nodes[1], "https", &flags);
    assert_all_serve(&cluster, "created").await;
}

#[tokio::test]
async fn an_announced_address_keeps_the_tls_of_its_member() {
    let (mut cluster, ca) = (Cluster::plan(3, &[]), TestCa::new());
    let flags = start_plaintext(&mut cluster, &ca).await;
    set_https_peer_url(&cluster.nodes[2]).await;
    assert_all_serve(&cluster, "recorded").await;
    let announced = free_addresses(1).remove(0);
    let socket = TcpListener::bind(&announced).await.unwrap();
    cluster.nodes[2].set_join(&announced);
    restart_at(&mut cluster.nodes[2], "http", &announced, &flags);
    assert_only_tls_connections(&socket).await;
    cluster.nodes[2].wait_for_log("its settings use a different URL scheme").await;
}

#[tokio::test]
async fn a_node_that_forbids_plain_text_dials_each_member_with_tls() {
    let (mut cluster, ca) = (Cluster::plan(2, &[]), TestCa::new());
    let flags = start_plaintext(&mut cluster, &ca).await;
    let shared = ca.node(&cluster).flags("tls") + " --tls-any-client --tls-ca " + &ca.file();
    cluster.nodes[1].kill();
    for strict in
        [format!("{shared} --listen-client http://{}", cluster.nodes[0].client), flags + " --peer-tls-only"]
    {
        cluster.nodes[0].kill();
        let socket = TcpListener::bind(&cluster.nodes[1].peer).await.unwrap();
        restart(&mut cluster.nodes[0], "https", &strict);
        assert_only_tls_connections(&socket).await;
    }
}

#[tokio::test]
async fn a_tls_only_node_rejects_an_http_peer_url() {
    let (mut cluster, ca) = (Cluster::plan(1, &[]), TestCa::new());
    let shared = ca.node(&cluster).flags("tls") + " --tls-any-client --tls-ca " + &ca.file();
    let peer_flags = ca.flags("peer", &cluster) + " --peer-tls-only";
    for strict in [format!("{shared} --listen-client http://{}", cluster.nodes[0].client), peer_flags] {
        restart(&mut cluster.nodes[0], "https", &strict);
        assert_all_serve(&cluster, "started").await;
        let node = &cluster.nodes[0];
        let refused =
            update_peer_url(node, id_of(node).await, format!("http://{}", node.peer)).await.unwrap_err();
        assert!(refused.to_string().contains("needs TLS"), "{refused}");
    }
}

#[tokio::test]
async fn an_unusable_certificate_does_not_cause_a_plaintext_fallback() {
    let (mut cluster, ca) = (Cluster::plan(2, &[]), TestCa::new());
    start_plaintext(&mut cluster, &ca).await;
    set_https_peer_url(&cluster.nodes[1]).await;
    assert_all_serve(&cluster, "recorded").await;
    cluster.nodes.iter_mut().for_each(|node| node.kill());
    let socket = TcpListener::bind(&cluster.nodes[1].peer).await.unwrap();
    restart(&mut cluster.nodes[0], "http", "--peer-cert absent --peer-key absent");
    tokio::select! {
        () = cluster.nodes[0].wait_for_log("the member needs TLS") => {}
        _ = socket.accept() => panic!("the node has dialed without TLS"),
    }
}

#[tokio::test]
async fn a_node_without_a_usable_certificate_serves_without_tls() {
    let mut cluster = Cluster::plan(1, &[]);
    let node = &mut cluster.nodes[0];
    restart(node, "http", "");
    let refused =
        update_peer_url(node, id_of(node).await, format!("https://{}", node.peer)).await.unwrap_err();
    assert!(refused.to_string().contains("needs a certificate on each member"), "{refused}");
    restart(node, "http", "--peer-cert absent --peer-key absent");
    assert_all_serve(&cluster, "started").await;
}

#[tokio::test]
async fn a_member_with_a_certificate_announces_its_new_address() {
    let (mut cluster, ca) = (Cluster::plan(3, &[]), TestCa::new());
    let flags = ca.flags("peer", &cluster);
    cluster.nodes.iter_mut().for_each(|node| restart(node, "https", &flags));
    cluster.settle().await;
    let free = free_addresses(1).remove(0);
    cluster.nodes[2].peer = format!("{}:{}", host(&cluster), free.rsplit_once(':').unwrap().1);
    restart(&mut cluster.nodes[2], "https", &format!("{flags} --join-existing"));
    assert_all_serve(&cluster, "moved").await;
}
