//! Detects divergence by comparing this node's state hash with the other members' hashes at the same log index.
//!
//! A node that is outvoted stops serving keys. Every node, including the leader, decides this for itself. Without a
//! majority for one hash, nodes only report the difference.
//!
//! A diverged node's `CORRUPT` alarm is not replicated, because older releases would apply it to all members.

use std::collections::BTreeMap;

use kv_client::protocol::NodeStatus;
use parking_lot::{Mutex, MutexGuard};
use raft_core::RoleName;
use raft_core::configuration::Configuration;
use raft_core::types::{ClusterId, NodeId};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use crate::limits::guards::{DIVERGENCE_BACKOFF, FIRST_HASH_CHECK_DELAY, HASH_CHECK_INTERVAL};
use crate::node::data_dir::SmallFile;
use crate::node::outvoting::{self, Ballot};
use crate::service::peers::PeerRequest;
use crate::service::{Parts, Service, StatusMessage};
use crate::store::{Alarm, AlarmKind};

#[derive(Debug, Default)]
pub(in crate::service) struct Divergence {
    findings: Mutex<Findings>,
    check_now: Notify,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Findings {
    /// The log index at which this node's data differs from the majority's.
    diverged_at: Option<u64>,
    /// Whether any two members have different data.
    has_difference: bool,
    /// The other members that stopped serving keys because they diverged.
    diverged_peers: Vec<NodeId>,
    /// The voters in the majority that this node disagrees with.
    majority: Vec<NodeId>,
}

impl Divergence {
    /// Loads the index at which this node diverged, if any, so that it does not serve wrong data after a restart.
    pub(in crate::service) fn load(parts: &Parts) -> Self {
        let stored: Option<(ClusterId, u64)> = parts.files.load(SmallFile::Diverged);
        let diverged_at = stored
            .filter(|(cluster_id, _)| Some(*cluster_id) == parts.local.cluster_id)
            .map(|(_, index)| index);
        parts.shared.health.update(|condition| condition.has_diverged = diverged_at.is_some());
        Self {
            findings: Mutex::new(Findings { diverged_at, ..Findings::default() }),
            check_now: Notify::new(),
        }
    }

    fn findings(&self) -> MutexGuard<'_, Findings> {
        self.findings.lock()
    }
}

impl Service {
    pub(in crate::service) fn has_difference(&self) -> bool {
        let findings = self.divergence.findings();
        findings.has_difference || findings.diverged_at.is_some() || !findings.diverged_peers.is_empty()
    }

    pub(in crate::service) fn divergence_alarms(&self) -> Vec<Alarm> {
        let findings = self.divergence.findings();
        let members = findings
            .diverged_at
            .map(|_| self.parts.local.node_id)
            .into_iter()
            .chain(findings.diverged_peers.iter().copied());
        members.map(|id| Alarm { kind: AlarmKind::Corrupt, member: id.get(), is_automatic: true }).collect()
    }

    pub(in crate::service) fn local_divergence(&self) -> Option<String> {
        let index = self.divergence.findings().diverged_at?;
        Some(format!(
            "this node and the majority have different data after entry {index}, so it serves no keys (alarm \
             CORRUPT). This node's data is kept, and may contain writes that the other members lack. To replace \
             the node, first stop it and keep a copy of its data directory. Then, {}",
            self.parts.profile.remedies().replace
        ))
    }

    pub(in crate::service) fn peer_divergence(&self) -> Option<String> {
        let text = "members have different data after the same log entry: kvctl status shows their hashes";
        (self.has_difference() && !self.health().current().has_diverged).then(|| text.to_owned())
    }

    pub(in crate::service) fn compare_soon(&self) {
        self.divergence.check_now.notify_one();
    }

    pub(crate) async fn detect_divergence(&self) -> ! {
        tokio::select! {
            biased;
            never = self.compare_at_intervals() => never,
            never = self.step_down_while_diverged() => never,
        }
    }

    async fn compare_at_intervals(&self) -> ! {
        drop(self.observe().wait_for(|observation| observation.leader.is_some()).await);
        sleep(FIRST_HASH_CHECK_DELAY).await;
        loop {
            self.compare().await;
            sleep(DIVERGENCE_BACKOFF).await;
            _ = timeout(HASH_CHECK_INTERVAL, self.divergence.check_now.notified()).await;
        }
    }

    async fn compare(&self) -> Option<()> {
        let members = self.observed.borrow().configuration.clone()?;
        let (local, others) = tokio::join!(self.status_message(), self.query_members());
        let local = local?.status;
        let hashes = Hashes::from_statuses(others.iter().map(|message| &message.status).chain([&local]));
        let before = self.divergence.findings().clone();
        let diverged_peers = others.iter().filter(|message| message.fitness.has_diverged);
        let mut diverged_peers: Vec<_> = diverged_peers.filter_map(StatusMessage::id).collect();
        diverged_peers.sort_unstable();
        let mut findings =
            Findings { has_difference: hashes.have_difference(), diverged_peers, ..before.clone() };
        match hashes.verdict(self.parts.local.node_id, &members) {
            Some(Verdict::Differs { index, majority }) => {
                findings.diverged_at = before.diverged_at.or(Some(index));
                findings.majority = majority;
            }
            // Agreement counts only at an index after the divergence. A restarted node replays earlier entries, at
            // which its hash can still match the majority's.
            Some(Verdict::Agrees { index }) if before.diverged_at.is_some_and(|since| index > since) => {
                tracing::info!(index, "this node's data matches the majority again");
                findings.diverged_at = None;
            }
            Some(Verdict::Agrees { .. }) | None => {}
        }
        *self.divergence.findings() = findings.clone();
        self.health().update(|condition| condition.has_diverged = findings.diverged_at.is_some());
        if findings.diverged_at != before.diverged_at {
            self.parts.files.update(SmallFile::Diverged, self.cluster_id().zip(findings.diverged_at)).await;
        }
        if findings != before {
            self.call_members(&PeerRequest::Compare).await;
        }
        Some(())
    }

    /// A diverged node must not lead, because the leader computes write results and sends snapshots for all members.
    async fn step_down_while_diverged(&self) -> ! {
        let mut attempts = 0_usize;
        loop {
            self.health().wait_for(|condition| condition.has_diverged).await;
            if self.observed.borrow().role == RoleName::Leader {
                let majority = self.divergence.findings().majority.clone();
                let successor = attempts.checked_rem(majority.len()).map(|at| majority[at]);
                attempts += 1;
                if let Err(error) = self.parts.node.transfer_leadership(successor).await {
                    tracing::debug!(%error, "cannot transfer leadership yet; retrying");
                }
            }
            sleep(DIVERGENCE_BACKOFF).await;
        }
    }
}

/// Each member's state hash, by log index.
struct Hashes<'a>(BTreeMap<u64, BTreeMap<NodeId, &'a str>>);

#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    Agrees { index: u64 },
    Differs { index: u64, majority: Vec<NodeId> },
}

impl<'a> Hashes<'a> {
    fn from_statuses(statuses: impl Iterator<Item = &'a NodeStatus>) -> Self {
        let mut hashes = BTreeMap::<_, BTreeMap<_, _>>::new();
        for NodeStatus { node_id, store, .. } in statuses {
            let Some(id) = crate::service::reporting::status::parse_id(node_id) else { continue };
            // Include the current hash: an idle cluster reaches no checkpoint, but all members are at the same index.
            for checkpoint in
                store.checkpoints.iter().chain([&store.state_hash]).filter(|checkpoint| checkpoint.index > 0)
            {
                hashes.entry(checkpoint.index).or_default().insert(id, checkpoint.hash.as_str());
            }
        }
        Self(hashes)
    }

    /// Whether any hashes differ. Each member is checked at the latest index that it shares with another member.
    fn have_difference(&self) -> bool {
        let mut checked = Vec::new();
        for members in self.0.values().rev().filter(|members| members.len() > 1) {
            let has_unchecked_member = members.keys().any(|id| !checked.contains(id));
            if has_unchecked_member && members.values().min() != members.values().max() {
                return true;
            }
            checked.extend(members.keys().copied());
        }
        false
    }

    /// Compares a member with the majority, at the newest entry for which both have a hash.
    fn verdict(&self, member: NodeId, members: &Configuration) -> Option<Verdict> {
        self.0.iter().rev().find_map(|(&index, hashes)| {
            let ballots =
                hashes.iter().map(|(id, hash)| (*id, Ballot { state: *hash, is_trusted: true })).collect();
            Some(match outvoting::judge(member, members, &ballots, |one, other| one == other)? {
                outvoting::Verdict::Confirmed => Verdict::Agrees { index },
                outvoting::Verdict::Outvoted { majority } => Verdict::Differs { index, majority },
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use kv_client::protocol::{StateHash, StoreStatus};
    use raft_core::configuration::{Member, MemberRole};

    use super::*;

    fn id(number: u64) -> NodeId {
        NodeId::new(number).unwrap()
    }

    /// `nodes[i]` holds the hashes of node `i + 1`; nodes 1 to 3 are voters. Returns whether any hashes differ, and
    /// which nodes must stop serving.
    fn judge(nodes: &[&[(u64, &str)]]) -> (bool, Vec<u64>) {
        let status = |(hashes, number): (&&[(u64, &str)], u64)| {
            let hash = |&(index, hash): &(u64, &str)| StateHash { index, hash: hash.to_owned() };
            let mut checkpoints: Vec<_> = hashes.iter().map(hash).collect();
            let state_hash = checkpoints.pop().unwrap_or_default();
            let store = StoreStatus { state_hash, checkpoints, ..StoreStatus::default() };
            NodeStatus { node_id: id(number).to_string(), store, ..NodeStatus::default() }
        };
        let member = |number| Member {
            id: id(number),
            role: if number <= 3 { MemberRole::Voter } else { MemberRole::Learner },
            newest_version: 1,
            name: number.to_string(),
            peer_address: number.to_string(),
            client_address: number.to_string(),
        };
        let members = Configuration::new(1, (1..=4).map(member).collect()).unwrap();
        let statuses: Vec<_> = nodes.iter().zip(1..).map(status).collect();
        let hashes = Hashes::from_statuses(statuses.iter());
        let differs =
            |number: &u64| matches!(hashes.verdict(id(*number), &members), Some(Verdict::Differs { .. }));
        (hashes.have_difference(), (1..=4).filter(differs).collect())
    }

    #[test]
    fn only_a_member_that_differs_from_an_agreeing_majority_stops() {
        let (a, b, c): (&[_], &[_], &[_]) = (&[(9, "a")], &[(9, "b")], &[(9, "c")]);
        assert_eq!(judge(&[a, a, a, a]), (false, vec![]));
        assert_eq!(judge(&[b, a, a, a]), (true, vec![1]));
        assert_eq!(judge(&[a, a, &[], b]), (true, vec![4]));
        assert_eq!(judge(&[a, b, c, a]), (true, vec![]), "a learner does not count towards the majority");
        assert_eq!(judge(&[a, b, &[]]), (true, vec![]));
    }

    #[test]
    fn the_newest_common_entry_decides() {
        let ahead: &[_] = &[(256, "a"), (512, "b"), (600, "c")];
        assert_eq!(judge(&[ahead, ahead, &[(256, "a"), (300, "x")]]), (false, vec![]));
        assert_eq!(judge(&[ahead, ahead, &[(256, "a"), (512, "x"), (513, "y")]]), (true, vec![3]));
        assert_eq!(judge(&[ahead, ahead, &[(256, "x"), (512, "b"), (513, "y")]]), (false, vec![]));
    }
}
