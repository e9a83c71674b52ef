//! Tests watches on real clusters.

use std::assert_matches;
use std::process::Stdio;
use std::time::Duration;

use futures_util::{FutureExt, TryStreamExt};
use kv_client::command::{KeyRange, Keys, Operation, Transaction};
use kv_client::protocol::Refusal;
use kv_client::{Cause, Client, Error, Problem, Update};
use rustix::process::Signal;
use tokio::io::{AsyncBufReadExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout};
use tokio::time::{sleep, timeout};

use crate::cluster::{Cluster, WAIT_TIMEOUT, env_number, eventually, kvctl, touch};
use crate::load::Load;
use crate::slow;

const TIMEOUT: Duration = Duration::from_secs(10);

async fn next(watch: &mut kv_client::Watch) -> Update {
    timeout(TIMEOUT, watch.next()).await.expect("a change arrives soon").expect("the watch continues")
}

/// Returns the keys of an update, with a minus sign before each deleted key.
fn keys(update: &Update) -> Vec<String> {
    let name = |change: &kv_client::Change| {
        format!("{}{}", if change.new.is_some() { "" } else { "-" }, change.key.escape_ascii())
    };
    update.changes.iter().map(name).collect()
}

#[tokio::test]
#[ignore = "timed: must run alone"]
async fn timed_a_watch_returns_past_and_new_changes_of_its_keys_only() {
    let cluster = Cluster::start(3);
    let client = cluster.client();
    let first = client.put("a/1", "old").await.unwrap().revision;
    client.put("b", "other").await.unwrap();
    let transaction = Transaction::of(Operation::put(b"a/2", b"v")).then(Operation::delete(b"a/1"));
    client.transaction(transaction.then(Operation::put(b"c", b"v"))).await.unwrap();
    for at in 0..3 {
        let node_client = cluster.client_through(&[at]);
        let mut watch = node_client.watch_prefix("a/").since(first).with_previous();
        let update = next(&mut watch).await;
        assert_eq!((keys(&update), update.revision), (vec!["a/1".to_owned()], first));
        let update = next(&mut watch).await;
        assert_eq!((keys(&update), update.revision), (vec!["-a/1".to_owned(), "a/2".to_owned()], first + 2));
        assert_eq!(update.changes[0].previous.as_ref().unwrap().bytes, "old");
        // The watch has now returned all changes of its keys. It must not return changes of other keys.
        let newest = client.get("b").await.unwrap().revision;
        while watch.seen() < newest
            && let Ok(update) = timeout(Duration::from_millis(200), watch.next()).await
        {
            assert!(keys(&update.unwrap()).iter().all(|key| key.trim_start_matches('-').starts_with("a/")));
        }
        let key = format!("a/new{at}");
        let write = async {
            sleep(Duration::from_millis(50)).await;
            client.put("b", "other").await.unwrap();
            client.put(&key, "new").await.unwrap().revision
        };
        let (update, revision) = tokio::join!(next(&mut watch), write);
        assert_eq!((keys(&update), update.revision), (vec![key], revision));
        client.delete(format!("a/new{at}")).await.unwrap();
        client.delete_range(Keys::One(b"nothing")).await.unwrap();
        let mut deletes = node_client.watch(format!("a/new{at}")).since(first).only_deletes();
        assert_eq!(next(&mut deletes).await.revision, revision + 1);
    }
}

#[tokio::test]
#[ignore = "timed: must run alone"]
async fn timed_a_revision_larger_than_one_response_arrives_as_one_update() {
    let cluster = Cluster::start(1);
    let client = cluster.client();
    let value = vec![b'x'; 1000];
    let names: Vec<_> = (0..500).map(|number| format!("k{number:04}")).collect();
    let mut watch = client.watch_prefix("k").since(2);
    let puts = names.iter().map(|name| Operation::put(name.as_bytes(), &value));
    let puts = puts.fold(Transaction::default(), Transaction::then);
    let written = client.transaction(puts).await.unwrap().revision;
    let all = Keys::Range(KeyRange { start: b"k", end: b"l" });
    let deleted = client.delete_range(all).await.unwrap().revision;
    let update = next(&mut watch).await;
    assert_eq!((keys(&update), update.revision), (names.clone(), written));
    let update = next(&mut watch).await;
    assert_eq!((update.changes.len(), update.revision), (names.len(), deleted));
}

#[tokio::test]
#[ignore = "timed: must run alone"]
async fn timed_a_watch_of_a_compacted_revision_fails_with_the_oldest_one() {
    let cluster = Cluster::start(1);
    let client = cluster.client();
    for _ in 0..5 {
        client.put("k", "v").await.unwrap();
    }
    client.compact(4).await.unwrap();
    let error = timeout(TIMEOUT, client.watch("k").since(3).next()).await.unwrap().unwrap_err();
    let Error::NotApplied(Cause::Refused(failure)) = &error else { panic!("{error}") };
    assert_matches!(
        failure.problem,
        Problem::Refused(Refusal::Compacted { wanted: 3, oldest: 4 }),
        "{error}"
    );
    assert_eq!(next(&mut client.watch("k").since(4)).await.revision, 4);
}

#[tokio::test]
#[ignore = "timed: must run alone"]
async fn timed_a_started_watch_returns_later_changes_and_reports_its_progress() {
    let cluster = Cluster::start(1);
    let client = cluster.client();
    client.put("k", "before").await.unwrap();
    let mut updates = client.watch("k").start().await.unwrap().into_stream();
    let revision = client.put("k", "after").await.unwrap().revision;
    assert_eq!(timeout(TIMEOUT, updates.try_next()).await.unwrap().unwrap().unwrap().revision, revision);
    assert_eq!(
        next(&mut client.watch("other").with_progress()).await,
        Update { revision, changes: Vec::new() }
    );
    let records: Vec<_> = client.prefix("").into_stream().try_collect().await.unwrap();
    assert_matches!(&records[..], [only] if only.value == "after");
}

#[tokio::test]
#[ignore = "timed: must run alone"]
async fn timed_a_watch_leaves_a_node_whose_disk_hangs() {
    let cluster = Cluster::start(3);
    let (leader, follower) = (cluster.leader().await, cluster.follower().await);
    cluster.settle().await;
    let mut watch = cluster.client_through(&[follower, leader]).watch("k").start().await.unwrap();
    let Some(_fault) = slow::disk(&cluster.nodes[follower], WAIT_TIMEOUT).await else { return };
    let revision = cluster.client().put("k", "v").await.unwrap().revision;
    assert_eq!(next(&mut watch).await.revision, revision);
}

/// Starts `kvctl watch k` at the first write, and returns it with the lines of its output.
fn watch_exec(cluster: &Cluster, flags: &[&str]) -> (Child, Lines<BufReader<ChildStdout>>) {
    let mut watch = tokio::process::Command::from(kvctl());
    watch.args(["-e", &cluster.nodes[0].client, "watch", "k", "--rev", "2"]).args(flags);
    let mut watch = watch.stdout(Stdio::piped()).kill_on_drop(true).spawn().expect("kvctl starts");
    let lines = BufReader::new(watch.stdout.take().expect("it is piped")).lines();
    (watch, lines)
}

async fn next_line(lines: &mut Lines<BufReader<ChildStdout>>) -> Option<String> {
    timeout(WAIT_TIMEOUT, lines.next_line()).await.expect("a line or the end").expect("text")
}

#[tokio::test]
async fn watch_exec_never_runs_without_its_value() {
    for value in ["x".repeat(1_000_000), "a\0b".to_owned()] {
        let cluster = Cluster::start(1);
        cluster.client().put("k", "x".repeat(100_000)).await.unwrap();
        cluster.client().put("k", &value).await.unwrap();
        let (mut watch, mut lines) = watch_exec(&cluster, &["--exec", "echo ${#KV_VALUE}"]);
        assert_eq!(next_line(&mut lines).await.unwrap(), "100000");
        assert_eq!(next_line(&mut lines).await, None);
        assert_eq!(watch.wait().await.unwrap().code(), Some(1));

        let (_watch, mut lines) =
            watch_exec(&cluster, &["--stdin-only", "--exec", "KV_VALUE=$(wc -c); echo $KV_VALUE"]);
        assert_eq!(next_line(&mut lines).await.unwrap(), "100000");
        assert_eq!(next_line(&mut lines).await.unwrap(), value.len().to_string());
        let unset = ["watch", "k", "--stdin-only", "--exec", "echo $KV_VALUE"];
        cluster.kvctl(&unset).await.fails(2, &["leaves KV_VALUE unset"]);
    }
}

#[tokio::test]
async fn watch_exec_survives_a_compaction_while_its_command_runs() {
    let cluster = Cluster::start(1);
    let client = cluster.client();
    client.put("k", "one").await.unwrap();
    let go = cluster.scratch().join("go");
    let command = format!("echo $KV_VALUE; until [ -e {} ]; do sleep 0.1; done", go.display());
    let (_watch, mut lines) = watch_exec(&cluster, &["--exec", &command]);
    assert_eq!(next_line(&mut lines).await.unwrap(), "one");
    eventually("a waiting poll", async || {
        let top = cluster.kvctl(&["top", "-o", "json"]).await.succeeds().out;
        top.contains(r#""watches":1"#).then_some(())
    })
    .await;
    client.put("other", "1").await.unwrap();
    client.compact(client.put("other", "2").await.unwrap().revision).await.unwrap();
    touch(&go);
    client.put("k", "two").await.unwrap();
    assert_eq!(next_line(&mut lines).await.unwrap(), "two");
}

/// Watches all keys up to revision `last`, which is 0 until the writes have finished.
async fn collect_revisions(client: Client, last: tokio::sync::watch::Receiver<u64>) -> Vec<u64> {
    let mut watch = client.watch_prefix("").since(2);
    let mut revisions = Vec::new();
    while *last.borrow() == 0 || revisions.last() < Some(&*last.borrow()) {
        if let Ok(update) = timeout(Duration::from_millis(500), watch.next()).await {
            revisions.push(update.expect("the watch continues").revision);
        }
    }
    revisions
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn watches_on_all_nodes_miss_nothing_while_leaders_are_killed() {
    let kills = env_number("KV_KILLS", 4);
    let mut cluster = Cluster::start(3);
    cluster.leader().await;
    let (end, last) = tokio::sync::watch::channel(0);
    // Each watch starts on a different node and fails over to the others.
    let endpoints_from = |at| (0..3).map(move |next: usize| (at + next) % 3).collect::<Vec<_>>();
    let watchers: Vec<_> = (0..3)
        .map(|at| tokio::spawn(collect_revisions(cluster.client_through(&endpoints_from(at)), last.clone())))
        .collect();
    let load = Load::start(&cluster);
    for _ in 0..kills {
        load.wait_for_writes(200).await;
        let leader = cluster.leader().await;
        cluster.nodes[leader].kill();
        load.wait_for_writes(200).await;
        cluster.nodes[leader].start();
        cluster.nodes[leader].wait_for_status().await;
    }
    load.check(&cluster).await;
    let revision = cluster.client().put("end", "").await.unwrap().revision;
    end.send_replace(revision);
    for watcher in watchers {
        let revisions = watcher.await.unwrap();
        assert_eq!(revisions, (2..=revision).collect::<Vec<_>>(), "each revision once and in order");
    }
}

#[tokio::test]
#[ignore = "timed: must run alone"]
async fn timed_watches_use_the_other_members_when_the_only_endpoint_has_died() {
    let mut cluster = Cluster::start(3);
    let follower = cluster.follower().await;
    let client = cluster.nodes[follower].direct_client();
    let early = client.watch("k");
    let revision = client.put("k", "v").await.unwrap().revision;
    cluster.nodes[follower].kill();
    assert_eq!(next(&mut early.since(revision)).await.revision, revision);
    assert_eq!(next(&mut client.watch("k").since(revision)).await.revision, revision);
}

#[tokio::test]
#[ignore = "timed: must run alone"]
async fn timed_the_requests_of_dropped_watches_do_not_delay_other_watches() {
    let cluster = Cluster::start(1);
    let client = cluster.client();
    let mut live = client.watch("k").start().await.unwrap();
    let revision = client.put("k", "v").await.unwrap().revision;
    for _ in 0..11 {
        let mut dropped: Vec<_> = (0..100).map(|_| client.watch("quiet").since(revision + 1)).collect();
        for watch in &mut dropped {
            assert!(watch.next().now_or_never().is_none());
            tokio::task::yield_now().await;
        }
    }
    assert_eq!(timeout(TIMEOUT / 2, live.next()).await.unwrap().unwrap().revision, revision);
}

#[tokio::test]
async fn kvctl_refuses_to_watch_the_empty_key() {
    Cluster::start(1).kvctl(&["watch", ""]).await.fails(2, &["--prefix"]);
}

#[tokio::test]
#[ignore = "timed: must run alone"]
async fn timed_a_waiting_watch_gets_the_changes_that_its_node_applies_together_with_their_compaction() {
    let cluster = Cluster::start(3);
    let client = cluster.client_through(&[cluster.leader().await]);
    let follower = cluster.follower().await;
    let mut watch = cluster.client_through(&[follower]).watch("k").start().await.unwrap();
    let node = &cluster.nodes[follower];
    let writes = async {
        eventually("the poll", async || (node.status().await?.store.watches > 0).then_some(())).await;
        node.signal(Signal::STOP);
        let mut revisions = Vec::new();
        for _ in 0..10 {
            revisions.push(client.put("k", "v").await.unwrap().revision);
        }
        client.compact(revisions[9]).await.unwrap();
        node.signal(Signal::CONT);
        revisions
    };
    let (first, revisions) = tokio::join!(next(&mut watch), writes);
    assert_eq!(first.revision, revisions[0]);
    for revision in &revisions[1..] {
        assert_eq!(next(&mut watch).await.revision, *revision);
    }
}
