//! Restores snapshots with `etcdutl`'s flags, then catches up with the source using `kvctl import --keep-revisions`.
//! `xtask/clients/migration/snapshot_restore_test.py` compares the results with a real etcd.

use std::fs;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use kv_client::command::{KeyRange, Keys, Operation, Put, Transaction};
use kv_client::etcd::etcdserverpb::{
    AuthUserChangePasswordRequest, AuthUserChangePasswordResponse, RangeRequest, RangeResponse,
};
use rustix::process::{Pid, Signal, kill_process};
use tokio::process::{Child, Command};

use super::access::log_in;
use super::client::Grpc;
use super::moving::assert_import_fails;
use crate::cluster::{Cluster, eventually, kvctl, kvd};
use crate::operator::CommandOutput;

const ETCD_SNAPSHOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/etcd-snapshots/3.5.db");

fn restore(cluster: &Cluster, at: usize, file: &Path, flags: &[&str]) -> CommandOutput {
    let members: Vec<_> =
        cluster.nodes.iter().map(|node| format!("{}=http://{}", node.name, node.peer)).collect();
    let (node, mut command) = (&cluster.nodes[at], kvd());
    command.args(["snapshot", "restore"]).arg(file).args(flags).arg("--data-dir").arg(&node.dir);
    command.args(["--name", &node.name, "--client", &node.client, "--initial-cluster", &members.join(",")]);
    command.arg(format!("--initial-advertise-peer-urls=http://{}", node.peer));
    CommandOutput::new(command.output().expect("kvd starts"), Duration::ZERO)
}

fn start_restored(count: usize, file: &Path, restore_flags: &[&str], flags: &[&str]) -> Cluster {
    let mut cluster = Cluster::plan(count, flags);
    for at in 0..count {
        restore(&cluster, at, file, restore_flags).succeeds();
        cluster.nodes[at].start();
    }
    cluster
}

async fn clone_cluster(old: &Cluster, restore_flags: &[&str], flags: &[&str]) -> Cluster {
    let file = old.scratch().join(rand::random::<u64>().to_string());
    old.kvctl(&["snapshot", "save", &file.to_string_lossy()]).await.succeeds();
    let new = start_restored(1, &file, &[restore_flags, &["--keep-revisions"]].concat(), flags);
    new.leader().await;
    new
}

fn import(new: &Cluster, old: &Cluster) -> Child {
    let mut command = Command::from(kvctl());
    command.args([
        "-e",
        &new.nodes[0].client,
        "import",
        "--keep-revisions",
        "--from-etcd",
        &old.nodes[0].client,
    ]);
    command.stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true).spawn().expect("kvctl starts")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_etcd_snapshot_restores_a_cluster_with_its_history_and_passwords() {
    let cluster = start_restored(3, Path::new(ETCD_SNAPSHOT), &[], &[]);
    let mut password = "hers";
    for node in &cluster.nodes {
        // Connect only after startup, because a node closes the connections that it accepted while waiting for its
        // peers.
        node.wait_for_log("node starting").await;
        let grpc = Grpc::connect(&node.client).await;
        let root = eventually("a login", async || log_in(&grpc, "root", "secret").await.ok()).await;
        let read = async |grpc: &Grpc, key: &'static str| {
            let request = RangeRequest { key: key.into(), revision: 3, ..RangeRequest::default() };
            grpc.call::<_, RangeResponse>("etcdserverpb.KV/Range", request).await
        };
        // A linearizable read makes the node apply the last change of the password.
        assert_eq!(read(&root, "b").await.unwrap().header.unwrap().revision, 11);
        let ann = log_in(&grpc, "ann", password).await.unwrap();
        assert_eq!(read(&ann, "a").await.unwrap().kvs[0].value, "3");
        assert!(read(&ann, "b").await.is_err() && read(&grpc, "a").await.is_err());

        let change = async |hash: &str| {
            let (name, hashed_password) = ("ann".to_owned(), BASE64_STANDARD.encode(hash));
            let request = AuthUserChangePasswordRequest { name, hashed_password, password: String::new() };
            root.call::<_, AuthUserChangePasswordResponse>("etcdserverpb.Auth/UserChangePassword", request)
                .await
        };
        assert!(change("no hash").await.is_err());
        change("$2a$05$CCCCCCCCCCCCCCCCCCCCC.E5YPO9kmyuRGyh0XouQYb4YMJKvyOeW").await.unwrap();
        password = "U*U";
    }
}

#[test]
fn a_truncated_snapshot_and_an_etcd_data_directory_are_refused() {
    let (cluster, bytes) = (Cluster::plan(1, &[]), fs::read(ETCD_SNAPSHOT).unwrap());
    let (file, dir) = (cluster.scratch().join("copy"), &cluster.nodes[0].dir);
    fs::write(&file, &bytes[..10_000]).unwrap();
    restore(&cluster, 0, &file, &["--skip-hash-check"]).fails(8, &["truncated after 10000 bytes"]);
    fs::write(&file, &bytes[..bytes.len() - 32]).unwrap();
    restore(&cluster, 0, &file, &[]).fails(8, &["--skip-hash-check"]);
    assert!(!dir.exists());
    fs::create_dir_all(dir.join("member/snap")).unwrap();
    fs::write(dir.join("member/snap/db"), &bytes).unwrap();
    restore(&cluster, 0, Path::new(ETCD_SNAPSHOT), &[]).fails(2, &["contains etcd data"]);
    fs::remove_dir_all(dir.join("member")).unwrap();
    assert_eq!(fs::read_dir(dir).unwrap().count(), 0);
    let result =
        restore(&cluster, 0, &file, &["--skip-hash-check", "--bump-revision=100", "--mark-compacted"]);
    assert!(result.succeeds().out.contains("111 to 111"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "timed: must run alone"]
async fn timed_an_import_keeps_short_leases_and_repeats_deletions_beyond_the_size_of_a_request() {
    let old = Cluster::start(1);
    let source = old.client();
    let short = source.lease(Duration::from_secs(3)).await.unwrap();
    short.put("short", "").await.unwrap();
    source.grant_lease(7, Duration::from_secs(600)).await.unwrap();
    let keys: Vec<_> = (0..3000).map(|number| format!("{number:04}").repeat(1000)).collect();
    for group in keys.chunks(250) {
        let puts = group.iter().zip([0, 7].into_iter().cycle()).map(|(key, lease)| {
            Operation::Put(Put { key: key.as_bytes(), value: Some(b""), lease: Some(lease), previous: false })
        });
        source.transaction(Transaction { then: puts.collect(), ..Transaction::default() }).await.unwrap();
    }
    let new = clone_cluster(&old, &["--hold-leases=10m"], &[]).await;
    let target = new.client();
    let remaining_ms = async || target.show_lease(short.id()).await.unwrap().0.left_ms;
    eventually("the held lease", async || (remaining_ms().await > 500_000).then_some(())).await;
    source.revoke_lease(7).await.unwrap();
    source.delete_range(Keys::Range(KeyRange { start: b"0", end: b"9" })).await.unwrap();
    // Lease 8 serves as a timer: by its expiry, the import has kept the short lease alive beyond its TTL.
    let importer = import(&new, &old);
    eventually("the first renewal", async || (remaining_ms().await <= 3000).then_some(())).await;
    source.grant_lease(8, Duration::from_secs(4)).await.unwrap();
    let put = Put { key: b"expires", value: Some(b""), lease: Some(8), previous: false };
    let last = source.transaction(Transaction::of(Operation::Put(put))).await.unwrap().revision + 1;
    eventually("the expiry", async || target.get("short").await.ok().filter(|found| found.revision == last))
        .await;
    kill_process(Pid::from_raw(importer.id().unwrap().cast_signed()).unwrap(), Signal::INT).unwrap();
    let result = CommandOutput::new(importer.wait_with_output().await.unwrap(), Duration::ZERO).succeeds();
    assert!(result.out.contains(&format!("same 1 keys at revision {last}")), "{result:?}");
    assert_eq!(target.leases().await.unwrap().len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_import_stops_when_the_revisions_would_differ() {
    let old = Cluster::start(1);
    let source = old.client();
    source.put("key", "1").await.unwrap();
    let (written, late) = (clone_cluster(&old, &[], &[]).await, clone_cluster(&old, &[], &[]).await);
    let small = clone_cluster(&old, &[], &["--history-size", "10KiB"]).await;
    let importer = import(&written, &old);
    source.put("key", "2").await.unwrap();
    written.nodes[0].wait_for_value("key", b"2").await;
    written.client().put("key", "other").await.unwrap();
    assert_import_fails(importer, "is at revision 4, but should be at revision 3").await;
    source.put("key", [0; 50_000]).await.unwrap();
    assert_import_fails(import(&written, &old), "the clusters differ starting at key").await;

    source.put("key", [1; 50_000]).await.unwrap();
    assert_import_fails(import(&small, &old), "is at revision 6, but should be at revision 5").await;
    source.compact(5).await.unwrap();
    assert_import_fails(import(&late, &old), "compacted").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_mirror_fails_until_it_has_the_users_and_roles_of_its_source() {
    let old = Cluster::start(1);
    old.kvctl(&["role", "add", "former"]).await.succeeds();
    let new = clone_cluster(&old, &[], &[]).await;
    let follow = async |value: &str| {
        let importer = import(&new, &old);
        old.client().put("key", value).await.unwrap();
        new.nodes[0].wait_for_value("key", value.as_bytes()).await;
        importer
    };
    let interrupt = |importer: &Child| {
        kill_process(Pid::from_raw(importer.id().unwrap().cast_signed()).unwrap(), Signal::INT).unwrap();
    };
    let importer = follow("1").await;
    old.kvctl(&["role", "del", "former"]).await.succeeds();
    interrupt(&importer);
    assert_import_fails(importer, "users or roles have changed").await;
    assert_import_fails(import(&new, &old), "users or roles have changed").await;
    new.kvctl(&["role", "del", "former"]).await.succeeds();
    let importer = follow("2").await;
    interrupt(&importer);
    CommandOutput::new(importer.wait_with_output().await.unwrap(), Duration::ZERO).succeeds();
}
