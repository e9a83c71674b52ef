//! Finds a restored node's *rivals*: nodes with other data that it lists, or that dial it because their cluster expects
//! another node in its place.

use std::collections::BTreeSet;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use raft_core::configuration::Configuration;
use raft_core::node::Observation;
use raft_core::types::NodeId;
use raft_net::connector::Connector;
use raft_net::{Dialer, Local, PeerStream};
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;

use super::Restore;
use crate::bootstrap::contacts::{GREETING_TIMEOUT, MAX_GREETING_TIMEOUT, runs_etcd};
use crate::bootstrap::introduction::Introduction;
use crate::bootstrap::reason::Reason;

/// A request for the [`ClusterView`] of another cluster's node.
pub type ViewQuery = Pin<Box<dyn Future<Output = Option<ClusterView>> + Send>>;

/// What a node reports about its cluster. The field order is part of the replicas' protocol.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ClusterView {
    pub has_leader: bool,
    pub voters: Vec<Voter>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Voter {
    pub id: NodeId,
    pub name: String,
    pub peer_address: String,
}

impl ClusterView {
    pub fn from_observation(observation: &Observation) -> Self {
        let mut voters = Vec::new();
        if let Some(members) = &observation.configuration {
            for member in members.members().iter().filter(|member| members.quorum().contains(member.id)) {
                let name = member.name.clone();
                voters.push(Voter { id: member.id, name, peer_address: member.peer_address.clone() });
            }
        }
        Self { has_leader: observation.leader.is_some(), voters }
    }
}

/// What the rivals mean for the restored node, in ascending order of severity.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Clear,
    /// The node serves beside another written restore, which the text describes.
    Warn(String),
    Wait(Reason),
    /// The node gives up its pending restore. The text describes the rival.
    Yield(String),
}

impl Verdict {
    const fn severity(&self) -> u8 {
        match self {
            Self::Clear => 0,
            Self::Warn(_) => 1,
            Self::Wait(_) => 2,
            Self::Yield(_) => 3,
        }
    }

    fn or_worse(self, other: Self) -> Self {
        if other.severity() > self.severity() { other } else { self }
    }
}

/// A node with data, of the restored cluster or of another one.
#[derive(Debug)]
pub(super) struct Answer {
    pub(super) address: String,
    pub(super) peer: Introduction,
    /// `None` for the restored cluster, and if the node does not tell.
    view: Option<ClusterView>,
}

#[expect(clippy::large_enum_variant, reason = "a look has one value for each address")]
enum Found {
    Node(Answer),
    Etcd,
    Nothing,
}

/// The result of one look.
pub(super) struct Survey {
    pub(super) verdict: Verdict,
    pub(super) answers: Vec<Answer>,
}

impl Survey {
    pub(super) fn examined(&self) -> BTreeSet<String> {
        self.answers.iter().map(|answer| answer.address.clone()).collect()
    }
}

/// Contacts the nodes that may be rivals.
pub struct Lookout {
    pub(super) restore: Restore,
    pub(super) local: Local,
    connector: Arc<dyn Connector>,
    query: fn(PeerStream) -> ViewQuery,
    /// The nodes of the last look that are rivals, or may be part of one.
    known: BTreeSet<String>,
}

/// The restored node's side of a judgement.
pub(super) struct Place {
    /// It has a cluster id once the node runs.
    pub(super) local: Introduction,
    pub(super) is_sole_voter: bool,
    /// The restored cluster's members, once the node runs.
    pub(super) members: Option<Arc<Configuration>>,
}

impl Place {
    /// Whether a quorum of the restored cluster has answered, and only its other members have not. They are no rivals.
    fn has_heard_enough(&self, answers: &[Answer], silent: &BTreeSet<String>) -> bool {
        let Some(members) = &self.members else { return false };
        let is_member =
            |address: &String| members.members().iter().any(|member| member.peer_address == *address);
        let has_answered = |id| id == self.local.id || answers.iter().any(|answer| answer.peer.id == id);
        silent.iter().all(is_member) && members.quorum().agrees(has_answered)
    }
}

impl Lookout {
    /// `query` asks a node of another cluster about that cluster.
    pub fn new(
        restore: &Restore,
        local: &Local,
        connector: &Arc<dyn Connector>,
        query: fn(PeerStream) -> ViewQuery,
    ) -> Self {
        let restore = restore.clone();
        let connector = Arc::clone(connector);
        Self { restore, local: local.clone(), connector, query, known: BTreeSet::new() }
    }

    /// Contacts `addresses` and all recent callers. A silent address delays the result, so `on_rival` hears of each
    /// reason to wait at once.
    pub(super) async fn look(
        &mut self,
        place: &Place,
        mut addresses: BTreeSet<String>,
        mut on_rival: impl FnMut(&Reason),
    ) -> Survey {
        let callers = self.restore.take_callers();
        addresses.extend(callers.keys().chain(&self.known).cloned());
        let mut probes = JoinSet::new();
        for address in addresses.iter().cloned() {
            // A member that starts greets its peers some time before it answers them.
            let timeout =
                if callers.contains_key(&address) { MAX_GREETING_TIMEOUT } else { GREETING_TIMEOUT };
            let probe = self.probe(address.clone(), timeout, place.local.cluster_id.is_none());
            probes.spawn(async move { (address, probe.await) });
        }
        let mut survey = Survey { verdict: Verdict::Clear, answers: Vec::new() };
        let is_pending = place.local.pending_restore().is_some();
        let mut silent = addresses;
        while !place.has_heard_enough(&survey.answers, &silent)
            && let Some(Ok((address, found))) = probes.join_next().await
        {
            silent.remove(&address);
            let verdict = match found {
                Found::Node(answer) => {
                    survey.answers.push(answer);
                    judge(place, &survey.answers)
                }
                Found::Etcd => Verdict::Wait(Reason::RivalRunsEtcd { address }),
                Found::Nothing => continue,
            };
            survey.verdict = survey.verdict.or_worse(verdict);
            match &survey.verdict {
                Verdict::Yield(_) => return survey,
                Verdict::Wait(reason) => on_rival(reason),
                Verdict::Clear | Verdict::Warn(_) => {}
            }
        }
        let examined = survey.examined();
        // A node that keeps calling runs, even if it cannot be reached.
        for (address, peer) in self.restore.new_callers() {
            if is_pending && callers.contains_key(&address) && !examined.contains(&address) {
                survey.verdict = survey.verdict.or_worse(Verdict::Wait(Reason::Rival { peer, address }));
            }
        }
        let is_of_interest =
            |answer: &&Answer| survey.verdict != Verdict::Clear || displaces(&place.local, answer);
        self.known =
            survey.answers.iter().filter(is_of_interest).map(|answer| answer.address.clone()).collect();
        survey
    }

    /// Recognising etcd takes a second timeout, so only a node that has yet to start does that.
    fn probe(
        &self,
        address: String,
        timeout: Duration,
        is_starting: bool,
    ) -> impl Future<Output = Found> + use<> {
        let announced = self.restore.announced(&self.local);
        let own_cluster = self.local.cluster_id;
        let connector = Arc::clone(&self.connector);
        let query = self.query;
        async move {
            let dialer = || Dialer::new(&*connector, &announced, timeout);
            let peer = match dialer().greet(&address).await {
                Ok(greeting) => Introduction::from_hello(&greeting.hello),
                Err(error) if is_starting && runs_etcd(&*connector, &address, &error).await => {
                    return Found::Etcd;
                }
                Err(_) => return Found::Nothing,
            };
            if peer.data_cluster().is_none() {
                return Found::Nothing;
            }
            let mut view = None;
            if peer.cluster_id.is_some()
                && peer.cluster_id != own_cluster
                && let Ok(stream) = dialer().open_stream(&address).await
            {
                view = query(stream).await;
            }
            Found::Node(Answer { address, peer, view })
        }
    }
}

fn judge(place: &Place, answers: &[Answer]) -> Verdict {
    let local = &place.local;
    let mut verdict = Verdict::Clear;
    for answer in answers {
        let is_ancestor = answer.peer.cluster_id.is_some_and(|id| local.was_recovered_from(id));
        // The members of a cluster from which this node was recovered decide by themselves whether to stop.
        if answer.peer.data_cluster() == local.data_cluster() || is_ancestor {
            continue;
        }
        let has_quorum = has_quorum(answer, answers);
        verdict = verdict.or_worse(match local.pending_restore() {
            Some(_) => judge_while_pending(local, answer, has_quorum),
            None => judge_once_written(place, answer, has_quorum),
        });
    }
    verdict
}

/// Whether a majority of the voters in the peer's cluster has answered. A leader alone proves nothing, because it takes
/// some time to notice that it has lost its quorum.
fn has_quorum(Answer { peer, view, .. }: &Answer, answers: &[Answer]) -> bool {
    let Some(ClusterView { voters, .. }) = view else { return false };
    let has_answered = |voter: &&Voter| {
        answers.iter().any(|other| other.peer.id == voter.id && other.peer.cluster_id == peer.cluster_id)
    };
    2 * voters.iter().filter(has_answered).count() > voters.len()
}

/// The voter of the peer's cluster that has the restored node's name, unless that is the peer itself.
fn namesake<'a>(local: &Introduction, Answer { peer, view, .. }: &'a Answer) -> Option<&'a Voter> {
    view.as_ref()?.voters.iter().find(|voter| voter.name == local.name && voter.id != peer.id)
}

/// Whether the peer's cluster has a voter with the restored node's name and address.
fn displaces(local: &Introduction, answer: &Answer) -> bool {
    namesake(local, answer).is_some_and(|voter| voter.peer_address == local.peer_address)
}

fn judge_while_pending(local: &Introduction, answer: &Answer, has_quorum: bool) -> Verdict {
    let Answer { address, peer, view } = answer;
    let is_listed = local.join.contains(address);
    if peer.pending_restore().is_some() {
        // Of two pending restores that list each other, the one that runs goes on, or else the first address.
        let order = |node: &Introduction| (node.cluster_id.is_none(), node.peer_address.clone());
        let peer_waits = peer.join.contains(&local.peer_address) && order(local) < order(peer);
        if is_listed && !peer_waits {
            return Verdict::Wait(Reason::RivalRestore { peer: peer.label(), address: address.clone() });
        }
        return Verdict::Clear;
    }
    let works = has_quorum && view.as_ref().is_some_and(|view| view.has_leader);
    if let Some(cluster_id) = peer.cluster_id.filter(|_| works)
        && (is_listed || namesake(local, answer).is_some())
    {
        let peer = peer.label();
        return Verdict::Yield(format!(
            "{peer} at {address} belongs to cluster {cluster_id}, which has a leader"
        ));
    }
    if is_listed || view.is_none() || displaces(local, answer) {
        return Verdict::Wait(Reason::Rival { peer: peer.label(), address: address.clone() });
    }
    // The peer merely dials an outdated address.
    Verdict::Clear
}

/// Both sides may have acknowledged writes, so neither gives up its data. A sole voter pauses, which leaves one side that
/// takes writes. A member of a larger cluster would pause in vain.
fn judge_once_written(place: &Place, answer: &Answer, has_quorum: bool) -> Verdict {
    let Place { local, is_sole_voter, .. } = place;
    let Answer { address, peer, view } = answer;
    let Some(cluster_id) = peer.cluster_id.filter(|_| peer.pending_restore().is_none()) else {
        return Verdict::Clear;
    };
    let is_second_restore = peer.restored_cluster().is_some()
        && local.join.contains(address)
        && peer.join.contains(&local.peer_address);
    // The later restore is the operator's last decision, and has the higher revisions.
    let order = |node: &Introduction| (node.first_write_ms(), node.peer_address.clone());
    let is_larger = view.as_ref().is_some_and(|view| view.voters.len() > 1);
    let is_outranked = is_second_restore && (is_larger || order(peer) > order(local));
    if *is_sole_voter && has_quorum && (is_outranked || displaces(local, answer)) {
        return Verdict::Wait(Reason::WorkingRival { peer: peer.label(), address: address.clone() });
    }
    if is_second_restore {
        let peer = peer.label();
        return Verdict::Warn(format!("{peer} at {address} was restored too, as cluster {cluster_id}"));
    }
    Verdict::Clear
}

#[cfg(test)]
mod tests;
