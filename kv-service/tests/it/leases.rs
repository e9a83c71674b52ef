//! Tests leases, locks and elections on real clusters.

use std::assert_matches;
use std::process::Stdio;
use std::time::{Duration, Instant};

use kv_client::command::{Operation, Put, Transaction};
use kv_client::{Change, Error, Rejection};
use rustix::process::Signal;
use tokio::io::AsyncReadExt;
use tokio::time::{sleep, timeout};

use crate::cluster::{Cluster, WAIT_TIMEOUT, env_number, eventually, kvctl};

const MAX_WAIT: Duration = Duration::from_secs(10);
const TTL: Duration = Duration::from_secs(1);
/// Long enough for a renewed lease to survive a stall of the machine.
const SAFE_TTL: Duration = Duration::from_secs(3);
/// Never expires during a test.
const LONG_TTL: Duration = Duration::from_secs(600);

#[tokio::test]
#[ignore = "timed: must run alone"]
async fn timed_the_keys_of_a_lease_disappear_at_one_revision_when_it_is_not_renewed() {
    let cluster = Cluster::start(3);
    let client = cluster.client_through(&[cluster.follower().await]);
    let lease = client.lease(SAFE_TTL).await.unwrap();
    let other = client.grant_lease(7, LONG_TTL).await.unwrap().value;
    let first = lease.put("leased/1", "v").await.unwrap().revision;
    lease.put("leased/2", "v").await.unwrap();
    client.put("free", "v").await.unwrap();
    assert_matches!(
        client.grant_lease(7, TTL).await,
        Err(Error::Rejected(Rejection::LeaseExists { lease: 7 }))
    );
    sleep(SAFE_TTL + TTL).await;
    assert!(!lease.is_lost(), "it is renewed");
    assert_eq!(client.prefix("leased/").next_page().await.unwrap().unwrap().records.len(), 2);
    let listed = client.leases().await.unwrap();
    let listed: Vec<_> = listed.iter().map(|status| (status.lease, status.keys)).collect();
    assert_eq!(listed, [(other, 0), (lease.id(), 2)]);

    lease.release().await.unwrap();
    let granted = Instant::now();
    let unrenewed = client.grant_lease(0, SAFE_TTL).await.unwrap().value;
    let put = |key| Operation::Put(Put { key, value: Some(b"v"), lease: Some(unrenewed), previous: false });
    client.transaction(Transaction::of(put(b"short/1")).then(put(b"short/2"))).await.unwrap();
    let mut deletes = client.watch_range("", "").since(first).only_deletes();
    let mut next_deletes = async || timeout(MAX_WAIT, deletes.next()).await.unwrap().unwrap().changes;
    let keys = |changes: Vec<Change>| changes.into_iter().map(|change| change.key).collect::<Vec<_>>();
    assert_eq!(keys(next_deletes().await), ["leased/1", "leased/2"]);
    assert_eq!(keys(next_deletes().await), ["short/1", "short/2"], "no client renews this lease");
    assert!((SAFE_TTL - TTL / 2..MAX_WAIT).contains(&granted.elapsed()), "{:?}", granted.elapsed());
    assert_matches!(
        client.renew_lease(unrenewed).await,
        Err(Error::Rejected(Rejection::LeaseUnknown { .. }))
    );
    assert!(client.get("free").await.unwrap().value.is_some());
}

/// The environment variable `KV_PAUSE_SECONDS` sets how long the test suspends all nodes.
#[tokio::test]
#[ignore = "timed: must run alone"]
async fn timed_no_lease_ends_early_when_leaders_are_killed_or_all_nodes_are_suspended() {
    let mut cluster = Cluster::start(3);
    let client = cluster.client();
    let lease = client.grant_lease(0, 3 * TTL).await.unwrap().value;
    let mut renewed = Instant::now();
    for _ in 0..3 {
        let leader = cluster.leader().await;
        cluster.nodes[leader].kill();
        client.renew_lease(lease).await.expect("the lease exists after a leader change");
        renewed = Instant::now();
        cluster.nodes[leader].start();
        cluster.nodes[leader].wait_for_status().await;
    }
    sleep(TTL.saturating_sub(renewed.elapsed())).await;
    client.renew_lease(lease).await.unwrap();
    cluster.nodes.iter().for_each(|node| node.signal(Signal::STOP));
    sleep(Duration::from_secs(env_number("KV_PAUSE_SECONDS", 5))).await;
    cluster.nodes.iter().for_each(|node| node.signal(Signal::CONT));
    client.renew_lease(lease).await.expect("its owner can renew it after the pause");
    eventually("the lease to expire", async || client.leases().await.ok()?.is_empty().then_some(())).await;
}

#[tokio::test]
#[ignore = "timed: must run alone"]
async fn timed_a_lease_without_an_owner_ends_although_leaders_change() {
    let mut cluster = Cluster::start(3);
    let client = cluster.client();
    client.grant_lease(0, 2 * TTL).await.unwrap();
    let granted = Instant::now();
    assert_eq!(client.leases().await.unwrap().len(), 1);
    while !client.leases().await.unwrap().is_empty() {
        assert!(granted.elapsed() < MAX_WAIT, "each leader gives the lease its full time again");
        sleep(TTL * 3 / 2).await;
        let leader = cluster.leader().await;
        cluster.nodes[leader].kill();
        cluster.nodes[leader].start();
        cluster.nodes[leader].wait_for_status().await;
    }
}

#[tokio::test]
#[ignore = "timed: must run alone"]
async fn timed_a_lock_passes_on_when_its_holder_dies_and_the_old_token_is_refused() {
    let cluster = Cluster::start(3);
    let client = cluster.client();
    let mut holder = kvctl();
    let endpoints: Vec<_> = cluster.nodes.iter().map(|node| node.client.as_str()).collect();
    holder.args(["--endpoints", &endpoints.join(","), "lock", "job", "--ttl", "3s"]).stdout(Stdio::null());
    let mut holder = holder.spawn().unwrap();
    let first = eventually("the holder", async || client.winner("job").await.ok()?).await;
    cluster.kvctl(&["lock", "--wait", "100ms", "job"]).await.fails(4, &["another client holds the lock"]);
    let waiting = tokio::spawn({
        let client = cluster.client();
        async move { client.lock("job", LONG_TTL).await }
    });
    sleep(SAFE_TTL + TTL).await;
    assert!(!waiting.is_finished(), "the holder renews its lease");
    rustix::process::kill_process(rustix::process::Pid::from_child(&holder), Signal::STOP).unwrap();
    let lock = timeout(MAX_WAIT, waiting).await.expect("the lock is free soon").unwrap().unwrap();
    assert!(lock.token() > first.meta.create_revision);

    let stale = kv_client::command::Comparison::equal(
        &first.key,
        kv_client::command::Target::CreateRevision(first.meta.create_revision),
    );
    let write = |fence| Transaction::of(Operation::put(b"guarded", b"v")).when(fence);
    assert!(!client.transaction(write(stale)).await.unwrap().value.succeeded, "the old holder cannot write");
    assert!(client.transaction(write(lock.fence())).await.unwrap().value.succeeded);
    rustix::process::kill_process(rustix::process::Pid::from_child(&holder), Signal::CONT).unwrap();
    let status = tokio::task::spawn_blocking(move || holder.wait()).await.unwrap().unwrap();
    assert_eq!(status.code(), Some(5), "the old holder notices the loss");
    lock.release().await.unwrap();
    assert_eq!(client.winner("job").await.unwrap(), None);
}

/// The unrelated keys under the lock's prefix fill more than one page of a range read (10,000 keys).
#[tokio::test]
#[ignore = "timed: must run alone"]
async fn timed_other_keys_below_the_name_of_a_lock_do_not_affect_it() {
    let cluster = Cluster::start(1);
    let client = cluster.client();
    client.put("jobs/0000000000000042", "older than the lock").await.unwrap();
    let lock = client.lock("jobs", LONG_TTL).await.unwrap();
    for group in 0..11 {
        let names: Vec<_> = (0..1000).map(|number| format!("jobs/{group}-{number}")).collect();
        let puts = names.iter().map(|name| Operation::put(name.as_bytes(), b"data")).collect();
        client.transaction(Transaction { then: puts, ..Transaction::default() }).await.unwrap();
    }
    assert_eq!(client.winner("jobs").await.unwrap().unwrap().key, lock.key());
    assert!(timeout(TTL / 2, client.lock("jobs", LONG_TTL)).await.is_err(), "the lock is taken");
    lock.release().await.unwrap();
    timeout(MAX_WAIT, client.lock("jobs", LONG_TTL)).await.unwrap().unwrap();
}

#[tokio::test]
#[ignore = "timed: must run alone"]
async fn timed_candidates_win_an_election_one_after_the_other() {
    let cluster = Cluster::start(1);
    let first = cluster.client().campaign("boss", "a", LONG_TTL).await.unwrap();
    let campaigns = ["b", "c"].map(|value| {
        let client = cluster.client();
        tokio::spawn(async move {
            let won = client.campaign("boss", value, LONG_TTL).await.unwrap();
            let winner = client.winner("boss").await.unwrap().unwrap();
            assert_eq!(winner.value, value);
            won.release().await.unwrap();
        })
    });
    wait_for_candidates(&cluster.client(), "boss/", 3).await;
    assert_eq!(cluster.client().winner("boss").await.unwrap().unwrap().value, "a");
    assert!(campaigns.iter().all(|campaign| !campaign.is_finished()));
    drop(first);
    for campaign in campaigns {
        timeout(MAX_WAIT, campaign).await.unwrap().unwrap();
    }
}

async fn wait_for_candidates(
    client: &kv_client::Client,
    prefix: &str,
    count: usize,
) -> Vec<kv_client::Record> {
    eventually("the candidates' keys", async || {
        let records = client.prefix(prefix).next_page().await.ok()??.records;
        (records.len() == count).then_some(records)
    })
    .await
}

#[tokio::test]
#[ignore = "timed: must run alone"]
async fn timed_a_plain_put_releases_a_lock_and_a_proclamation_keeps_it() {
    let cluster = Cluster::start(1);
    let (client, other) = (cluster.client(), cluster.client());
    let first = client.lock("job", LONG_TTL).await.unwrap();
    let waiting = tokio::spawn(async move { other.lock("job", LONG_TTL).await });
    wait_for_candidates(&client, "job/", 2).await;
    first.proclaim("new").await.unwrap();
    assert_eq!(client.winner("job").await.unwrap().unwrap().value, "new");
    assert!(timeout(TTL / 2, first.lost()).await.is_err() && !waiting.is_finished());
    let write = Transaction::of(Operation::put(b"guarded", b"v")).when(first.fence());
    assert!(client.transaction(write.clone()).await.unwrap().value.succeeded);

    client.put(first.key(), "plain").await.unwrap();
    assert!(!client.transaction(write).await.unwrap().value.succeeded);
    first.proclaim("late").await.unwrap_err();
    timeout(MAX_WAIT, first.lost()).await.unwrap();
    timeout(MAX_WAIT, waiting).await.unwrap().unwrap().unwrap();
}

#[tokio::test]
#[ignore = "slow"]
async fn a_waiting_candidate_queues_again_after_an_outage() {
    let mut cluster = Cluster::start(1);
    let (client, other) = (cluster.client(), cluster.client().with_deadline(SAFE_TTL));
    let first = client.lock("job", LONG_TTL).await.unwrap();
    let mut waiting = tokio::spawn(async move { other.lock("job", SAFE_TTL).await });
    wait_for_candidates(&client, "job/", 2).await;
    timeout(SAFE_TTL, &mut waiting).await.expect_err("the lock is taken");
    cluster.nodes[0].kill();
    timeout(2 * SAFE_TTL + TTL, &mut waiting).await.expect_err("the candidate waits during the outage");
    cluster.nodes[0].start();
    first.release().await.unwrap();
    assert!(!timeout(WAIT_TIMEOUT, waiting).await.unwrap().unwrap().unwrap().is_lost());
}

#[tokio::test]
async fn a_lease_whose_grant_takes_longer_than_its_time_to_live_is_not_lost() {
    let mut cluster = Cluster::plan(1, &[]);
    let client = cluster.client().with_deadline(WAIT_TIMEOUT);
    let mut granting = Box::pin(client.lease(SAFE_TTL));
    timeout(SAFE_TTL, &mut granting).await.expect_err("no node runs");
    cluster.nodes[0].start();
    assert!(!granting.await.unwrap().is_lost());
}

#[tokio::test]
async fn kvctl_keeps_renewing_after_an_outage_until_the_lease_is_unknown() {
    let mut cluster = Cluster::plan(1, &[]);
    let mut keeper = tokio::process::Command::from(kvctl());
    keeper.args(["-e", &cluster.nodes[0].client, "--timeout", "500ms", "lease", "renew", "7", "--keep"]);
    let mut keeper = keeper.stderr(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
    timeout(WAIT_TIMEOUT, keeper.stderr.as_mut().unwrap().read_u8()).await.expect("a warning").unwrap();
    cluster.nodes[0].start();
    assert_eq!(timeout(WAIT_TIMEOUT, keeper.wait()).await.unwrap().unwrap().code(), Some(3));
}
