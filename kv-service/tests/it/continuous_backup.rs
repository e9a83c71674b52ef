//! Tests continuous backup with failing backup targets, and point-in-time restores.

mod buckets;
mod healing;
mod s3_server;
mod warnings;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, SystemTime};

use tokio::time::sleep;

use crate::cluster::{Cluster, Node, eventually, free_addresses, kvd};
use crate::full_disks::SmallDisk;
use crate::metrics::scrape;
use crate::operator::CommandOutput;
use crate::testkit::node::wrap;

/// Runs `kvd snapshot` with the environment of `program`.
fn snapshot(program: &Command, arguments: &[&str]) -> CommandOutput {
    let output = wrap(Command::new("env"), program).arg("snapshot").args(arguments).output();
    CommandOutput::new(output.expect("kvd starts"), Duration::ZERO)
}

/// Returns the only member of a new cluster, which has not started yet, and the result of its restore.
fn restore(cluster: &Cluster, target: &str, restore_point: &[&str]) -> (Node, CommandOutput) {
    let (program, addresses) = (&cluster.nodes[0].program, free_addresses(2));
    let name = format!("restored-{:x}", rand::random::<u32>());
    let node = Node::new(program, cluster.scratch(), name, &addresses[0], &addresses[1]);
    let flags =
        ["--dir", path_str(&node.dir), "--name", &node.name, "--client", &node.client, "--peer", &node.peer];
    let result = snapshot(program, &[&["restore", target], &flags[..], restore_point].concat());
    (node, result)
}

fn path_str(path: &Path) -> &str {
    path.to_str().expect("the directory of a test")
}

/// Prepares a cluster that backs up to a local directory, without starting it.
fn cluster_with_dir_target(count: usize, flags: &[&str]) -> (Cluster, PathBuf) {
    let mut cluster = Cluster::plan(count, flags);
    let target = cluster.scratch().join("target");
    cluster.nodes.iter_mut().for_each(|node| node.add_flags(&["--backup-to", path_str(&target)]));
    (cluster, target)
}

/// The files two directories below the target, in the order of their names.
fn objects(target: &Path, suffix: &str) -> Vec<PathBuf> {
    let children = |directory: PathBuf| {
        fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path())
    };
    let mut paths: Vec<_> = children(target.to_owned()).flat_map(children).flat_map(children).collect();
    paths.retain(|path| path_str(path).ends_with(suffix));
    paths.sort();
    paths
}

async fn wait_for_backup_of(program: &Command, target: &str, revision: u64) {
    eventually(&format!("revision {revision} in the backup"), async || {
        sleep(Duration::from_millis(200)).await;
        snapshot(program, &["verify", target, "--to-revision", &revision.to_string()])
            .code
            .filter(|code| *code == 0)
    })
    .await;
}

/// Waits until `kv_backup_failing` equals `is_failing`, and returns the node's status note.
async fn wait_for_backup_failing(node: &Node, is_failing: bool) -> String {
    node.wait_for_status().await;
    eventually(&format!("kv_backup_failing = {is_failing}"), async || {
        sleep(Duration::from_millis(100)).await;
        let metric_matches = scrape(&node.client).await["kv_backup_failing"] == f64::from(is_failing);
        let note = node.wait_for_status().await.note;
        (metric_matches && note.is_some() == is_failing).then(|| note.unwrap_or_default())
    })
    .await
}

async fn wait_for_note(node: &Node, text: &str) {
    eventually(text, async || node.wait_for_status().await.note.filter(|note| note.contains(text))).await;
}

#[tokio::test]
async fn a_wrong_delete_is_undone_by_time_and_the_copy_leaves_the_old_backup_alone() {
    let (mut cluster, target) = cluster_with_dir_target(1, &[]);
    cluster.nodes[0].start();
    let (client, program) = (cluster.client(), kvd());
    cluster.nodes[0].wait_for_log("stored a full backup").await;
    client.put("key", "value").await.unwrap();
    sleep(Duration::from_millis(5)).await;
    let before = humantime::format_rfc3339_millis(SystemTime::now()).to_string();
    sleep(Duration::from_millis(5)).await;
    let deleted = client.delete("key").await.unwrap().revision;
    assert!(cluster.nodes[0].terminate().await.success());
    let listed = snapshot(&program, &["verify", path_str(&target)]).succeeds();
    assert!(
        listed.out.contains("from revision 1 at") && listed.out.contains("to revision 3 at"),
        "{listed:?}"
    );
    // A restart must not change the timestamps in the backup.
    cluster.nodes[0].start();
    cluster.nodes[0].wait_for_status().await;
    cluster.leader().await;
    assert!(cluster.nodes[0].terminate().await.success());
    let old = objects(&target, "");
    snapshot(&program, &["verify", path_str(&old[1]), "--to-revision", "2"])
        .fails(2, &["needs a continuous backup"]);
    restore(&cluster, path_str(&target), &["--to-revision", "4"]).1.fails(1, &["revision 3 at"]);

    let (mut copy, result) = restore(&cluster, path_str(&target), &["--to-time", &before]);
    assert!(result.succeeds().err.contains("reached revision 2 at"));
    copy.start_with(&["--backup-to", path_str(&target), "--backup-retention", "1s"]);
    let response = copy.direct_client().get("key").await.unwrap();
    assert!(response.value.is_some_and(|value| value.bytes == "value") && response.revision > deleted);
    copy.direct_client().put("key", "first").await.unwrap();
    copy.wait_for_log("stored a full backup").await;
    // A listing can miss both backups while retention replaces one with the next.
    let first = eventually("a full backup of the copy", async || {
        objects(&target, ".kvd").into_iter().find(|path| !old.contains(path))
    })
    .await;
    let last = copy.direct_client().put("key", "later").await.unwrap().revision;
    eventually("the retention", async || (!first.exists()).then_some(())).await;
    assert!(old.iter().all(|path| path.exists()));
    wait_for_backup_of(&program, path_str(&target), last).await;
    // Retention must not delete objects while the commands below list and read the target.
    assert!(copy.terminate().await.success());

    // The old cluster had ended before the copy began, so the copy supersedes it.
    let newest = restore(&cluster, path_str(&target), &[]).1.succeeds();
    assert!(
        newest.out.contains(&format!("revision {last} at")) && newest.out.contains("also has"),
        "{newest:?}"
    );
    let old_cluster = old[0].ancestors().nth(2).unwrap();
    let (mut again, result) = restore(&cluster, path_str(old_cluster), &[]);
    result.succeeds();
    again.start();
    let response = again.direct_client().get("key").await.unwrap();
    assert!(response.value.is_none() && response.revision > last);

    let newest = objects(&target, ".entries").into_iter().rfind(|path| old.contains(path)).unwrap();
    fs::write(&newest, "damaged").unwrap();
    restore(&cluster, path_str(old_cluster), &[])
        .1
        .fails(8, &[path_str(&newest), "restore point is revision"]);
    assert_eq!(snapshot(&program, &["verify", path_str(&target)]).code, Some(8));
}

/// A restore drill that takes a write and backs up to the same target makes a later restore ambiguous, so the user must choose a cluster.
#[tokio::test]
async fn a_drill_beside_an_idle_cluster_makes_the_restore_ask() {
    let (mut cluster, target) = cluster_with_dir_target(1, &[]);
    cluster.nodes[0].start();
    cluster.nodes[0].wait_for_log("stored a full backup").await;
    let (mut drill, result) = restore(&cluster, path_str(&target), &[]);
    result.succeeds();
    drill.start_with(&["--backup-to", path_str(&target)]);
    drill.direct_client().put("key", "of the drill").await.unwrap();
    drill.wait_for_log("stored a full backup").await;
    restore(&cluster, path_str(&target), &[]).1.fails(1, &["several clusters"]);
}

#[tokio::test]
#[ignore = "slow"]
async fn members_that_restore_a_moment_together_start_after_all_revisions_of_the_target() {
    let (mut cluster, target) = cluster_with_dir_target(3, &["--etcd-membership"]);
    cluster.nodes.iter_mut().for_each(Node::start);
    let (client, program) = (cluster.client(), kvd());
    cluster.nodes[cluster.leader().await].wait_for_log("stored a full backup").await;
    let target_revision = client.put("key", "value").await.unwrap().revision.to_string();
    client.skip_revisions(5_000_000_000).await.unwrap();
    let last = client.put("key", "wrong").await.unwrap().revision;
    wait_for_backup_of(&program, path_str(&target), last).await;
    let members: Vec<_> =
        cluster.nodes.iter().map(|node| format!("{}=http://{}", node.name, node.peer)).collect();
    cluster.nodes.iter_mut().for_each(Node::wipe);
    for node in &mut cluster.nodes {
        let node_flags = ["--data-dir", path_str(&node.dir), "--name", &node.name, "--peer", &node.peer];
        let common_flags = [
            "restore",
            path_str(&target),
            "--to-revision",
            &target_revision,
            "--initial-cluster",
            &members.join(","),
        ];
        snapshot(&program, &[&common_flags[..], &node_flags].concat()).succeeds();
        node.start();
    }
    let response = cluster.client().get("key").await.unwrap();
    assert!(response.value.is_some_and(|value| value.bytes == "value") && response.revision > last);
}

#[tokio::test]
async fn an_absent_or_emptied_target_is_reported_and_filled_again() {
    let (mut cluster, target) = cluster_with_dir_target(1, &[]);
    cluster.nodes[0].start();
    cluster.nodes[0].wait_for_log("stored a full backup").await;
    // A rename is atomic, whereas a recursive delete fails if the node creates a file meanwhile.
    fs::rename(&target, target.with_file_name("unmounted")).unwrap();
    assert!(wait_for_backup_failing(&cluster.nodes[0], true).await.contains(path_str(&target)));
    // A restart must not hide the absent disk behind a new directory.
    cluster.nodes[0].restart_with(&[]);
    let revision = cluster.client().put("key", "value").await.unwrap().revision;
    assert!(wait_for_backup_failing(&cluster.nodes[0], true).await.contains("No such file"));
    let doctor = cluster.kvctl(&["doctor", "--seconds", "0"]).await;
    assert!(doctor.code == Some(1) && doctor.out.contains("the backup to"), "{doctor:?}");
    fs::create_dir(&target).unwrap();
    wait_for_backup_of(&kvd(), path_str(&target), revision).await;
    wait_for_note(&cluster.nodes[0], "have vanished").await;

    // The next leader replaces a corrupt full backup.
    cluster.nodes[0].kill();
    fs::write(&objects(&target, ".kvd")[0], "damaged").unwrap();
    cluster.nodes[0].start();
    wait_for_backup_of(&kvd(), path_str(&target), revision).await;
}

fn incompressible(bytes: usize) -> Vec<u8> {
    rand::random_iter().take(bytes).collect()
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_full_target_stops_no_write_even_on_the_disk_of_the_data() {
    for is_shared in [false, true] {
        let mut cluster = Cluster::plan(1, &[]);
        let small = if is_shared { cluster.nodes[0].dir.clone() } else { cluster.scratch().join("disk") };
        let Some(disk) = SmallDisk::mount(&small, if is_shared { 64 } else { 4 }) else {
            return eprintln!("SKIPPED: mounting a small file system needs root");
        };
        fs::write(small.join("other"), vec![0; if is_shared { 42 << 20 } else { 0 }]).unwrap();
        let (target, client) = (small.join("target"), cluster.client());
        cluster.nodes[0].start_with(&["--backup-to", path_str(&target)]);
        cluster.nodes[0].wait_for_log("stored a full backup").await;
        let mut revision = 0;
        for _ in 0..24 {
            revision = client.put("key", incompressible(256 << 10)).await.unwrap().revision;
        }
        let note = wait_for_backup_failing(&cluster.nodes[0], true).await;
        assert!(
            note.contains(if is_shared { "the data directory on the same disk" } else { "No space" }),
            "{note}"
        );
        disk.resize(256);
        wait_for_backup_failing(&cluster.nodes[0], false).await;
        wait_for_backup_of(&kvd(), path_str(&target), revision).await;
    }
}

#[tokio::test]
async fn doctor_names_a_node_without_the_target() {
    let (mut cluster, _) = cluster_with_dir_target(2, &[]);
    cluster.nodes[1].flags.clear();
    cluster.nodes.iter_mut().for_each(Node::start);
    cluster.leader().await;
    let doctor = cluster.kvctl(&["doctor", "--seconds", "0"]).await;
    assert!(doctor.out.contains("--backup-to differs") && doctor.out.contains("none on n2"), "{doctor:?}");
}

#[test]
fn kvd_etcd_takes_the_target_as_a_flag_or_a_variable() {
    let output = |command: &mut Command| CommandOutput::new(command.output().unwrap(), Duration::ZERO);
    for result in [
        output(kvd().args([
            "config",
            "etcd",
            "--backup-to",
            "/b",
            "--name=x",
            "--upgrade-trial",
            "--backup-retention=1h",
        ])),
        output(kvd().args(["config", "etcd"]).envs([
            ("KV_BACKUP_TO", "/b"),
            ("KV_BACKUP_RETENTION", "1h"),
            ("KV_UPGRADE_TRIAL", "true"),
        ])),
    ] {
        for line in ["backup-to = \"/b\"", "backup-retention = \"1h\"", "upgrade-trial = true"] {
            assert!(result.out.contains(line), "{line}: {result:?}");
        }
    }
    output(kvd().args(["config", "etcd", "--backup-to"])).fails(2, &["--backup-to"]);
    output(kvd().args(["config", "etcd", "--backup-to=s3:/b"])).fails(2, &["s3://BUCKET/PREFIX"]);
}

/// Each fixture has the puts `a=1` and `b=2`, and then a delete of `a`. From format 2 on, a restart
/// precedes the delete.
#[test]
fn a_target_of_each_format_is_restored() {
    for name in ["format-1", "format-2", "format-3"] {
        let directory = tempfile::tempdir().unwrap();
        let archive =
            Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/fixtures/targets/{name}.tar.gz"));
        assert!(
            Command::new("tar").arg("-xzf").arg(archive).current_dir(&directory).status().unwrap().success()
        );
        let target = directory.path().join("archive");
        for (revision, keys) in [("1", 0), ("3", 2), ("4", 1)] {
            let result = snapshot(&kvd(), &["verify", path_str(&target), "--to-revision", revision]);
            assert!(result.out.contains(&format!("keys       {keys}\n")), "{result:?}");
        }
        if let Ok(timestamp) = fs::read_to_string(directory.path().join("time-of-revision-3")) {
            assert!(
                snapshot(&kvd(), &["verify", path_str(&target), "--to-time", &timestamp])
                    .out
                    .contains("keys       2\n")
            );
        }
        let file = directory.path().join("file");
        snapshot(
            &kvd(),
            &["convert", path_str(&target), path_str(&file), "--to", "etcd", "--to-revision", "3"],
        )
        .succeeds();
        assert!(snapshot(&kvd(), &["verify", path_str(&file)]).out.contains("keys       2\n"));
    }
}
