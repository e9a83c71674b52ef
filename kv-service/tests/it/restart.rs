//! Tests that a start reads only what it needs, and that the node answers probes meanwhile.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Command;

use crate::cluster::{Cluster, Node, eventually};
use crate::lost_files::{flip_bit, snapshots, stopped_with_snapshots};
use crate::testkit::{node, programs};

const VALUE: &[u8] = &[b'v'; 16 << 10];

#[tokio::test]
async fn a_node_that_skipped_segments_can_still_fall_back_on_its_older_snapshot() {
    let flags = [
        "--snapshot-bytes",
        "1MiB",
        "--snapshot-every",
        "16",
        "--log-retain",
        "1",
        "--log-segment",
        "128KiB",
    ];
    let mut cluster = Cluster::start_with(1, &flags);
    let client = cluster.client();
    let node = &mut cluster.nodes[0];
    node.wait_for_status().await;
    let mut count = 0;
    while snapshots(node).len() < 2 {
        client.put(format!("key-{count}").as_bytes(), VALUE).await.unwrap();
        count += 1;
    }
    assert!(node.terminate().await.success());

    node.start();
    node.wait_for_log("older segments skipped").await;
    client.put(b"later", b"value").await.unwrap();
    node.kill();

    let name = flip_bit(snapshots(node).last().unwrap(), 1000);
    node.start();
    node.wait_for_value("later", b"value").await;
    for number in 0..count {
        node.wait_for_value(&format!("key-{number}"), VALUE).await;
    }
    node.wait_for_log(&name).await;
}

fn send(node: &Node, request: &str) -> Option<TcpStream> {
    let mut stream = TcpStream::connect(&node.client).ok()?;
    stream.write_all(request.as_bytes()).ok()?;
    Some(stream)
}

fn response(mut stream: TcpStream) -> String {
    let mut text = String::new();
    stream.read_to_string(&mut text).expect("the node responds and closes the connection");
    text
}

/// Every read of the snapshot takes long, so the start outlasts both probes.
#[tokio::test]
#[ignore = "needs strace"]
async fn a_slow_start_reads_the_snapshot_once_answers_probes_and_lets_clients_wait() {
    let strace = programs::require("strace");
    let mut cluster = stopped_with_snapshots().await;
    let node = &mut cluster.nodes[0];
    let snapshot = snapshots(node).pop().unwrap();
    let length = fs::metadata(&snapshot).unwrap().len();
    // The preamble and the trailer each have a read of their own.
    let reads = length.div_ceil(1 << 20) + 2;
    let trace = node.dir.with_extension("trace");
    let mut slow = Command::new(strace);
    slow.args([
        "-D",
        "-f",
        "-e",
        "trace=pread64",
        "-e",
        &format!("inject=pread64:delay_exit={}ms", 5000 / reads),
    ]);
    slow.arg("-P").arg(&snapshot).arg("-o").arg(&trace);
    let mut command = node::wrap(slow, &node.command());
    node.spawn(&mut command).unwrap();

    let get = |path| format!("GET {path} HTTP/1.0\r\n\r\n");
    let livez = eventually("the port to be bound", async || send(node, &get("/livez"))).await;
    let range =
        send(node, "POST /v3/kv/range HTTP/1.0\r\nContent-Length: 14\r\n\r\n{\"key\":\"YQ==\"}").unwrap();
    assert!(response(livez).contains(" 200 "));
    assert!(response(send(node, &get("/readyz")).unwrap()).contains("has not started yet"));
    assert!(response(range).contains("\"revision\""));
    assert!(node.terminate().await.success());
    let results = |line: &str| line.rsplit_once(" = ")?.1.split(' ').next()?.parse::<u64>().ok();
    let read: u64 = fs::read_to_string(trace).unwrap().lines().filter_map(results).sum();
    assert!((length..length + 4096).contains(&read), "{read} bytes read of {length}");
}
