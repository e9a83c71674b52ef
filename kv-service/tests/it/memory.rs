//! Tests the limits of a node's memory. `xtask/clients/memory_bench.py` measures the memory itself.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;

use kv_client::Client;

use crate::cluster::{Cluster, eventually, kvd};

const MIB: u64 = 1 << 20;

/// Returns the settings and the warnings of `kvd config` with a limit of 512 MiB.
fn settings(arguments: &[&str]) -> (String, String) {
    let output = kvd().args(arguments).env("KV_MEMORY_LIMIT", "512MiB").output().expect("kvd starts");
    assert!(output.status.success(), "{output:?}");
    (String::from_utf8_lossy(&output.stdout).into(), String::from_utf8_lossy(&output.stderr).into())
}

fn metrics(address: &str) -> String {
    let (mut stream, mut text) = (TcpStream::connect(address).expect("the node runs"), String::new());
    write!(stream, "GET /metrics HTTP/1.0\r\n\r\n")
        .and_then(|()| stream.read_to_string(&mut text))
        .expect("it answers");
    text
}

async fn write(client: &Client, keys: std::ops::Range<u64>, byte: u8) {
    for key in keys {
        client.put(key.to_string().as_bytes(), &vec![byte; 512 << 10]).await.expect("the store has room");
    }
}

#[test]
fn a_limit_lowers_the_defaults_and_warns_of_a_quota_that_does_not_fit() {
    let (text, warnings) = settings(&["config"]);
    assert!(text.contains(&format!("# quota = {} ", 180 * MIB)), "{text}");
    assert!(
        text.contains(&format!("# request-memory = {} ", 32 * MIB)) && warnings.is_empty(),
        "{text}{warnings}"
    );
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("kvd.toml");
    std::fs::write(&file, "quota = \"8GiB\"\nrequest-memory = \"256MiB\"").unwrap();
    for given in [&["--quota=8GiB", "--request-memory=256MiB"], &["--config", file.to_str().unwrap()]] {
        let (text, warnings) = settings(&[&["config"], &given[..]].concat());
        assert!(
            !text.contains("lowered") && warnings.contains("needs 13555 MiB of memory"),
            "{text}{warnings}"
        );
    }
}

#[tokio::test]
async fn a_lowered_quota_refuses_writes_but_a_larger_store_that_fits_keeps_accepting_them() {
    let mut cluster = Cluster::start_with(1, &["--memory-limit=220MiB"]);
    let quota = cluster.led().await.store.quota;
    assert!((16 * MIB..40 * MIB).contains(&quota), "{quota}");
    let (client, mut keys) = (cluster.client(), 0_u64);
    while client.put(keys.to_string().as_bytes(), &vec![0; 512 << 10]).await.is_ok() {
        keys += 1;
        assert!(keys * MIB / 2 < quota + 16 * MIB, "the store grows beyond its quota");
    }
    assert!(cluster.led().await.store.lacks_room);
    client.delete(b"0").await.unwrap();

    cluster.nodes[0].flags.retain(|flag| !flag.starts_with("--memory-limit"));
    cluster.nodes[0].restart_with(&["--memory-limit=640MiB"]);
    write(&cluster.client(), 0..380, 1).await;
    cluster.nodes[0].flags.retain(|flag| !flag.starts_with("--memory-limit"));
    cluster.nodes[0].restart_with(&["--memory-limit=400MiB"]);
    assert_eq!(cluster.nodes[0].serves().await.shared_settings["memory-limit"], format!("{} B", 400 * MIB));
    eventually("a higher quota", async || (cluster.led().await.store.quota > 190 * MIB).then_some(())).await;
    let client = cluster.client();
    eventually("a write", async || client.put(b"new", b"value").await.ok()).await;
}

#[tokio::test]
async fn a_slow_backup_moves_to_the_disk_and_stays_intact() {
    let cluster = Cluster::start_with(1, &["--quota=64MiB", "--history-size=1MiB"]);
    let (client, node) = (cluster.client(), &cluster.nodes[0]);
    write(&client, 0..60, 1).await;
    let mut download = BufReader::new(TcpStream::connect(&node.client).unwrap());
    write!(download.get_mut(), "GET /snapshot HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
        .unwrap();
    let head: Vec<_> =
        download.by_ref().lines().map(Result::unwrap).take_while(|line| !line.is_empty()).collect();
    assert!(head[0].contains("200"), "{head:?}");
    write(&client, 0..60, 2).await;
    node.says("its rest waits on the disk").await;
    eventually("the end of the copy", async || {
        metrics(&node.client).contains("\nkv_store_copies_bytes 0.0\n").then_some(())
    })
    .await;

    let (folder, mut bytes) = (tempfile::tempdir().unwrap(), Vec::new());
    download.read_to_end(&mut bytes).unwrap();
    std::fs::write(folder.path().join("backup"), bytes).unwrap();
    let backup = kv_service::backup::Backup::read(&folder.path().join("backup")).unwrap();
    assert_eq!(backup.store().keys().filter(|pair| pair.value[0] == 1).count(), 60);
    assert!(backup.to_string().contains("memory     31 MiB of the quota"), "{backup}");
}

#[tokio::test]
async fn restarts_do_not_raise_the_quota_of_a_full_store() {
    let mut cluster = Cluster::start_with(1, &["--memory-limit=256MiB"]);
    cluster.led().await;
    let (client, mut keys) = (cluster.client(), 0_u64);
    while client.put(keys.to_string().as_bytes(), &vec![0; 512 << 10]).await.is_ok() {
        keys += 1;
    }
    let applied = async |cluster: &Cluster| {
        cluster.client().get(b"0").await.unwrap();
        // The node measures its store, and changes the alarm, ten times per second.
        tokio::time::sleep(std::time::Duration::from_millis(500)).await;
        cluster.nodes[0].serves().await.store
    };
    let before = applied(&cluster).await;
    for _ in 0..5 {
        cluster.nodes[0].restart_with(&[]);
        let store = applied(&cluster).await;
        assert!(store.lacks_room && store.quota <= before.quota_used, "{store:?}");
    }
}
