//! Decides whether the other nodes allow a recovery, which makes one *survivor* the only member of a new cluster.
//!
//! The operator asks for a recovery in the belief that the majority is lost for good. If that is wrong, two clusters would
//! take writes, or the newest writes would be dropped. So each program first asks the other nodes in its own protocol,
//! and passes what it learns to this module.

use raft_core::configuration::Configuration;
use raft_core::lone_survivor::Report;
use raft_core::types::{ClusterId, EntryId, LogIndex, NodeId};

/// A running node that has answered.
#[derive(Clone, Debug)]
pub struct Peer {
    /// How messages name the node.
    pub label: String,
    pub id: NodeId,
    pub cluster_id: Option<ClusterId>,
    /// The clusters that it was recovered from.
    pub ancestors: Vec<ClusterId>,
    /// `None` if the protocol does not tell.
    pub progress: Option<Progress>,
}

/// A peer's part in its cluster.
#[derive(Clone, Debug)]
pub struct Progress {
    pub leader: Option<NodeId>,
    pub members: Vec<NodeId>,
    pub commit_index: LogIndex,
    pub can_vote: bool,
    /// The last entry of a voter that could be recovered instead.
    pub usable_log: Option<EntryId>,
}

/// Why the survivor must not be recovered. `by` is a peer's label.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Objection {
    AlreadyRecovered {
        by: String,
        cluster_id: ClusterId,
    },
    /// A member runs, and nothing shows that its cluster has stopped working.
    Running {
        by: String,
    },
    Removed {
        by: String,
    },
    HasLeader {
        by: String,
        leader: NodeId,
    },
    /// These voters could elect a leader.
    Majority {
        voters: Vec<String>,
    },
    NewerLog {
        by: String,
        last_index: LogIndex,
    },
}

/// Returns the objection that one answer proves. Ignores nodes in an unrelated cluster or in no cluster.
pub fn check_peer(peer: &Peer, report: &Report) -> Option<Objection> {
    let by = peer.label.clone();
    let old_cluster = report.old_cluster?;
    if peer.ancestors.contains(&old_cluster) {
        return Some(Objection::AlreadyRecovered { by, cluster_id: peer.cluster_id? });
    }
    if peer.cluster_id != Some(old_cluster) {
        return None;
    }
    let Some(progress) = &peer.progress else { return Some(Objection::Running { by }) };
    // An old member list may date from before the survivor joined.
    let is_current = progress.commit_index >= report.last.index;
    if is_current && !progress.members.contains(&report.survivor.id) {
        return Some(Objection::Removed { by });
    }
    let leader = progress.leader.filter(|leader| *leader != report.survivor.id)?;
    Some(Objection::HasLeader { by, leader })
}

/// Returns the objection that all answers prove together. `members` is the survivor's configuration.
pub fn check_together(peers: &[Peer], report: &Report, members: Option<&Configuration>) -> Option<Objection> {
    let old_members: Vec<_> = peers
        .iter()
        .filter(|peer| peer.cluster_id == report.old_cluster)
        .filter_map(|peer| Some((peer, peer.progress.as_ref()?)))
        .collect();
    let majority = members.and_then(|members| check_majority(&old_members, report, members));
    majority.or_else(|| old_members.iter().find_map(|(peer, progress)| check_log(peer, progress, report)))
}

fn check_majority(
    peers: &[(&Peer, &Progress)],
    report: &Report,
    members: &Configuration,
) -> Option<Objection> {
    let quorum = members.quorum();
    let can_vote = |id: NodeId| {
        id == report.survivor.id || peers.iter().any(|(peer, progress)| peer.id == id && progress.can_vote)
    };
    let voters = members.members().iter().filter(|member| quorum.contains(member.id) && can_vote(member.id));
    // If the survivor alone is a quorum, recovering it cannot cause split brain.
    let needs_others = !quorum.agrees(|id| id == report.survivor.id);
    (needs_others && quorum.agrees(can_vote))
        .then(|| Objection::Majority { voters: voters.map(|member| member.name.clone()).collect() })
}

/// Objects if the peer's log is more up to date. `[Raft §5.4.1]`
fn check_log(peer: &Peer, progress: &Progress, report: &Report) -> Option<Objection> {
    let last = progress.usable_log?;
    let is_newer = (last.term, last.index) > (report.last.term, report.last.index);
    is_newer.then(|| Objection::NewerLog { by: peer.label.clone(), last_index: last.index })
}
