//! Validates and plans the membership changes that etcd's member API and joining nodes request. Does no I/O.
//!
//! An operator *reserves* an id for a peer address. The member is *unstarted* until a node *claims* the id. The
//! claim contains a *ticket*: the random node id that was generated along with the node's empty log.
//!
//! Invariant (one claim): a reserved id is granted to at most one ticket. The configuration records the ticket, and the
//! leader appends a change only if the configuration it was planned against is still current. A wiped node has a new
//! ticket, so it cannot claim its old id again.
//!
//! The order of the fields and variants in this file is part of the peer protocol and of the *notes*, the per-member
//! metadata in the Raft configuration.

#[cfg(test)]
mod tests;

use raft_core::configuration::{Configuration, Member, MemberRole};
use raft_core::types::NodeId;
use serde::{Deserialize, Serialize};

use crate::config::url::Url;

/// The first cluster version whose configurations contain notes.
pub(crate) const NOTES_MIN_VERSION: u32 = 3;

/// The address of a port, and all URLs under which it is advertised.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Port {
    pub(crate) address: String,
    pub(crate) urls: Vec<String>,
}

impl Port {
    /// The advertised URLs, or `None` if there are none or they are stale because `kvctl` changed the member's address.
    pub(crate) fn urls_at(&self, address: &str) -> Option<&[String]> {
        (self.address == address && !self.urls.is_empty()).then_some(&self.urls)
    }

    /// Whether peers must dial with TLS, or `None` if no URL is recorded. The scheme still applies if the address
    /// changes.
    pub(crate) fn is_encrypted(&self) -> Option<bool> {
        let urls: Vec<Url> = self.urls.iter().filter_map(|url| url.parse().ok()).collect();
        urls.iter().find(|url| url.address().as_str() == self.address).or(urls.first()).map(Url::is_encrypted)
    }
}

/// Where the id of a member comes from.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum IdSource {
    /// The node generated its own id.
    #[default]
    Node,
    Reserved,
    Claimed {
        ticket: NodeId,
    },
}

/// The contents of a member's note in the configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Details {
    pub(crate) source: IdSource,
    pub(crate) peer: Port,
    pub(crate) client: Port,
}

impl Details {
    pub(crate) fn for_member(members: &Configuration, id: NodeId) -> Self {
        postcard::from_bytes(members.note(id)).unwrap_or_default()
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        postcard::to_vec(self).expect("strings and numbers always serialize")
    }
}

/// The addresses of all peer URLs of a member.
pub(crate) fn peer_addresses(members: &Configuration, id: NodeId) -> Vec<String> {
    let port = Details::for_member(members, id).peer;
    let urls = members.member(id).and_then(|member| port.urls_at(&member.peer_address)).unwrap_or_default();
    urls.iter().filter_map(|url| Some(url.parse::<Url>().ok()?.address().reachable().to_string())).collect()
}

/// Whether etcd clients see this member as a learner. A member that was reserved as a voter is shown as a voter,
/// although it votes only after it has caught up.
pub(crate) fn is_learner(members: &Configuration, member: &Member) -> bool {
    match member.role {
        MemberRole::Promotable => Details::for_member(members, member.id).source == IdSource::Node,
        _ => !members.quorum().contains(member.id),
    }
}

/// A running node, as it describes itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Applicant {
    pub(crate) id: NodeId,
    pub(crate) name: String,
    pub(crate) newest_version: u32,
    pub(crate) peer: Port,
    pub(crate) client: Port,
}

impl Applicant {
    fn member(&self, id: NodeId, role: MemberRole, peer_address: &str) -> Member {
        Member {
            id,
            role,
            newest_version: self.newest_version,
            name: self.name.clone(),
            peer_address: peer_address.to_owned(),
            client_address: self.client.address.clone(),
        }
    }
}

/// A requested change to one member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Edit {
    /// Adds an unstarted member.
    Reserve {
        id: NodeId,
        peer: Port,
        is_learner: bool,
    },
    /// Adds a running node under its own id.
    Add {
        node: Applicant,
        is_learner: bool,
    },
    Claim(Applicant),
    /// Records the URLs of a member. If `overwrites` is set, also records its name and its client address.
    Publish {
        node: Applicant,
        overwrites: bool,
    },
    /// Changes a member's peer URLs, as `etcdctl member update` does.
    Move {
        id: NodeId,
        peer: Port,
    },
    Promote {
        id: NodeId,
    },
    /// Records the new addresses that a member was restarted with. They may duplicate another member's, because two
    /// members that swap addresses briefly share one.
    Relocate(Applicant),
}

/// Why the leader refuses an [`Edit`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub(crate) enum Denial {
    #[error("the cluster has no such member")]
    NotFound,
    #[error("member {name} ({id}) at this peer address has already been bootstrapped")]
    AddressTaken { id: NodeId, name: String },
    #[error("another member has this id")]
    IdTaken,
    #[error("another member has the name {0}")]
    NameTaken(String),
    #[error("the member is not a learner")]
    NotLearner,
    #[error("the learner has not caught up")]
    NotInSync,
    #[error("the cluster already has the maximum number of learners")]
    TooManyLearners,
    #[error("cannot add a voter: too few voters have started to form a quorum in the enlarged cluster")]
    TooFewStarted,
    #[error(
        "this membership change needs cluster version {NOTES_MIN_VERSION}: upgrade all members first, or use kvctl \
         member"
    )]
    OldCluster,
    #[error("{0}")]
    Invalid(String),
}

/// The id of the member affected by an [`Edit`], or why the edit was refused.
pub(crate) type EditResult = Result<NodeId, Denial>;

/// The peer request tag that identifies a claim. Decoded by `service::peers`.
pub(crate) const CLAIM_TAG: u32 = 3;

/// The response to a claim, sent in the message's tail.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ClaimAnswer {
    Decided(EditResult),
    /// The responding node has no member list.
    NoCluster,
    /// No leader has accepted or refused the claim. `is_reserved` is based on the responding node's own member list.
    Open {
        is_reserved: bool,
    },
}

impl Edit {
    /// Returns the member as it must be after this change.
    pub(crate) fn plan(
        &self,
        members: &Configuration,
        max_learners: Option<usize>,
    ) -> Result<(Member, Details), Denial> {
        let existing =
            |id| Ok((members.member(id).ok_or(Denial::NotFound)?.clone(), Details::for_member(members, id)));
        let (member, details) = match self {
            Self::Reserve { .. } if members.cluster_version() < NOTES_MIN_VERSION => {
                return Err(Denial::OldCluster);
            }
            Self::Reserve { id, peer, is_learner } => {
                let member = Member {
                    id: *id,
                    role: new_role(members, *id, peer, *is_learner, max_learners)?,
                    // The member's release is unknown, so assume that it supports only the current cluster version.
                    newest_version: members.cluster_version(),
                    name: format!("unstarted-{id}"),
                    peer_address: peer.address.clone(),
                    client_address: String::new(),
                };
                (member, Details { source: IdSource::Reserved, peer: peer.clone(), client: Port::default() })
            }
            Self::Add { node, is_learner } => {
                let role = new_role(members, node.id, &node.peer, *is_learner, max_learners)?;
                (node.member(node.id, role, &node.peer.address), Details::default())
            }
            Self::Claim(node) => claim(members, node)?,
            Self::Publish { node, overwrites } => {
                let (mut member, mut details) = existing(node.id)?;
                if *overwrites {
                    member = node.member(member.id, member.role, &member.peer_address);
                }
                // As in etcd, only an operator may change recorded peer URLs or downgrade them from TLS.
                let downgrades_tls =
                    details.peer.is_encrypted() == Some(true) && node.peer.is_encrypted() != Some(true);
                if details.peer.urls_at(&member.peer_address).is_none() && !downgrades_tls {
                    details.peer = node.peer.clone();
                }
                (member, Details { client: node.client.clone(), ..details })
            }
            Self::Move { id, peer } => {
                let (member, details) = existing(*id)?;
                if let Some(other) = members_at(members, peer).find(|other| other.id != *id) {
                    return Err(taken_by(other));
                }
                (
                    Member { peer_address: peer.address.clone(), ..member },
                    Details { peer: peer.clone(), ..details },
                )
            }
            Self::Relocate(Applicant { id, peer, client, .. }) => {
                let ((member, details), (peer, client)) =
                    (existing(*id)?, (peer.address.clone(), client.address.clone()));
                (Member { peer_address: peer, client_address: client, ..member }, details)
            }
            Self::Promote { id } => match existing(*id)? {
                (member, _) if !is_learner(members, &member) => return Err(Denial::NotLearner),
                (_, Details { source: IdSource::Reserved, .. }) => return Err(Denial::NotInSync),
                (member, details) => (Member { role: MemberRole::Voter, ..member }, details),
            },
        };
        match members.member_named(&member.name) {
            Some(other) if other.id != member.id => Err(Denial::NameTaken(member.name)),
            _ => Ok((member, details)),
        }
    }
}

fn claim(members: &Configuration, node: &Applicant) -> Result<(Member, Details), Denial> {
    let claimed = IdSource::Claimed { ticket: node.id };
    let with_details = |member: &Member| (member.clone(), Details::for_member(members, member.id));
    let mut all = members.members().iter().map(with_details);
    // Claims are idempotent, because the node may have missed the response to an earlier attempt.
    if let Some(existing) = all.find(|(member, details)| member.id == node.id || details.source == claimed) {
        return Ok(existing);
    }
    let (member, details) =
        members_at(members, &node.peer).map(with_details).next().ok_or(Denial::NotFound)?;
    // Enforces invariant `one claim`.
    if details.source != IdSource::Reserved {
        return Err(taken_by(&member));
    }
    let details = Details { source: claimed, client: node.client.clone(), ..details };
    Ok((node.member(member.id, member.role, &member.peer_address), details))
}

/// Checks that the cluster can accept a new member, and returns the member's role.
fn new_role(
    members: &Configuration,
    id: NodeId,
    peer: &Port,
    wants_learner: bool,
    max_learners: Option<usize>,
) -> Result<MemberRole, Denial> {
    let (learners, voters): (Vec<_>, Vec<_>) =
        members.members().iter().partition(|member| is_learner(members, member));
    let started = voters
        .iter()
        .filter(|voter| Details::for_member(members, voter.id).source != IdSource::Reserved)
        .count();
    // As in etcd, the started voters must be a majority afterwards, unless the cluster grows from one voter to two.
    if !wants_learner && voters.len() > 1 && 2 * started <= voters.len() + 1 {
        return Err(Denial::TooFewStarted);
    }
    if let Some(other) = members_at(members, peer).next() {
        return Err(taken_by(other));
    }
    if members.member(id).is_some() {
        return Err(Denial::IdTaken);
    }
    match wants_learner {
        true if max_learners.is_some_and(|max| learners.len() >= max) => Err(Denial::TooManyLearners),
        true => Ok(MemberRole::Learner),
        false => Ok(MemberRole::Promotable),
    }
}

/// The members that have the address or one of the URLs of `peer`.
fn members_at<'a>(members: &'a Configuration, peer: &'a Port) -> impl Iterator<Item = &'a Member> {
    members.members().iter().filter(move |member| {
        let recorded = Details::for_member(members, member.id).peer;
        let urls = recorded.urls_at(&member.peer_address).unwrap_or_default();
        member.peer_address == peer.address || urls.iter().any(|url| peer.urls.contains(url))
    })
}

fn taken_by(member: &Member) -> Denial {
    Denial::AddressTaken { id: member.id, name: member.name.clone() }
}
