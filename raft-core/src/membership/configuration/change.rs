//! Computes the next configuration for a membership change. Changing a single member needs no joint configuration;
//! changing several at once may need one. `[Raft §6]`, `[Ongaro §4.1, §4.3]`
//!
//! Invariant (overlap): every quorum of a configuration intersects every quorum of the next configuration.
//!
//! Invariant (nested): of two successive configurations, one contains all members of the other. During a
//! change, the larger of the two therefore lists every node that the leader must replicate to.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{Configuration, ConfigurationError, Member, MemberRole};
use crate::types::{LogIndex, NodeId};

/// A change to one member. [`Configuration::changed`] applies several changes atomically.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MemberChange {
    /// Adds the member. If the node already is a member, replaces its role, name and addresses. The role must
    /// be `Voter`, `Learner` or `Promotable`.
    Put(Member),
    /// Removes the member.
    Remove(NodeId),
    /// Records the newest cluster version that the member supports. Changes nothing else.
    Upgrade {
        /// The member whose supported version has changed.
        id: NodeId,
        /// The newest cluster version that the member supports.
        newest_version: u32,
    },
}

/// A change of the membership. A list of [`MemberChange`]s converts into it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct MembershipChange {
    /// The members to add, update or remove.
    pub members: Vec<MemberChange>,
    /// The configuration that the caller based the change on. If a different configuration is in effect, the change fails
    /// with [`ChangeError::Outdated`].
    pub based_on: Option<Arc<Configuration>>,
    /// The [notes](Configuration::note) (per-member application data) to set, at most 65,535 bytes each. Binaries that
    /// predate this field cannot read a configuration with notes, so set notes only once the cluster version guarantees
    /// that no member runs such a binary.
    pub notes: BTreeMap<NodeId, Vec<u8>>,
}

impl<T: AsRef<[MemberChange]>> From<T> for MembershipChange {
    fn from(members: T) -> Self {
        Self { members: members.as_ref().to_vec(), ..Self::default() }
    }
}

/// Why a change did not start. The leader has appended nothing to its log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ChangeError {
    /// The change would have no effect on the configuration.
    #[error("the members already match the request")]
    Unchanged,
    /// No member has this id.
    #[error("node {id} is not a member")]
    UnknownMember {
        /// The id that is not a member.
        id: NodeId,
    },
    /// The change lists the same member twice.
    #[error("node {id} is named twice in one change")]
    NamedTwice {
        /// The id of the member.
        id: NodeId,
    },
    /// The role cannot be requested: either it exists only in joint configurations, or it is `Promotable` and
    /// the member is already a voter.
    #[error(
        "node {id}: role {role:?} cannot be requested (expected Voter or Learner, or Promotable for a non-voter)"
    )]
    Role {
        /// The member for which the role was requested.
        id: NodeId,
        /// The requested role.
        role: MemberRole,
    },
    /// The change would leave no voter.
    #[error("no voter would be left")]
    NoVoter,
    /// There would be too many members. Members that are being removed count towards the limit until the
    /// change is complete. Divide the change into several changes.
    #[error("the change would need {found} members, counting those being removed, but the limit is {limit}")]
    TooManyMembers {
        /// The number of members, including those that leave.
        found: usize,
        /// The maximum number of members, [`Configuration::MAX_MEMBERS`].
        limit: usize,
    },
    /// The configuration is too long for an entry. Use shorter names and addresses, or increase
    /// [`Options::max_entry_bytes`](crate::Options::max_entry_bytes) as described for
    /// [`ProposeError::TooLarge`](crate::ProposeError::TooLarge).
    #[error("the configuration would take {found} bytes, but the limit is {limit}")]
    TooLarge {
        /// The length of the configuration in bytes.
        found: usize,
        /// The maximum length in bytes.
        limit: usize,
    },
    /// Another member has the same name, the name is empty, or a name or address is too long.
    #[error("node {id}: its name is taken or empty, or a name, address or note is longer than 65535 bytes")]
    BadText {
        /// The member whose name or address is invalid.
        id: NodeId,
    },
    /// The member's binary is too old for the formats that the cluster uses.
    #[error(
        "node {id} supports cluster versions up to {found}, but version {needed} is required: upgrade its binary \
         first"
    )]
    TooOld {
        /// The member whose binary is too old.
        id: NodeId,
        /// The newest cluster version that the member supports.
        found: u32,
        /// The cluster version that the cluster uses.
        needed: u32,
    },
    /// The previous change is not complete. Retry when it is complete.
    #[error("the previous change (entry {index}) is not complete")]
    InProgress {
        /// The index of the newest configuration entry, which is joint or not committed yet.
        index: LogIndex,
    },
    /// The leader has not committed an entry of its own term yet, so it does not know which configuration is
    /// committed. Retry after a short pause.
    #[error("the leader has not committed an entry of its own term yet")]
    TooEarly,
    /// The current configuration differs from [`MembershipChange::based_on`]. Recompute the change and retry.
    #[error("the membership has changed since this request was prepared")]
    Outdated,
}

impl Configuration {
    /// Returns the next configuration for `change`. If several members change, the next configuration can be
    /// joint. [`after_joint`](Self::after_joint) then returns the configuration that follows the joint one.
    ///
    /// # Errors
    /// [`ChangeError`] if a change is invalid.
    pub fn changed(&self, change: impl Into<MembershipChange>) -> Result<Self, ChangeError> {
        let change = change.into();
        let changes = &change.members;
        if change.based_on.as_deref().is_some_and(|base| base != self) {
            return Err(ChangeError::Outdated);
        }
        let (found, limit) = (changes.len(), Self::MAX_MEMBERS);
        if found > limit {
            // Each change refers to a different member, and the joint configuration must list them all, including removed
            // members. It would therefore exceed the member limit.
            return Err(ChangeError::TooManyMembers { found, limit });
        }
        let requested = self.requested_members(changes)?;
        let mut notes = self.notes.clone();
        for (&id, note) in &change.notes {
            if !requested.contains_key(&id) {
                return Err(ChangeError::UnknownMember { id });
            }
            if note.len() > usize::from(u16::MAX) {
                return Err(ChangeError::BadText { id });
            }
            notes.insert(id, note.clone());
        }
        let notes_unchanged = change.notes.iter().all(|(id, note)| self.note(*id) == note);
        let old: BTreeMap<NodeId, &Member> = self.members.iter().map(|member| (member.id, member)).collect();
        let removed = old.keys().filter(|id| !requested.contains_key(id)).count();
        let added_or_changed = requested.iter().filter(|(id, member)| old.get(id) != Some(member)).count();
        let supported_by_all =
            requested.values().map(|member| member.newest_version).min().unwrap_or(self.cluster_version);
        let cluster_version = supported_by_all.max(self.cluster_version);
        let members = match removed + added_or_changed {
            0 if notes_unchanged => return Err(ChangeError::Unchanged),
            0 | 1 => requested.into_values().collect(),
            _ => joint_members(&old, &requested),
        };
        Self::new(cluster_version, members).map(|next| next.with_notes(notes)).map_err(|error| match error {
            ConfigurationError::Name { id, .. } => ChangeError::BadText { id },
            ConfigurationError::TooMany { found, limit } => ChangeError::TooManyMembers { found, limit },
            // `NoVoter` is the only other error to expect: the ids are unique, and nothing is decoded here.
            _ => ChangeError::NoVoter,
        })
    }

    fn requested_members(&self, changes: &[MemberChange]) -> Result<BTreeMap<NodeId, Member>, ChangeError> {
        let mut requested: BTreeMap<_, _> =
            self.members.iter().map(|member| (member.id, member.clone())).collect();
        for (at, change) in changes.iter().enumerate() {
            let id = change.id();
            if changes[..at].iter().any(|earlier| earlier.id() == id) {
                return Err(ChangeError::NamedTwice { id });
            }
            match change {
                MemberChange::Put(member) => {
                    self.check_role(member)?;
                    requested.insert(id, member.clone());
                }
                MemberChange::Upgrade { newest_version, .. } => {
                    let member = requested.get_mut(&id).ok_or(ChangeError::UnknownMember { id })?;
                    member.newest_version = *newest_version;
                    self.check_version(member)?;
                }
                MemberChange::Remove(_) => {
                    requested.remove(&id).ok_or(ChangeError::UnknownMember { id })?;
                }
            }
        }
        let has_voter = requested.values().any(|member| member.role == MemberRole::Voter);
        if has_voter { Ok(requested) } else { Err(ChangeError::NoVoter) }
    }

    fn check_role(&self, member: &Member) -> Result<(), ChangeError> {
        let (id, role) = (member.id, member.role);
        let is_voter = self.quorum.contains(id);
        if role.is_joint() || (role == MemberRole::Promotable && is_voter) {
            return Err(ChangeError::Role { id, role });
        }
        self.check_version(member)
    }

    const fn check_version(&self, member: &Member) -> Result<(), ChangeError> {
        let id = member.id;
        let (found, needed) = (member.newest_version, self.cluster_version);
        if found < needed {
            return Err(ChangeError::TooOld { id, found, needed });
        }
        Ok(())
    }

    /// Returns the configuration that follows this joint one. The leader appends the returned configuration
    /// when the joint configuration is committed.
    #[must_use]
    pub fn after_joint(&self) -> Self {
        let members = self.members.iter().filter(|member| member.role.stays()).map(|member| {
            let role = match member.role {
                MemberRole::Incoming => MemberRole::Voter,
                MemberRole::Demoting => MemberRole::Learner,
                role => role,
            };
            Member { role, ..member.clone() }
        });
        Self::new(self.cluster_version, members.collect())
            .expect("the new half of a valid joint configuration is valid")
            .with_notes(self.notes.clone())
    }
}

impl MemberChange {
    /// The id of the member.
    #[must_use]
    pub const fn id(&self) -> NodeId {
        match self {
            Self::Put(member) => member.id,
            Self::Remove(id) | Self::Upgrade { id, .. } => *id,
        }
    }
}

/// Returns the members of the joint configuration: all members of `old` and `new`. The role of a member
/// determines in which of the two configurations the member votes.
fn joint_members(old: &BTreeMap<NodeId, &Member>, new: &BTreeMap<NodeId, Member>) -> Vec<Member> {
    let leaving = old.iter().filter(|(id, _)| !new.contains_key(id)).map(|(_, &member)| {
        let role = if member.role == MemberRole::Voter { MemberRole::Outgoing } else { MemberRole::Leaving };
        Member { role, ..member.clone() }
    });
    let staying = new.iter().map(|(id, member)| {
        let was_voter = old.get(id).is_some_and(|member| member.role == MemberRole::Voter);
        let role = match (was_voter, member.role) {
            (true, MemberRole::Learner) => MemberRole::Demoting,
            (false, MemberRole::Voter) => MemberRole::Incoming,
            (_, role) => role,
        };
        Member { role, ..member.clone() }
    });
    leaving.chain(staying).collect()
}
