//! Tests users, roles and passwords, through all protocols.

use std::assert_matches;
use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use kv_client::command::{AccessChange, AccessError, Secret};
use kv_client::grpc::{Grpc, GrpcError};
use kv_client::protocol::{Credentials, Refusal};
use kv_client::{Cause, Client, Error, Options, Problem, TcpConnector};

use crate::cluster::{Cluster, WAIT_TIMEOUT, eventually, kvctl};
use crate::http::{calls, exchange, request};
use crate::raw;

pub(crate) fn password(user: &str) -> String {
    format!("the password of {user}")
}

fn credentials(user: &str) -> Credentials {
    Credentials::Password { user: user.to_owned(), password: Secret(password(user)) }
}

/// The arguments with which `kvctl` logs in as this user.
pub(crate) fn login_args(cluster: &Cluster, user: &str) -> [String; 4] {
    let file = cluster.scratch().join(format!("{user}.password"));
    fs::write(&file, password(user)).expect("the test owns the directory");
    ["--user".to_owned(), user.to_owned(), "--password-file".to_owned(), file.display().to_string()]
}

pub(crate) fn client(cluster: &Cluster, user: Option<&str>) -> Client {
    let options = Options {
        credentials: user.map(credentials),
        deadline: Duration::from_secs(20),
        connect_timeout: Duration::from_secs(10),
        ..Options::default()
    };
    Client::new(cluster.nodes.iter().map(|node| &node.client), options).expect("there are endpoints")
}

/// Adds a user with `kvctl`, which reads the password from its standard input.
pub(crate) fn add_user(cluster: &Cluster, name: &str, roles: &str, login: &[String]) {
    let mut command = kvctl();
    command.args(["-e", &cluster.nodes[0].client, "--timeout", "20s", "user", "add", name]).args(login);
    if !roles.is_empty() {
        command.args(["--role", roles]);
    }
    let mut child = command.stdin(Stdio::piped()).spawn().expect("kvctl starts");
    let input = child.stdin.take().expect("it is piped");
    writeln!(&input, "{}", password(name)).expect("kvctl reads the password");
    drop(input);
    assert!(child.wait().expect("kvctl ends").success());
}

#[tokio::test]
async fn a_name_with_a_colon_logs_in_beside_the_name_that_it_starts_with() {
    let cluster = Cluster::start_with(1, &["--bcrypt-cost=4"]);
    let root = enable_auth(&cluster).await;
    add_user(&cluster, "ann:admin", "root", &root);
    // Each password ends with its user's name, so it may contain a colon too. `ls` logs in over HTTP.
    for user in ["ann:admin", "ann"] {
        let login = login_args(&cluster, user);
        let login = login.each_ref().map(String::as_str);
        for command in [&["put", "app/k", "v"][..], &["--etcdctl", "get", "app/k"], &["ls", "app/"]] {
            cluster.kvctl(&[&login, command].concat()).await.succeeds();
        }
    }
    let root = root.each_ref().map(String::as_str);
    let save = [&root[..], &["--timeout", "20s", "user", "add", "--save", "-"]].concat();
    cluster.kvctl(&[&save[..], &["bob:secret"]].concat()).await.fails(2, &["put the name after --"]);
    cluster.kvctl(&[&save[..], &["--", "bob:admin"]].concat()).await.succeeds();
    assert!(!cluster.nodes[0].log().contains("bob:secret"));
}

/// Enables authentication with the users `root` and `ann`, and returns root's login arguments. `ann` may read and write
/// the prefix `app/`, and read the key `shared`.
pub(crate) async fn enable_auth(cluster: &Cluster) -> [String; 4] {
    add_user(cluster, "root", "root", &[]);
    for arguments in [
        &["role", "add", "app"][..],
        &["role", "allow", "app", "read-write", "app/", "--prefix"],
        &["role", "allow", "app", "read", "shared"],
        &["auth", "enable"],
    ] {
        cluster.kvctl(arguments).await.succeeds();
    }
    let root = login_args(cluster, "root");
    add_user(cluster, "ann", "app", &root);
    root
}

#[track_caller]
fn assert_refused<T: std::fmt::Debug>(result: Result<T, Error>, expected: AccessError) {
    match &result {
        Err(Error::NotApplied(Cause::Refused(node))) => match node.problem {
            Problem::Refused(Refusal::Access(found)) => assert_eq!(found, expected),
            _ => panic!("{node:?}"),
        },
        _ => panic!("{result:?}"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_user_can_use_only_the_keys_of_its_roles() {
    let cluster = Cluster::start(3);
    cluster.leader().await;
    let anonymous = client(&cluster, None);
    anonymous.put("secret", "1").await.unwrap();
    let root = enable_auth(&cluster).await;
    // A connection that was opened before authentication was enabled loses its rights, too.
    assert_refused(anonymous.put("secret", "2").await, AccessError::NoUser);
    assert_refused(anonymous.get("secret").await, AccessError::NoUser);

    let ann = client(&cluster, Some("ann"));
    ann.put("app/1", "x").await.unwrap();
    assert_eq!(ann.get("app/1").await.unwrap().value.unwrap().bytes, "x");
    assert_eq!(ann.get("shared").await.unwrap().value, None);
    assert_refused(ann.get("secret").await, AccessError::Denied);
    assert_refused(ann.put("shared", "x").await, AccessError::Denied);
    assert_refused(ann.prefix("").next_page().await, AccessError::Denied);
    let lease = client(&cluster, Some("root")).lease(WAIT_TIMEOUT).await.unwrap();
    lease.put("lock", "").await.unwrap();
    assert_refused(ann.renew_lease(lease.id()).await, AccessError::Denied);
    assert_refused(ann.compact(2).await, AccessError::Denied);
    assert_refused(ann.move_leader(None).await, AccessError::Denied);
    assert_refused(ann.watch("secret").next().await, AccessError::Denied);
    assert_eq!(ann.access().await.unwrap().users, [("ann".to_owned(), vec!["app".to_owned()])]);

    // A password change logs the user out. The client knows only the old password, so it cannot log in again.
    let mut command = kvctl();
    command.args(["-e", &cluster.nodes[1].client, "--timeout", "20s", "user", "passwd", "ann"]).args(&root);
    let mut child = command.stdin(Stdio::piped()).spawn().unwrap();
    child.stdin.take().unwrap().write_all(b"another\n").unwrap();
    assert!(child.wait().unwrap().success());
    assert_matches!(ann.put("app/1", "y").await, Err(Error::NotApplied(Cause::Refused(_))));

    cluster.kvctl(&["get", "secret"]).await.fails(7, &["requires authentication", "--user NAME"]);
    let arguments: Vec<_> =
        ["get", "secret", "-o", "raw"].into_iter().chain(root.iter().map(|text| &**text)).collect();
    assert_eq!(cluster.kvctl(&arguments).await.succeeds().out, "1");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn users_survive_restarts_and_followers_forward_their_requests() {
    // Runs with and without snapshots. Without a snapshot, a restarted node has no users until it has
    // replayed its log.
    for flags in [&["--snapshot-every", "5"][..], &[]] {
        let mut cluster = Cluster::start_with(3, flags);
        cluster.leader().await;
        enable_auth(&cluster).await;
        for node in &mut cluster.nodes {
            node.kill();
            node.start();
        }
        for node in &cluster.nodes {
            let credentials = Some(credentials("ann"));
            let options = Options {
                credentials,
                endpoints_only: true,
                connect_timeout: Duration::from_secs(10),
                ..Options::default()
            };
            let ann = Client::new([&node.client], options).unwrap().with_deadline(Duration::from_secs(20));
            ann.put("app/2", "x").await.unwrap();
            assert_refused(ann.put("secret", "x").await, AccessError::Denied);
        }
        // The nodes authenticate to each other, for example to collect the state of the cluster.
        let page = get(&cluster.nodes[0].client, "/ui/cluster", Some("ann")).await;
        let (_, body) = page.split_once("\r\n\r\n").unwrap();
        let statuses: serde_json::Value = serde_json::from_str(body).unwrap();
        let members = statuses["members"].as_array().unwrap();
        assert!(
            members.len() == 3 && members.iter().all(|member| member["status"]["name"].is_string()),
            "{body}"
        );
    }
}

/// Sends an HTTP GET, with basic authentication if there is a `user`.
async fn get(address: &str, path: &str, user: Option<&str>) -> String {
    let auth_header = user.map_or_else(String::new, |user| {
        let text = BASE64_STANDARD.encode(format!("{user}:{}", password(user)));
        format!("authorization: Basic {text}\r\n")
    });
    exchange(&TcpConnector, address, &request("GET", path, auth_header.as_bytes(), &[]), WAIT_TIMEOUT).await
}

/// Logs in with the etcd API.
pub(crate) async fn token(cluster: &Cluster, user: &str) -> String {
    let body = serde_json::json!({ "name": user, "password": password(user) }).to_string();
    let login = request("POST", "/v3/auth/authenticate", &[], body.as_bytes());
    let response = exchange(&TcpConnector, &cluster.nodes[0].client, &login, WAIT_TIMEOUT).await;
    response.split('"').skip_while(|part| *part != "token").nth(2).expect("the password is right").to_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn pages_need_a_user_except_for_the_health_of_the_node() {
    let cluster = Cluster::start(1);
    cluster.leader().await;
    let root = enable_auth(&cluster).await;
    let address = &cluster.nodes[0].client;
    for (path, user, status) in [
        ("/livez", None, 200),
        ("/readyz", None, 200),
        ("/version", None, 200),
        ("/metrics", None, 401),
        ("/ui", None, 401),
        ("/snapshot", None, 401),
        ("/metrics", Some("ann"), 200),
        ("/ui", Some("ann"), 200),
        ("/snapshot", Some("ann"), 403),
        ("/snapshot", Some("root"), 200),
        ("/snapshot/locked-out-users", Some("ann"), 403),
        ("/metrics", Some("bob"), 401),
    ] {
        let page = get(address, path, user).await;
        assert!(page.starts_with(&format!("HTTP/1.1 {status}")), "{path} {user:?}: {page:.200}");
        assert_eq!(page.to_lowercase().contains("www-authenticate"), status == 401, "{path} {user:?}");
    }
    let file: PathBuf = cluster.scratch().join("backup");
    let path = Path::new(&file).display().to_string();
    let arguments: Vec<_> =
        ["snapshot", "save", &path].into_iter().chain(root.iter().map(|text| &**text)).collect();
    cluster.kvctl(&arguments).await.succeeds();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_logs_in_again_after_access_control_was_enabled() {
    let cluster = Cluster::start(1);
    cluster.leader().await;
    let ann = client(&cluster, Some("ann"));
    ann.put("app/1", "before").await.unwrap();
    enable_auth(&cluster).await;
    // The client connected before the user `ann` existed, so it must now log in again by itself.
    let write = async || ann.put("app/1", "after").await.ok();
    eventually("that the client logs in", write).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_kind_of_request_needs_a_login() {
    let cluster = Cluster::start(1);
    cluster.leader().await;
    enable_auth(&cluster).await;
    let address = &cluster.nodes[0].client;
    let mut native = raw::Client::connect(address);
    for (body, tail) in raw::every_request() {
        assert_eq!(
            native.call_with_payload(body.clone(), &tail, 0),
            Err(Refusal::Access(AccessError::NoUser)),
            "{body:?}"
        );
    }
    let grpc = Grpc::connect(&TcpConnector, address).await.unwrap();
    for (json, path) in calls() {
        let expected =
            if path.ends_with("/Authenticate") { "authentication failed" } else { "user name is empty" };
        let response =
            exchange(&TcpConnector, address, &request("POST", &json, &[], b"{}"), WAIT_TIMEOUT).await;
        assert!(response.contains(expected), "{json}: {response}");
        let response = grpc.call::<(), ()>(path, &()).await;
        assert_matches!(&response, Err(GrpcError::Status { text, .. }) if text.contains(expected), "{path}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn enabling_access_control_again_ends_the_connections_with_stolen_tokens() {
    let cluster = Cluster::start(1);
    cluster.leader().await;
    enable_auth(&cluster).await;
    let credentials = Some(Credentials::Token(Secret(token(&cluster, "ann").await)));
    let thief =
        Client::new([&cluster.nodes[0].client], Options { credentials, ..Options::default() }).unwrap();
    thief.get("app/1").await.unwrap();
    let root = client(&cluster, Some("root"));
    root.change_access(AccessChange::Enable).await.unwrap();
    assert_matches!(thief.get("app/1").await, Err(Error::NotApplied(Cause::Refused(_))));
    root.get("app/1").await.expect("a client with a password logs in again");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_restarts_without_a_leader_still_requires_a_login() {
    let mut cluster = Cluster::start(3);
    cluster.leader().await;
    enable_auth(&cluster).await;
    let (root, address) = (client(&cluster, Some("root")), cluster.nodes[0].client.clone());
    let is_saved = async || (root.status(&address).await.ok()?.log.snapshot_index > 0).then_some(());
    eventually("a snapshot with the users", is_saved).await;
    cluster.nodes.iter_mut().for_each(|node| node.kill());
    fs::write(cluster.nodes[0].dir.join("access"), "corrupt").unwrap();
    cluster.nodes[0].start();
    let page = async || Some(get(&address, "/metrics", None).await).filter(|page| !page.is_empty());
    assert!(eventually("an answer", page).await.starts_with("HTTP/1.1 401"));
    cluster
        .kvctl(&["get", "secret", "--consistency", "serializable"])
        .await
        .fails(7, &["requires authentication"]);
}

/// A backup must not contain the key that signs login tokens. To search for the key, the test tries to
/// reproduce a real token's signature with each 32-byte window of the backup file.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_omits_the_token_signing_key() {
    let cluster = Cluster::start(1);
    cluster.leader().await;
    let root = enable_auth(&cluster).await;
    let token = token(&cluster, "root").await;
    let (user, signature) = token.split_once('.').unwrap();
    let signed = kv_client::protocol::encode_head(&(u64::from_str_radix(user, 16).unwrap(), "root"));
    let is_key = |key: &[u8]| {
        let found = ring::hmac::sign(&ring::hmac::Key::new(ring::hmac::HMAC_SHA256, key), &signed);
        found.as_ref().iter().map(|byte| format!("{byte:02x}")).collect::<String>() == signature
    };
    let has_key =
        |file: &Path| fs::read(file).unwrap().windows(32).filter(|key| key[..8] != [0; 8]).any(is_key);
    let file = cluster.scratch().join("backup");
    let save = ["snapshot", "save", file.to_str().unwrap(), &root[0], &root[1], &root[2], &root[3]];
    cluster.kvctl(&save).await.succeeds();
    let dir = &cluster.nodes[0].dir;
    assert!(has_key(&dir.join("log/0000000000000001.seg")) && !has_key(&file));
    for dir in [dir.clone(), dir.join("snap")] {
        assert_eq!(std::os::unix::fs::MetadataExt::mode(&dir.metadata().unwrap()) & 0o777, 0o700);
    }
}

#[tokio::test]
async fn a_role_gets_and_loses_every_key_with_all() {
    let cluster = Cluster::start(1);
    let run = async |line: &str| cluster.kvctl(&line.split(' ').collect::<Vec<_>>()).await.succeeds().out;
    run("role add app").await;
    run("role allow app read --all").await;
    assert!(run("role list").await.contains("--all"));
    run("role forbid app --all").await;
    assert!(run("role list").await.contains("nothing"));
}
