//! Tests `kvctl top`, its panel in `/ui`, and the log of slow requests.

use std::io;
use std::time::Duration;

use async_trait::async_trait;
use base64::prelude::{BASE64_STANDARD, Engine};
use futures_util::future::join_all;
use kv_client::command::{Operation, Transaction};
use kv_client::etcd::etcdserverpb::watch_request::RequestUnion;
use kv_client::etcd::etcdserverpb::{PutResponse, WatchCreateRequest, WatchRequest, WatchResponse};
use kv_client::grpc::Grpc;
use kv_client::{BoxStream, Client, Connector, Options};
use rustix::process::Signal;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy_bidirectional};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::time::{sleep, timeout};

use crate::browser::Browser;
use crate::cluster::{Cluster, Node, WAIT_TIMEOUT, client, eventually, kvctl};
use crate::http::{exchange, request};
use crate::operator::CommandOutput;
use crate::testkit::requests::put;
use crate::users;

/// Connects from the loopback address `127.0.1.x`, so that the node sees a separate machine.
struct Machine(u8);

#[async_trait]
impl Connector for Machine {
    async fn connect(&self, address: &str) -> io::Result<BoxStream> {
        let socket = TcpSocket::new_v4()?;
        socket.bind(([127, 0, 1, self.0], 0).into())?;
        let stream = socket.connect(address.parse().map_err(io::Error::other)?).await?;
        stream.set_nodelay(true)?;
        Ok(Box::new(stream))
    }
}

/// With `endpoints_only`, a follower forwards this client's writes. Otherwise it redirects the client to the leader.
/// The client never resends a write to a slow node, because the node would count each attempt.
fn native_client(machine: u8, address: &str, endpoints_only: bool) -> Client {
    let options =
        Options { deadline: WAIT_TIMEOUT, endpoints_only, exactly_once: false, ..Options::default() };
    Client::with_connector([address], options, Machine(machine)).expect("there is an endpoint")
}

async fn top(cluster: &Cluster, flags: &[&str]) -> Value {
    let output = cluster.kvctl(&[&["top", "-o", "json"], flags].concat()).await.succeeds();
    serde_json::from_str(&output.out).expect("kvctl prints JSON")
}

#[track_caller]
fn row<'a>(table: &'a Value, field: &str, value: &str) -> &'a Value {
    let found = table.as_array().and_then(|rows| rows.iter().find(|row| row[field] == value));
    found.unwrap_or_else(|| panic!("no row has the {field} {value}: {table}"))
}

/// Writes 30 keys with each protocol and through each node. The JSON client reconnects for each call.
async fn make_noise(cluster: &Cluster, machine: u8) {
    let nodes = cluster.nodes.iter().enumerate().map(|(at, node)| async move {
        let key = |protocol: &str, number: usize| format!("/registry/events/noisy/{protocol}-{at}-{number}");
        let grpc = Grpc::connect(&Machine(machine), &node.client).await.expect("the node runs");
        let (forwarded, redirected) =
            (native_client(machine, &node.client, true), native_client(machine, &node.client, false));
        let (grpc, forwarded, redirected) = (&grpc, &forwarded, &redirected);
        join_all((0..30).map(|number| async move {
            let message = put(key("grpc", number), "value");
            grpc.call::<_, PutResponse>("etcdserverpb.KV/Put", &message).await.expect("a put");
            forwarded.put(key("forwarded", number), "value").await.expect("a put");
            redirected.put(key("redirected", number), "value").await.expect("a put");
            let body = json!({ "key": BASE64_STANDARD.encode(key("json", number)) }).to_string();
            let call = request("POST", "/v3/kv/put", b"", body.as_bytes());
            let response = exchange(&Machine(machine), &node.client, &call, WAIT_TIMEOUT).await;
            assert!(response.starts_with("HTTP/1.1 200"), "{response}");
        }))
        .await;
    });
    join_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_noisy_client_and_its_prefix_are_named_among_100_quiet_ones() {
    let mut cluster = Cluster::start_with(3, &["--election-timeout", "2s"]);
    let leader = cluster.leader().await;
    let follower = cluster.nodes[(leader + 1) % 3].client.clone();
    let nodes = &cluster.nodes;
    join_all((1..=100).map(|machine| async move {
        let quiet = native_client(machine, &nodes[usize::from(machine) % 3].client, true);
        quiet.put(format!("/registry/pods/team-{machine}/web"), "value").await.unwrap();
    }))
    .await;
    native_client(201, &follower, true).put("video17", vec![0; 500_000]).await.unwrap();
    let mut watches =
        Grpc::connect(&Machine(202), &follower).await.unwrap().open("etcdserverpb.Watch/Watch").unwrap();
    for _ in 0..7 {
        let create = WatchCreateRequest { key: "a".into(), ..Default::default() };
        watches.send(&WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) });
        assert!(watches.next().await.unwrap().is_some_and(|response: WatchResponse| response.created));
    }
    make_noise(&cluster, 200).await;
    cluster.settle().await;

    let (report, prefix) = (top(&cluster, &[]).await, "/registry/events/noisy/");
    let noisy = &report["clients"][0];
    assert_eq!((&noisy["address"], &noisy["prefix"]), (&json!("127.0.1.200"), &json!(prefix)), "{report}");
    assert_eq!((&noisy["writes"]["count"], &noisy["nodes"]), (&json!(360), &json!(["n1", "n2", "n3"])));
    assert_eq!(row(&report["prefixes"], "prefix", prefix)["writes"]["count"], 360);
    assert_eq!(row(&report["store"]["prefixes"], "prefix", prefix)["keys"], 360);
    assert_eq!(row(&report["store"]["prefixes"], "prefix", "/registry/pods/")["keys"], 100);
    assert_eq!(report["store"]["prefixes"][0]["prefix"], "video");
    assert_eq!(row(&report["clients"], "address", "127.0.1.202")["watches"], 7);
    assert_eq!(top(&cluster, &["--sort", "bytes"]).await["clients"][0]["address"], "127.0.1.201");

    cluster.nodes[(leader + 2) % 3].kill();
    let output = cluster.kvctl(&["top"]).await.succeeds();
    println!("{}", output.out);
    let first = output.out.lines().skip_while(|line| !line.starts_with("CLIENT")).nth(1).unwrap();
    assert!(first.starts_with("127.0.1.200 ") && first.ends_with(prefix), "{output:?}");
    assert!(
        output.err.contains(&format!("{} is not responding", cluster.nodes[(leader + 2) % 3].name)),
        "{output:?}"
    );
}

#[tokio::test]
#[ignore = "needs chromium"]
async fn keys_stay_text_in_the_terminal_and_on_the_page() {
    let cluster = Cluster::start(1);
    cluster.leader().await;
    let (prefix, escaped) =
        (b"<img src=x>\x1b[m\n\xff\\\xe2\x80\xae/", r"<img src=x>\u{1b}[m\n\xff\\\u{202e}/");
    let writer = native_client(9, &cluster.nodes[0].client, true);
    // The scan of the store needs two batches for these keys.
    let keys: Vec<_> = (0..21_000).map(|number| [prefix, number.to_string().as_bytes()].concat()).collect();
    for keys in keys.chunks(3000) {
        let then = keys.iter().map(|key| Operation::put(key, b"")).collect();
        writer.wide_transaction(Transaction { then, ..Transaction::default() }).await.unwrap();
    }
    let report = top(&cluster, &[]).await;
    assert_eq!(row(&report["prefixes"], "prefix", escaped)["writes"]["count"], 21_000);
    let stored = row(&report["store"]["prefixes"], "prefix", escaped);
    assert_eq!(
        (&stored["keys"], &stored["prefix_base64"]),
        (&json!(21_000), &json!(BASE64_STANDARD.encode(prefix)))
    );
    let table = cluster.kvctl(&["top"]).await.succeeds().out;
    assert!(table.matches(escaped).count() >= 4 && !table.contains(['\x1b', '\u{202e}']), "{table}");

    let Some(mut page) = Browser::open(&cluster, 0).await else { return };
    let write = async {
        loop {
            writer.put(&keys[0], "").await.unwrap();
            sleep(Duration::from_millis(100)).await;
        }
    };
    let texts = [escaped, "21,000", "127.0.1.9", "Rates over the last"];
    tokio::select! {
        () = page.wait_for_text(&texts) => {}
        () = write => {}
    }
    assert_eq!(page.evaluate("document.querySelectorAll('#top img').length").await, 0);
    let sort = "const table = document.querySelector('#top table.wide');
        [...table.querySelectorAll('button')].find((button) => button.textContent === 'Writes').click();
        table.querySelector('[aria-sort]').textContent + ' ' + table.querySelector('td').textContent";
    assert_eq!(page.evaluate(sort).await, "Writes 127.0.1.9");
}

#[tokio::test]
async fn with_auth_enabled_only_root_sees_the_counts() {
    let cluster = Cluster::start_with(1, &["--bcrypt-cost", "4"]);
    cluster.leader().await;
    let (root, ann) = (users::enable_auth(&cluster).await, users::login_args(&cluster, "ann"));
    let (root, ann) = (root.each_ref().map(String::as_str), ann.each_ref().map(String::as_str));
    let client = users::client(&cluster, Some("ann"));
    client.put("app/1", "x").await.unwrap();
    let _waiting = tokio::spawn(async move { client.watch("app/2").next().await });

    cluster.kvctl(&["top"]).await.fails(7, &["requires authentication"]);
    cluster.kvctl(&[&["top"], &ann[..]].concat()).await.fails(7, &[]);
    eventually("the watch of ann", async || {
        let report = top(&cluster, &root).await;
        let ann = row(&report["clients"], "user", "ann");
        assert_eq!(ann["prefix"], "app/");
        (ann["watches"] == 1).then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_refusal_without_a_body_is_reported_by_its_status() {
    let cluster = Cluster::start(1);
    cluster.leader().await;
    let (proxy, node) = (TcpListener::bind("127.0.0.1:0").await.unwrap(), cluster.nodes[0].client.clone());
    let address = proxy.local_addr().unwrap().to_string();
    // This proxy serves the native protocol but not `/top`.
    let _serving = tokio::spawn(async move {
        while let Ok((mut stream, _)) = proxy.accept().await {
            let (mut node, mut start) = (TcpStream::connect(&node).await.unwrap(), [0; 1024]);
            tokio::spawn(async move {
                let length = stream.read(&mut start).await?;
                if start.starts_with(b"GET /top") {
                    return stream.write_all(b"HTTP/1.1 404 Not Found\r\ncontent-length: 0\r\n\r\n").await;
                }
                node.write_all(&start[..length]).await?;
                copy_bidirectional(&mut stream, &mut node).await.map(drop)
            });
        }
    });
    let output = tokio::process::Command::from(kvctl()).args(["-e", &address, "top"]).output().await.unwrap();
    CommandOutput::new(output, Duration::ZERO).fails(1, &[&address, "usage report", "404 Not Found"]);
}

#[tokio::test]
#[ignore = "timed: must run alone"]
async fn timed_slow_requests_get_a_limited_number_of_lines_without_values() {
    let cluster = Cluster::start_with(2, &["--slow-request", "300ms", "--election-timeout", "2s"]);
    let at = cluster.leader().await;
    let (leader, follower) = (&cluster.nodes[at], &cluster.nodes[1 - at]);
    let (direct, grpc) =
        (client([&*leader.client]), Grpc::connect(&Machine(7), &follower.client).await.unwrap());
    direct.put("first", "").await.unwrap();
    let mut watch = direct.watch("watched").start().await.unwrap();
    assert!(timeout(Duration::from_millis(400), watch.next()).await.is_err());
    direct.put("watched", "").await.unwrap();
    watch.next().await.unwrap();
    let slow_lines = |log: String, text: &str| -> Vec<String> {
        log.lines()
            .filter(|line| line.contains("slow request") && line.contains(text))
            .map(str::to_owned)
            .collect()
    };
    assert_eq!(
        slow_lines(leader.log(), "kind=\"write\"").len(),
        slow_lines(leader.log(), "").len(),
        "{}",
        leader.log()
    );

    let pause = async |node: &Node| {
        node.signal(Signal::STOP);
        sleep(Duration::from_millis(600)).await;
        node.signal(Signal::CONT);
    };
    let message = put(&b"jobs/\n\x1b\xff"[..], "secret value");
    let ((), response) =
        tokio::join!(biased; pause(leader), grpc.call::<_, PutResponse>("etcdserverpb.KV/Put", &message));
    response.unwrap();
    follower.wait_for_log("jobs/").await;
    let [line] = &slow_lines(follower.log(), "jobs/")[..] else { panic!("{}", follower.log()) };
    println!("{line}");
    for part in [
        "kind=\"write\"",
        "client=127.0.1.7:",
        r#"range="jobs/\n\u{1b}\xff""#,
        "forward ",
        "outcome=\"done\"",
    ] {
        assert!(line.contains(part), "{part} is missing: {line}");
    }
    assert!(slow_lines(leader.log(), "jobs/").is_empty(), "{}", leader.log());

    let flood = join_all((0..200).map(|number| direct.put(format!("flood/{number}"), "secret value")));
    let ((), responses) = tokio::join!(biased; pause(follower), flood);
    assert!(responses.iter().all(Result::is_ok));
    leader.wait_for_log("flood/").await;
    let logged = slow_lines(leader.log(), "flood/");
    assert!((1..=20).contains(&logged.len()) && logged[0].contains("consensus "), "{logged:?}");
    assert!(!(leader.log() + &follower.log()).contains("secret value"));
}
