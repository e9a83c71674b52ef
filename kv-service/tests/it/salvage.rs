//! Tests `kvd snapshot restore --salvage`, and the errors that recommend it.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use kv_service::backup::Backup;
use raft_net::connector::TcpConnector;

use crate::cluster::{Cluster, Node, kvd};
use crate::directory::contents;
use crate::listeners::{enable_auth_via_http, status, wait_ready};
use crate::lost_files::{files, flip_bit, snapshots, stopped_with_snapshots};
use crate::operator::CommandOutput;
use crate::startup_errors::assert_contains;

const KEYS: u8 = 20;

fn run(command: &mut Command) -> CommandOutput {
    CommandOutput::new(command.output().expect("the command starts"), Duration::ZERO)
}

fn salvage(source: &Path, destination: &Path) -> CommandOutput {
    run(kvd().args(["snapshot", "restore", "--salvage"]).arg(source).arg("--dir").arg(destination))
}

/// Writes values that fill three segments.
async fn write_keys(node: &Node) {
    wait_ready(&TcpConnector, &node.client).await;
    let client = node.direct_client();
    for key in 1..=KEYS {
        client.put([key], vec![key; 128 << 10]).await.expect("one node is a cluster");
    }
}

/// The segment with the value of `key`, and an offset in the first page of its batch.
fn locate(dir: &Path, key: u8) -> (PathBuf, usize) {
    let find = |path: PathBuf| {
        let page = fs::read(&path).ok()?.chunks(4096).position(|page| page.ends_with(&[key; 64]))?;
        Some((path, page * 4096 + 4000))
    };
    files(&dir.join("log"), "seg").into_iter().find_map(find).expect("the log has the value")
}

/// Copies `dir`, runs `corrupt` on the copy, and salvages it. Returns the keys and the report.
fn salvage_copy(dir: &Path, corrupt: impl FnOnce(&Path)) -> (Vec<Vec<u8>>, String) {
    let scratch = tempfile::tempdir().expect("a directory for the test");
    let source = scratch.path().join("source");
    let destination = scratch.path().join("new");
    run(Command::new("cp").arg("-r").arg(dir).arg(&source)).succeeds();
    corrupt(&source);
    let before = contents(&source);
    let report = salvage(&source, &destination).succeeds().out;
    assert!(before == contents(&source), "the source has changed");
    let salvaged = Backup::read(&destination).expect("the new directory is intact");
    (salvaged.store().keys().map(|pair| pair.key.to_vec()).collect(), report)
}

#[tokio::test]
async fn each_corruption_of_the_log_keeps_exactly_the_earlier_writes() {
    let mut cluster = Cluster::start(1);
    let node = &mut cluster.nodes[0];
    write_keys(node).await;
    salvage(&node.dir, &node.dir.with_extension("new")).fails(1, &["a node is using it"]);
    node.terminate().await;
    salvage(&node.dir, &node.dir.join("new")).fails(1, &["never writes"]);
    let check = |last_kept_key: u8, loss_message: &str, corrupt: &dyn Fn(&Path)| {
        let (keys, report) = salvage_copy(&node.dir, corrupt);
        assert_eq!(keys.concat(), Vec::from_iter(1..=last_kept_key), "{report}");
        assert_contains(&report, &["  corrupt  ", loss_message]);
    };
    let edit = |dir: &Path, key, change: fn(&mut Vec<u8>, usize)| {
        let (path, at) = locate(dir, key);
        let mut bytes = fs::read(&path).unwrap();
        change(&mut bytes, at);
        fs::write(path, bytes).unwrap();
    };
    check(9, "all writes after", &|dir| edit(dir, 10, |bytes, value| bytes[value] ^= 1));
    check(9, "all writes after", &|dir| edit(dir, 10, |bytes, value| bytes[value / 4096 * 4096] ^= 1));
    check(18, "unknown number", &|dir| edit(dir, 19, Vec::truncate));
    check(KEYS, "no entry", &|dir| edit(dir, 1, |bytes, _| bytes[..4096].fill(0)));
    check(KEYS, "no entry", &|dir| fs::write(dir.join("log/meta"), [0; 4 * 4096]).unwrap());
    check(KEYS, "no entry", &|dir| {
        fs::write(dir.join("snap/0000000000000005-0000000000000002.snap"), "corrupt").unwrap()
    });
    check(KEYS, "users and roles", &|dir| fs::write(dir.join("access"), "corrupt").unwrap());
    for (key, loss_message) in [(10, "all writes after"), (KEYS, "unknown number")] {
        let segment = locate(&node.dir, key).0;
        let last_kept_key = (1..key).rfind(|earlier| locate(&node.dir, *earlier).0 != segment).unwrap();
        check(last_kept_key, loss_message, &|dir| fs::remove_file(locate(dir, key).0).unwrap());
    }
}

#[tokio::test]
async fn an_older_snapshot_replaces_a_corrupt_one_and_without_any_the_salvage_fails() {
    let cluster = stopped_with_snapshots().await;
    let node = &cluster.nodes[0];
    let snapshots = snapshots(node);
    let name = flip_bit(snapshots.last().unwrap(), 1000);
    let (keys, report) = salvage_copy(&node.dir, |_| {});
    assert_eq!(keys.len(), 401);
    assert_contains(&report, &[&name, "no entry"]);
    let (keys, report) = salvage_copy(&node.dir, |dir| fs::remove_dir_all(dir.join("log")).unwrap());
    assert!(!keys.is_empty());
    assert_contains(&report, &["the snapshot of entry", "all writes after", "unknown number"]);
    for path in &snapshots {
        flip_bit(path, 2000);
    }
    let destination = node.dir.with_extension("new");
    salvage(&node.dir, &destination).fails(8, &["nothing can be salvaged"]);
    assert!(!destination.exists());
    fs::remove_dir_all(node.dir.join("log")).unwrap();
    for command in [["recover", "--dir"], ["inspect", "log"], ["snapshot", "verify"]] {
        assert_contains(&run(kvd().args(command).arg(&node.dir)).err, &["--salvage"]);
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn each_refusal_prints_a_salvage_command_that_keeps_auth_and_reuses_no_revision() {
    const SEEN_REVISION: u64 = 1 << 55;
    for (flags, data) in [(&[][..], ""), (&["--etcd-folder"][..], "member/kvd")] {
        let mut cluster = Cluster::plan(1, flags);
        let node = &mut cluster.nodes[0];
        node.name = "last".to_owned();
        node.dir.set_file_name("it's data");
        node.start();
        write_keys(node).await;
        node.direct_client().skip_revisions(SEEN_REVISION).await.unwrap();
        enable_auth_via_http(&TcpConnector, &node.client).await;
        node.terminate().await;
        let (segment, at) = locate(&node.dir.join(data), 3);
        flip_bit(&segment, at);

        let refusals = [
            run(&mut node.command()),
            run(node.command().arg("--force-new-cluster")),
            run(kvd().args(["recover", "--yes", "--dir"]).arg(&node.dir)),
            run(kvd().args(["inspect", "log"]).arg(&node.dir)),
            run(kvd()
                .args(["snapshot", "restore"])
                .arg(&node.dir)
                .arg("--dir")
                .arg(node.dir.with_extension("new"))),
        ];
        let commands = refusals.map(|output| {
            assert_contains(&output.err, &["If other members are healthy", "restore a backup"]);
            output.err.split_once("second volume): kvd ").unwrap().1.lines().next().unwrap().to_owned()
        });
        assert!(commands.iter().all(|command| *command == commands[0]), "{commands:?}");
        run(Command::new("sh").arg("-c").arg(format!("\"$0\" {}", commands[0])).arg(kvd().get_program()))
            .succeeds();

        node.dir.set_extension("salvaged");
        assert!(node.dir.join(data).join("log").is_dir());
        let stats = Backup::read(&node.dir).unwrap().store().stats();
        assert!(stats.keys == 2 && stats.revision > SEEN_REVISION, "{stats:?}");
        node.start();
        wait_ready(&TcpConnector, &node.client).await;
        assert_eq!(status(&TcpConnector, &node.client, "/snapshot", "").await, 401);
        let login = r#"{"name":"root","password":"secret"}"#;
        assert_eq!(status(&TcpConnector, &node.client, "/v3/auth/authenticate", login).await, 200);
    }
}

#[tokio::test]
async fn verify_and_rollback_report_corruption_with_their_own_advice() {
    const ADVICE: &str = "roll back the other members, then replace this member once etcd is running. \
        Without other members, run kvd snapshot verify on the data directory, and follow its advice\n";
    let mut cluster = Cluster::start(1);
    let node = &mut cluster.nodes[0];
    write_keys(node).await;
    node.terminate().await;
    let dir = &node.dir;
    let verify = || run(kvd().args(["snapshot", "verify"]).arg(dir));
    let export_fails = |code| {
        let file = dir.with_extension("export");
        let output = run(kvd().args(["rollback", "export"]).arg(file).arg("--data-dir").arg(dir));
        assert!(!output.err.contains("backup"), "{output:?}");
        output.fails(code, &[ADVICE]);
    };
    let meta = dir.join("log/meta");
    let intact = fs::read(&meta).unwrap();
    flip_bit(&meta, 100);
    assert_contains(&verify().succeeds().out, &["repairs at startup"]);
    flip_bit(&meta, 2 * 4096 + 100);
    verify().fails(8, &["both corrupt"]);
    export_fails(1);
    Backup::read(dir).expect("a restore needs no metadata");
    fs::write(&meta, "").unwrap();
    verify().fails(8, &["file length"]);
    fs::remove_file(&meta).unwrap();
    verify().fails(8, &["meta is missing", "kvd snapshot restore accepts this directory"]);
    export_fails(1);

    fs::write(&meta, intact).unwrap();
    fs::remove_file(locate(dir, 10).0).unwrap();
    export_fails(8);
}
