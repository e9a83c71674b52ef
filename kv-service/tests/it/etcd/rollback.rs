//! Saves and converts backups in etcd's format. `xtask/clients/rollback/round_trip_test.py` restores them in a real etcd.

use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

use kv_client::command::{AccessChange, Secret};
use kv_client::etcd::etcdserverpb::{SnapshotRequest, SnapshotResponse};
use kv_service::backup::Backup;

use super::client::Grpc;
use super::start_single_node;
use crate::cluster::{Cluster, eventually, kvd};
use crate::operator::CommandOutput;
use crate::{directory, users};

fn is_bbolt_file(file: &Path) -> bool {
    fs::read(file).expect("a backup")[16..20] == 0xED0C_DAED_u32.to_le_bytes()
}

fn convert(source: &Path, output: &Path, format: &str, input: Option<&Path>) -> CommandOutput {
    let mut command = kvd();
    command.args(["snapshot", "convert", "--to", format]).args([source, output]);
    if let Some(input) = input {
        command.stdin(File::open(input).expect("a file of the test"));
    }
    CommandOutput::new(command.output().expect("kvd starts"), Duration::ZERO)
}

async fn download(grpc: &Grpc) -> Vec<SnapshotResponse> {
    let mut stream = grpc.stream("etcdserverpb.Maintenance/Snapshot", &[]).await;
    stream.send(&SnapshotRequest {});
    let mut parts = Vec::new();
    while let Some(part) = stream.next().await.expect("the node sends the backup") {
        parts.push(part);
    }
    parts
}

#[tokio::test]
async fn only_the_etcd_snapshot_rpc_uses_etcd_format_and_both_formats_restore_alike() {
    let (cluster, grpc) = start_single_node(&["--etcd-snapshots"]).await;
    let last = cluster.client().put("key", vec![7; 900_000]).await.unwrap().revision;
    let [kvd_file, etcd_file] = ["ours", "theirs"].map(|name| cluster.scratch().join(name));
    cluster.kvctl(&["snapshot", "save", kvd_file.to_str().unwrap()]).await.succeeds();
    let parts = download(&grpc).await;
    let [.., pages, hash] = &parts[..] else { panic!("{parts:?}") };
    assert_eq!((pages.remaining_bytes, hash.remaining_bytes, hash.blob.len()), (0, 0, 32));
    assert!(parts.iter().all(|part| part.blob.len() <= 512 << 10), "a long value takes several parts");
    fs::write(&etcd_file, parts.iter().flat_map(|part| part.blob.to_vec()).collect::<Vec<_>>()).unwrap();
    assert_eq!([is_bbolt_file(&kvd_file), is_bbolt_file(&etcd_file)], [false, true]);

    let summaries = [&kvd_file, &etcd_file]
        .map(|file| Backup::read(file).unwrap().to_string().replace(file.to_str().unwrap(), ""));
    assert!(summaries[0] == summaries[1] && summaries[0].contains("sessions   1"), "{summaries:?}");
    let mut restored = Cluster::plan(1, &[]);
    let (node, mut command) = (&mut restored.nodes[0], kvd());
    command.args(["snapshot", "restore"]).arg(&etcd_file).arg("--dir").arg(&node.dir);
    command.args(["--name", &node.name, "--client", &node.client, "--peer", &node.peer]);
    CommandOutput::new(command.output().unwrap(), Duration::ZERO).succeeds();
    node.start();
    let found = restored.client().get("key").await.unwrap();
    assert!(found.value.is_some() && found.revision > last + 1_000_000_000, "{}", found.revision);
}

#[tokio::test]
async fn the_directory_of_a_stopped_member_converts_with_its_last_write() {
    let mut cluster = Cluster::start_with(2, &["--snapshot-bytes", "32KiB", "--snapshot-every", "1"]);
    let client = cluster.client();
    let value = crate::full_disks::incompressible(0, 100_000);
    client.put("first", &value).await.unwrap();
    let (dir, file) = (cluster.nodes[0].dir.clone(), cluster.scratch().join("converted"));
    let has_snapshot =
        async || (cluster.nodes[0].wait_for_status().await.log.snapshot_index > 0).then_some(());
    eventually("a snapshot", has_snapshot).await;
    let last = client.put("last", "").await.unwrap().revision;
    convert(&dir, &file, "etcd", None).fails(1, &["a node is using it", "kvctl snapshot save"]);

    cluster.nodes.iter_mut().for_each(|node| node.kill());
    let before = directory::contents(&dir);
    convert(&dir, &dir.join("snap/converted"), "etcd", None).fails(1, &["inside the source directory"]);
    convert(&dir, &file.join("missing"), "etcd", None).fails(1, &["cannot write the file"]);
    convert(&dir.join("log"), &file, "etcd", None).fails(1, &["contains no kvd log"]);
    for format in ["kvd", "etcd"] {
        let output = convert(&dir, &file, format, None).succeeds();
        assert!(output.out.contains("treated as committed"), "{output:?}");
        assert_eq!(
            [is_bbolt_file(&file), output.out.contains("--quota-backend-bytes=2147483648")],
            [format == "etcd"; 2]
        );
        assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
        let stats = Backup::read(&file).unwrap().store().stats();
        assert_eq!((stats.keys, stats.revision), (2, last));
    }
    convert(&file, &file, "kvd", None).fails(1, &["is the source"]);
    assert!(directory::contents(&dir) == before);

    for (path, bytes) in before.iter().filter_map(|(path, bytes)| Some((path, bytes.clone()?))) {
        if let Some(at) = bytes.windows(1000).position(|found| found == &value[1000..2000]) {
            fs::write(path, [&bytes[..at], &[!bytes[at]], &bytes[at + 1..]].concat()).unwrap();
        }
    }
    convert(&dir, &file, "kvd", None).fails(8, &["damaged"]);
    assert!(is_bbolt_file(&file), "the older file stays");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn passwords_that_etcd_cannot_check_are_named_until_they_are_set_again() {
    let mut cluster = Cluster::start(1);
    let login = users::enable_auth(&cluster).await;
    let as_root = async |cluster: &Cluster, line: &str| {
        cluster.kvctl(&Vec::from_iter(line.split(' ').chain(login.iter().map(String::as_str)))).await
    };
    assert!(!as_root(&cluster, "doctor --seconds 0").await.out.contains("etcd"));
    cluster.nodes[0].restart_with(&["--etcd-snapshots", "--bcrypt-cost", "4"]);
    let [saved, file] = ["saved", "converted"].map(|name| cluster.scratch().join(name));
    let root = users::client(&cluster, Some("root"));
    root.put("key", "value").await.unwrap();
    as_root(&cluster, &format!("snapshot save {}", saved.display())).await.succeeds();
    let output = as_root(&cluster, "doctor --seconds 0").await;
    assert!(
        output.code == Some(1) && output.out.contains("would not work in etcd: ann, root\n"),
        "{output:?}"
    );

    convert(&saved, &file, "etcd", None).fails(1, &["root needs a new password", "standard input"]);
    assert!(!file.exists());
    let output = convert(&saved, &file, "etcd", Some(login[3].as_ref())).succeeds();
    assert!(output.out.contains("the passwords of ann: "), "{output:?}");

    let password = Secret("new".to_owned());
    root.change_access(AccessChange::SetPassword { name: "ann".to_owned(), password }).await.unwrap();
    assert!(as_root(&cluster, "doctor --seconds 0").await.out.contains("would not work in etcd: root\n"));
}
