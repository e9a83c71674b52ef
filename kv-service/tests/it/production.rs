//! Checks the README's claims with mutual TLS, authentication, continuous backup and a memory limit enabled. The chaos
//! test checks the consistency guarantees in the same configuration.

use std::assert_matches;
use std::process::{Command, Stdio};
use std::time::Instant;

use base64::prelude::{BASE64_STANDARD, Engine};
use kv_client::etcd::etcdserverpb::{RangeResponse, WatchCreateRequest};
use kv_client::{Client, Options, TcpConnector};
use prost::Message;

use crate::cluster::{Cluster, Node, WAIT_TIMEOUT, eventually, free_addresses, kvctl, kvd};
use crate::http::{exchange, request};
use crate::operator::CommandOutput;
use crate::testkit::etcd_client::Endpoint;
use crate::testkit::etcd_client::watch::{Notice, WatchStream};
use crate::testkit::http2::{Connection, encode};
use crate::testkit::production::{Production, User};
use crate::testkit::requests::{PUT, RANGE, get, put};

/// A running cluster whose restricted user may use the prefix `app/`.
struct Deployment {
    cluster: Cluster,
    production: Production,
}

impl Deployment {
    fn start(cluster: Cluster) -> Self {
        let deployment = Self::start_without_authentication(cluster);
        deployment.enable_authentication();
        deployment
    }

    fn start_without_authentication(mut cluster: Cluster) -> Self {
        let target = cluster.scratch().join("backup").display().to_string();
        let production = Production::create(kvctl().get_program().as_ref(), cluster.scratch(), &target);
        let production = production.expect("kvctl creates certificates");
        for node in &mut cluster.nodes {
            production.configure(node).expect("kvctl creates certificates");
            node.start();
        }
        Self { cluster, production }
    }

    fn enable_authentication(&self) {
        let endpoints = self.endpoints();
        self.production.enable_authentication(&endpoints).expect("the cluster serves");
        self.production.allow(&endpoints, "read-write", "app/").expect("root manages roles");
    }

    fn endpoints(&self) -> Vec<String> {
        self.cluster.nodes.iter().map(|node| node.client.clone()).collect()
    }

    /// Returns a `kvctl` command of the restricted user. `line` has its arguments, separated by spaces.
    fn command(&self, line: &str) -> Command {
        let mut command = self.production.kvctl_with_password(User::App);
        command.env("KV_ENDPOINTS", self.endpoints().join(","));
        command.args(["--timeout", "20s"]).args(line.split(' '));
        command
    }

    fn run(&self, line: &str) -> CommandOutput {
        output(&mut self.command(line))
    }

    #[track_caller]
    fn assert_prints(&self, line: &str, expected: &str) {
        assert_eq!(self.run(line).succeeds().out.trim(), expected, "kvctl {line}");
    }
}

fn output(command: &mut Command) -> CommandOutput {
    let began = Instant::now();
    CommandOutput::new(command.output().expect("the binary starts"), began.elapsed())
}

#[tokio::test]
#[ignore = "slow"]
async fn a_killed_leader_is_replaced_without_an_election_timeout() {
    let mut cluster = Cluster::plan(3, &[]);
    // Only the first node's election timeout can expire during the test.
    for follower in &mut cluster.nodes[1..] {
        follower.add_flags(&["--election-timeout", "60s"]);
    }
    let mut deployment = Deployment::start(cluster);
    let first = &deployment.cluster.nodes[0];
    let address = first.client.clone();
    output(deployment.production.kvctl(User::Root).args(["-e", &address, "leader", "move", &first.name]))
        .succeeds();
    deployment.run("put app/before kill").succeeds();
    for endpoint in deployment.endpoints() {
        deployment.assert_prints(&format!("--endpoints-only --endpoints {endpoint} get app/before"), "kill");
    }
    deployment.cluster.nodes[0].kill();
    deployment.assert_prints("incr app/visits", "1");
    deployment.assert_prints("get app/before", "kill");

    deployment.cluster.nodes[0].start();
    deployment.assert_prints(&format!("--endpoints-only --endpoints {address} get app/visits"), "1");
}

#[tokio::test]
async fn the_restricted_user_can_run_the_readme_commands_within_its_prefix() {
    let deployment = Deployment::start(Cluster::plan(1, &[]));
    deployment.run("put hello world").fails(7, &["none of the user's roles"]);
    deployment.run("put app/hello world").succeeds();
    deployment.assert_prints("incr app/visits", "1");
    deployment.run("cas app/hello world there").succeeds();
    deployment.run("cas app/hello world there").fails(4, &[]);
    let page = deployment.run("get --prefix app/ --after app/hello --limit 100").succeeds().out;
    assert!(page.contains("app/visits") && !page.contains("app/hello"), "{page}");
    deployment.assert_prints("get app/hello --rev 2", "world");
    let branches = ["--if", "absent app/job", "--then", "put app/job mine", "--else", "get app/job"];
    output(deployment.command("txn").args(branches)).succeeds();
    deployment.assert_prints("get app/job", "mine");

    // The holder's command ends when the test closes its input.
    let mut holder =
        deployment.command("lock app/backup --ttl 1s -- cat").stdin(Stdio::piped()).spawn().unwrap();
    eventually("the lock", async || {
        deployment.run("get --prefix app/backup").out.contains("app/backup").then_some(())
    })
    .await;
    holder.kill().unwrap();
    holder.wait().unwrap();
    deployment.assert_prints("lock app/backup -- echo mine", "mine");
    assert!(deployment.run("status").succeeds().out.contains("LEADER"));
}

#[tokio::test]
async fn etcd_clients_and_the_status_page_see_only_the_keys_of_their_user() {
    let deployment = Deployment::start(Cluster::plan(1, &[]));
    let address = &deployment.cluster.nodes[0].client;
    output(deployment.production.kvctl(User::Root).args(["-e", address, "put", "secret", "x"])).succeeds();
    let connectors = deployment.production.connectors(User::App).unwrap();

    let mut grpc = Connection::open_with(&*connectors.grpc, address).await.unwrap();
    let value = vec![b'x'; 1 << 20];
    grpc.call((), PUT, encode(&put("app/large", value.clone())));
    grpc.next_response().await.unwrap();
    grpc.call((), RANGE, encode(&get("app/large")));
    assert!(RangeResponse::decode(grpc.next_response().await.unwrap()).unwrap().kvs[0].value == value);
    grpc.call((), RANGE, encode(&get("secret")));
    assert_eq!(grpc.next().await.unwrap().1, None);

    let login = BASE64_STANDARD.encode(format!("{}:{}", User::App.name(), User::App.password()));
    let login = format!("authorization: Basic {login}\r\n");
    let visible = BASE64_STANDARD.encode("app");
    let hidden = BASE64_STANDARD.encode("secret");
    let pages = [
        ("/readyz", "ok"),
        ("/ui", "<html"),
        ("/ui/cluster", "leader"),
        ("/ui/keys/level", visible.as_str()),
        ("/ui/keys/changes", visible.as_str()),
    ];
    for (path, expected) in pages {
        let request = request("GET", path, login.as_bytes(), b"");
        let page = exchange(&*connectors.native, address, &request, WAIT_TIMEOUT).await;
        assert!(page.starts_with("HTTP/1.1 200") && page.contains(expected), "{path}: {page}");
        assert!(!page.contains(&hidden), "{path}: {page}");
        let plaintext = exchange(&TcpConnector, address, &request, WAIT_TIMEOUT).await;
        assert!(!plaintext.starts_with("HTTP/1.1 200"), "{path}: {plaintext}");
    }
}

/// A new or restored member can accept clients before it learns that authentication is enabled. The test reproduces
/// this by running `auth enable` after they connect.
#[tokio::test]
async fn a_certificate_user_who_connects_before_the_node_knows_the_users_is_not_denied() {
    let deployment = Deployment::start_without_authentication(Cluster::plan(1, &[]));
    let endpoints = deployment.endpoints();
    let connectors = deployment.production.connectors(User::App).unwrap();
    let options = Options { deadline: WAIT_TIMEOUT, connect_timeout: WAIT_TIMEOUT, ..Options::default() };
    let client = Client::with_connector(&endpoints, options, connectors.native).unwrap();
    client.put("app/key", "before").await.unwrap();
    let endpoint = Endpoint::new(connectors.grpc, endpoints[0].clone()).with_connect_timeout(WAIT_TIMEOUT);
    let mut watches = WatchStream::open(&endpoint, false).await.unwrap();
    watches.create(WatchCreateRequest { key: "app/key".into(), ..Default::default() }, 0);
    let deadline = || tokio::time::Instant::now() + WAIT_TIMEOUT;
    assert_matches!(watches.next(deadline()).await, Ok(Some(Notice::Created)));

    deployment.enable_authentication();
    client.put("app/key", "after").await.unwrap();
    assert!(watches.next(deadline()).await.is_err_and(|failure| failure.is_unavailable()));
}

#[tokio::test]
#[ignore = "slow"]
async fn a_delete_is_reversed_by_undo_and_by_a_point_in_time_restore() {
    let mut deployment = Deployment::start(Cluster::plan(1, &[]));
    deployment.cluster.nodes[0].wait_for_log("stored a full backup").await;
    deployment.run("put app/color blue").succeeds();
    deployment.run("del app/color").succeeds();
    deployment.run("undo app/ --prefix --rev 2 --as-of 3 --yes").succeeds();
    deployment.assert_prints("get app/color", "blue");

    deployment.run("del app/color").succeeds();
    // A clean shutdown flushes the backup, which otherwise lags by seconds.
    assert!(deployment.cluster.nodes[0].terminate().await.success());
    deployment.cluster.nodes[0].start();
    let target = &deployment.production.backup_target;
    deployment.run(&format!("undo app/ --prefix --to-revision 4 --yes --from {target}")).succeeds();
    deployment.assert_prints("get app/color", "blue");

    deployment.run("put app/color red").succeeds();
    assert!(deployment.cluster.nodes[0].terminate().await.success());
    let cluster = &mut deployment.cluster;
    let addresses = free_addresses(2);
    let name = "restored".to_owned();
    let mut node =
        Node::new(&cluster.nodes[0].program, cluster.scratch(), name, &addresses[0], &addresses[1]);
    let mut restore = kvd();
    restore.args(["snapshot", "restore", &deployment.production.backup_target, "--to-revision", "2"]);
    restore.args(["--name", &node.name, "--client", &node.client, "--peer", &node.peer]);
    output(restore.arg("--dir").arg(&node.dir)).succeeds();
    deployment.production.configure(&mut node).unwrap();
    node.start();
    cluster.nodes = vec![node];
    deployment.assert_prints("get app/color", "blue");
    deployment.run("put hello world").fails(7, &["none of the user's roles"]);
}
