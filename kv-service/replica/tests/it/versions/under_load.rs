//! Upgrades a cluster while commands arrive and its members are slow in various ways.

use std::assert_matches;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use futures_util::future::join_all;
use kv_service_replica::{
    Application, CompareError, Consistency, ExtraOptions, OldVersion, Options, ProposeError, Replica, Simple,
    with_call_timeout,
};
use serde::{Deserialize, Serialize, Serializer};
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep, sleep_until};

use crate::TestSite;
use crate::builder;
use crate::waiting::{WAIT_TIMEOUT, eventually};

/// Version 1 can express only the command 1.
const NEW_COMMAND: u64 = 2;

#[derive(Clone, Default, Serialize, Deserialize)]
struct Sum {
    #[serde(skip)]
    digest_time: Duration,
    /// Added once, to the next digest.
    #[serde(skip)]
    extra_millis: Arc<AtomicU64>,
    /// Digests block while the value behind this pointer exists.
    #[serde(skip)]
    digest_blocker: Blocker,
    /// Snapshots block while the value behind this pointer exists.
    #[serde(serialize_with = "wait_for_release", deserialize_with = "no_blocker")]
    blocker: Blocker,
    sum: u64,
}

type Blocker = Arc<Mutex<Weak<()>>>;

fn wait_for_release<S: Serializer>(blocker: &Blocker, serializer: S) -> Result<S::Ok, S::Error> {
    let blocker = blocker.lock().expect("no holder panics").clone();
    block_on(&blocker);
    serializer.serialize_unit()
}

fn no_blocker<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Blocker, D::Error> {
    <()>::deserialize(deserializer).map(|()| Blocker::default())
}

fn block_on(blocker: &Weak<()>) {
    while blocker.strong_count() > 0 {
        std::thread::sleep(Duration::from_millis(5));
    }
}

impl Application for Sum {
    type Command = u64;
    type Reply = ();
    const VERSION: u32 = 2;
    const CLONES_ARE_INDEPENDENT: bool = true;

    fn apply(&mut self, more: u64) {
        self.sum += more;
    }

    fn old_version(_: u32) -> Option<OldVersion<Self>> {
        Some(OldVersion::commands(|(): ()| 1, |more: &u64| (*more == 1).then_some(())))
    }

    fn state_digest(&self, _: u32) -> Option<u64> {
        let blocker = self.digest_blocker.lock().expect("no holder panics").clone();
        block_on(&blocker);
        std::thread::sleep(
            self.digest_time + Duration::from_millis(self.extra_millis.swap(0, Ordering::Relaxed)),
        );
        Some(self.sum)
    }
}

type Node = Replica<Simple<Sum>>;

async fn start(site: &TestSite, at: usize, state: Sum, adjust: impl FnOnce(&mut ExtraOptions)) -> Node {
    let address = site.addresses[at].parse().expect("an address");
    let options = Options::new(site.dir.path().join(at.to_string()), address, &site.addresses[..3]);
    let mut extra = ExtraOptions::default();
    extra.timeout = WAIT_TIMEOUT;
    extra.log.segment_bytes = 1 << 20;
    adjust(&mut extra);
    builder(options, extra).start(state).await.expect("the replica starts")
}

/// Returns two replicas, of which the first leads, and a third that holds the cluster at version 1.
async fn start_held(site: &TestSite, second: Sum) -> ([Node; 2], Node) {
    let first = Sum { digest_time: second.digest_time, ..Sum::default() };
    let replicas = [start(site, 0, first, |_| {}).await, start(site, 1, second, |_| {}).await];
    let holder = start(site, 2, Sum::default(), |extra| extra.hold_version = Some(1)).await;
    // A replica's first command waits for a pending upgrade, so send it while none is pending.
    replicas[0].execute(&1).await.expect("the cluster serves");
    let members = holder.members().await.expect("the cluster serves");
    let first = members.iter().find(|member| member.name == site.addresses[0]).map(|member| member.id);
    eventually("the first replica leads", async || {
        for replica in [&replicas[1], &holder] {
            _ = replica.node().transfer_leadership(first).await;
        }
        replicas[0].is_leader().await.ok()?.then_some(())
    })
    .await;
    (replicas, holder)
}

/// Restarts the third replica without `hold_version`.
async fn release(site: &TestSite, holder: Node) -> Node {
    holder.stop().await.expect("the replica stops");
    start(site, 2, Sum::default(), |_| {}).await
}

/// Runs `work` while `replica` executes commands.
async fn under_load<T>(replica: &Node, work: impl Future<Output = T>) -> T {
    let write = async |_| {
        loop {
            _ = replica.execute(&1).await;
            sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::select! {
        done = work => done,
        _ = join_all((0..2).map(write)) => unreachable!("the writers never stop"),
    }
}

async fn wait_for_upgrade(replica: &Node) {
    eventually("version 2", async || (replica.version().await == Ok(2)).then_some(())).await;
}

/// Upgrades while both members keep starting rounds, and one digest takes `extra_millis` longer than the rest.
async fn upgrade_during_other_rounds(extra_millis: u64) {
    let site = TestSite::new(3);
    let slow = Sum { digest_time: Duration::from_millis(100), ..Sum::default() };
    let (replicas, holder) = start_held(&site, slow.clone()).await;
    let compare = async |caller: usize| {
        loop {
            _ = replicas[(caller + 1) % 2].compared().await;
        }
    };
    let upgrade = async {
        slow.extra_millis.store(extra_millis, Ordering::Relaxed);
        eventually("the slowest digest starts", async || {
            (slow.extra_millis.load(Ordering::Relaxed) == 0).then_some(())
        })
        .await;
        replicas[0].remove_member(&site.addresses[2]).await.expect("the holder leaves");
        wait_for_upgrade(&replicas[0]).await;
    };
    under_load(&replicas[0], async {
        tokio::select! {
            () = upgrade => drop(holder),
            _ = join_all((0..4).map(compare)) => unreachable!("the callers never stop"),
        }
        let results = join_all(replicas.iter().map(Node::compared)).await;
        assert_eq!(results, [Ok(()), Ok(())], "each of several concurrent callers gets its turn");
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_upgrade_finishes_while_slow_rounds_of_other_members_overlap() {
    upgrade_during_other_rounds(100).await;
}

/// The digest outlasts a member's wait for an entry. The rounds interleave at random, so this runs three clusters.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn an_upgrade_finishes_after_one_very_late_digest() {
    join_all([2200; 3].map(upgrade_during_other_rounds)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn an_upgrade_finishes_although_a_member_keeps_lagging_by_seconds() {
    let site = TestSite::new(3);
    let (replicas, holder) = start_held(&site, Sum::default()).await;
    let lag = async {
        loop {
            let long_read = |_: &_| std::thread::sleep(Duration::from_secs(3));
            replicas[1].read_state_in_background(Consistency::Serializable, long_read).await.unwrap();
        }
    };
    let upgrade = async {
        let third = release(&site, holder).await;
        // A new command waits for the upgrade only once the leader has reconnected to every member.
        third.is_leader().await.unwrap();
        assert_eq!(replicas[0].execute(&NEW_COMMAND).await, Ok(()));
    };
    tokio::select! {
        () = under_load(&replicas[0], upgrade) => {}
        () = lag => {}
    }
}

/// Forwards connections to `to`, and holds back the bytes in that direction by the current `delay`.
async fn slow_link(listener: TcpListener, to: String, delay: watch::Receiver<Duration>) {
    while let Ok((client, _)) = listener.accept().await {
        let Ok(server) = TcpStream::connect(&to).await else { continue };
        drop(client.set_nodelay(true).and(server.set_nodelay(true)));
        let (mut from_client, mut to_client) = client.into_split();
        let (mut from_server, mut to_server) = server.into_split();
        let (sender, mut in_flight) = mpsc::unbounded_channel();
        let delay = delay.clone();
        tokio::spawn(async move { copy(&mut from_server, &mut to_client).await });
        tokio::spawn(async move {
            let mut buffer = [0; 4096];
            while let Ok(length @ 1..) = from_client.read(&mut buffer).await {
                drop(sender.send((Instant::now() + *delay.borrow(), buffer[..length].to_vec())));
            }
        });
        tokio::spawn(async move {
            while let Some((due, bytes)) = in_flight.recv().await {
                sleep_until(due).await;
                drop(to_server.write_all(&bytes).await);
            }
        });
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_command_waits_for_an_upgrade_over_a_slow_link() {
    let site = TestSite::new(5);
    let (replicas, holder) = start_held(&site, Sum::default()).await;
    let (delay, delays) = watch::channel(Duration::ZERO);
    let listener = TcpListener::bind(&site.addresses[3]).await.unwrap();
    tokio::spawn(slow_link(listener, site.addresses[4].clone(), delays));
    let distant =
        start(&site, 3, Sum::default(), |extra| extra.listen = site.addresses[4].parse().ok()).await;
    replicas[0].add_learner(&site.addresses[3]).await.unwrap();
    distant.compared().await.unwrap();
    delay.send_replace(Duration::from_millis(1100));
    under_load(&replicas[0], async {
        replicas[0].remove_member(&site.addresses[2]).await.unwrap();
        assert_eq!(replicas[0].execute(&NEW_COMMAND).await, Ok(()));
    })
    .await;
    drop(holder);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_busy_member_is_not_told_to_run_the_new_binary() {
    let site = TestSite::new(3);
    let (replicas, holder) = start_held(&site, Sum::default()).await;
    let blocker = Arc::new(());
    let weak = Arc::downgrade(&blocker);
    let (started, has_started) = oneshot::channel();
    let long_read = replicas[1].read_state_in_background(Consistency::Serializable, move |_| {
        _ = started.send(());
        block_on(&weak);
    });
    let meanwhile = async {
        has_started.await.unwrap();
        assert_eq!(replicas[0].execute(&NEW_COMMAND).await, Err(ProposeError::TooNew { version: 1 }));
        let problem = replicas[0].problem().unwrap();
        assert!(problem.contains(&format!("{} keeps", site.addresses[2])), "{problem}");
        assert!(problem.contains("already has the new binary"), "{problem}");

        holder.stop().await.unwrap();
        let impatient = start(&site, 2, Sum::default(), |extra| extra.timeout = Duration::from_secs(1)).await;
        eventually("a refusal", async || {
            (impatient.execute(&NEW_COMMAND).await == Err(ProposeError::TooNew { version: 1 })).then_some(())
        })
        .await;
        let problem = impatient.problem().unwrap_or_default();
        assert!(!problem.contains("binary") && !problem.contains("remove"), "{problem}");
        drop(blocker);
        wait_for_upgrade(&replicas[0]).await;
    };
    let (read, ()) = under_load(&replicas[0], async { tokio::join!(long_read, meanwhile) }).await;
    assert_eq!(read, Ok(()));
}

/// A member declines digests while it writes a snapshot. A second cluster shows when an absent member is reported.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn only_a_member_that_is_down_is_reported_as_absent() {
    let site = TestSite::new(3);
    let state = Sum::default();
    let (replicas, holder) = start_held(&site, state.clone()).await;
    let blocker = Arc::new(());
    *state.blocker.lock().unwrap() = Arc::downgrade(&blocker);
    replicas[1].execute(&1).await.unwrap();
    replicas[1].node().trigger_snapshot().await;
    eventually("a snapshot starts", async || {
        replicas[1].node().status().await?.is_creating_snapshot.then_some(())
    })
    .await;
    let _third = release(&site, holder).await;

    let other_site = TestSite::new(3);
    let (others, down) = start_held(&other_site, Sum::default()).await;
    drop(down);
    let report = format!("waiting for a response from {}: start or remove", other_site.addresses[2]);
    eventually("a report", async || others[0].problem().filter(|text| text.contains(&report))).await;

    assert_eq!(replicas[0].version().await, Ok(1));
    let problem = replicas[0].problem().unwrap_or_default();
    assert!(!problem.contains("remove"), "{problem}");
    drop(blocker);
    wait_for_upgrade(&replicas[0]).await;
}

#[tokio::test]
async fn a_call_timeout_ends_the_wait_for_a_slow_digest() {
    let site = TestSite::new(3);
    let replicas = join_all((0..3).map(|at| start(&site, at, Sum::default(), |_| {}))).await;
    replicas[0].execute(&1).await.unwrap();
    // Only the caller's own digest is always needed: another member may decline, for example during a snapshot. The
    // blocker is read from the running state, because a snapshot replaces the state of a replica that starts late.
    let blocker = replicas[0].read(Consistency::Linearizable, |state| Arc::clone(&state.digest_blocker));
    let blocking = Arc::new(());
    *blocker.await.unwrap().lock().unwrap() = Arc::downgrade(&blocking);
    replicas[0].execute(&1).await.unwrap();
    let compared = with_call_timeout(Duration::from_millis(500), replicas[0].compared()).await;
    assert_matches!(compared, Err(CompareError::Incomplete(_) | CompareError::Unavailable(_)));
}
