//! Decides whether a starting node creates a cluster, joins one, resumes, waits or refuses to run. The decision is a
//! pure function of the data directory, the flags and the other nodes' responses, shared by `kvd run`, `kvd etcd` and
//! `Replica`. The table in docs/members.md is generated from it. A node's *list* is its `--join` or
//! `--initial-cluster`.
//!
//! Invariant (one-founder): among nodes with the same list, only the *founder*, whose address sorts first, writes the
//! initial configuration. It waits until all listed nodes are connected, have the same list, and belong to no cluster, so
//! nodes with different lists cannot create overlapping clusters. A join-only node omits itself from its list.
//!
//! Invariant (strict evidence): a member considers its cluster superseded only if another member, reached at its
//! configured address and under its own id, reports that it was recovered from this cluster. Pods reuse addresses, and
//! operators rehearse recoveries on copies, so other responses and incoming connections do not count. See ADR 0031.
//!
//! Invariant (a quorum outlives a learner): a learner is not part of the quorum, so its recovery does not prove that the
//! voters are lost. A member that hears of a learner's recovery stops only if it has seen no sign since then that its own
//! cluster is working.

#[cfg(test)]
mod table;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

use raft_core::configuration::{Configuration, Member};
use raft_core::types::{ClusterId, NodeId};
use raft_net::handshake::{NodeLabel, Refusal};

use super::contacts::{Answers, Contact, Reservation};
use super::introduction::Introduction;
use super::reason::{Objection, Reason, Survivor};
use super::rules::{Renaming, ReservedId, Rules};

/// How long a node that lists only itself waits to be dialled by an existing cluster. Members redial a lost peer once a
/// second, plus the time for DNS.
pub(crate) const LONE_FOUNDER_WAIT: Duration = Duration::from_millis(1200);

/// How long a restarting member waits for its peers. Kept short so that an unresponsive peer barely delays startup.
const MEMBER_WAIT: Duration = Duration::from_secs(1);

/// What the data directory contains.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Directory<'a> {
    /// No cluster. The node may still adopt a reserved id.
    Empty,
    /// No cluster, and the id is final. The consensus module runs, so a cluster can add the node.
    Identified {
        /// Whether the operator lets the node create its cluster even if an existing cluster dials it.
        creates_at_once: bool,
        /// A peer that dialled this address expecting another node: the peer, its cluster, and the expected id.
        caller: Option<(&'a NodeLabel, ClusterId, NodeId)>,
    },
    /// No cluster yet, only a snapshot from a multi-member restore. `version` is the snapshot's cluster version.
    Restored { version: u32 },
    /// An existing member's data. The cluster id is in the node's [`Introduction`].
    Member {
        members: Option<&'a Configuration>,
        is_superseded: bool,
        /// The clusters that were recovered from a learner while this cluster kept its quorum.
        outlived: &'a [ClusterId],
    },
}

/// The inputs to [`decide`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct Facts<'a> {
    pub(crate) rules: Rules,
    pub(crate) own: &'a Introduction,
    pub(crate) directory: Directory<'a>,
    pub(crate) answers: &'a Answers,
    pub(crate) waited: Duration,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Decision {
    /// The node starts its consensus module with this id.
    Run(NodeId),
    /// The node creates a cluster with this initial configuration.
    Found(Configuration),
    /// The restored node is a member of this cluster.
    Join(ClusterId),
    Wait(Reason),
    Refuse(Objection),
}

pub(crate) fn decide(facts: Facts<'_>) -> Decision {
    let Facts { own, answers, waited, .. } = facts;
    match facts.directory {
        Directory::Empty => claim(facts),
        Directory::Identified { creates_at_once, caller } => {
            if let Some(reason) = existing_cluster(own, answers) {
                return Decision::Wait(reason);
            }
            if creates_at_once || !own.lists_only_itself() {
                return found(own, answers, None);
            }
            if let Some((caller, cluster_id, expected)) = caller {
                return Decision::Wait(Reason::Called { caller: caller.clone(), cluster_id, expected });
            }
            if waited < LONE_FOUNDER_WAIT {
                return Decision::Wait(Reason::Listening);
            }
            found(own, answers, None)
        }
        Directory::Restored { version } => {
            restored_cluster(answers).unwrap_or_else(|| found(own, answers, Some(version)))
        }
        Directory::Member { members, is_superseded, outlived } => match own.cluster_id {
            None => Decision::Run(own.id),
            Some(own) if is_superseded => Decision::Refuse(Objection::Superseded { own, by: None }),
            Some(cluster_id) => resume(facts, cluster_id, members, outlived),
        },
    }
}

/// Decides the id of a node with an empty directory.
fn claim(Facts { rules, own, answers, .. }: Facts<'_>) -> Decision {
    match rules.reserved_id {
        ReservedId::Never => Decision::Run(own.id),
        ReservedId::IfOffered if own.lists_itself() => Decision::Run(own.id),
        ReservedId::IfOffered => adopt_offered_id(own, answers),
        ReservedId::Required => require_reserved_id(own, answers),
    }
}

fn adopt_offered_id(own: &Introduction, answers: &Answers) -> Decision {
    for reservation in answers.reservations.values() {
        match reservation {
            Reservation::Granted(id) => return Decision::Run(*id),
            Reservation::Missing | Reservation::Taken { .. } => return Decision::Run(own.id),
            Reservation::Denied(denial) => return Decision::Refuse(Objection::Denied(denial.clone())),
            Reservation::Open { .. } => {}
        }
    }
    for (address, reservation) in &answers.reservations {
        if *reservation == (Reservation::Open { is_reserved: true }) {
            return await_reservation(answers, address);
        }
    }
    run_after_first_answers(own, answers)
}

fn require_reserved_id(own: &Introduction, answers: &Answers) -> Decision {
    for reservation in answers.reservations.values() {
        let objection = match reservation.clone() {
            Reservation::Granted(id) => return Decision::Run(id),
            Reservation::Missing => Objection::NotAdded { address: own.peer_address.clone() },
            Reservation::Taken { id, name } => Objection::Bootstrapped { id, name },
            Reservation::Denied(denial) => Objection::Denied(denial),
            Reservation::Open { .. } => continue,
        };
        return Decision::Refuse(objection);
    }
    if let Some(address) = answers.reservations.keys().next() {
        return await_reservation(answers, address);
    }
    if !own.lists_itself()
        && let Some(address) = own.others().next()
    {
        return await_reservation(answers, address);
    }
    run_after_first_answers(own, answers)
}

fn await_reservation(answers: &Answers, address: &str) -> Decision {
    let why = match answers.contacts.get(address) {
        Some(Contact::Silent { why }) => why.clone(),
        Some(Contact::Met { .. }) => "it has no leader, or runs an older release".to_owned(),
        Some(Contact::Dialing) | None => {
            return Decision::Wait(Reason::Asking { address: address.to_owned() });
        }
    };
    Decision::Wait(Reason::NoReservation { address: address.to_owned(), why })
}

fn run_after_first_answers(own: &Introduction, answers: &Answers) -> Decision {
    match answers.pending() {
        Some(address) => Decision::Wait(Reason::Asking { address: address.clone() }),
        None => Decision::Run(own.id),
    }
}

/// Decides whether an existing member may start.
fn resume(
    facts: Facts<'_>,
    cluster_id: ClusterId,
    members: Option<&Configuration>,
    outlived: &[ClusterId],
) -> Decision {
    let Facts { rules, own, answers, waited, .. } = facts;
    if let Some(objection) = members.and_then(|members| unfit(rules, own, members)) {
        return Decision::Refuse(objection);
    }
    let survivors: Vec<_> = answers
        .met()
        .filter_map(|(address, peer, _)| survivor(cluster_id, members?, address, peer))
        .collect();
    let superseded =
        |by: &Survivor| Decision::Refuse(Objection::Superseded { own: cluster_id, by: Some(by.clone()) });
    if let Some(voter) = survivors.iter().find(|survivor| survivor.was_voter) {
        return superseded(voter);
    }
    if answers.met().any(|(_, peer, _)| peer.cluster_id == own.cluster_id) {
        return Decision::Run(own.id);
    }
    if let Some(address) = answers.pending().filter(|_| waited < MEMBER_WAIT) {
        return Decision::Wait(Reason::Asking { address: address.clone() });
    }
    // Enforces invariant `a quorum outlives a learner`: at this point, no other member of this cluster has responded.
    if let Some(learner) = survivors.iter().find(|survivor| !outlived.contains(&survivor.cluster_id)) {
        return superseded(learner);
    }
    let members = members.map_or(&[][..], Configuration::members);
    if rules.list_names_cluster
        && let Some(objection) = other_cluster_listed(own, cluster_id, members, answers)
    {
        return Decision::Refuse(objection);
    }
    Decision::Run(own.id)
}

/// Objects if most listed peers belong to one other cluster. Requires a majority, because an address may have been
/// reused.
fn other_cluster_listed(
    own: &Introduction,
    cluster_id: ClusterId,
    members: &[Member],
    answers: &Answers,
) -> Option<Objection> {
    let mut foreign = Vec::new();
    for (address, peer, _) in answers.met() {
        let Some(theirs) = peer.cluster_id else { continue };
        let is_related = peer.has_left(cluster_id) || own.has_left(theirs);
        if own.join.contains(address) && !is_related {
            foreign.push((address, peer, theirs));
        }
    }
    // If the membership is unknown, assume at least two peers so that a single response is not a majority.
    let others = own.others().count().max(members.len().checked_sub(1).unwrap_or(2));
    for &(address, peer, expected) in &foreign {
        let count = foreign.iter().filter(|(.., theirs)| *theirs == expected).count();
        if 2 * count > others {
            let address = address.clone();
            return Some(Objection::OtherCluster {
                found: cluster_id,
                peer: peer.label(),
                address,
                expected,
            });
        }
    }
    None
}

/// Whether the cluster needs a newer release, or the directory belongs to another member.
fn unfit(rules: Rules, own: &Introduction, members: &Configuration) -> Option<Objection> {
    if members.cluster_version() > crate::CLUSTER_VERSION {
        return Some(Objection::TooOld { found: crate::CLUSTER_VERSION, needed: members.cluster_version() });
    }
    // A new member may not have received the entry that records its name and client address yet.
    let member = members.member(own.id).filter(|member| !member.client_address.is_empty())?;
    let may_rename = match rules.renaming {
        Renaming::Refused => false,
        Renaming::ToUnusedName => members.member_named(&own.name).is_none(),
        Renaming::Allowed => true,
    };
    if member.name == own.name || may_rename {
        return None;
    }
    Some(Objection::OtherMember { id: own.id, found: member.name.clone(), expected: own.name.clone() })
}

/// Returns the peer at `address` as a [`Survivor`] if its response proves that it was recovered from cluster `own`.
pub(super) fn survivor(
    own: ClusterId,
    members: &Configuration,
    address: &str,
    peer: &Introduction,
) -> Option<Survivor> {
    // Enforces invariant `strict evidence`.
    let is_member =
        members.members().iter().any(|member| member.id == peer.id && member.peer_address == address);
    let cluster_id = peer.cluster_id.filter(|_| is_member && peer.has_left(own))?;
    Some(Survivor {
        peer: peer.label(),
        address: address.to_owned(),
        cluster_id,
        was_voter: members.quorum().contains(peer.id),
    })
}

/// Decides what a restored node should do if a listed node already belongs to a cluster.
fn restored_cluster(answers: &Answers) -> Option<Decision> {
    let mut waiting = None;
    for (address, peer, objection) in answers.met() {
        let (Some(cluster_id), address) = (peer.cluster_id, address.clone()) else { continue };
        match objection {
            None => return Some(Decision::Join(cluster_id)),
            Some(&Refusal::UnknownSender { holder: Some(id), .. }) => {
                return Some(Decision::Refuse(Objection::RestoredAgain { address, cluster_id, id }));
            }
            Some(_) => waiting = Some(Decision::Wait(Reason::NotRestored { address })),
        }
    }
    waiting
}

/// Returns a reason to wait if a listed node already belongs to a cluster, preferring reasons that need operator action.
fn existing_cluster(own: &Introduction, answers: &Answers) -> Option<Reason> {
    let mut expected = None;
    for (address, introduction, objection) in answers.met() {
        let Some(cluster_id) = introduction.cluster_id else { continue };
        let (address, peer) = (address.clone(), introduction.label());
        match objection.map(Refusal::to_string) {
            Some(_) if !own.may_claim_at(introduction) => {
                return Some(Reason::OtherToken { peer, address, cluster_id });
            }
            Some(objection) => return Some(Reason::Stranger { peer, address, cluster_id, objection }),
            None => expected = Some(Reason::Expected { peer, address, cluster_id }),
        }
    }
    expected
}

/// Decides whether to create a cluster, given that no listed node belongs to one. After a restore, `version` is the
/// backup's cluster version, which every restored node supports.
fn found(own: &Introduction, answers: &Answers, version: Option<u32>) -> Decision {
    let obstacle = (!own.lists_itself())
        .then_some(Reason::JoinsExisting)
        .or_else(|| answers.met().find_map(|(address, peer, _)| mismatch(own, address, peer)))
        .or_else(|| same_node(own, answers))
        .or_else(|| out_of_reach(own, answers))
        .or_else(|| other_founder(own));
    if let Some(reason) = obstacle {
        return Decision::Wait(reason);
    }
    let member = |peer: &Introduction| Member {
        newest_version: version.unwrap_or(peer.newest_version),
        ..peer.member()
    };
    let members: Vec<_> = answers.met().map(|(_, peer, _)| peer).chain([own]).map(member).collect();
    let version = members.iter().map(|member| member.newest_version).fold(u32::MAX, u32::min);
    Configuration::new(version, members)
        .map_or_else(|source| Decision::Wait(Reason::Members { source }), Decision::Found)
}

fn mismatch(own: &Introduction, address: &str, other: &Introduction) -> Option<Reason> {
    let (peer, address) = (other.label(), address.to_owned());
    if other.join != own.join {
        return Some(Reason::OtherList {
            peer,
            address,
            found: other.join.clone(),
            expected: own.join.clone(),
        });
    }
    if other.statements != own.statements {
        let (found, expected) = (other.statements.clone(), own.statements.clone());
        return Some(Reason::OtherStatements { peer, address, found, expected });
    }
    let found = other.peer_address.clone();
    (found != address).then_some(Reason::OtherAddress { peer, address, found })
}

fn same_node(own: &Introduction, answers: &Answers) -> Option<Reason> {
    let mut seen = BTreeMap::from([(own.id, &own.peer_address)]);
    answers.met().find_map(|(address, peer, _)| {
        let first = seen.insert(peer.id, address)?;
        Some(Reason::SameNode { id: peer.id, first: first.clone(), second: address.clone() })
    })
}

/// Returns a reason to wait if a required peer has not responded. The founder must hear from every listed node; the rest
/// only need to hear from the founder.
fn out_of_reach(own: &Introduction, answers: &Answers) -> Option<Reason> {
    let founder = founder(own);
    let mut needed = own.others().filter(|address| *founder == own.peer_address || *address == founder);
    needed.find_map(|address| match answers.contacts.get(address) {
        Some(Contact::Met { .. }) => None,
        Some(Contact::Silent { why }) => Some(Reason::Silent { address: address.clone(), why: why.clone() }),
        Some(Contact::Dialing) | None => Some(Reason::Asking { address: address.clone() }),
    })
}

fn other_founder(own: &Introduction) -> Option<Reason> {
    let founder = founder(own);
    (*founder != own.peer_address).then(|| Reason::Founder { founder: founder.clone() })
}

fn founder(own: &Introduction) -> &String {
    own.join.iter().min().unwrap_or(&own.peer_address)
}
