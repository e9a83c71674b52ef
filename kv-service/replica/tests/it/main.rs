//! Tests replicas of an application's own state machine.

#[path = "../../../testkit/addresses.rs"]
mod addresses;
mod builder;
mod client_addresses;
mod databases;
mod digests;
mod disasters;
mod encodings;
mod failures;
#[path = "../replica_faults/json_encoding.rs"]
mod json;
mod large_states;
mod leading;
mod mistakes;
mod orderly_stop;
mod preferred_leader;
mod standing;
mod unreliable_digests;
mod versions;
#[path = "../../../testkit/waiting.rs"]
mod waiting;

use std::assert_matches;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use kv_service_replica::{
    Application, Consistency, Event, ExtraOptions, MemberError, MemberRole, Options, ProposeError, ReadError,
    Replica, ReplicaBuilder, Simple, TlsFiles,
};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use serde::{Deserialize, Serialize};
use tempfile::TempDir;
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Notify;
use tokio::time::timeout;

use crate::addresses::free_addresses;
use crate::waiting::{WAIT_TIMEOUT, eventually};

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Counter(i64);

impl Application for Counter {
    type Command = i64;
    type Reply = i64;

    fn apply(&mut self, delta: i64) -> i64 {
        self.0 += delta;
        self.0
    }
}

type Node = Replica<Simple<Counter>>;

/// A temporary directory and free addresses for a test's replicas. The first three addresses are the initial members.
struct TestSite {
    dir: TempDir,
    addresses: Vec<String>,
}

impl TestSite {
    fn new(count: usize) -> Self {
        Self { dir: tempfile::tempdir().expect("a temporary directory"), addresses: free_addresses(count) }
    }

    async fn start(
        &self,
        at: usize,
        directory: &str,
        adjust: impl FnOnce(&mut Options, &mut ExtraOptions),
    ) -> Node {
        let (dir, address) = (self.dir.path().join(format!("{directory}{at}")), &self.addresses[at]);
        let mut options = Options::new(dir, address.parse().expect("an address"), &self.addresses[..3]);
        let mut extra = ExtraOptions::default();
        (extra.timeout, extra.log.segment_bytes) = (WAIT_TIMEOUT, 1 << 20);
        adjust(&mut options, &mut extra);
        builder(options, extra).start(Counter::default()).await.expect("the replica starts")
    }

    async fn start_three(&self) -> Vec<Node> {
        join_all((0..3).map(|at| self.start(at, "", |_, _| {}))).await
    }
}

async fn leader(replicas: &[Node]) -> usize {
    eventually("a leader", async || {
        let known = join_all(replicas.iter().map(async |replica| replica.leaders().next().await)).await;
        known.iter().position(|now| now.as_ref().is_some_and(|now| now.is_leader))
    })
    .await
}

async fn sum(replica: &Node) -> i64 {
    replica.read(Consistency::Linearizable, |counter| counter.0).await.expect("the read succeeds")
}

#[tokio::test]
async fn each_replica_serves_commands_and_reads_right_after_startup() {
    let site = TestSite::new(3);
    let replicas = site.start_three().await;
    for (replica, (delta, expected)) in replicas.iter().zip([(5, 5), (-2, 3), (10, 13)]) {
        assert_eq!(replica.execute(&delta).await, Ok(expected));
        assert_eq!(replica.read(Consistency::Serializable, |counter| counter.0).await, Ok(expected));
    }
    for replica in &replicas {
        let encoded = postcard::to_vec(&0_i64).unwrap();
        assert_eq!(replica.propose(encoded.clone()).await.unwrap().reply, Some(13));
        let too_long = replica.propose(vec![0; 100 << 20]).await;
        assert_matches!(too_long, Err(ProposeError::TooLarge { .. }));
        assert_eq!(replica.problem(), None);
        let metrics = replica.metrics();
        assert!(metrics.log.entries.get() >= 3 && metrics.network.bytes_sent.get() > 0);
    }
    let node = replicas[leader(&replicas).await].node();
    assert_eq!(node.propose(postcard::to_vec(&1_i64).unwrap()).await.unwrap().reply, Some(14));
    let (done, outcome) = tokio::sync::oneshot::channel();
    let term = node.observe().borrow().term;
    node.submit_in_term(term.next(), vec![0].into(), |result| drop(done.send(result))).await;
    assert_matches!(outcome.await, Ok(Err(ProposeError::NotLeader { .. })), "the node leads in another term");
}

#[tokio::test]
async fn a_cluster_of_replicas_has_the_version_of_the_previous_release() {
    let site = TestSite::new(3);
    let replica = site
        .start(0, "", |options, extra| {
            *options =
                Options::new(site.dir.path(), site.addresses[0].parse().unwrap(), &site.addresses[..1]);
            extra.create_at_once = true;
        })
        .await;
    assert_eq!(replica.execute(&1).await, Ok(1));
    assert_eq!(replica.node().observe().borrow().configuration.as_ref().unwrap().cluster_version(), 3);
}

/// Forwards connections to `to`, and drops all of them whenever `disconnect` is notified.
async fn proxy(listener: TcpListener, to: String, disconnect: Arc<Notify>) {
    while let Ok((mut client, _)) = listener.accept().await {
        let (to, disconnect) = (to.clone(), Arc::clone(&disconnect));
        tokio::spawn(async move {
            let Ok(mut server) = TcpStream::connect(to).await else { return };
            drop(client.set_nodelay(true).and(server.set_nodelay(true)));
            tokio::select! {
                _ = copy_bidirectional(&mut client, &mut server) => {}
                () = disconnect.notified() => {}
            }
        });
    }
}

#[tokio::test]
async fn commands_apply_once_although_responses_are_lost_and_the_leader_dies() {
    const CALLERS: i64 = 16;
    const CALLS_PER_CALLER: i64 = 40;
    let (site, disconnect, mut replicas) = (TestSite::new(6), Arc::new(Notify::new()), Vec::new());
    for at in 0..3 {
        let (listener, backend) =
            (TcpListener::bind(&site.addresses[at]).await.unwrap(), &site.addresses[3 + at]);
        tokio::spawn(proxy(listener, backend.clone(), Arc::clone(&disconnect)));
        replicas.push(site.start(at, "", |_, extra| extra.listen = backend.parse().ok()).await);
    }
    let old_leader = std::sync::Mutex::new(Some(replicas.remove(leader(&replicas).await)));
    let caller = async |number: i64| {
        let mut sums = Vec::new();
        for _ in 0..CALLS_PER_CALLER {
            let sum = replicas[number as usize % 2].execute(&1).await.unwrap();
            if sum % 50 == 0 {
                disconnect.notify_waiters();
            }
            drop(old_leader.lock().unwrap().take_if(|_| sum > CALLERS * CALLS_PER_CALLER / 2));
            sums.push(sum);
        }
        sums
    };
    let mut sums = join_all((0..CALLERS).map(caller)).await.concat();
    sums.sort_unstable();
    assert_eq!(sums, Vec::from_iter(1..=CALLERS * CALLS_PER_CALLER));
    assert_eq!(sum(&replicas[0]).await, CALLERS * CALLS_PER_CALLER);
}

#[tokio::test]
async fn without_a_quorum_a_command_times_out() {
    let site = TestSite::new(3);
    let alone = site.start(0, "", |_, extra| extra.timeout = Duration::from_millis(100)).await;
    assert_eq!(alone.execute(&1).await, Err(ProposeError::NotLeader { leader: None }));
    let silent = format!("the node listed as {}", site.addresses[1..3].iter().min().unwrap());
    let is_named =
        |problem: &String| problem.contains(&silent) && problem.contains("correct the list of replicas");
    eventually("the replica names its problem", async || alone.problem().filter(is_named)).await;
    assert_matches!(alone.members().await, Err(MemberError::Unavailable(_)));
    alone.node().shutdown().await;
    eventually("the replica stops", async || {
        (alone.execute(&1).await == Err(ProposeError::Stopped)).then_some(())
    })
    .await;
}

#[tokio::test]
#[ignore = "timed: must run alone"]
async fn timed_an_isolated_leader_times_out_requests_and_stops_leading_at_shutdown() {
    let site = TestSite::new(3);
    let slow = |options: &mut Options, extra: &mut ExtraOptions| {
        (options.raft.election_timeout, extra.timeout) = (Duration::from_secs(3), Duration::from_millis(100));
    };
    let mut replicas = join_all((0..3).map(|at| site.start(at, "", slow))).await;
    let alone = replicas.remove(leader(&replicas).await);
    // The first command waits until the members have compared their types, and can time out before it is proposed.
    eventually("a first command", async || alone.execute(&0).await.ok()).await;
    drop(replicas);
    assert_eq!(alone.execute(&1).await, Err(ProposeError::Unknown));
    let read = alone.read(Consistency::Linearizable, |counter| counter.0).await;
    assert_matches!(read, Err(ReadError::Unconfirmed { .. }), "the replica still leads: {read:?}");
    alone.node().shutdown().await;
    eventually("the stream ends", async || alone.leaders().next().await.is_none().then_some(())).await;
}

#[tokio::test]
async fn a_new_leader_does_not_count_its_dead_predecessor_as_reachable() {
    let site = TestSite::new(3);
    let mut replicas = site.start_three().await;
    replicas[0].execute(&1).await.unwrap();
    let at = leader(&replicas).await;
    drop(replicas.remove(at));
    let refused = replicas[0].remove_member(&site.addresses[(at + 1) % 3]).await.unwrap_err();
    assert!(refused.to_string().contains("only 1 of 2 voters would be reachable"), "{refused}");
    assert_eq!(replicas[1].execute(&1).await, Ok(2));
}

#[tokio::test]
async fn a_follower_adds_replaces_and_removes_members() {
    let site = TestSite::new(4);
    let mut replicas = site.start_three().await;
    replicas[0].execute(&7).await.unwrap();
    let at = leader(&replicas).await;
    let (lost, follower) = ((at + 1) % 3, (at + 2) % 3);
    let mut replicas: Vec<_> = replicas.drain(..).map(Some).collect();
    let (follower, address) = (replicas[follower].take().unwrap(), &site.addresses[lost]);
    replicas[lost].take().unwrap().stop().await.unwrap();

    let wiped = site.start(lost, "empty", |_, _| {}).await;
    let refused = follower.add_member(address).await.unwrap_err();
    assert!(refused.to_string().contains("use replace_member"), "{refused}");
    follower.replace_member(address, address).await.unwrap();
    assert_eq!(sum(&wiped).await, 7);

    let fourth = site.start(3, "", |_, _| {}).await;
    for _twice in 0..2 {
        follower.add_member(&site.addresses[3]).await.unwrap();
    }
    follower.remove_member(&site.addresses[at]).await.unwrap();
    assert_eq!(fourth.execute(&1).await, Ok(8));
    let members = fourth.members().await.unwrap();
    assert!(
        members.len() == 3 && members.iter().all(|member| member.role == MemberRole::Voter),
        "{members:?}"
    );
    assert_matches!(fourth.remove_member(&site.addresses[at]).await, Err(MemberError::Refused(_)));

    wiped.stop().await.unwrap();
    let silent = |status: raft_core::node::NodeStatus| {
        status.raft.peers.iter().any(|peer| peer.silent_for > Duration::from_secs(1))
    };
    eventually("the leader misses a member", async || {
        let statuses = [follower.node().status().await?, fourth.node().status().await?];
        statuses.into_iter().any(silent).then_some(())
    })
    .await;
    let refused = follower.remove_member(&site.addresses[3]).await.unwrap_err();
    assert!(refused.to_string().contains("only 1 of 2 voters would be reachable"), "{refused}");
}

#[tokio::test]
#[ignore = "slow"]
async fn the_streams_show_each_command_and_each_leader() {
    let site = TestSite::new(3);
    let mut replicas = site.start_three().await;
    replicas[0].execute(&100).await.unwrap();
    let old = replicas.remove(leader(&replicas).await);
    assert_eq!(sum(&replicas[0]).await, 100);
    let (mut events, mut leaders) = (replicas[0].events(), replicas[0].leaders());
    assert_matches!(events.next().await, Some(Event::State(_, Counter(100))));
    let first = leaders.next().await.unwrap();
    old.execute(&1).await.unwrap();
    old.stop().await.unwrap();
    replicas[1].execute(&2).await.unwrap();
    for expected in [1, 2] {
        let event = timeout(WAIT_TIMEOUT, events.next()).await.unwrap();
        assert_matches!(event, Some(Event::Command(_, delta)) if delta == expected);
    }
    let second =
        eventually("the next leader", async || leaders.next().await.filter(|now| now.leader.is_some())).await;
    assert!(second.term > first.term && second.leader != first.leader, "{first:?} {second:?}");

    // The stream falls behind by more blocks than the replica keeps.
    for _ in 0..1100 {
        replicas[0].execute(&1).await.unwrap();
    }
    assert_matches!(events.next().await, Some(Event::State(_, Counter(1203))));
    replicas.remove(0).stop().await.unwrap();
    assert!(events.next().await.is_none());
}

/// Writes a CA, and one certificate that all replicas share.
fn write_certificates(directory: &Path) -> TlsFiles {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.distinguished_name.push(DnType::CommonName, "CA");
    let ca = CertifiedIssuer::self_signed(params, KeyPair::generate().expect("a key")).expect("a CA");
    let key = KeyPair::generate().expect("a key");
    let params = CertificateParams::new(["node.kvd".to_owned()]).expect("a DNS name");
    let certificate = params.signed_by(&key, &ca).expect("a certificate");
    let write = |name: &str, text: String| {
        let path = directory.join(name);
        fs::write(&path, text).expect("the directory is writable");
        path
    };
    let identity = (write("node.pem", certificate.pem()), write("node-key.pem", key.serialize_pem()));
    TlsFiles { authority: write("ca.pem", ca.pem()), identity: Some(identity) }
}

#[tokio::test]
async fn replicas_with_certificates_refuse_one_without() {
    let site = TestSite::new(4);
    let files = write_certificates(site.dir.path());
    let replicas =
        join_all((0..3).map(|at| site.start(at, "", |_, extra| extra.tls = Some(files.clone())))).await;
    for (replica, expected) in replicas.iter().zip(1..) {
        assert_eq!(replica.execute(&1).await, Ok(expected));
    }
    let local = raft_net::Local {
        node_id: raft_core::NodeId::new(1).unwrap(),
        name: "caller".to_owned(),
        peer_address: site.addresses[3].clone(),
        client_address: site.addresses[3].clone(),
        cluster_id: None,
        join: Vec::new(),
    };
    assert!(
        raft_net::greet(&raft_net::connector::TcpConnector, &site.addresses[0], &local, WAIT_TIMEOUT)
            .await
            .is_err()
    );
}

fn builder(options: Options, extra: ExtraOptions) -> ReplicaBuilder {
    let mut builder = ReplicaBuilder::new(options);
    builder.extra = extra;
    builder
}
