//! Tests `kvctl undo` on a running cluster.

mod kubernetes;
mod later_writes;
mod locks;
mod namespace;
mod plan_file;

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures_util::future::join_all;
use kv_client::Client;
use kv_client::command::{KeyRange, Keys, MAX_VALUE_BYTES, Operation, Put, Transaction};

use crate::cluster::{Cluster, eventually, kvctl};
use crate::operator::CommandOutput;

async fn start() -> (Cluster, Client) {
    let cluster = Cluster::start(1);
    cluster.leader().await;
    let client = cluster.client();
    (cluster, client)
}

async fn start_with_backup() -> (Cluster, Client) {
    let mut cluster = Cluster::plan(1, &[]);
    let target = cluster.scratch().join("target").to_string_lossy().into_owned();
    cluster.nodes[0].start_with(&["--backup-to", &target]);
    cluster.nodes[0].wait_for_log("stored a full backup").await;
    let client = cluster.client();
    (cluster, client)
}

/// The option that takes a restore point, and reads the backup even if the history could answer.
fn to_backup_revision(cluster: &Cluster) -> String {
    format!("--from {} --to-revision", cluster.scratch().join("target").display())
}

/// Builds a bash command with a clean environment, in which `kvctl` stores its plan files in the test's directory.
fn shell(cluster: &Cluster, line: &str) -> Command {
    let binaries = Path::new(kvctl().get_program()).with_file_name("");
    let mut command = Command::new("bash");
    command.args(["-c", line]).env_clear().stdin(Stdio::null());
    command.env("PATH", format!("{}:/usr/bin:/bin", binaries.display()));
    command.env("XDG_STATE_HOME", cluster.scratch()).env("TMPDIR", "/dev/null");
    command
}

async fn run(cluster: &Cluster, line: &str) -> CommandOutput {
    let mut command = shell(cluster, line);
    let output = tokio::task::spawn_blocking(move || command.output().expect("bash starts"));
    CommandOutput::new(output.await.expect("the command ends"), Duration::ZERO)
}

fn undo_line(cluster: &Cluster, args: &str) -> String {
    format!("kvctl -e {} --timeout 20s undo {args}", cluster.nodes[0].client)
}

async fn undo(cluster: &Cluster, args: &str) -> CommandOutput {
    run(cluster, &undo_line(cluster, args)).await
}

/// Runs the command that `kvctl` suggested on stderr after `label` and a colon.
async fn run_suggested(cluster: &Cluster, output: &CommandOutput, label: &str) -> CommandOutput {
    let found = output.err.lines().find_map(|line| line.split_once(&format!("{label}: ")));
    run(cluster, found.unwrap_or_else(|| panic!("no command after {label:?}: {output:?}")).1).await
}

async fn apply(cluster: &Cluster, dry_run: &CommandOutput) -> CommandOutput {
    run_suggested(cluster, dry_run, "to apply this plan").await.succeeds()
}

fn plan_files(cluster: &Cluster) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(cluster.scratch().join("kvctl")).into_iter().flatten();
    entries.map(|entry| entry.expect("the directory is readable").path()).collect()
}

/// Starts an undo whose output nobody reads, and waits until `keys` keys exist. With long keys, the full pipe stops
/// the undo halfway.
async fn stalled_undo(cluster: &Cluster, args: &str, keys: u64) -> Child {
    let mut command = shell(cluster, &format!("exec {}", undo_line(cluster, args)));
    let child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("bash starts");
    let client = cluster.client();
    eventually("the first writes", async || (client.count("").await.ok()?.value >= keys).then_some(())).await;
    child
}

fn finish(child: Child) -> CommandOutput {
    CommandOutput::new(child.wait_with_output().expect("kvctl ends"), Duration::ZERO)
}

fn kill(mut child: Child) -> CommandOutput {
    child.kill().expect("kvctl runs");
    assert_eq!(child.wait().expect("kvctl ends").signal(), Some(9));
    finish(child)
}

/// Writes 500 keys, so long that printing between 100 and 200 of them fills a pipe. Returns the last revision.
async fn put_long_keys(client: &Client, prefix: &str) -> u64 {
    let puts = (0..500).map(|number| put(client, format!("{prefix}{number:0450}"), [1; 5000], 0));
    join_all(puts).await.into_iter().max().expect("there are keys")
}

async fn compact(client: &Client) {
    put(client, "compacted", "", 0).await;
    let revision = client.delete("compacted").await.expect("the node serves").revision;
    client.compact(revision).await.expect("the node serves");
}

/// The keys with their values and leases.
async fn state(client: &Client) -> BTreeMap<Bytes, (Bytes, u64)> {
    let (mut scan, mut all) = (client.prefix(""), BTreeMap::new());
    while let Some(record) = scan.next().await.expect("the node serves") {
        all.insert(record.key, (record.value, record.meta.lease));
    }
    all
}

async fn put(client: &Client, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>, lease: u64) -> u64 {
    let put = Put { key: key.as_ref(), value: Some(value.as_ref()), lease: Some(lease), previous: false };
    client.transaction(Transaction::of(Operation::Put(put))).await.expect("the node serves").revision
}

async fn modified_at(client: &Client, key: impl AsRef<[u8]>) -> u64 {
    client.get(key).await.expect("the node serves").value.expect("the key exists").meta.mod_revision
}

async fn delete_prefix(client: &Client) -> u64 {
    client
        .delete_range(Keys::Range(KeyRange { start: b"a/", end: b"a0" }))
        .await
        .expect("the node serves")
        .revision
}

#[tokio::test]
async fn an_undo_is_a_dry_run_without_yes() {
    let (cluster, client) = start().await;
    let lease = client.grant_lease(0, Duration::from_secs(600)).await.unwrap().value;
    for (key, lease) in [(&b"a/changed"[..], 0), (b"a/leased", lease), (b"a/same", 0), (b"a/\xff\x1b", 0)] {
        put(&client, key, "old", lease).await;
    }
    let revision = put(&client, "b", "old", 0).await;
    let mut expected = state(&client).await;
    delete_prefix(&client).await;
    for (key, value) in [("a/changed", "new"), ("a/created", "new"), ("a/same", "old"), ("b", "new")] {
        put(&client, key, value, 0).await;
    }
    let (before_undo, args) = (state(&client).await, format!("a/ --prefix --rev {revision}"));
    let preview = undo(&cluster, &args).await.succeeds();
    let actions: Vec<_> = preview.out.lines().filter_map(|line| line.split(' ').next()).collect();
    assert_eq!(actions, ["revert", "delete", "restore", "restore"], "{preview:?}");
    assert!(
        !preview.out.contains('\x1b') && preview.err.contains(&format!("--yes --as-of {}", revision + 5)),
        "{preview:?}"
    );
    assert_eq!(state(&client).await, before_undo);

    let done = undo(&cluster, &format!("{args} --yes -o json")).await.succeeds();
    assert_eq!(done.out.lines().next(), Some(r#"{"action":"revert","key":"a/changed"}"#));
    assert!(done.err.contains(&format!("--yes --as-of {}", revision + 5)), "{done:?}");
    expected.insert("b".into(), ("new".into(), 0));
    assert_eq!(state(&client).await, expected);
    assert_eq!(undo(&cluster, &format!("{args} --yes")).await.succeeds().out, "");

    put(&client, "b\0", "another key", 0).await;
    assert_eq!(undo(&cluster, &format!("b --rev {revision} --yes")).await.succeeds().out, "revert       b\n");
}

#[tokio::test]
async fn keys_that_have_changed_since_the_preview_or_whose_lease_has_ended_stay_as_they_are() {
    let (cluster, client) = start().await;
    let lease = client.grant_lease(0, Duration::from_secs(600)).await.unwrap().value;
    put(&client, "a/expired", "old", lease).await;
    put(&client, "a/kept", "old", 0).await;
    put(&client, "a/recreated", "old", 0).await;
    let revision = put(&client, "a/removed", "old", 0).await;
    delete_prefix(&client).await;
    put(&client, "a/removed", "wrong", 0).await;
    let as_of = put(&client, "a/updated", "wrong", 0).await;
    client.revoke_lease(lease).await.unwrap();
    client.delete("a/removed").await.unwrap();
    for key in ["a/recreated", "a/updated", "a/z"] {
        put(&client, key, "later", 0).await;
    }
    let mut expected = state(&client).await;
    let done =
        undo(&cluster, &format!("a/ --prefix --rev {revision} --as-of {as_of} --yes")).await.succeeds();
    assert!(done.err.contains("done: restore 1, skip-expired 1, skip-changed 3"), "{done:?}");
    expected.insert("a/kept".into(), ("old".into(), 0));
    assert_eq!(state(&client).await, expected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_undo_overwrites_no_write_of_a_running_client() {
    const KEYS: usize = 3000;
    let (cluster, client) = start().await;
    let key = |number: usize| format!("a/{number:04}");
    let value = |number: usize| vec![1; if number % 1000 < 2 { MAX_VALUE_BYTES } else { 10 }];
    let revisions = join_all((0..KEYS).map(|number| put(&client, key(number), value(number), 0))).await;
    let (revision, mut expected) = (revisions.into_iter().max().unwrap(), state(&client).await);
    let (as_of, is_done) = (delete_prefix(&client).await, AtomicBool::new(false));
    let writer = async {
        for number in
            (0..KEYS).step_by(7).filter(|number| number % 1000 >= 2).take_while(|_| !is_done.load(Relaxed))
        {
            put(&client, key(number), "later", 0).await;
            expected.insert(key(number).into(), ("later".into(), 0));
        }
    };
    let undoing = async {
        undo(&cluster, &format!("a/ --prefix --rev {revision} --as-of {as_of} --yes")).await.succeeds();
        is_done.store(true, Relaxed);
    };
    tokio::join!(writer, undoing);
    assert!(state(&client).await == expected);
}

#[tokio::test]
async fn a_revision_outside_the_history_changes_nothing() {
    let (cluster, client) = start().await;
    let (first, last) = (put(&client, "a", "1", 0).await, put(&client, "a", "2", 0).await);
    client.compact(last).await.unwrap();
    for revision in [first, last + 9] {
        undo(&cluster, &format!("a --rev {revision} --yes")).await.fails(3, &["nothing was changed"]);
    }
    undo(&cluster, &format!("a --rev {last} --as-of {} --yes", last + 9))
        .await
        .fails(3, &["nothing was changed"]);
    undo(&cluster, &format!("a --rev {last} --as-of {first}")).await.fails(2, &["--as-of is before --rev"]);
    undo(&cluster, "a --rev 0").await.fails(2, &["--rev"]);
    assert_eq!(client.get("a").await.unwrap().revision, last);
}

#[tokio::test]
async fn a_key_that_was_written_and_deleted_after_the_mistake_stays_deleted() {
    let (cluster, client) = start().await;
    let keys = [&b"a/again"[..], b"a/kept"];
    put(&client, keys[0], "old", 0).await;
    let revision = put(&client, keys[1], "old", 0).await;
    let as_of = delete_prefix(&client).await;
    put(&client, keys[0], "later", 0).await;
    client.delete(keys[0]).await.unwrap();
    let args = format!("a/ --prefix --rev {revision} --as-of {as_of}");
    let preview = undo(&cluster, &args).await;
    assert!(preview.err.contains(&format!("1 keys were deleted after revision {as_of}")), "{preview:?}");
    assert!(run_suggested(&cluster, &preview, "to include them").await.err.contains("planned: restore 2"));
    for args in [args.clone(), args + " --yes"] {
        assert_eq!(undo(&cluster, &args).await.succeeds().out, "skip-changed a/again\nrestore      a/kept\n");
    }
    assert_eq!(state(&client).await.into_keys().collect::<Vec<_>>(), [keys[1]]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_undo_revives_no_key_that_a_running_client_writes_and_deletes() {
    const KEYS: usize = 2000;
    let (cluster, client) = start().await;
    let key = |number: usize| format!("a/{number:04}");
    let revisions = join_all((0..KEYS).map(|number| put(&client, key(number), "old", 0))).await;
    let revision = revisions.into_iter().max().unwrap();
    let as_of = delete_prefix(&client).await;
    let is_done = AtomicBool::new(false);
    let mut deleted = Vec::new();
    let writer = async {
        for number in (0..KEYS).map(|step| step * 101 % KEYS).take_while(|_| !is_done.load(Relaxed)) {
            put(&client, key(number), "later", 0).await;
            client.delete(key(number)).await.unwrap();
            deleted.push(Bytes::from(key(number)));
        }
    };
    let undoing = async {
        undo(&cluster, &format!("a/ --prefix --rev {revision} --as-of {as_of} --yes")).await.succeeds();
        is_done.store(true, Relaxed);
    };
    tokio::join!(writer, undoing);
    let found = state(&client).await;
    assert!(deleted.iter().all(|key| !found.contains_key(key)) && found.len() + deleted.len() == KEYS);
}

#[tokio::test]
async fn the_longest_key_and_value_are_undone_exported_and_imported() {
    let mut cluster = Cluster::plan(1, &["--max-request-bytes", "10MiB"]);
    cluster.nodes[0].start();
    let client = cluster.client();
    let long_key = [&b"a/"[..], &[b'k'; 65_533]].concat();
    let mut revision = 0;
    for (key, bytes) in [(&b"a/long"[..], (10 << 20) - 100), (&long_key, 5 << 20)] {
        let value = vec![0xff; bytes];
        revision =
            client.wide_transaction(Transaction::of(Operation::put(key, &value))).await.unwrap().revision;
    }
    let expected = state(&client).await;
    let file = cluster.scratch().join("export").to_string_lossy().into_owned();
    cluster.kvctl(&["export", &file]).await.succeeds();
    delete_prefix(&client).await;
    undo(&cluster, &format!("a/ --prefix --rev {revision} --yes")).await.succeeds();
    assert!(state(&client).await == expected);
    delete_prefix(&client).await;
    cluster.kvctl(&["import", &file]).await.succeeds();
    assert!(state(&client).await == expected);
}

#[tokio::test]
#[ignore = "slow"]
async fn the_continuous_backup_undoes_what_the_history_no_longer_has() {
    let (cluster, client) = start_with_backup().await;
    let target = cluster.scratch().join("target").to_string_lossy().into_owned();
    let lease = client.grant_lease(0, Duration::from_secs(600)).await.unwrap().value;
    let revoked_lease = client.grant_lease(0, Duration::from_secs(600)).await.unwrap().value;
    for (key, lease) in [
        ("a/again", 0),
        ("a/expired", revoked_lease),
        ("a/leased", lease),
        ("a/rewritten", 0),
        ("a/wrong", 0),
    ] {
        put(&client, key, "old", lease).await;
    }
    let restore_point = humantime::format_rfc3339_millis(SystemTime::now());
    tokio::time::sleep(Duration::from_millis(2)).await;
    delete_prefix(&client).await;
    let as_of = put(&client, "a/wrong", "wrong", 0).await;
    client.revoke_lease(revoked_lease).await.unwrap();
    for key in ["a/again", "a/new", "a/rewritten"] {
        put(&client, key, "later", 0).await;
    }
    let last = client.delete("a/again").await.unwrap().revision;
    client.compact(last).await.unwrap();
    let mut expected = state(&client).await;
    let args = format!("a/ --prefix --to-time {restore_point}");
    let preview = undo(&cluster, &args).await.succeeds();
    assert!(preview.err.contains("planned: restore 1, skip-expired 1, skip-changed 4"), "{preview:?}");
    assert_eq!(state(&client).await, expected);

    apply(&cluster, &preview).await;
    expected.insert("a/leased".into(), ("old".into(), lease));
    assert_eq!(state(&client).await, expected);
    undo(&cluster, &format!("{args} --as-of {as_of} --yes --from {target}")).await.succeeds();
    expected.insert("a/wrong".into(), ("old".into(), 0));
    assert_eq!(state(&client).await, expected);
    undo(&cluster, "a/ --prefix --to-time 2001-01-01T00:00Z --yes")
        .await
        .fails(1, &["oldest restore point", "nothing was changed"]);
    undo(&cluster, "a/ --prefix --to-time yesterday").await.fails(2, &["a time with its zone"]);
}

#[tokio::test]
async fn the_history_and_the_backup_give_the_same_plan_for_a_time() {
    let (cluster, client) = start_with_backup().await;
    let keys = ["a/deleted", "a/recreated", "a/twice", "a/updated", "a/updated-and-deleted", "a/unchanged"];
    for key in keys {
        put(&client, key, "old", 0).await;
    }
    let time = humantime::format_rfc3339_millis(SystemTime::now());
    tokio::time::sleep(Duration::from_millis(2)).await;
    for key in ["a/new", "a/new-and-deleted", "a/updated", "a/updated-and-deleted"] {
        put(&client, key, "new", 0).await;
    }
    for key in ["a/deleted", "a/new-and-deleted", "a/recreated", "a/twice", "a/updated-and-deleted"] {
        client.delete(key).await.unwrap();
    }
    for key in ["a/recreated", "a/twice"] {
        put(&client, key, "again", 0).await;
    }
    let last = client.delete("a/twice").await.unwrap().revision;
    let target = cluster.scratch().join("target");
    for as_of in [" --as-of now", &format!(" --as-of {}", last - 3), ""] {
        let args = format!("a/ --prefix --to-time {time}{as_of}");
        let history = undo(&cluster, &args).await.succeeds();
        let backup = undo(&cluster, &format!("{args} --from {}", target.display())).await.succeeds();
        assert!(history.out == backup.out && !history.err.contains("backup"), "{history:?} {backup:?}");
    }
    let mistyped = undo(&cluster, "a/ --prefix --to-time 2026-01-01T00:00Z --as-of now --yes").await;
    mistyped.fails(1, &["oldest restore point", "nothing was changed"]);
    let done = undo(&cluster, &format!("a/ --prefix --to-time {time} --yes")).await.succeeds();
    assert!(done.err.contains("restore 2, skip-changed 4"), "{done:?}");
    assert_eq!(client.get("a/updated-and-deleted").await.unwrap().value.unwrap().bytes, "new");
    undo(&cluster, &format!("a/ --prefix --to-time {time} --as-of 1772373900"))
        .await
        .fails(3, &["write @1772373900"]);
}

#[tokio::test]
#[ignore = "slow"]
async fn an_undo_on_older_disks_uses_their_history_and_keeps_the_writes_before_the_delete() {
    let mut cluster = Cluster::plan(1, &[]);
    let target = cluster.scratch().join("target").to_string_lossy().into_owned();
    let older = cluster.scratch().join("older");
    let dir = cluster.nodes[0].dir.clone();
    cluster.nodes[0].start_with(&["--backup-to", &target]);
    cluster.nodes[0].wait_for_log("stored a full backup").await;
    put(&cluster.client(), "a/key", "first", 0).await;
    assert!(cluster.nodes[0].terminate().await.success());
    assert!(Command::new("cp").arg("-a").args([&dir, &older]).status().unwrap().success());
    cluster.nodes[0].start();
    for _ in 0..9 {
        put(&cluster.client(), "a/key", "abandoned", 0).await;
    }
    assert!(cluster.nodes[0].terminate().await.success());
    std::fs::remove_dir_all(&dir).unwrap();
    std::fs::rename(&older, &dir).unwrap();

    cluster.nodes[0].start();
    cluster.nodes[0].wait_for_log("another history of this cluster").await;
    let client = cluster.client();
    let restore_point = put(&client, "b", "", 0).await;
    put(&client, "a/key", "last", 0).await;
    let expected = state(&client).await;
    let created = put(&client, "a/new", "", 0).await;
    delete_prefix(&client).await;
    let point = to_backup_revision(&cluster);
    let planned = undo(&cluster, &format!("a/ --prefix {point} {restore_point}")).await;
    let later = run_suggested(&cluster, &planned, "to include the newer keys").await.succeeds();
    assert_eq!(later.out, "restore      a/key\nrestore      a/new\n");
    let done = undo(&cluster, &format!("a/ --prefix {point} {restore_point} --yes")).await.succeeds();
    assert_eq!(state(&client).await, expected);
    assert!(done.err.contains(&format!("Revision {created}, just before a deletion")), "{done:?}");
}

#[tokio::test]
async fn the_printed_commands_lead_from_a_compacted_revision_to_the_restored_keys() {
    let (cluster, client) = start_with_backup().await;
    let key = b"-it's \xff/key";
    let revision = put(&client, key, "old", 0).await;
    let expected = state(&client).await;
    put(&client, key, "wrong", 0).await;
    compact(&client).await;
    let refused = undo(&cluster, &format!(r"--rev {revision} -- $'-it\'s \xff/'")).await;
    assert_eq!(refused.code, Some(3), "{refused:?}");
    let without_prefix =
        run_suggested(&cluster, &refused, "to undo from the continuous backup").await.succeeds();
    apply(&cluster, &run_suggested(&cluster, &without_prefix, "to include all keys with this prefix").await)
        .await;
    assert_eq!(state(&client).await, expected);
}

#[tokio::test]
async fn an_undo_refuses_another_cluster_and_warns_about_kubernetes_keys() {
    let (cluster, client) = start().await;
    let revision = put(&client, "a/pod", "k8s\0", 0).await;
    delete_prefix(&client).await;
    let args = format!("a/ --prefix --rev {revision} --yes");
    undo(&cluster, &format!("{args} --cluster-id 1234")).await.fails(4, &["expected 1234"]);
    assert!(state(&client).await.is_empty());
    let id = cluster.leader_status().await.cluster_id.unwrap();
    let done = undo(&cluster, &format!("{args} --yes --cluster-id {id}")).await.succeeds();
    assert!(done.err.contains("done: restore 1") && done.err.contains("--namespace NAME"), "{done:?}");
}
