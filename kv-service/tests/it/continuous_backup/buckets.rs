//! Compares restored revisions with what the clients have seen, after leaders, the target and all disks have failed.
//!
//! `KV_BACKUP_WRITERS` and `KV_BACKUP_PAUSE_MS` set the load.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use kv_client::Client;
use kv_client::command::RangeQuery;
use rustix::process::Signal;
use tokio::time::sleep;

use super::s3_server::S3Server;
use super::{has_revision, restore, snapshot, text, with_folder};
use crate::cluster::{Cluster, Node, PATIENCE, eventually, number};

/// The time of writes that the loss of all nodes may cost.
const MAX_LOSS: Duration = Duration::from_secs(15);

/// An acknowledged put or delete.
struct Write {
    key: String,
    value: Option<String>,
    at: Instant,
}

/// The client repeats each write until it has a result, so each revision has a known write.
async fn write(client: Client, writer: u64, ends: Arc<AtomicBool>) -> BTreeMap<u64, Write> {
    let (mut writes, mut present) = (BTreeMap::new(), BTreeSet::new());
    while !ends.load(Ordering::Relaxed) {
        let key = format!("{writer}/{}", rand::random_range(0..20));
        let value =
            (!present.remove(&key) || rand::random()).then(|| format!("{:x}", rand::random::<u128>()));
        let revision = match &value {
            Some(value) => client.put(&key, value).await.expect("the cluster recovers").revision,
            None => client.delete(&key).await.expect("the cluster recovers").revision,
        };
        present.extend(value.as_ref().map(|_| key.clone()));
        writes.insert(revision, Write { key, value, at: Instant::now() });
        sleep(Duration::from_millis(number("KV_BACKUP_PAUSE_MS", 25))).await;
    }
    writes
}

async fn kill_leader(cluster: &mut Cluster) {
    sleep(Duration::from_millis(rand::random_range(500..2500))).await;
    let leader = cluster.leader().await;
    cluster.nodes[leader].kill();
    cluster.leader().await;
    cluster.nodes[leader].start();
}

/// Restores a moment, starts the node, and compares its keys. Returns the revision of the moment.
async fn compare(cluster: &Cluster, target: &str, moment: &[&str], writes: &BTreeMap<u64, Write>) -> u64 {
    let (mut node, said) = restore(cluster, target, moment);
    let progress = said.succeeds().err;
    let reached =
        progress.rsplit_once("reached revision ").and_then(|(_, rest)| rest.split(' ').next()?.parse().ok());
    let (revision, mut expected) = (reached.expect("the restore names its moment"), BTreeMap::new());
    for (revision, Write { key, value, .. }) in writes.range(..=revision) {
        match value {
            Some(value) => expected.insert(key.clone().into_bytes(), (value.clone().into_bytes(), *revision)),
            None => expected.remove(key.as_bytes()),
        };
    }
    node.start();
    let page = node.own_client().range(RangeQuery::default()).await.expect("the restored node serves");
    let found = page
        .value
        .records
        .iter()
        .map(|record| (record.key.to_vec(), (record.value.to_vec(), record.meta.mod_revision)));
    assert_eq!(found.collect::<BTreeMap<_, _>>(), expected, "revision {revision}");
    assert!(page.revision > writes.len() as u64 + 1, "a revision repeats");
    revision
}

async fn survive(cluster: &mut Cluster, target: &str, set_away: impl Fn(bool)) {
    cluster.nodes.iter_mut().for_each(Node::start);
    has_revision(&cluster.nodes[0].program, target, 1).await;
    let (ends, client) = (Arc::new(AtomicBool::new(false)), cluster.client().with_deadline(PATIENCE));
    let start = |writer| tokio::spawn(write(client.clone(), writer, Arc::clone(&ends)));
    let writers: Vec<_> = (0..number("KV_BACKUP_WRITERS", 4)).map(start).collect();
    kill_leader(cluster).await;
    set_away(true);
    sleep(Duration::from_secs(5)).await;
    kill_leader(cluster).await;
    sleep(Duration::from_secs(1)).await;
    set_away(false);
    kill_leader(cluster).await;
    sleep(MAX_LOSS + Duration::from_millis(rand::random_range(0..2000))).await;
    ends.store(true, Ordering::Relaxed);
    let mut writes = BTreeMap::new();
    for writer in writers {
        writes.append(&mut writer.await.expect("the writer succeeds"));
    }
    let destroyed = Instant::now();
    cluster.nodes.iter_mut().for_each(Node::wipe);
    assert!(writes.keys().copied().eq(2..writes.len() as u64 + 2), "a revision has no write");

    let newest = compare(cluster, target, &[], &writes).await;
    let lost = writes.get(&(newest + 1)).map_or(Duration::ZERO, |write| destroyed - write.at);
    eprintln!("{target}: {newest} of {} revisions are restored; {lost:.1?} are lost", writes.len() + 1);
    assert!(lost <= MAX_LOSS);
    for revision in (0..20).map(|_| rand::random_range(1..=newest)) {
        assert_eq!(
            compare(cluster, target, &["--to-revision", &revision.to_string()], &writes).await,
            revision
        );
    }
    let listed = snapshot(&cluster.nodes[0].program, &["verify", target]).succeeds();
    assert_eq!(listed.out.matches("can be restored").count(), 1, "{listed:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn timed_each_revision_survives_in_a_folder() {
    let (mut cluster, target) = with_folder(3, &[]);
    let away = target.with_file_name("away");
    let set_away =
        |is_away| if is_away { fs::rename(&target, &away) } else { fs::rename(&away, &target) }.unwrap();
    survive(&mut cluster, text(&target), set_away).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn timed_each_revision_survives_in_a_bucket() {
    let Some(server) = S3Server::start().await else {
        return eprintln!("SKIPPED: missing program: SeaweedFS, which cargo xtask test --clients installs");
    };
    let (mut cluster, target) = (Cluster::plan(3, &[]), "s3://bucket/some/prefix");
    for node in &mut cluster.nodes {
        server.admit(&mut node.program);
        node.add_flags(&["--backup-to", target]);
    }
    survive(&mut cluster, target, |is_away| server.signal(if is_away { Signal::STOP } else { Signal::CONT }))
        .await;

    // A large full backup is sent in parts, and the retention removes the smaller one before it.
    let (mut node, said) = restore(&cluster, target, &[]);
    said.succeeds();
    node.start_with(&["--backup-to", "s3://bucket/large", "--backup-retention", "3s"]);
    node.says("stored a full backup").await;
    let mut revision = 0;
    for key in 0..10 {
        revision = node.own_client().put([key + 1], vec![key; 1 << 20]).await.unwrap().revision;
    }
    eventually("the removal of the older full backups", async || {
        sleep(Duration::from_secs(1)).await;
        let listed = snapshot(&node.program, &["verify", "s3://bucket/large"]);
        (listed.code == Some(0) && listed.out.contains(&format!("from revision {revision} "))).then_some(())
    })
    .await;
    node.program.env("AWS_SECRET_ACCESS_KEY", "wrong");
    snapshot(&node.program, &["verify", target]).fails(1, &["SignatureDoesNotMatch"]);
    node.program.env_remove("SSL_CERT_FILE");
    snapshot(&node.program, &["verify", target]).fails(1, &["certificate"]);
}
