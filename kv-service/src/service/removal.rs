//! Checks whether this node is a member of its cluster, and reports the result to the operator.
//!
//! A node can detect its removal in two ways. If the node was running during the removal, its newest configuration does
//! not list it, and no leader contacts it. If the node was down during the removal, its newest configuration still
//! lists it. Such a node requests the status of the other members, and learns of its removal when one of them reports a
//! member list without it. The vote requests of a removed node get no responses, and disturb no other node. `[Ongaro
//! §9.6]`
//!
//! A removed node can be added again. Hearing from a leader does not prove that, because a new leader also contacts
//! removed members until it knows that their removal is committed. So the node counts as a member again only if a
//! leader contacts it and its own newest configuration lists it. If the node learned of its removal from a peer, a peer
//! must also confirm its membership.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use kv_client::protocol::NodeStatus;
use raft_core::RoleName;
use raft_core::configuration::{Configuration, Member, MemberRole};
use raft_core::node::{NodeHandle, Observation};
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval};

use super::Service;
use crate::limits::{MAX_LEADERLESS_ELECTION_TIMEOUTS, REMOVAL_CHECK_INTERVAL};
use crate::node::bootstrap::WaitReasonSender;
use crate::store::Store;

/// Why this node is not a member.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
enum Removal {
    #[error(
        "this node is not a member of its cluster: it is missing from the newest member list that it has, and no \
         leader is contacting it"
    )]
    Unlisted,
    #[error(
        "this node is no longer a member of its cluster: {by} reports its removal, and no leader is contacting this node"
    )]
    Reported { by: String },
}

/// Another node's view of whether this node is a member.
enum Verdict {
    Member,
    Removal(Removal),
}

/// Checks the membership of this node at intervals. Logs each change of the result, and adds the
/// result to the status of the node. Returns when the node has stopped.
pub(crate) async fn run(
    node: NodeHandle<Store>,
    service: Arc<Service>,
    wait_reason: WaitReasonSender,
    election_timeout: Duration,
) {
    let mut detector =
        Detector { node, service, election_timeout, contacted_at: Instant::now(), queried_at: None };
    let mut observed = detector.node.observe();
    let mut ticks = interval(election_timeout);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut members = None;
    let mut removal = None;
    loop {
        let observation = observed.borrow_and_update().clone();
        if members != observation.configuration {
            members.clone_from(&observation.configuration);
            log_members(members.as_deref());
        }
        let current = detector.check(&observation, removal.clone()).await;
        if current != removal {
            let profile = &detector.service.parts.profile;
            let remedy = profile.remedies().add_again;
            let text = current
                .as_ref()
                .map(|why| format!("{why}. This node does not vote or serve reads. Stop it, or {remedy}"));
            match &text {
                // The start script of Bitnami's image waits for the words in parentheses.
                Some(text)
                    if profile.follows_etcd_rules && matches!(current, Some(Removal::Reported { .. })) =>
                {
                    tracing::warn!(
                        "{text} (for scripts: the member has been permanently removed from the cluster)"
                    );
                }
                Some(text) => tracing::warn!("{text}"),
                None => tracing::info!("this node is a member of its cluster again"),
            }
            wait_reason.send_replace(text);
            detector.service.health().update(|condition| condition.is_removed = current.is_some());
            removal = current;
        }
        tokio::select! {
            changed = observed.changed() => if changed.is_err() { return },
            _ = ticks.tick() => {}
        }
    }
}

struct Detector {
    node: NodeHandle<Store>,
    service: Arc<Service>,
    election_timeout: Duration,
    /// When a leader last contacted this node. Initially, when this task started.
    contacted_at: Instant,
    /// The time of the last request to the other members.
    queried_at: Option<Instant>,
}

impl Detector {
    /// Whether this node is the leader or has heard from one recently. Defaults to true if that cannot be checked.
    async fn has_leader_contact(&mut self, observation: &Observation) -> bool {
        // A node that has stopped needs no check.
        let Some(status) = self.node.status().await else { return true };
        // Skip the check if the snapshot is lost, because the member list was lost with it.
        if status.raft.has_lost_snapshot() {
            return true;
        }
        let silent = status.raft.leader_silent_for;
        if observation.role == RoleName::Leader || silent.is_some_and(|silent| silent < self.election_timeout)
        {
            self.contacted_at = Instant::now();
        }
        self.contacted_at.elapsed() < self.election_timeout * MAX_LEADERLESS_ELECTION_TIMEOUTS
    }

    /// Returns the reason why this node is not a member, or `None` if it is a member. `previous` is
    /// the previous result.
    async fn check(&mut self, observation: &Observation, previous: Option<Removal>) -> Option<Removal> {
        let has_leader_contact = self.has_leader_contact(observation).await;
        let configuration = observation.configuration.as_deref();
        let listed = configuration.filter(|config| config.member(self.service.local().node_id).is_some());
        match (has_leader_contact, listed, &previous) {
            (true, _, None) | (true, Some(_), Some(Removal::Unlisted)) => None,
            // A leader is in contact, but the configuration does not list this node. Either the node is still
            // removed, or the entry that adds it again has not arrived. So the result stays the same.
            (true, None, Some(_)) => previous,
            // If the node was started with etcd flags, ask a peer to confirm the removal, because scripts written for
            // etcd wipe a removed member's data directory.
            (false, None, _) => match configuration.filter(|_| self.service.parts.profile.follows_etcd_rules)
            {
                Some(configuration) => match self.query_peers_throttled(configuration, observation).await {
                    Some(Verdict::Removal(removal)) => Some(removal),
                    Some(Verdict::Member) | None => previous.or(Some(Removal::Unlisted)),
                },
                None => Some(Removal::Unlisted),
            },
            (_, Some(configuration), _) => match self.query_peers_throttled(configuration, observation).await
            {
                Some(Verdict::Removal(removal)) => Some(removal),
                Some(Verdict::Member) if has_leader_contact => None,
                Some(Verdict::Member) | None => previous,
            },
        }
    }

    /// Like `query_peers`, but returns `None` within [`REMOVAL_CHECK_INTERVAL`] of the last query.
    async fn query_peers_throttled(
        &mut self,
        configuration: &Configuration,
        observation: &Observation,
    ) -> Option<Verdict> {
        if self.queried_at.is_some_and(|at| at.elapsed() < REMOVAL_CHECK_INTERVAL) {
            return None;
        }
        self.queried_at = Some(Instant::now());
        self.query_peers(configuration, observation).await
    }

    /// Asks the other members of `configuration` whether this node is a member.
    async fn query_peers(&self, configuration: &Configuration, observation: &Observation) -> Option<Verdict> {
        let others =
            configuration.members().iter().filter(|member| member.id != self.service.local().node_id);
        let query = |member: &Member| {
            let (service, member) = (Arc::clone(&self.service), member.clone());
            async move { service.member_report(member.id, &member.client_address).await }
        };
        let mut queries: JoinSet<_> = others.map(query).collect();
        let mut verdict = None;
        while let Some(joined) = queries.join_next().await {
            match joined
                .ok()
                .flatten()
                .and_then(|report| self.verdict_from_status(&report.status, observation))
            {
                Some(Verdict::Removal(removal)) => return Some(Verdict::Removal(removal)),
                reported => verdict = verdict.or(reported),
            }
        }
        verdict
    }

    /// Checks whether the status of another node lists this node as a member. Returns `None` if the
    /// status is inconclusive.
    fn verdict_from_status(&self, reported: &NodeStatus, observation: &Observation) -> Option<Verdict> {
        let (local_id, cluster_id) =
            (self.service.local().node_id.to_string(), observation.cluster_id?.to_string());
        let by = || format!("node {} ({})", reported.name, reported.node_id);
        let peer_cluster_id = reported.cluster_id.clone()?;
        let is_current = peer_cluster_id == cluster_id
            && reported.leader_id.is_some()
            && reported.term >= observation.term.0;
        let lists_this_node = reported.members.iter().any(|member| member.node_id == local_id);
        is_current.then(|| {
            if lists_this_node { Verdict::Member } else { Verdict::Removal(Removal::Reported { by: by() }) }
        })
    }
}

fn log_members(configuration: Option<&Configuration>) {
    if let Some(configuration) = configuration {
        tracing::info!(members = %DisplayMembers(configuration), "current configuration");
    }
}

struct DisplayMembers<'a>(&'a Configuration);

impl fmt::Display for DisplayMembers<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (i, member) in self.0.members().iter().enumerate() {
            let separator = if i == 0 { "" } else { ", " };
            write!(f, "{separator}{} ({}", member.name, member.id)?;
            match member.role {
                MemberRole::Voter => f.write_str(")")?,
                MemberRole::Learner | MemberRole::Promotable => f.write_str(", learner)")?,
                role => write!(f, ", {role:?})")?,
            }
        }
        Ok(())
    }
}
