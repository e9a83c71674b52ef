//! Tests clusters whose members switch their peer ports to TLS one by one.

use kv_client::TcpConnector;
use kv_client::etcd::etcdserverpb::{MemberListRequest, MemberListResponse, MemberUpdateRequest};
use kv_client::grpc::{Grpc, GrpcError};
use tokio::io::AsyncReadExt;
use tokio::net::TcpListener;
use tokio::time::timeout;

use crate::cluster::{Cluster, Node, PATIENCE, eventually, free_addresses};
use crate::listeners::words;
use crate::pki::{Authority, host};

/// The first byte of a TLS handshake.
const TLS: u8 = 0x16;

/// Starts or restarts a node that advertises `address`.
fn run(node: &mut Node, scheme: &str, address: &str, flags: &str) {
    node.kill_if_running();
    node.flags.clear();
    let urls = format!("--listen-peer {scheme}://{} --peer-urls {scheme}://{address}", node.peer);
    node.start_with(&words(&format!("--etcd-membership --advertise-peer {address} {urls} {flags}")));
}

fn run_in_place(node: &mut Node, scheme: &str, flags: &str) {
    run(node, scheme, &node.peer.clone(), flags);
}

/// Starts nodes that have certificates but no TLS. Returns the flags for the certificates.
async fn plain(cluster: &mut Cluster, authority: &Authority) -> String {
    let flags = authority.flags("peer", cluster);
    cluster.nodes.iter_mut().for_each(|node| run_in_place(node, "http", &flags));
    for node in &cluster.nodes {
        node.says("the leader has confirmed this member").await;
    }
    flags
}

async fn id_of(node: &Node) -> u64 {
    u64::from_str_radix(&node.serves().await.node_id, 16).expect("an id")
}

async fn update(through: &Node, id: u64, url: String) -> Result<(), GrpcError> {
    let grpc = Grpc::connect(&TcpConnector, &through.client).await.expect("the node listens");
    grpc.call("etcdserverpb.Cluster/MemberUpdate", &MemberUpdateRequest { id, peer_ur_ls: vec![url] }).await
}

async fn record_tls(node: &Node) {
    let id = id_of(node).await;
    eventually("the update", async || update(node, id, format!("https://{}", node.peer)).await.ok()).await;
}

/// Each node forwards a write, and applies it.
async fn all_serve(cluster: &Cluster, step: &str) {
    for (at, node) in cluster.nodes.iter().enumerate() {
        cluster.client_through(&[at]).put(node.name.as_str(), step).await.expect("the node serves");
        node.has_applied(&node.name, step.as_bytes()).await;
    }
}

/// Fails unless the next callers of a socket all start with TLS.
async fn gets_only_tls(socket: &TcpListener) {
    let mut seen = 0;
    while seen < 6 {
        let (mut stream, _) = timeout(PATIENCE, socket.accept()).await.expect("a caller").expect("a stream");
        if let Ok(first) = stream.read_u8().await {
            assert_eq!(first, TLS);
            seen += 1;
        }
    }
}

#[tokio::test]
async fn all_members_serve_after_each_step_of_the_switch() {
    let (mut cluster, authority) = (Cluster::plan(3, &[]), Authority::new());
    let flags = plain(&mut cluster, &authority).await;
    for at in 0..3 {
        record_tls(&cluster.nodes[at]).await;
        run_in_place(&mut cluster.nodes[at], "https", &flags);
        all_serve(&cluster, &format!("step {at}")).await;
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
    let (mut cluster, authority) = (Cluster::plan(3, &[]), Authority::new());
    let flags = plain(&mut cluster, &authority).await;
    cluster.nodes[2].kill();
    for at in 0..2 {
        record_tls(&cluster.nodes[at]).await;
        run_in_place(&mut cluster.nodes[at], "https", &flags);
    }
    cluster.client_through(&[0, 1]).put("key", "value").await.unwrap();
    cluster.nodes[2].start();
    all_serve(&cluster, "back").await;
}

#[tokio::test]
async fn nodes_with_both_schemes_create_a_cluster() {
    let (mut cluster, authority) = (Cluster::plan(2, &[]), Authority::new());
    let flags = format!("{} --join-urls http://{}", authority.flags("peer", &cluster), cluster.nodes[0].peer);
    run_in_place(&mut cluster.nodes[0], "http", &flags);
    run_in_place(&mut cluster.nodes[1], "https", &flags);
    all_serve(&cluster, "created").await;
}

#[tokio::test]
async fn an_announced_address_keeps_the_tls_of_its_member() {
    let (mut cluster, authority) = (Cluster::plan(3, &[]), Authority::new());
    let flags = plain(&mut cluster, &authority).await;
    record_tls(&cluster.nodes[2]).await;
    all_serve(&cluster, "recorded").await;
    let announced = free_addresses(1).remove(0);
    let socket = TcpListener::bind(&announced).await.unwrap();
    cluster.nodes[2].join_instead(&announced);
    run(&mut cluster.nodes[2], "http", &announced, &flags);
    gets_only_tls(&socket).await;
    cluster.nodes[2].says("its settings use a different URL scheme").await;
}

#[tokio::test]
async fn a_node_that_forbids_plain_text_dials_each_member_with_tls() {
    let (mut cluster, authority) = (Cluster::plan(2, &[]), Authority::new());
    let flags = plain(&mut cluster, &authority).await;
    let shared = authority.node(&cluster).flags("tls") + " --tls-any-client --tls-ca " + &authority.file();
    cluster.nodes[1].kill();
    for strict in
        [format!("{shared} --listen-client http://{}", cluster.nodes[0].client), flags + " --peer-tls-only"]
    {
        cluster.nodes[0].kill();
        let socket = TcpListener::bind(&cluster.nodes[1].peer).await.unwrap();
        run_in_place(&mut cluster.nodes[0], "https", &strict);
        gets_only_tls(&socket).await;
    }
}

#[tokio::test]
async fn a_node_that_forbids_plain_text_records_no_url_without_tls() {
    let (mut cluster, authority) = (Cluster::plan(1, &[]), Authority::new());
    let shared = authority.node(&cluster).flags("tls") + " --tls-any-client --tls-ca " + &authority.file();
    let own = authority.flags("peer", &cluster) + " --peer-tls-only";
    for strict in [format!("{shared} --listen-client http://{}", cluster.nodes[0].client), own] {
        run_in_place(&mut cluster.nodes[0], "https", &strict);
        all_serve(&cluster, "started").await;
        let node = &cluster.nodes[0];
        let refused = update(node, id_of(node).await, format!("http://{}", node.peer)).await.unwrap_err();
        assert!(refused.to_string().contains("needs TLS"), "{refused}");
    }
}

#[tokio::test]
async fn an_unusable_certificate_does_not_lower_the_scheme_of_another_member() {
    let (mut cluster, authority) = (Cluster::plan(2, &[]), Authority::new());
    plain(&mut cluster, &authority).await;
    record_tls(&cluster.nodes[1]).await;
    all_serve(&cluster, "recorded").await;
    cluster.nodes.iter_mut().for_each(|node| node.kill());
    let socket = TcpListener::bind(&cluster.nodes[1].peer).await.unwrap();
    run_in_place(&mut cluster.nodes[0], "http", "--peer-cert absent --peer-key absent");
    tokio::select! {
        () = cluster.nodes[0].says("the member needs TLS") => {}
        _ = socket.accept() => panic!("the node has dialed without TLS"),
    }
}

#[tokio::test]
async fn a_node_without_a_usable_certificate_serves_without_tls() {
    let mut cluster = Cluster::plan(1, &[]);
    let node = &mut cluster.nodes[0];
    run_in_place(node, "http", "");
    let refused = update(node, id_of(node).await, format!("https://{}", node.peer)).await.unwrap_err();
    assert!(refused.to_string().contains("needs a certificate on each member"), "{refused}");
    run_in_place(node, "http", "--peer-cert absent --peer-key absent");
    all_serve(&cluster, "started").await;
}

#[tokio::test]
async fn a_member_with_a_certificate_announces_its_new_address() {
    let (mut cluster, authority) = (Cluster::plan(3, &[]), Authority::new());
    let flags = authority.flags("peer", &cluster);
    cluster.nodes.iter_mut().for_each(|node| run_in_place(node, "https", &flags));
    cluster.settle().await;
    let free = free_addresses(1).remove(0);
    cluster.nodes[2].peer = format!("{}:{}", host(&cluster), free.rsplit_once(':').unwrap().1);
    run_in_place(&mut cluster.nodes[2], "https", &format!("{flags} --join-existing"));
    all_serve(&cluster, "moved").await;
}
