//! Checks whether this node is a member of its cluster, and reports the result to the operator.
//!
//! A node detects its removal from a committed member list without it: its own, or the one in the leader's status. It
//! requests that status when its own list drops it, or when no leader contacts it. The vote requests of a removed node
//! get no responses, and disturb no other node. `[Ongaro §9.6]`
//!
//! Invariant (removal on proof): no other member list proves a removal, on which the client port closes, and
//! operators and scripts delete data. A node that is joining has no list, a placeholder, or a list from before it or other
//! members were added.
//!
//! A removed node can be added again. Hearing from a leader does not prove that, because a new leader also contacts
//! removed members until it knows that their removal is committed. So the node counts as a member again only if a
//! leader contacts it and its own newest configuration lists it. If the node learned of its removal from a status, a
//! status must also confirm its membership.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use kv_client::protocol::{NodeStatus, Role};
use raft_core::RoleName;
use raft_core::configuration::{Configuration, MemberRole};
use raft_core::node::{NodeHandle, Observation};
use raft_core::types::{EntryId, LogIndex, Term};
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};

use crate::limits::{LEAVING_CHECK_INTERVAL, MAX_LEADERLESS_ELECTION_TIMEOUTS, REMOVAL_CHECK_INTERVAL};
use crate::node::bootstrap::{Introduction, WaitReasonSender};
use crate::remedies;
use crate::service::Service;
use crate::store::Store;

/// Why this node is not a member.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
enum Removal {
    #[error(
        "this node is not a member of its cluster: it is missing from the newest member list that it has"
    )]
    Unlisted,
    #[error("this node is no longer a member of its cluster: {by} reports its removal")]
    Reported { by: String },
}

/// The leader's view of whether this node is a member.
#[derive(Debug, PartialEq, Eq)]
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
    let mut detector = Detector {
        node,
        service,
        election_timeout,
        contacted_at: Instant::now(),
        queried_at: None,
        is_leaving: false,
        evidence: Evidence::default(),
    };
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
            let remedy = remedies::add_again(detector.service.local(), profile.follows_etcd_rules);
            let text = current.as_ref().map(|why| {
                format!(
                    "{why}. This node does not vote, and has closed its client port. Stop it, or {remedy}"
                )
            });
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
            () = sleep(LEAVING_CHECK_INTERVAL), if detector.is_leaving => {}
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
    /// Whether the node's own list has dropped it, and the proof is outstanding.
    is_leaving: bool,
    evidence: Evidence,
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
        let local_id = self.service.local().node_id;
        let is_listed = configuration.is_some_and(|members| members.member(local_id).is_some());
        self.evidence.was_listed |= is_listed;
        let is_dropped = !is_listed && observation.configuration_committed;
        // A node that has not caught up may be replaying a removal that was undone. A leader first hands over.
        let is_current =
            self.service.health().current().has_caught_up && observation.role != RoleName::Leader;
        self.is_leaving = is_current && self.evidence.was_listed && !is_listed && previous.is_none();
        match (has_leader_contact, is_listed, &previous) {
            _ if self.is_leaving && is_dropped => return Some(Removal::Unlisted),
            // The leader may close its connections before it has announced the commit.
            _ if self.is_leaving => self.queried_at = None,
            (true, _, None) | (true, true, Some(Removal::Unlisted)) => return None,
            // A leader is in contact, but the configuration does not list this node. Either the node is still
            // removed, or the entry that adds it again has not arrived. So the result stays the same.
            (true, false, Some(_)) => return previous,
            _ => {}
        }
        let verdict = self.query_leader(observation).await;
        // Only scripts written for etcd need to hear that the leader confirms what the node's own list says.
        let names_leader = is_listed || self.service.parts.profile.follows_etcd_rules;
        match verdict {
            Some(Verdict::Removal(removal)) if names_leader => Some(removal),
            Some(Verdict::Removal(_)) => Some(Removal::Unlisted),
            Some(Verdict::Member) if has_leader_contact => None,
            Some(Verdict::Member) | None => previous.or(self.evidence.weigh_own_list(is_dropped)),
        }
    }

    /// Asks the leader whether this node is a member. Returns `None` within [`REMOVAL_CHECK_INTERVAL`] of the last query.
    async fn query_leader(&mut self, observation: &Observation) -> Option<Verdict> {
        if self.queried_at.is_some_and(|at| at.elapsed() < REMOVAL_CHECK_INTERVAL) {
            return None;
        }
        self.queried_at = Some(Instant::now());
        let cluster_id = Some(observation.cluster_id?.to_string());
        let local = self.service.local();
        let mut queries = JoinSet::new();
        let members = observation.configuration.iter().flat_map(|members| members.members());
        for member in members.filter(|member| member.id != local.node_id).cloned() {
            let service = Arc::clone(&self.service);
            queries.spawn(async move { Some(service.query_member(member.id).await?.status) });
        }
        let query_at = |address: String| {
            let service = Arc::clone(&self.service);
            async move { service.query_non_member(&address).await }
        };
        if !self.evidence.was_listed {
            queries.extend(Introduction::from_local(local).others().cloned().map(query_at));
        }
        let mut asked = BTreeSet::new();
        while let Some(joined) = queries.join_next().await {
            let Ok(Some(status)) = joined else { continue };
            if status.cluster_id != cluster_id || status.term < observation.term.0 {
                continue;
            }
            if let Some(verdict) = self.evidence.weigh(&status, &local.node_id.to_string()) {
                return Some(verdict);
            }
            // The leader may have joined or moved after this node received its last configuration.
            let leader =
                status.members.into_iter().find(|member| status.leader_id.as_ref() == Some(&member.node_id));
            if let Some(leader) = leader
                && asked.insert(leader.node_id)
            {
                queries.spawn(query_at(leader.peer_address));
            }
        }
        None
    }
}

/// What this process has seen of its membership.
#[derive(Default)]
struct Evidence {
    /// Whether the node's own configuration has listed it since the leader last did. If the leader lists a node that
    /// its own configuration has dropped, the node was added again, and is replaying its old removal.
    was_listed: bool,
    /// The leader's term and last index when it first reported a list without this node.
    unlisted_at: Option<EntryId>,
}

impl Evidence {
    /// `is_dropped` tells whether the node's own list is committed, and lacks the node.
    fn weigh_own_list(&self, is_dropped: bool) -> Option<Removal> {
        (self.was_listed && is_dropped).then_some(Removal::Unlisted)
    }

    /// Returns `None` for a follower's status, and for an uncommitted removal, which the next leader could undo.
    fn weigh(&mut self, status: &NodeStatus, local_id: &str) -> Option<Verdict> {
        if status.role != Role::Leader {
            return None;
        }
        if status.members.iter().any(|member| member.node_id == local_id) {
            *self = Self::default();
            return Some(Verdict::Member);
        }
        let last = EntryId::new(Term(status.term), LogIndex(status.log.last_index));
        let first = self.unlisted_at.filter(|first| first.term == last.term).unwrap_or(last);
        self.unlisted_at = Some(first);
        let by = format!("node {} ({})", status.name, status.node_id);
        (status.log.commit_index >= first.index.0).then_some(Verdict::Removal(Removal::Reported { by }))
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

#[cfg(test)]
mod tests {
    use kv_client::protocol::{LogStatus, MemberStatus};

    use super::*;

    #[test]
    fn the_list_of_a_joining_peer_proves_nothing() {
        let joining =
            NodeStatus { role: Role::Follower, leader_id: Some("2".to_owned()), ..NodeStatus::default() };
        assert_eq!(Evidence::default().weigh(&joining, "1"), None);
    }

    #[test]
    fn a_node_believes_its_own_list_only_if_that_has_dropped_it_and_no_leader_objects() {
        let mut evidence = Evidence::default();
        assert_eq!(evidence.weigh_own_list(true), None);
        evidence.was_listed = true;
        assert_eq!(evidence.weigh_own_list(false), None);
        assert_eq!(evidence.weigh_own_list(true), Some(Removal::Unlisted));
        let members = vec![MemberStatus { node_id: "1".to_owned(), ..MemberStatus::default() }];
        let leader = NodeStatus { role: Role::Leader, members, ..NodeStatus::default() };
        assert_eq!(evidence.weigh(&leader, "1"), Some(Verdict::Member));
        assert_eq!(evidence.weigh_own_list(true), None);
    }

    #[test]
    fn a_removal_counts_once_the_leader_that_reported_it_has_committed_it() {
        let mut evidence = Evidence::default();
        for (term, commit_index, last_index, is_proven) in
            [(2, 4, 5, false), (2, 4, 6, false), (3, 6, 7, false), (3, 7, 9, true)]
        {
            let log = LogStatus { last_index, commit_index, ..LogStatus::default() };
            let leader = NodeStatus { role: Role::Leader, term, log, ..NodeStatus::default() };
            assert_eq!(evidence.weigh(&leader, "1").is_some(), is_proven, "{leader:?}");
        }
    }
}
