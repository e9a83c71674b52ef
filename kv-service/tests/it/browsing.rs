//! Tests `kvctl ls` and `kvctl history`, and authorization on the HTTP routes behind them.

pub(crate) mod pasting;

use std::process::Stdio;

use kv_client::TcpConnector;
use kv_client::command::{Operation, Transaction};
use rustix::process::Signal;
use tokio::io::AsyncReadExt;

use crate::cluster::{Cluster, WAIT_TIMEOUT, eventually, free_addresses, kvctl};
use crate::http::exchange;
use crate::terminal::on_terminal;
use crate::users;

async fn output(cluster: &Cluster, line: &str) -> String {
    cluster.kvctl(&line.split(' ').collect::<Vec<_>>()).await.succeeds().out
}

async fn get(address: &str, path: &str, headers: &str) -> String {
    let request = format!("GET {path} HTTP/1.1\r\nconnection: close\r\n{headers}\r\n\r\n");
    exchange(&TcpConnector, address, request.as_bytes(), WAIT_TIMEOUT).await
}

#[tokio::test]
async fn ls_lists_one_level_in_pages() {
    let cluster = Cluster::start(1);
    cluster.leader().await;
    let client = cluster.client();
    let keys: Vec<_> = (0..600).map(|number| format!("flat/{number:03}")).collect();
    let puts = keys.iter().map(|key| Operation::put(key.as_bytes(), b"")).collect();
    client.transaction(Transaction { then: puts, ..Transaction::default() }).await.unwrap();
    for key in ["a", "a/", "a/b", "a/b/c", "a/b/d", "a//e", "a0", "/root"] {
        client.put(key, "value").await.unwrap();
    }
    assert_eq!(output(&cluster, "ls").await, "/\na\na/\na0\nflat/\n");
    assert_eq!(output(&cluster, "ls a/").await, "a/\na//\na/b\na/b/\n");
    assert_eq!(output(&cluster, "ls flat/").await, keys.join("\n") + "\n");
    assert_eq!(output(&cluster, "ls flat/5 --from flat/598 --limit 1").await, "flat/598\n");
    let listed = "{\"key\":\"a/b\",\"type\":\"key\",\"mod_revision\":5,\"bytes\":5}\n\
                  {\"key\":\"a/b/\",\"type\":\"directory\",\"keys\":2}\n";
    assert_eq!(output(&cluster, "ls a/b -w json").await, listed);
}

#[tokio::test]
async fn the_history_of_a_key_crosses_deletions_and_ends_with_its_oldest_version() {
    let cluster = Cluster::start(1);
    cluster.leader().await;
    for line in ["put a/k 1", "put a/k 2", "put a/other 1", "del --prefix a/", "put a/k 3", "put b 1"] {
        output(&cluster, line).await;
    }
    let versions = "6\tput\t1\ta/k\n5\tdelete\t1\ta/k\n3\tput\t1\ta/k\n";
    assert_eq!(output(&cluster, "history a/k").await, format!("{versions}2\tput\t1\ta/k\n"));
    assert_eq!(output(&cluster, "history a/k --before 5 --limit 1").await, "3\tput\t1\ta/k\n");
    assert_eq!(output(&cluster, "history a --prefix --limit 2").await, "6\tput\t1\ta/k\n5\tdelete\t2\ta/\n");
    output(&cluster, "compact 4").await;
    assert_eq!(output(&cluster, "history a/k").await, versions);
    let oldest = output(&cluster, "history a/k --before 5 -o json").await;
    assert!(oldest.contains(r#""revision":3"#) && oldest.contains(r#""undo":null"#), "{oldest}");
}

#[tokio::test]
async fn a_restricted_user_gets_no_trace_of_other_keys() {
    let cluster = Cluster::start(1);
    cluster.leader().await;
    for line in [
        "put app/a 1",
        "put secret 1",
        "put shared 1",
        "put shared/secret 1",
        "del --prefix s",
        "put shared 2",
    ] {
        output(&cluster, line).await;
    }
    users::enable_auth(&cluster).await;
    let ann = users::login_args(&cluster, "ann").join(" ");
    assert_eq!(output(&cluster, &format!("ls {ann}")).await, "app/\nshared\n");
    let changes = "7\tput\t1\tshared\n6\tdelete\t1\tshared\n4\tput\t1\tshared\n";
    assert_eq!(output(&cluster, &format!("history --prefix s {ann}")).await, changes);
    cluster.kvctl(&format!("history secret {ann}").split(' ').collect::<Vec<_>>()).await.fails(7, &[]);
    cluster.kvctl(&["ls"]).await.fails(7, &[]);

    let root = users::login_args(&cluster, "root").join(" ");
    output(&cluster, &format!("del --all {root}")).await;
    let deleted = output(&cluster, &format!("history --prefix  --limit 1 -o json {ann}")).await;
    assert!(deleted.contains(r#""count":2"#) && deleted.contains(r#""undo":null"#), "{deleted}");
}

#[tokio::test]
async fn a_foreign_host_name_gets_no_keys_but_metrics_and_probes() {
    let metrics = free_addresses(1).remove(0);
    let mut cluster = Cluster::start_with(1, &["--listen-metrics", &format!("http://{metrics}")]);
    cluster.leader().await;
    let address = cluster.nodes[0].client.clone();
    let browser = "user-agent: Mozilla/5.0";
    for (path, headers, status) in [
        ("/ui/keys/level", "host: [::1]:7101".to_owned(), 200),
        ("/ui/keys/changes", "host: localhost".to_owned(), 200),
        ("/ui/keys/level", "host: rebound.example".to_owned(), 421),
        ("/ui/keys/value?key=a", "host: 127.0.0.1.rebound.example".to_owned(), 421),
        ("/ui/keys/level?limit=x", "host: localhost".to_owned(), 400),
        ("/snapshot", format!("host: rebound.example\r\n{browser}"), 421),
        ("/snapshot", "host: rebound.example\r\naccept-language: en".to_owned(), 421),
        ("/snapshot", format!("host: 10.0.0.1\r\n{browser}"), 200),
        ("/snapshot", "host: any.example\r\nuser-agent: curl/8".to_owned(), 421),
        ("/snapshot", "host: any.example\r\nsec-kvd-tool: kvctl".to_owned(), 200),
        ("/top", "host: any.example".to_owned(), 421),
        ("/top", "host: localhost".to_owned(), 200),
        ("/metrics", "host: any.example".to_owned(), 200),
        ("/readyz", "host: any.example".to_owned(), 200),
        ("/ui", format!("host: any.example\r\n{browser}"), 200),
        ("/", "host: localhost\r\naccept: text/html".to_owned(), 302),
        ("/", "host: localhost".to_owned(), 404),
    ] {
        let response = get(&address, path, &headers).await;
        assert!(response.starts_with(&format!("HTTP/1.1 {status}")), "{path} {headers}: {response}");
    }
    assert!(get(&metrics, "/ui/keys/level", "host: localhost").await.starts_with("HTTP/1.1 404"));
    pasting::bash(&cluster, &format!("kvctl -e {metrics} --timeout 20s ls")).fails(7, &["only metrics"]);
    cluster.nodes[0].wait_for_log(&format!("http://{address}/ui")).await;

    cluster.nodes[0].restart_with(&["--allowed-hosts", "kv.example"]);
    cluster.leader().await;
    assert!(get(&address, "/ui/keys/level", "host: kv.example").await.starts_with("HTTP/1.1 200"));
    output(&cluster, "ls").await;
}

#[tokio::test]
async fn a_list_continues_on_another_node() {
    let mut cluster = Cluster::start(3);
    cluster.leader().await;
    let names: Vec<_> = (0..1000).map(|number| format!("{number:04}{}", "k".repeat(1000))).collect();
    let puts = names.iter().map(|name| Operation::put(name.as_bytes(), b"")).collect();
    cluster.client().transaction(Transaction { then: puts, ..Transaction::default() }).await.unwrap();
    let (first, second) = (cluster.follower().await, cluster.leader().await);
    let endpoints = format!("{},{}", cluster.nodes[first].client, cluster.nodes[second].client);
    // With the second node stopped, the first serves the first page. Nobody drains the pipe, so `ls` blocks a few pages
    // later.
    cluster.nodes[second].signal(Signal::STOP);
    let mut command = tokio::process::Command::from(kvctl());
    command.args(["ls", "-e", &endpoints, "--timeout", "20s"]).stdout(Stdio::piped());
    let mut list = command.spawn().unwrap();
    let mut out = list.stdout.take().unwrap();
    let mut listed = vec![out.read_u8().await.unwrap()];
    cluster.nodes[second].signal(Signal::CONT);
    cluster.nodes[first].kill();
    out.read_to_end(&mut listed).await.unwrap();
    assert!(list.wait().await.unwrap().success() && listed == (names.join("\n") + "\n").as_bytes());
}

#[tokio::test]
async fn without_the_json_gateway_only_kvctl_browses() {
    let cluster = Cluster::start_with(1, &["--no-json-gateway"]);
    cluster.leader().await;
    output(&cluster, "put key value").await;
    assert!(
        get(&cluster.nodes[0].client, "/ui/keys/level", "host: localhost").await.starts_with("HTTP/1.1 404")
    );
    assert_eq!(output(&cluster, "ls").await, "key\n");
}

#[tokio::test]
async fn a_key_with_a_ttl_expires() {
    let cluster = Cluster::start(1);
    cluster.leader().await;
    output(&cluster, "put kept value --ttl 10m --if-absent").await;
    cluster.kvctl(&["put", "kept", "other", "--ttl", "10m", "--if-absent"]).await.fails(4, &[]);
    cluster.kvctl(&["put", "", "invalid", "--ttl", "10m"]).await.fails(1, &[]);
    output(&cluster, "put brief value --ttl 2").await;
    eventually("the expiry", async || (output(&cluster, "ls").await == "kept\n").then_some(())).await;
    assert_eq!(output(&cluster, "lease list -o json").await.lines().count(), 1);
}

#[tokio::test]
#[ignore = "needs script"]
async fn a_terminal_gets_narrow_tables_and_the_command_that_undoes_a_delete() {
    let cluster = Cluster::start(1);
    cluster.leader().await;
    for name in ["k", "l"] {
        cluster.client().put(format!("a/{}", name.repeat(100)), "v".repeat(100)).await.unwrap();
    }
    for line in ["ls a/", "history a/ --prefix", "get a/ --prefix", "status", "member list", "top"] {
        let screen = on_terminal(&cluster, &format!(r#""$KVCTL" {line} 2> /dev/null"#));
        let mut tables = screen.lines().filter(|line| line.contains("  "));
        assert!(tables.clone().count() > 1 && tables.all(|line| line.chars().count() <= 80), "{screen}");
    }
    let screen = on_terminal(&cluster, r#""$KVCTL" del --prefix a/"#);
    let undo = format!("kvctl --endpoints {} undo a/ --prefix --rev 3 --as-of 4", cluster.nodes[0].client);
    assert_eq!(screen, format!("2\r\nto undo it: {undo}\r\n"));
    pasting::bash(&cluster, &format!("{undo} --yes")).succeeds();
    assert_eq!(output(&cluster, "ls a/").await.lines().count(), 2);
    output(&cluster, "put a/k v").await;
    assert_eq!(cluster.kvctl(&["del", "--prefix", "a/"]).await.succeeds().err, "");
}
