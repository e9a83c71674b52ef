//! Tests that commands which etcd users type out of habit either work or print a useful hint.

use std::fs;
use std::time::Duration;

use crate::cluster::{Cluster, kvctl, kvd};
use crate::operator::CommandOutput;

#[test]
fn an_option_or_command_of_etcd_is_translated_and_not_guessed() {
    for (mut command, line, hint, guess) in [
        (kvd(), "run --data-dir x", "kvd run flag is --dir", "wal-dir"),
        (kvd(), "--data-dir=x", "kvd run flag is --dir", "wal-dir"),
        (kvd(), "run --quota-backend-bytes 1", "use it with the kvd etcd command", "similar"),
        (kvctl(), "get a --cacert x", "use --tls-ca", "--tls-cert"),
        (kvctl(), "endpoint health", "kvctl status or kvctl health", "undo"),
        (kvctl(), "lease keep-alive 1", "lease renew --keep", "similar"),
    ] {
        let output = CommandOutput::new(command.args(line.split(' ')).output().unwrap(), Duration::ZERO);
        assert!(!output.err.contains(guess), "{output:?}");
        output.fails(2, &[hint]);
    }
}

#[tokio::test]
async fn the_json_of_etcdctl_is_decoded_only_on_request() {
    let cluster = Cluster::start(1);
    cluster.leader().await;
    let client = cluster.client();
    let file = cluster.scratch().join("input.json");
    let path = file.to_str().unwrap();
    let response = r#"{"header":{"revision":3},"kvs":[{"key":"YS9i","version":1,"value":"/wA="},{"key":"Yw=="}],"count":2}"#;
    fs::write(&file, format!("{response}\n{{\"header\":{{}}}}\n")).unwrap();
    cluster.kvctl(&["import", path]).await.fails(1, &["--format etcdctl"]);
    cluster.kvctl(&["import", path, "--format", "etcdctl"]).await.succeeds();
    assert_eq!(client.get("a/b").await.unwrap().value.unwrap().bytes, b"\xff\0"[..]);
    assert!(client.get("c").await.unwrap().value.unwrap().bytes.is_empty());
    fs::write(&file, "").unwrap();
    cluster
        .kvctl(&["import", path, "--format", "etcdctl"])
        .await
        .fails(1, &["cannot parse the input as the output of etcdctl"]);
    fs::write(&file, &response[..70]).unwrap();
    cluster
        .kvctl(&["import", path, "--format", "etcdctl"])
        .await
        .fails(1, &["cannot parse the input as the output of etcdctl"]);
}

#[tokio::test]
async fn import_accepts_any_encoding_and_a_keys_only_dump_erases_no_value() {
    let cluster = Cluster::start(1);
    cluster.leader().await;
    let client = cluster.client();
    let file = cluster.scratch().join("input.json");
    let import = async |bytes: Vec<u8>| {
        fs::write(&file, bytes).unwrap();
        cluster.kvctl(&["import", file.to_str().unwrap(), "--format", "etcdctl"]).await
    };
    let value = async |key: &str| client.get(key).await.unwrap().value.unwrap().bytes;
    let response = r#"{"header":{},"kvs":[{"key":"YQ=="},{"key":"Yg==","value":"MQ=="}]}"#;
    let text = format!("\u{feff}{response}\r\n").repeat(2);
    let utf16 = |bytes: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(bytes).collect();
    for bytes in [utf16(u16::to_le_bytes), utf16(u16::to_be_bytes), text.as_bytes().to_vec()] {
        client.put("a", "old").await.unwrap();
        assert!(import(bytes).await.succeeds().out.contains("imported 4 keys"));
        assert_eq!(value("a").await, "");
    }
    let output = import(br#"{"header":{},"kvs":[{"key":"Yg=="},{"key":"Yw=="}]}"#.to_vec()).await;
    output.fails(1, &["nothing was imported", "--keys-only"]);
    assert_eq!(value("b").await, "1");
    assert_eq!(client.get("c").await.unwrap().value, None);
}

#[tokio::test]
async fn a_value_above_the_limit_of_the_cluster_is_refused_before_the_first_write() {
    let cluster = Cluster::start(1);
    cluster.leader().await;
    let file = cluster.scratch().join("input.json");
    let long = "x".repeat(2 << 20);
    fs::write(&file, format!(r#"{{"key":"a","value":"1"}}{{"key":"b","value":"{long}"}}"#)).unwrap();
    let output = cluster.kvctl(&["import", file.to_str().unwrap()]).await;
    assert!(!output.err.contains("run it again"), "{output:?}");
    output.fails(1, &["nothing was imported: line 1", "--max-request-bytes"]);
    assert_eq!(cluster.client().count("").await.unwrap().value, 0);
}
