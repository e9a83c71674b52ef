//! Decides whether a starting node creates a cluster, joins one, resumes, waits or refuses to run. The decision is a
//! pure function of the data directory, the [`Rules`] and the other nodes' responses. The table in
//! docs/members-reference.md is generated from it. A node's *list* holds the addresses of the initial members.
//!
//! Invariant (one-founder): among nodes with the same list, only the *founder*, whose address sorts first, writes the
//! initial configuration. It waits until all listed nodes are connected, have the same list, and belong to no cluster, so
//! nodes with different lists cannot create overlapping clusters. A join-only node omits itself from its list.
//!
//! Disaster recovery creates a new cluster from one surviving member. The old cluster is then *superseded*, and its
//! members must not run.
//!
//! Invariant (strict evidence): a member believes a report of such a recovery only from another member that it has
//! dialled at the configured address and that has the expected id. Other responses and incoming connections do not
//! count, because pods reuse addresses and operators rehearse recoveries on copies. See ADR 0031.
//!
//! Invariant (a quorum outlives a learner): if the new cluster was created from a learner, the old voters may still
//! have a quorum. A member therefore keeps running if it has seen its own cluster working since that recovery. Until its
//! first write, such a node counts as a pending restore.
//!
//! Invariant (a quorum outlives a restore): a backup does not name its cluster, so a restored node counts as a restore of
//! this cluster if it has the recorded name and address of a voter. A member yields to it only if it has recorded its
//! first write, and the member finds no working quorum and has seen none beside it. The other side is in `restore`.

#[cfg(test)]
mod table;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

use raft_core::configuration::{Configuration, Member};
use raft_core::types::{ClusterId, NodeId};
use raft_net::handshake::{NodeLabel, Refusal};

use super::contacts::{Contact, Reservation, Responses};
use super::introduction::{Introduction, Statement};
use super::reason::{Objection, Reason, Survivor, SurvivorKind};
use super::rules::{Renaming, ReservedId, Rules};

/// How long a node that lists only itself waits before creating a cluster, in case an existing cluster dials it.
/// Members redial a lost peer once a second; the extra time allows for a DNS lookup.
pub const LONE_FOUNDER_WAIT: Duration = Duration::from_millis(1200);

/// How long a restarting member waits for its peers. Kept short so that an unresponsive peer barely delays startup.
const MEMBER_WAIT: Duration = Duration::from_secs(1);

/// What the data directory contains.
#[derive(Clone, Copy, Debug)]
pub enum Directory<'a> {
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
        /// Clusters that were recovered from a learner, or restored in a voter's place. This cluster kept its quorum, so
        /// they do not supersede it.
        outlived: &'a [ClusterId],
    },
}

/// The inputs to [`decide`].
#[derive(Clone, Copy, Debug)]
pub struct Facts<'a> {
    pub rules: Rules,
    pub local: &'a Introduction,
    pub directory: Directory<'a>,
    pub responses: &'a Responses,
    pub waited: Duration,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    /// The node starts its consensus module with this id.
    Run(NodeId),
    /// The node creates a cluster with this initial configuration.
    Create(Configuration),
    /// The restored node is a member of this cluster.
    Join(ClusterId),
    Wait(Reason),
    Refuse(Objection),
}

pub fn decide(facts: Facts<'_>) -> Decision {
    match (apply_rules(facts), facts.responses.etcd()) {
        // etcd at a listed address explains a wait, but never causes one.
        (Decision::Wait(_), Some(address)) => Decision::Wait(Reason::RunsEtcd { address: address.clone() }),
        (decision, _) => decision,
    }
}

fn apply_rules(facts: Facts<'_>) -> Decision {
    let Facts { local, responses, waited, .. } = facts;
    match facts.directory {
        Directory::Empty => choose_id(facts),
        Directory::Identified { creates_at_once, caller } => {
            if let Some(reason) = existing_cluster(local, responses) {
                return Decision::Wait(reason);
            }
            if creates_at_once || !local.lists_only_itself() {
                return decide_creation(local, responses, None);
            }
            if let Some((caller, cluster_id, expected)) = caller {
                return Decision::Wait(Reason::DialedByCluster {
                    caller: caller.clone(),
                    cluster_id,
                    expected,
                });
            }
            if waited < LONE_FOUNDER_WAIT {
                return Decision::Wait(Reason::Listening);
            }
            decide_creation(local, responses, None)
        }
        Directory::Restored { version } => {
            restored_cluster(responses).unwrap_or_else(|| decide_creation(local, responses, Some(version)))
        }
        Directory::Member { members, is_superseded, outlived } => match local.cluster_id {
            None => Decision::Run(local.id),
            Some(local_cluster) if is_superseded => {
                Decision::Refuse(Objection::Superseded { old_cluster: local_cluster, by: None })
            }
            Some(cluster_id) => resume(facts, cluster_id, members, outlived),
        },
    }
}

/// Decides the id of a node with an empty directory.
fn choose_id(Facts { rules, local, responses, .. }: Facts<'_>) -> Decision {
    match rules.reserved_id {
        ReservedId::Never => Decision::Run(local.id),
        ReservedId::IfOffered if local.lists_itself() => Decision::Run(local.id),
        ReservedId::IfOffered => adopt_offered_id(local, responses),
        ReservedId::Required => require_reserved_id(local, responses),
    }
}

fn adopt_offered_id(local: &Introduction, responses: &Responses) -> Decision {
    for reservation in responses.reservations.values() {
        match reservation {
            Reservation::Granted(id) => return Decision::Run(*id),
            Reservation::Missing | Reservation::Taken { .. } => return Decision::Run(local.id),
            Reservation::Denied(denial) => return Decision::Refuse(Objection::Denied(denial.clone())),
            Reservation::Undecided { .. } => {}
        }
    }
    for (address, reservation) in &responses.reservations {
        if *reservation == (Reservation::Undecided { is_reserved: true }) {
            return await_reservation(responses, address);
        }
    }
    run_after_first_responses(local, responses)
}

fn require_reserved_id(local: &Introduction, responses: &Responses) -> Decision {
    for reservation in responses.reservations.values() {
        let objection = match reservation.clone() {
            Reservation::Granted(id) => return Decision::Run(id),
            Reservation::Missing => Objection::NotAdded { address: local.peer_address.clone() },
            Reservation::Taken { id, name } => Objection::Bootstrapped { id, name },
            Reservation::Denied(denial) => Objection::Denied(denial),
            Reservation::Undecided { .. } => continue,
        };
        return Decision::Refuse(objection);
    }
    if let Some(address) = responses.reservations.keys().next() {
        return await_reservation(responses, address);
    }
    if !local.lists_itself()
        && let Some(address) = local.others().next()
    {
        return await_reservation(responses, address);
    }
    run_after_first_responses(local, responses)
}

fn await_reservation(responses: &Responses, address: &str) -> Decision {
    let error = match responses.contacts.get(address) {
        Some(Contact::Unreachable { error, .. }) => error.clone(),
        Some(Contact::Responded { .. }) => "it has no leader".to_owned(),
        Some(Contact::Dialing) | None => {
            return Decision::Wait(Reason::Dialing { address: address.to_owned() });
        }
    };
    Decision::Wait(Reason::NoReservation { address: address.to_owned(), error })
}

fn run_after_first_responses(local: &Introduction, responses: &Responses) -> Decision {
    match responses.pending() {
        Some(address) => Decision::Wait(Reason::Dialing { address: address.clone() }),
        None => Decision::Run(local.id),
    }
}

/// Decides whether an existing member may start.
fn resume(
    facts: Facts<'_>,
    cluster_id: ClusterId,
    members: Option<&Configuration>,
    outlived: &[ClusterId],
) -> Decision {
    let Facts { rules, local, responses, waited, .. } = facts;
    if let Some(objection) = members.and_then(|members| check_version_and_name(rules, local, members)) {
        return Decision::Refuse(objection);
    }
    let survivors: Vec<_> = responses
        .responders()
        .filter_map(|(address, peer, _)| survivor(cluster_id, &local.peer_address, members?, address, peer))
        .collect();
    let superseded = |by: &Survivor| {
        Decision::Refuse(Objection::Superseded { old_cluster: cluster_id, by: Some(by.clone()) })
    };
    let rival = |kind| {
        survivors.iter().find(|survivor| survivor.kind == kind && !outlived.contains(&survivor.cluster_id))
    };
    if let Some(voter) = survivors.iter().find(|survivor| survivor.kind == SurvivorKind::Voter) {
        return superseded(voter);
    }
    let running: Vec<_> = responses
        .responders()
        .filter_map(|(_, peer, _)| (peer.cluster_id == local.cluster_id).then_some(peer.id))
        .collect();
    let others_have_quorum = match members {
        Some(members) => members.quorum().agrees(|id| id != local.id && running.contains(&id)),
        None => !running.is_empty(),
    };
    if others_have_quorum {
        return Decision::Run(local.id);
    }
    if let Some(address) = responses.pending().filter(|_| waited < MEMBER_WAIT) {
        return Decision::Wait(Reason::Dialing { address: address.clone() });
    }
    // Enforces invariant `a quorum outlives a restore`.
    if let Some(restored) = rival(SurvivorKind::Restore) {
        return superseded(restored);
    }
    if !running.is_empty() {
        return Decision::Run(local.id);
    }
    // Enforces invariant `a quorum outlives a learner`: at this point, no other member of this cluster has responded.
    if let Some(learner) = rival(SurvivorKind::Learner) {
        return superseded(learner);
    }
    let members = members.map_or(&[][..], Configuration::members);
    if rules.checks_listed_cluster
        && let Some(objection) = other_cluster_listed(local, cluster_id, members, responses)
    {
        return Decision::Refuse(objection);
    }
    Decision::Run(local.id)
}

/// Objects if most listed peers belong to one other cluster. Requires a majority, because an address may have been
/// reused.
fn other_cluster_listed(
    local: &Introduction,
    cluster_id: ClusterId,
    members: &[Member],
    responses: &Responses,
) -> Option<Objection> {
    let mut foreign = Vec::new();
    for (address, peer, _) in responses.responders() {
        // A pending restore stops nobody.
        let Some(peer_cluster) = peer.cluster_id.filter(|_| peer.pending_restore().is_none()) else {
            continue;
        };
        let is_related = peer.was_recovered_from(cluster_id) || local.was_recovered_from(peer_cluster);
        if local.join.contains(address) && !is_related {
            foreign.push((address, peer, peer_cluster));
        }
    }
    // If the membership is unknown, assume at least two peers so that a single response is not a majority.
    let others = local.others().count().max(members.len().checked_sub(1).unwrap_or(2));
    for &(address, peer, expected) in &foreign {
        let count = foreign.iter().filter(|(.., peer_cluster)| *peer_cluster == expected).count();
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

/// Returns an objection if the cluster needs a newer release, or the directory belongs to another member.
fn check_version_and_name(rules: Rules, local: &Introduction, members: &Configuration) -> Option<Objection> {
    if members.cluster_version() > rules.newest_version {
        return Some(Objection::TooOld { found: rules.newest_version, needed: members.cluster_version() });
    }
    // A new member may not have received the entry that records its name and client address yet.
    let member = members.member(local.id).filter(|member| !member.client_address.is_empty())?;
    let may_rename = match rules.renaming {
        Renaming::Refused => false,
        Renaming::ToUnusedName => members.member_named(&local.name).is_none(),
        Renaming::Allowed => true,
    };
    if member.name == local.name || may_rename {
        return None;
    }
    Some(Objection::OtherMember { id: local.id, found: member.name.clone(), expected: local.name.clone() })
}

/// Returns the peer at `address` as a [`Survivor`] if its response proves that it was recovered from this node's
/// cluster, or was restored in the place of one of its voters and has taken a write.
pub(super) fn survivor(
    local_cluster: ClusterId,
    local_address: &str,
    members: &Configuration,
    address: &str,
    peer: &Introduction,
) -> Option<Survivor> {
    if peer.pending_restore().is_some() {
        return None;
    }
    // Enforces invariant `strict evidence`.
    let is_member =
        members.members().iter().any(|member| member.id == peer.id && member.peer_address == address);
    let is_voter = |id| members.quorum().contains(id);
    let (cluster_id, kind) = if is_member {
        let kind = if is_voter(peer.id) { SurvivorKind::Voter } else { SurvivorKind::Learner };
        (peer.cluster_id.filter(|_| peer.was_recovered_from(local_cluster))?, kind)
    } else {
        // A cluster that needs a voter at this node's address may be the earlier one, left on a stale disk.
        if peer.statements.contains(&Statement::Voter(local_address.to_owned())) {
            return None;
        }
        let displaced = members.member_named(&peer.name).filter(|member| is_voter(member.id))?;
        let has_its_address = displaced.peer_address == address && peer.peer_address == address;
        // Release 0.1.10 announces a restore that is pending too, but without a cluster id.
        let written = peer.cluster_id.and(peer.restored_cluster());
        let restored = written.filter(|id| has_its_address && *id != local_cluster)?;
        (restored, SurvivorKind::Restore)
    };
    Some(Survivor { peer: peer.label(), address: address.to_owned(), cluster_id, kind })
}

/// Decides what a restored node should do if a listed node already belongs to a cluster.
fn restored_cluster(responses: &Responses) -> Option<Decision> {
    let mut waiting = None;
    for (address, peer, objection) in responses.responders() {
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
fn existing_cluster(local: &Introduction, responses: &Responses) -> Option<Reason> {
    let mut expected = None;
    for (address, introduction, objection) in responses.responders() {
        let Some(cluster_id) = introduction.cluster_id else { continue };
        let (address, peer) = (address.clone(), introduction.label());
        match objection.cloned() {
            Some(_) if !local.may_claim_at(introduction) => {
                return Some(Reason::OtherToken { peer, address, cluster_id });
            }
            Some(objection) => {
                let local = Box::new(local.clone());
                return Some(Reason::NotAMember { peer, address, cluster_id, objection, local });
            }
            None => expected = Some(Reason::AwaitingLeader { peer, address, cluster_id }),
        }
    }
    expected
}

/// Decides whether to create a cluster, given that no listed node belongs to one. After a restore, `version` is the
/// backup's cluster version, which every restored node supports.
fn decide_creation(local: &Introduction, responses: &Responses, version: Option<u32>) -> Decision {
    let mismatch = responses.responders().find_map(|(address, peer, _)| mismatch(local, address, peer));
    let needs_restore = matches!(mismatch, Some(Reason::PeerIsRestored { .. }));
    let obstacle = (!local.lists_itself() && !needs_restore)
        .then(|| Reason::JoinsExisting { failure: first_failure(local, responses) })
        .or(mismatch)
        .or_else(|| duplicate_node(local, responses))
        .or_else(|| missing_response(local, responses))
        .or_else(|| other_founder(local));
    if let Some(reason) = obstacle {
        return Decision::Wait(reason);
    }
    let member = |peer: &Introduction| Member {
        newest_version: version.unwrap_or(peer.newest_version),
        ..peer.member()
    };
    let members: Vec<_> =
        responses.responders().map(|(_, peer, _)| peer).chain([local]).map(member).collect();
    let version = members.iter().map(|member| member.newest_version).fold(u32::MAX, u32::min);
    Configuration::new(version, members)
        .map_or_else(|source| Decision::Wait(Reason::InvalidMembers { source }), Decision::Create)
}

fn mismatch(local: &Introduction, address: &str, other: &Introduction) -> Option<Reason> {
    let (peer, address) = (other.label(), address.to_owned());
    if other.data_cluster().is_some() {
        // The peer is about to show its cluster, or to exit.
        return Some(Reason::Dialing { address });
    }
    match (local.has_snapshot(), other.has_snapshot()) {
        (true, false) => return Some(Reason::PeerIsEmpty { peer, address }),
        (false, true) => return Some(Reason::PeerIsRestored { peer, address }),
        _ => {}
    }
    if other.join != local.join {
        return Some(Reason::OtherList {
            peer,
            address,
            found: other.join.clone(),
            expected: local.join.clone(),
        });
    }
    if other.statements != local.statements {
        let (found, expected) = (other.statements.clone(), local.statements.clone());
        return Some(Reason::OtherStatements { peer, address, found, expected });
    }
    let found = other.peer_address.clone();
    (found != address).then_some(Reason::OtherAddress { peer, address, found })
}

fn duplicate_node(local: &Introduction, responses: &Responses) -> Option<Reason> {
    let mut seen = BTreeMap::from([(local.id, &local.peer_address)]);
    responses.responders().find_map(|(address, peer, _)| {
        let first = seen.insert(peer.id, address)?;
        Some(Reason::SameNode { id: peer.id, first: first.clone(), second: address.clone() })
    })
}

/// Returns a reason to wait if a required peer has not responded. The founder must hear from every listed node; the rest
/// only need to hear from the founder.
fn missing_response(local: &Introduction, responses: &Responses) -> Option<Reason> {
    let founder = founder(local);
    let mut needed = local.others().filter(|address| *founder == local.peer_address || *address == founder);
    needed.find_map(|address| match responses.contacts.get(address) {
        Some(Contact::Responded { .. }) => None,
        Some(Contact::Unreachable { error, .. }) => {
            Some(Reason::Unreachable { address: address.clone(), error: error.clone() })
        }
        Some(Contact::Dialing) | None => Some(Reason::Dialing { address: address.clone() }),
    })
}

/// Why a listed node does not answer, which may be this node's certificate.
fn first_failure(local: &Introduction, responses: &Responses) -> Option<String> {
    local.others().find_map(|address| match responses.contacts.get(address)? {
        Contact::Unreachable { error, .. } => Some(format!("{address}: {error}")),
        _ => None,
    })
}

fn other_founder(local: &Introduction) -> Option<Reason> {
    let founder = founder(local);
    (*founder != local.peer_address).then(|| Reason::AwaitingFounder { founder: founder.clone() })
}

fn founder(local: &Introduction) -> &String {
    local.join.iter().min().unwrap_or(&local.peer_address)
}
