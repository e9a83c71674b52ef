//! Tests `kvctl` on a machine that reaches one node, but none of the addresses that the members advertise.

use std::net::TcpListener;
use std::process::Stdio;
use std::time::Duration;

use kv_client::command::Secret;
use kv_client::protocol::Credentials;
use kv_client::{Client, Options};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::Command;
use tokio::time::timeout;

use crate::cluster::{Cluster, WAIT_TIMEOUT, eventually, free_addresses, kvctl};
use crate::operator::CommandOutput;
use crate::{slow, users};

/// Starts three nodes that advertise these client addresses.
async fn start_advertising(addresses: &[String]) -> Cluster {
    let mut cluster = Cluster::plan(3, &[]);
    for (node, address) in cluster.nodes.iter_mut().zip(addresses) {
        node.start_with(&["--advertise-client", address.as_str()]);
    }
    eventually("a write", async || cluster.client_through(&[0]).put("ready", "1").await.ok()).await;
    cluster
}

/// Returns the leader's index in `cluster.nodes`.
async fn leader(cluster: &Cluster) -> usize {
    let id = eventually("a leader", async || cluster.nodes[0].status().await?.leader_id).await;
    for (at, node) in cluster.nodes.iter().enumerate() {
        if node.wait_for_status().await.node_id == id {
            return at;
        }
    }
    panic!("{id} is no node of the cluster")
}

fn command(cluster: &Cluster, at: usize, line: &str) -> Command {
    let mut command = Command::from(kvctl());
    command.args(["-e", cluster.nodes[at].client.as_str()]).args(line.split(' ')).kill_on_drop(true);
    command
}

async fn run_via(cluster: &Cluster, at: usize, line: &str) -> CommandOutput {
    let output = command(cluster, at, line).stdin(Stdio::null()).output().await.expect("kvctl starts");
    CommandOutput::new(output, Duration::ZERO)
}

/// Runs each kind of command through the leader and through a follower.
async fn assert_all_commands_work(cluster: &Cluster) {
    let leader = leader(cluster).await;
    for (round, at) in [leader, (leader + 1) % 3].into_iter().enumerate() {
        let run = async |line: &str| run_via(cluster, at, &format!("--timeout 20s {line}")).await;
        run("put key value").await.succeeds();
        assert_eq!(run("get key").await.succeeds().out, "value");
        assert_eq!(run("incr count").await.succeeds().out, format!("{}\n", round + 1));
        let lease = run("lease grant 1m").await.succeeds().out;
        let lease = lease.trim();
        run(&format!("lease renew {lease}")).await.succeeds();
        assert!(run("lease list").await.succeeds().out.contains(lease));
        run("lock job -- true").await.succeeds();
        run("txn --then put\tother\t1").await.succeeds();
        run("role add readers").await.succeeds();
        run("role del readers").await.succeeds();
        let ghost = free_addresses(2);
        let add = format!(
            "member add ghost --learner --id 00000000000000a{round} --peer {} --client {}",
            ghost[0], ghost[1]
        );
        run(&add).await.succeeds();
        assert!(run("member list").await.succeeds().out.contains("ghost"));
        run("member remove ghost").await.succeeds();
        // These two commands wait for the whole timeout if an address hangs.
        let status = run_via(cluster, at, "status").await.succeeds();
        assert!(status.err.contains("port-forward"), "{status:?}");
        let doctor = run_via(cluster, at, "doctor --seconds 0").await;
        assert!(doctor.out.contains("port-forward") && !doctor.out.contains("not answer"), "{doctor:?}");
        assert!(status.out.contains("LEADER") && !status.out.contains("unreachable"), "{status:?}");
        for advice in ["recover", "empty data directories", "no leader", "Start the node"] {
            assert!(!doctor.out.contains(advice) && !status.err.contains(advice), "{doctor:?} {status:?}");
        }
        let mut watch =
            command(cluster, at, "watch key --rev 1").stdout(Stdio::piped()).spawn().expect("it starts");
        let mut lines = BufReader::new(watch.stdout.take().expect("it is piped")).lines();
        let line = timeout(WAIT_TIMEOUT, lines.next_line()).await.expect("a change").expect("text");
        assert_eq!(line.as_deref(), Some("put\tkey\tvalue"));
    }
}

#[tokio::test]
async fn commands_work_if_the_advertised_addresses_refuse_connections() {
    assert_all_commands_work(&start_advertising(&free_addresses(3)).await).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn commands_work_if_the_advertised_addresses_hang() {
    let addresses = free_addresses(3);
    let _silent: Vec<_> = addresses.iter().map(|address| TcpListener::bind(address).unwrap()).collect();
    assert_all_commands_work(&start_advertising(&addresses).await).await;
}

#[tokio::test]
async fn commands_work_if_the_advertised_addresses_lead_to_another_cluster() {
    let other = Cluster::start(3);
    other.leader().await;
    other.settle().await;
    let addresses: Vec<_> = other.nodes.iter().map(|node| node.client.clone()).collect();
    assert_all_commands_work(&start_advertising(&addresses).await).await;
    assert!(other.client().get("key").await.unwrap().value.is_none());
}

#[tokio::test]
async fn a_member_is_replaced_through_a_follower() {
    let mut cluster = start_advertising(&free_addresses(3)).await;
    let leader = leader(&cluster).await;
    let (follower, lost) = ((leader + 1) % 3, (leader + 2) % 3);
    let node = &mut cluster.nodes[lost];
    node.wipe();
    node.start_with(&["--join-existing"]);
    let id = eventually("the new id", async || node.status().await).await.node_id;
    let line = format!("--timeout 20s member replace n{} --id {id}", lost + 1);
    run_via(&cluster, follower, &line).await.succeeds();
    cluster.nodes[lost].wait_for_value("ready", b"1").await;
}

#[tokio::test]
async fn each_write_of_a_shell_applies_once_while_the_leader_moves() {
    let cluster = start_advertising(&free_addresses(3)).await;
    let mut shell = command(&cluster, leader(&cluster).await, "--timeout 20s shell");
    let mut shell = shell.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
    let script = "incr count\nleader move\nincr count\n".repeat(3);
    shell.stdin.take().unwrap().write_all(script.as_bytes()).await.unwrap();
    assert!(shell.wait().await.unwrap().success());
    assert_eq!(run_via(&cluster, 0, "--timeout 20s get count").await.succeeds().out, "6");
}

#[tokio::test]
async fn a_recovery_is_mentioned_only_when_the_node_has_no_leader() {
    let mut cluster = start_advertising(&free_addresses(3)).await;
    let leader = leader(&cluster).await;
    let survivor = (leader + 1) % 3;
    // A command that runs out of time is no evidence of a lost majority.
    let timed_out = run_via(&cluster, survivor, "--timeout 1ms put key value").await;
    assert!(!timed_out.err.contains("recover"), "{timed_out:?}");
    cluster.nodes[leader].kill();
    cluster.nodes[(leader + 2) % 3].kill();
    // The survivor can still name the leader that has stopped.
    run_via(&cluster, survivor, "status").await.fails(5, &["no leader"]);
    let node = &cluster.nodes[survivor];
    eventually("no leader", async || node.status().await?.leader_id.is_none().then_some(())).await;
    for line in ["status", "member list"] {
        run_via(&cluster, survivor, line).await.fails(5, &["kvd recover --help"]);
    }
    // On a busy machine, the command can time out before the node has responded.
    let advised = eventually("the advice", async || {
        let put = run_via(&cluster, survivor, "--timeout 1s put key value").await;
        put.err.contains("kvd recover --help").then_some(put)
    });
    advised.await.times_out(&[]);
}

#[tokio::test]
async fn a_node_that_is_down_is_not_blamed_on_a_port_forward() {
    let mut cluster = Cluster::start(3);
    let leader = cluster.leader().await;
    cluster.nodes[(leader + 1) % 3].kill();
    eventually("the advice to start the node", async || {
        let doctor = run_via(&cluster, leader, "doctor --seconds 0").await;
        doctor.out.contains("Start the node").then_some(())
    })
    .await;
    assert_eq!(run_via(&cluster, leader, "status").await.succeeds().err, "");
}

#[tokio::test]
async fn a_member_that_answers_slowly_is_not_blamed_on_a_port_forward() {
    let mut cluster = Cluster::plan(3, &[]);
    let proxy = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = proxy.local_addr().unwrap().to_string();
    let _link = slow::network(proxy, cluster.nodes[2].client.clone(), Duration::from_secs(2));
    cluster.nodes[0].start_with(&[]);
    cluster.nodes[1].start_with(&[]);
    cluster.nodes[2].start_with(&["--advertise-client", address.as_str()]);
    eventually("a write", async || cluster.client_through(&[0]).put("ready", "1").await.ok()).await;
    eventually("a status without a note", async || {
        run_via(&cluster, 0, "--timeout 15s status").await.err.is_empty().then_some(())
    })
    .await;
    eventually("the advice to wait longer", async || {
        let status = run_via(&cluster, 0, "--timeout 3s status").await;
        assert!(!status.err.contains("port-forward"), "{status:?}");
        status.err.contains("(try a longer --timeout): n3").then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_password_stays_in_the_tunnel() {
    let addresses = free_addresses(3);
    let mut cluster = start_advertising(&addresses).await;
    let leader = leader(&cluster).await;
    let root = users::enable_auth(&cluster).await.join(" ");
    let follower = (leader + 1) % 3;
    let outside: Vec<_> = addresses.iter().map(|address| TcpListener::bind(address).unwrap()).collect();
    // A new node gets the flags of the first, and must not advertise its address.
    cluster.nodes[0].flags.clear();
    let joining = cluster.add();
    cluster.nodes[joining].wait_for_status().await;
    let run = async |line: &str| run_via(&cluster, follower, &format!("--timeout 20s {root} {line}")).await;
    for line in ["put key value", "incr count", "ls", "member list", "--endpoints-only status"] {
        run(line).await.succeeds();
    }
    let doctor = run("doctor --seconds 0").await;
    assert!(doctor.out.contains("the password goes only to --endpoints"), "{doctor:?}");

    let password = Secret(users::password("root"));
    let credentials = Some(Credentials::Password { user: "root".to_owned(), password });
    let options =
        Options { credentials, deadline: WAIT_TIMEOUT, connect_timeout: WAIT_TIMEOUT, ..Options::default() };
    let client = Client::new([&cluster.nodes[follower].client], options).unwrap();
    let revision = client.put("key", "library").await.unwrap().revision;
    client.watch("key").since(revision).next().await.unwrap();

    let node = &cluster.nodes[joining];
    run(&format!("member add {} --learner --peer {} --client {}", node.name, node.peer, node.client))
        .await
        .succeeds();
    for listener in outside {
        listener.set_nonblocking(true).unwrap();
        assert_eq!(listener.accept().unwrap_err().kind(), std::io::ErrorKind::WouldBlock);
    }
}
