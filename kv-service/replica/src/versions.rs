//! Tracks the cluster's application version, and raises it once a rolling upgrade is complete.
//!
//! The application version is stored in the Raft configuration's *member notes* (opaque per-member bytes), and defaults
//! to 1. The leader asks every member which version it allows, compares their states in the new format, and raises the
//! version in one configuration change.
//!
//! The same change raises the [cluster version](super::cluster_version) as far as all members allow.
//!
//! Invariant (raised first): commands use a new version only after the entry that raises it is committed. The log
//! therefore contains only command versions that every member has allowed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kv_service_node::calls::forward::Forwarder;
use kv_service_node::reconfiguration::change_members;
use parking_lot::Mutex;
use raft_core::RoleName;
use raft_core::configuration::{Configuration, MemberChange};
use raft_core::error::ReadError;
use raft_core::node::{Consistency, NodeHandle, NodeStatus, Observation};
use raft_core::state_machine::StateMachine;
use raft_core::types::{NodeId, Term};
use serde::Serialize;
use tokio::sync::{OnceCell, watch};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::cluster_version::{self, ClusterVersions};
use super::comparison::Comparison;
use super::health::state_problem;
use super::proposals::Proposer;
use super::protocol::{Difference, Request, SupportedVersions};
use super::schemas::Schemas;

/// The interval between the leader's attempts to raise the version.
const RAISE_INTERVAL: Duration = Duration::from_millis(500);

/// How long a command waits for a member's version.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a member may be unresponsive before it is reported as blocking the upgrade. Longer than a typical restart.
const UNRESPONSIVE_AFTER: Duration = Duration::from_secs(10);

/// How long running members may delay the upgrade before they are reported as slow.
const SLOW_AFTER: Duration = Duration::from_mins(1);

/// How long a problem is reported after a command is refused for needing a newer version. Holding back the version
/// counts as a problem only when it causes such a refusal.
const REPORT_REFUSAL_FOR: Duration = Duration::from_secs(10);

/// Returns the application version, or `None` if it was raised but the notes were lost, as after a recovery by another tool. Each
/// replica then assumes its binary's version, because an earlier version could drop fields from the state.
pub(super) fn application_version(members: &Configuration) -> Option<u32> {
    let noted =
        members.members().iter().filter_map(|member| postcard::from_bytes(members.note(member.id)).ok());
    noted.max().or((members.cluster_version() < cluster_version::VERSIONED).then_some(1))
}

/// Returns the member notes that record `version`.
pub(super) fn notes(version: u32, members: impl Iterator<Item = NodeId>) -> BTreeMap<NodeId, Vec<u8>> {
    members.map(|id| (id, note(version))).collect()
}

pub(super) fn note(version: u32) -> Vec<u8> {
    postcard::to_vec(&version).expect("serializing to memory cannot fail")
}

/// The application version that a new member's note must record. The first cluster version has no notes.
pub(super) fn noted_version(members: &Configuration) -> Option<u32> {
    application_version(members).filter(|_| members.cluster_version() >= cluster_version::VERSIONED)
}

pub(super) fn committed_configuration(observation: &Observation) -> Option<&Configuration> {
    observation.configuration.as_deref().filter(|_| observation.configuration_committed)
}

impl SupportedVersions {
    pub(super) fn version_in(self, members: &Configuration) -> u32 {
        application_version(members).unwrap_or(self.newest)
    }

    pub(super) fn too_old_for(self, members: &Configuration) -> Option<String> {
        let (version, binary_version) = (self.version_in(members), self.newest);
        (binary_version < version).then(|| {
            format!(
                "the cluster uses application version {version}, but this binary is at version {binary_version}: start the \
                 newer binary, as on the other replicas"
            )
        })
    }
}

/// The response to [`Request::Version`]. Field order is part of the protocol.
#[derive(Clone, Copy, Serialize)]
pub(super) struct Advertised {
    pub(super) now: SupportedVersions,
    /// The version that the replica will allow if its startup checks pass.
    expected: u32,
    /// Release 0.1.10 omits this field and the next, and ignores them.
    pub(super) cluster: SupportedVersions,
    /// Whether the replica sets `compress_snapshots`, and has passed its checks.
    pub(super) requests_compression: bool,
}

impl Advertised {
    pub(super) async fn query(forwarder: &Forwarder, member: NodeId, limit: Duration) -> Option<Self> {
        let response = Request::Version.send(Default::default(), forwarder.clone(), member, limit).await?;
        Self::decode(&response.message.head)
    }

    pub(super) fn decode(head: &[u8]) -> Option<Self> {
        let ((now, expected), rest) = postcard::take_from_bytes(head).ok()?;
        let (cluster, requests_compression) =
            postcard::from_bytes(rest).unwrap_or((cluster_version::UNSTATED, false));
        Some(Self { now, expected, cluster, requests_compression })
    }
}

/// The result of asking the members which version they allow.
#[derive(Default)]
struct VersionPoll {
    /// The highest version that all responding members expect to allow, but at least the current version.
    allowed: u32,
    /// The highest cluster version that all responding members allow.
    cluster_version: u32,
    /// The first member found to be blocking the upgrade.
    blocker: Option<Blocker>,
    /// The members that have not responded, or have not finished their startup checks.
    pending: Vec<String>,
    /// A member that has neither responded nor a connection to this replica.
    unreachable: Option<Blocker>,
}

/// The name of a member that keeps the cluster at its version, and what to do about it.
type Blocker = (String, &'static str);

const OLD_BINARY_ADVICE: &str =
    "Run the new binary on that member without `hold_version`, and check what `problem()` reports there";
const NEW_BINARY_ADVICE: &str = "That member already has the new binary: check whether it sets \
    `hold_version`, and what `problem()` reports there";
const UNREACHABLE_ADVICE: &str = "That member is unreachable: check that it is running";

/// Records that a command was refused because `blocker` keeps the cluster at `version`.
struct Refusal {
    version: u32,
    blocker: Blocker,
    at: Instant,
}

/// Why the leader does not raise the version, although the binaries allow it.
enum Obstacle {
    /// These members have not confirmed the version or returned their digests. They may be down, or merely slow.
    Pending { members: Vec<String>, since: Instant },
    /// The replicas' states or types would differ in the next version. The text is the whole report.
    Diverged(String),
}

fn describe_divergence(difference: &Difference) -> String {
    format!(
        "the replicas would have different states after entry {} (grouped by state: {}). \
         Commands of the old version change a new field. Change that field only when \
         `apply_at` is called with the new version. You can still roll back to the old binary",
        difference.index,
        difference.format_groups()
    )
}

/// Raises the application version, and determines the version for this replica's commands.
pub(super) struct Versions<M: StateMachine> {
    pub(super) supported: SupportedVersions,
    cluster: ClusterVersions,
    node: NodeHandle<M>,
    forwarder: Forwarder,
    comparison: Arc<Comparison<M>>,
    schemas: Arc<Schemas>,
    /// Whether the cluster has reached this binary's version.
    is_newest: AtomicBool,
    /// Whether this replica has replayed its log, run the replay check and exchanged its types since it started.
    is_checked: watch::Sender<bool>,
    /// Set once the first request has waited for a pending version increase.
    initial_wait: OnceCell<()>,
    refusal: Mutex<Option<Refusal>>,
    /// What blocks the upgrade, as (term, target version, obstacle). Set while this replica is the leader, and ignored
    /// once the term changes.
    obstacle: Mutex<Option<(Term, u32, Obstacle)>>,
}

impl<M: StateMachine> Versions<M> {
    pub(super) fn new(
        supported: SupportedVersions,
        cluster: ClusterVersions,
        node: NodeHandle<M>,
        forwarder: Forwarder,
        comparison: Arc<Comparison<M>>,
        schemas: Arc<Schemas>,
    ) -> Self {
        let is_newest = AtomicBool::new(supported.newest == 1);
        Self {
            supported,
            cluster,
            node,
            forwarder,
            comparison,
            schemas,
            is_newest,
            is_checked: watch::Sender::new(false),
            initial_wait: OnceCell::new(),
            refusal: Mutex::default(),
            obstacle: Mutex::default(),
        }
    }

    pub(super) async fn run_startup_checks(self: Arc<Self>) {
        let mut observed = self.node.observe();
        while self.node.read_index().await.is_err() {
            if let Ok(Err(_stopped)) = timeout(RAISE_INTERVAL / 10, observed.changed()).await {
                return;
            }
        }
        self.comparison.replay_check.wait_checked().await;
        self.schemas.wait_exchanged().await;
        self.is_checked.send_replace(true);
    }

    /// Returns the versions that this replica allows. That is only version 1 unless the replica has replayed its log,
    /// and its state and types match those of the other members. A faulty binary is thus caught while rollback is
    /// still possible.
    async fn local_versions(&self) -> Advertised {
        let mut checked = self.is_checked.subscribe();
        let is_checked =
            timeout(RESPONSE_TIMEOUT / 2, checked.wait_for(|is_checked| *is_checked)).await.is_ok();
        let problem = state_problem(&self.schemas, &self.comparison);
        let expected = if problem.is_none() { self.supported.allowed } else { 1 };
        let allowed = if is_checked { expected } else { 1 };
        Advertised {
            now: SupportedVersions { allowed, ..self.supported },
            expected,
            cluster: self.cluster.supported,
            requests_compression: self.cluster.requests_compression && is_checked && problem.is_none(),
        }
    }

    /// This replica's response to a version request. A leader that has found divergence allows only version 1, so that
    /// callers do not wait for an upgrade.
    pub(super) async fn advertised(&self) -> Advertised {
        let term = self.forwarder.observed.borrow().term;
        if matches!(&*self.obstacle.lock(), Some((at, _, Obstacle::Diverged(_))) if *at == term) {
            return Advertised {
                now: SupportedVersions { allowed: 1, ..self.supported },
                expected: 1,
                cluster: self.cluster.supported,
                requests_compression: false,
            };
        }
        self.local_versions().await
    }

    /// Asks the members in turn, and waits up to `limit` for each.
    async fn poll(&self, local: Advertised, members: &Configuration, limit: Duration) -> VersionPoll {
        let current = self.supported.version_in(members);
        let mut poll = VersionPoll {
            allowed: local.expected.max(current),
            cluster_version: local.cluster.allowed,
            ..VersionPoll::default()
        };
        let others = members.members().iter().filter(|member| member.id != self.forwarder.id);
        for member in members.member(self.forwarder.id).into_iter().chain(others) {
            let name = member.name.clone();
            let response = if member.id == self.forwarder.id {
                Some(local)
            } else {
                Advertised::query(&self.forwarder, member.id, limit).await
            };
            let Some(Advertised { now, expected, cluster, .. }) = response else {
                if !self.forwarder.calls.peers().is_connected(member.id) {
                    poll.unreachable = Some((name.clone(), UNREACHABLE_ADVICE));
                }
                poll.pending.push(name);
                continue;
            };
            if expected <= current {
                let advice = if now.newest > current { NEW_BINARY_ADVICE } else { OLD_BINARY_ADVICE };
                return VersionPoll {
                    allowed: current,
                    blocker: Some((name, advice)),
                    ..VersionPoll::default()
                };
            }
            poll.allowed = poll.allowed.min(expected);
            poll.cluster_version = poll.cluster_version.min(cluster.allowed);
            poll.pending.extend((now.allowed < expected).then_some(name));
        }
        poll
    }

    /// Raises the version whenever possible while this replica is the leader. Returns an error message if the cluster
    /// becomes too new for this binary.
    pub(super) async fn run(&self) -> Option<String> {
        let (supported, mut observed) = (self.supported, self.node.observe());
        let is_due = |observation: &Observation| {
            let can_raise = |members| {
                application_version(members) < Some(supported.allowed) || self.wants_compression(members)
            };
            committed_configuration(observation).is_some_and(|members| {
                supported.version_in(members) > supported.newest
                    || observation.role == RoleName::Leader && can_raise(members)
            })
        };
        loop {
            let observation = observed.wait_for(is_due).await.ok()?.clone();
            let members = observation.configuration?;
            if let Some(reason) = supported.too_old_for(&members) {
                return Some(reason);
            }
            let delay = if self.wants_compression(&members) {
                self.try_to_compress(&members).await;
                RAISE_INTERVAL
            } else {
                self.try_to_raise(&members, observation.term).await
            };
            sleep(delay).await;
        }
    }

    /// An unfinished upgrade of the application comes first, because its rollback must stay possible.
    fn wants_compression(&self, members: &Configuration) -> bool {
        application_version(members) == Some(self.supported.newest) && self.cluster.wants_compression(members)
    }

    async fn try_to_compress(&self, members: &Configuration) {
        if self.advertised().await.requests_compression
            && cluster_version::others_request_compression(&self.forwarder, members, UNRESPONSIVE_AFTER).await
        {
            self.record(members, self.supported.newest, cluster_version::COMPRESSED).await;
        }
    }

    /// Records both versions in one configuration change.
    async fn record(&self, members: &Configuration, version: u32, cluster_version: u32) {
        let newest_version = cluster_version.max(members.cluster_version());
        let ids = || members.members().iter().map(|member| member.id);
        let raise = |id| MemberChange::Upgrade { id, newest_version };
        // Abort if the membership has changed, because a new member was not polled.
        let plan = |now: &Configuration| {
            (now == members).then(|| (ids().map(raise).collect(), notes(version, ids()))).ok_or(())
        };
        if change_members(&self.node, None, None, Instant::now(), plan).await.is_ok() {
            tracing::info!(
                version,
                cluster_version = newest_version,
                "raised the application or cluster version"
            );
        }
    }

    /// Returns the delay until the next attempt.
    async fn try_to_raise(&self, members: &Configuration, term: Term) -> Duration {
        let poll = async || self.poll(self.local_versions().await, members, UNRESPONSIVE_AFTER).await;
        let VersionPoll { allowed: version, mut cluster_version, mut pending, .. } = poll().await;
        if Some(version) <= application_version(members) {
            *self.obstacle.lock() = None;
            return RAISE_INTERVAL;
        }
        if let Some(conflict) = self.schemas.conflict(version) {
            self.block_upgrade(term, version, conflict);
            return RAISE_INTERVAL;
        }
        let mut retry_delay = RAISE_INTERVAL / 5;
        // Compare states in the new format: if old commands modify a new field, the old format hides the divergence.
        if pending.is_empty() && self.comparison.is_enabled() {
            // The round waits for slow members, so abandon it if one is removed or another leader takes over.
            let mut observed = self.node.observe();
            let is_outdated =
                |now: &Observation| now.term != term || now.configuration.as_deref() != Some(members);
            let round = tokio::select! {
                round = self.comparison.round(Some(version)) => round,
                _ = observed.wait_for(is_outdated) => None,
            };
            let Some(round) = round else { return RAISE_INTERVAL / 5 };
            if let Some(difference) = round.difference() {
                self.block_upgrade(term, version, describe_divergence(&difference));
                return self.comparison.delay_after(&round).max(RAISE_INTERVAL);
            }
            // Leave time for other rounds, which cannot run during this one.
            retry_delay = retry_delay.max(round.slowest());
            // Ask again, because a member may have been rolled back during a long round.
            let after = poll().await;
            if after.allowed < version {
                return RAISE_INTERVAL;
            }
            cluster_version = cluster_version.min(after.cluster_version);
            pending = if after.pending.is_empty() { round.missing() } else { after.pending };
        }
        if !pending.is_empty() {
            let obstacle = &mut *self.obstacle.lock();
            let since = match obstacle {
                Some((at, _, Obstacle::Diverged(_))) if *at == term => return RAISE_INTERVAL,
                Some((at, _, Obstacle::Pending { since, .. })) if *at == term => *since,
                _ => Instant::now(),
            };
            *obstacle = Some((term, version, Obstacle::Pending { members: pending, since }));
            return retry_delay;
        }
        *self.obstacle.lock() = None;
        self.record(members, version, cluster_version).await;
        RAISE_INTERVAL
    }

    fn block_upgrade(&self, term: Term, version: u32, reason: String) {
        let report = format!("cannot upgrade to version {version}, because {reason}");
        let before = self.obstacle.lock().replace((term, version, Obstacle::Diverged(report.clone())));
        if !matches!(before, Some((_, _, Obstacle::Diverged(_)))) {
            tracing::error!("{report}");
        }
    }

    /// Why this replica, as the leader, does not raise the version.
    pub(super) fn obstacle(&self, status: &NodeStatus, members: &Configuration) -> Option<String> {
        let term = self.forwarder.observed.borrow().term;
        let obstacle = self.obstacle.lock();
        let (version, pending, since) = match obstacle.as_ref().filter(|(at, ..)| *at == term)? {
            (_, _, Obstacle::Diverged(report)) => return Some(report.clone()),
            (_, version, Obstacle::Pending { members, since }) => (version, members, since),
        };
        // Only missed heartbeats show that a member is absent. A slow member still responds to them.
        let silent = status.raft.peers.iter().filter(|peer| peer.silent_for >= UNRESPONSIVE_AFTER);
        let absent: Vec<_> = silent.filter_map(|peer| Some(&*members.member(peer.id)?.name)).collect();
        if !absent.is_empty() {
            return Some(format!(
                "the upgrade to version {version} is waiting for a response from {}: start or remove that member",
                absent.join(", ")
            ));
        }
        (since.elapsed() >= SLOW_AFTER).then(|| {
            format!(
                "the upgrade to version {version} is delayed by {}, and continues by itself: that member is running, \
                 but is busy or still catching up",
                pending.join(", ")
            )
        })
    }

    /// Reads the version linearizably. Needs no round trip once the cluster is at this binary's version.
    pub(super) async fn current(&self, proposer: &Proposer<M>, deadline: Instant) -> Result<u32, ReadError> {
        if self.is_newest.load(Ordering::Relaxed) {
            return Ok(self.supported.newest);
        }
        proposer.read(Consistency::Linearizable, |_, _| ()).await?;
        let before = self.wait_for_version(1, deadline).await?;
        // Wait for a pending upgrade, so that a new cluster's first commands do not run under the old version. Hashing a
        // large state delays the upgrade, so wait for at most half of the command's timeout.
        let halfway = deadline - deadline.saturating_duration_since(Instant::now()) / 2;
        let wait =
            self.initial_wait.get_or_init(|| async { drop(self.wait_for_upgrade(before, halfway).await) });
        // The first caller's timeout may be longer than this one's.
        _ = timeout_at(halfway, wait).await;
        let version = self.wait_for_version(1, deadline).await?.min(self.supported.newest);
        self.is_newest.fetch_or(version == self.supported.newest, Ordering::Relaxed);
        Ok(version)
    }

    /// Waits for an upgrade past `version` on behalf of a command that needs it. Returns whether the upgrade happened.
    pub(super) async fn wait_for_required_upgrade(&self, version: u32, deadline: Instant) -> bool {
        let Err(blocker) = self.wait_for_upgrade(version, deadline).await else { return true };
        let before = self.refusal();
        *self.refusal.lock() = blocker.map(|blocker| Refusal { version, blocker, at: Instant::now() });
        if let Some(report) = self.refusal()
            && before.as_ref() != Some(&report)
        {
            tracing::warn!("{report}");
        }
        false
    }

    /// Reports which member caused a recent `TooNew` error, because the error itself cannot carry the name.
    pub(super) fn refusal(&self) -> Option<String> {
        let current = self.supported.version_in(self.forwarder.observed.borrow().configuration.as_deref()?);
        let refusal = self.refusal.lock();
        let Refusal { version, blocker: (member, advice), at } = refusal.as_ref()?;
        if *version != current || at.elapsed() >= REPORT_REFUSAL_FOR {
            return None;
        }
        Some(format!(
            "a new command was refused because {member} keeps the cluster at version {version}. {advice}"
        ))
    }

    /// Waits for an upgrade past `version`, as long as all members are reachable and expect to allow it. The error
    /// names the blocking member, if known.
    async fn wait_for_upgrade(&self, version: u32, deadline: Instant) -> Result<(), Option<Blocker>> {
        if version >= self.supported.newest {
            return Err(None);
        }
        let waiting = async {
            loop {
                let Some(members) = self.node.observe().borrow().configuration.clone() else {
                    return Err(None);
                };
                let poll = self.poll(self.advertised().await, &members, RESPONSE_TIMEOUT).await;
                if poll.allowed <= version || poll.unreachable.is_some() {
                    return Err(poll.blocker.or(poll.unreachable));
                }
                match self.wait_for_version(version + 1, Instant::now() + RAISE_INTERVAL).await {
                    Ok(_) => return Ok(()),
                    Err(ReadError::NotLeader { .. }) => {}
                    Err(_) => return Err(None),
                }
            }
        };
        timeout_at(deadline, waiting).await.unwrap_or(Err(None))
    }

    /// Waits for a committed configuration with version `min_version` or later.
    async fn wait_for_version(&self, min_version: u32, deadline: Instant) -> Result<u32, ReadError> {
        let version = |observation: &Observation| {
            committed_configuration(observation).map(|members| self.supported.version_in(members))
        };
        let mut observed = self.node.observe();
        match timeout_at(deadline, observed.wait_for(|observation| version(observation) >= Some(min_version)))
            .await
        {
            Ok(observation) => {
                observation.ok().and_then(|observation| version(&observation)).ok_or(ReadError::Stopped)
            }
            Err(_elapsed) => Err(ReadError::NotLeader { leader: None }),
        }
    }
}

#[cfg(test)]
mod tests {
    use raft_core::configuration::{Member, MemberRole};

    use super::*;

    #[test]
    fn the_encoding_of_the_version_response_is_stable() {
        let now = SupportedVersions { newest: 3, allowed: 1 };
        let cluster = SupportedVersions { newest: 8, allowed: 4 };
        let head =
            postcard::to_vec(&Advertised { now, expected: 2, cluster, requests_compression: true }).unwrap();
        assert_eq!(head, [3, 1, 2, 8, 4, 1]);
        let fields = |head| {
            let Advertised { now, expected, cluster, requests_compression } =
                Advertised::decode(head).unwrap();
            [now.newest, now.allowed, expected, cluster.newest, cluster.allowed, requests_compression.into()]
        };
        assert_eq!(fields(&head), [3, 1, 2, 8, 4, 1]);
        assert_eq!(fields(&head[..3]), [3, 1, 2, 4, 4, 0], "the response of 0.1.10");
    }

    #[test]
    fn the_version_does_not_fall_when_a_recovery_drops_the_notes() {
        let alone = |newest_version| {
            let (id, role) = (NodeId::new(1).unwrap(), MemberRole::Voter);
            let [name, peer_address, client_address] = ["a"; 3].map(str::to_owned);
            let member = Member { id, role, newest_version, name, peer_address, client_address };
            Configuration::new(newest_version, vec![member]).unwrap()
        };
        let supported = SupportedVersions { newest: 2, allowed: 1 };
        assert_eq!([3, 4].map(|version| supported.version_in(&alone(version))), [1, 2]);
    }
}
