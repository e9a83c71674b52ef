//! Tests `ReplicaBuilder`, the stop of a shared replica, and timeouts of single calls.

use std::assert_matches;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use futures_util::FutureExt;
use futures_util::future::{join_all, select};
use kv_service_replica::Consistency::Linearizable;
use kv_service_replica::{
    ApplyError, Batch, BoxStream, CompareError, Connector, DatabaseView, DiskApplication, EntryId,
    MemberError, Options, ProposeError, ReadError, ReplicaBuilder, SnapshotReader, StartError, TlsFiles,
    with_call_timeout,
};
use raft_core::types::{LogIndex, Term};
use raft_net::connector::{Accepted, Listener, PeerConnector, TcpListener};
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::{Counter, Node, TestSite, leader, sum};
use crate::waiting::{WAIT_TIMEOUT, eventually};

const SHORT: Duration = Duration::from_millis(50);

/// The calls of this builder's replica never time out, so a test fails if it waits for the default timeout.
fn builder(site: &TestSite, at: usize) -> ReplicaBuilder {
    let address = site.addresses[at].parse().expect("an address");
    let options = Options::new(site.dir.path().join(at.to_string()), address, &site.addresses);
    let mut builder = ReplicaBuilder::new(options);
    builder.extra.timeout = Duration::MAX;
    builder.extra.log.segment_bytes = 1 << 20;
    builder.extra.create_at_once = true;
    builder
}

async fn start(builder: ReplicaBuilder) -> Node {
    builder.start(Counter::default()).await.expect("the replica starts")
}

async fn ends<T>(call: impl Future<Output = T>) -> T {
    timeout(WAIT_TIMEOUT, call).await.expect("the call ends")
}

struct CountingConnector(Arc<AtomicUsize>);

#[async_trait]
impl Connector for CountingConnector {
    async fn connect(&self, address: &str) -> io::Result<BoxStream> {
        self.0.fetch_add(1, Ordering::Relaxed);
        PeerConnector.connect(address).await
    }
}

/// A listener that keeps its port for a while when it is dropped.
struct SlowToClose(TcpListener);

#[async_trait]
impl Listener for SlowToClose {
    async fn accept(&mut self) -> io::Result<Accepted> {
        self.0.accept().await
    }
}

impl Drop for SlowToClose {
    fn drop(&mut self) {
        std::thread::sleep(4 * SHORT);
    }
}

/// A database without data. It and each of its views hold a clone of `gate`, and a view waits until the gate is closed.
struct Database {
    applied: EntryId,
    gate: Arc<Semaphore>,
}

impl DiskApplication for Database {
    type Command = ();
    type Reply = ();

    fn applied(&self) -> Result<EntryId, ApplyError> {
        Ok(self.applied)
    }

    fn apply(&mut self, batch: Batch<()>) -> Result<Vec<()>, ApplyError> {
        self.applied = batch.last;
        Ok(vec![(); batch.commands.len()])
    }

    fn freeze(&self) -> Result<DatabaseView, ApplyError> {
        let applied = self.applied;
        let gate = Arc::clone(&self.gate);
        Ok(Box::new(move |_| {
            drop(tokio::runtime::Handle::current().block_on(gate.acquire()));
            Ok(applied)
        }))
    }

    fn restore(&mut self, snapshot: &mut SnapshotReader<'_>) -> Result<(), ApplyError> {
        self.applied = snapshot.finish()?;
        Ok(())
    }
}

#[tokio::test]
async fn a_replica_uses_the_listener_connector_and_certificates_of_its_builder() {
    let site = TestSite::new(2);
    let dials = Arc::new(AtomicUsize::new(0));
    // The replica could not bind this address itself.
    let listener = TcpListener::bind_for_peers(&site.addresses[0]).await.unwrap();
    let custom = builder(&site, 0).listener(listener).connector(CountingConnector(Arc::clone(&dials)));
    let replicas = [start(custom).await, start(builder(&site, 1).tls(None)).await];
    assert_eq!(ends(replicas[0].execute(&5)).await, Ok(5));
    assert!(dials.load(Ordering::Relaxed) > 0);

    let site = TestSite::new(1);
    let missing = TlsFiles { authority: site.dir.path().join("missing.pem"), identity: None };
    let refusal = builder(&site, 0).tls(missing).start(Counter::default()).await.err();
    assert_matches!(refusal, Some(StartError::Tls(_)));
    assert!(builder(&site, 0).preferred_leader(true).extra.preferred_leader);
}

#[tokio::test]
async fn a_shared_leader_hands_over_and_releases_its_port_and_directory() {
    let site = TestSite::new(3);
    let mut replicas = join_all((0..3).map(|at| start(builder(&site, at)))).await;
    for (replica, expected) in replicas.iter().zip(1..) {
        assert_eq!(ends(replica.execute(&1)).await, Ok(expected));
    }
    let at = leader(&replicas).await;
    let shared = Arc::new(replicas.remove(at));
    let stops =
        [(); 2].map(|()| Arc::clone(&shared)).map(|own| tokio::spawn(async move { own.stop_shared().await }));
    for stop in stops {
        ends(stop).await.unwrap().unwrap();
    }
    let last_seen = shared.node().observe().borrow().role;
    assert_ne!(last_seen, raft_core::RoleName::Leader);

    let restarted = start(builder(&site, at)).await;
    assert_eq!(ends(sum(&restarted)).await, 3);
    assert_eq!(ends(shared.execute(&1)).await, Err(ProposeError::Stopped));
    assert_eq!(ends(shared.members()).await, Err(MemberError::Unavailable(ReadError::Stopped)));
    Arc::into_inner(shared).unwrap().stop().await.unwrap();
    assert_eq!(ends(restarted.execute(&1)).await, Ok(4));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_start_releases_its_port_and_directory() {
    let site = TestSite::new(1);
    let listener = SlowToClose(TcpListener::bind_for_peers(&site.addresses[0]).await.unwrap());
    // Raft refuses this database, which is ahead of the log, after the transport has taken the listener.
    let applied = EntryId { index: LogIndex(7), term: Term(7) };
    let foreign = Database { applied, gate: Arc::new(Semaphore::new(0)) };
    let refusal = builder(&site, 0).listener(listener).start_on_disk(foreign).await.err();
    assert_matches!(refusal, Some(StartError::Node(_)));
    assert_eq!(ends(start(builder(&site, 0)).await.execute(&1)).await, Ok(1));
}

#[tokio::test]
async fn a_cancelled_stop_continues_and_ends_the_waiting_calls() {
    let site = TestSite::new(3);
    let alone = start(builder(&site, 0)).await;
    let calls = async { tokio::join!(alone.execute(&1), alone.read(Linearizable, |_| ()), alone.compared()) };
    let mut calls = pin!(calls);
    assert!(timeout(SHORT, &mut calls).await.is_err(), "the calls wait for a leader");
    assert!(alone.stop_shared().now_or_never().is_none());
    let stopped = ReadError::Stopped;
    assert_eq!(
        ends(calls).await,
        (Err(ProposeError::Stopped), Err(stopped), Err(CompareError::Unavailable(stopped)))
    );
    ends(alone.stop_shared()).await.unwrap();
}

#[tokio::test]
async fn a_shared_stop_closes_the_database_and_outlasts_a_backup() {
    let site = TestSite::new(1);
    let gate = Arc::new(Semaphore::new(0));
    let database = Database { applied: EntryId::ZERO, gate: Arc::clone(&gate) };
    let replica = builder(&site, 0).start_on_disk(database).await.unwrap();
    assert_eq!(ends(replica.execute(&())).await, Ok(()));
    let mut backup = pin!(replica.save_backup(site.dir.path().join("backup")));
    eventually("the backup's view", async || {
        assert!(backup.as_mut().now_or_never().is_none());
        (Arc::strong_count(&gate) == 3).then_some(())
    })
    .await;

    assert!(replica.stop_shared().now_or_never().is_none());
    let early =
        timeout(4 * SHORT, select(pin!(replica.stop_shared()), pin!(replica.stopped()))).await.map(drop);
    gate.close();
    assert!(early.is_err(), "the view keeps the database open");
    assert!(ends(replica.stopped()).await.is_orderly);
    assert_eq!(Arc::strong_count(&gate), 1);
    ends(replica.stop_shared()).await.unwrap();
    backup.await.unwrap();
    assert_eq!(ends(replica.read(Linearizable, |_| ())).await, Err(ReadError::Stopped));
}

#[tokio::test]
async fn every_stop_reports_a_halt() {
    let site = TestSite::new(1);
    let replica = start(builder(&site, 0)).await;
    assert!(ends(replica.propose(vec![0xff])).await.is_err(), "the command does not decode");
    assert!(!ends(replica.stopped()).await.is_orderly);
    let first = replica.stop_shared().await.unwrap_err();
    assert!(!ends(replica.stopped()).await.is_orderly);
    assert_eq!(replica.stop().await.unwrap_err().to_string(), first.to_string());
}

#[tokio::test]
async fn a_call_can_have_a_shorter_timeout() {
    let site = TestSite::new(3);
    let alone = start(builder(&site, 0)).await;
    let no_leader = ProposeError::NotLeader { leader: None };
    assert_eq!(ends(with_call_timeout(SHORT, alone.execute(&1))).await, Err(no_leader));
    assert_eq!(ends(with_call_timeout(SHORT, alone.propose(vec![0]))).await.err(), Some(no_leader));
    let nested = with_call_timeout(SHORT, with_call_timeout(Duration::MAX, alone.read(Linearizable, |_| ())));
    assert_eq!(ends(nested).await, Err(ReadError::NotLeader { leader: None }));
}

#[tokio::test]
async fn a_call_can_have_a_longer_timeout() {
    let site = TestSite::new(2);
    let mut impatient = builder(&site, 0);
    impatient.extra.timeout = Duration::ZERO;
    let first = start(impatient).await;
    let mut call = pin!(with_call_timeout(Duration::MAX, first.execute(&5)));
    assert!(timeout(SHORT, &mut call).await.is_err(), "the call waits for a leader");
    assert_eq!(first.execute(&1).await, Err(ProposeError::NotLeader { leader: None }));
    let _second = start(builder(&site, 1)).await;
    assert_eq!(ends(call).await, Ok(5));
}

#[tokio::test]
async fn a_timeout_or_a_stop_ends_the_wait_for_a_new_member() {
    let site = TestSite::new(1);
    let replica = start(builder(&site, 0)).await;
    assert_eq!(ends(replica.execute(&1)).await, Ok(1));
    let mute = TcpListener::bind_for_peers("127.0.0.1:0").await.unwrap();
    let address = mute.local_addr().unwrap().to_string();
    let late = ends(with_call_timeout(SHORT, replica.add_member(&address))).await;
    assert_matches!(late, Err(MemberError::Refused(_) | MemberError::Unavailable(_)));

    let mut adding = pin!(replica.add_member(&address));
    assert!(timeout(4 * SHORT, &mut adding).await.is_err(), "the call waits for the new member");
    replica.stop_shared().await.unwrap();
    assert_eq!(ends(adding).await, Err(MemberError::Unavailable(ReadError::Stopped)));
}
