//! Defines the configuration of a cluster: its members and their roles.
//!
//! A configuration is an entry of the log, and takes effect as soon as it is appended. `[Raft §6]` The layout
//! of a configuration is part of the formats of logs and snapshots:
//!
//! ```text
//! version u8 | cluster version u32 | members u16 | members × (
//!     id u64 | role u8 | newest cluster version u32 |
//!     name length u16, name | peer address length u16, peer address |
//!     client address length u16, client address | only in version 2: note length u16, note)
//! ```
//! The first byte is the version of this layout. It is 2 if any member has a [note](Configuration::note) (application
//! data attached to the member), and 1 otherwise. All numbers are little-endian, strings are UTF-8, and members are
//! sorted by id.
//!
//! Invariant (configuration): each id occurs once. Names are not empty. Names are unique, except that a new
//! member may reuse the name of a member that is being removed. There is at least one voter. A joint
//! configuration has at least one voter of the old configuration and one of the new configuration. There are
//! at most [`Configuration::MAX_MEMBERS`] members. [`Configuration::new`] checks all of this.

mod change;
mod codec;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

pub use change::{ChangeError, MemberChange, MembershipChange};

use crate::membership::quorum::Quorum;
use crate::types::{ClusterId, NodeId};

/// The role of a member in elections and commits.
///
/// Outside a joint configuration, every member is a `Voter`, `Learner` or `Promotable`. The other roles exist only
/// while a membership change is in progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum MemberRole {
    /// A voter. During a joint configuration, it votes in both the old and the new configuration.
    Voter = 0,
    /// Receives the log, but does not vote.
    Learner = 1,
    /// A learner that becomes a voter once it has caught up with the leader's log.
    Promotable = 2,
    /// A member that is becoming a voter. It votes only in the new half of the joint configuration.
    Incoming = 3,
    /// A voter that is being removed. It votes only in the old half of the joint configuration.
    Outgoing = 4,
    /// A voter that is becoming a learner. It votes only in the old half of the joint configuration.
    Demoting = 5,
    /// A learner that is being removed.
    Leaving = 6,
}

impl MemberRole {
    /// Whether a member with this role is a voter after the current membership change. If no change is in
    /// progress, whether the member is a voter now.
    #[must_use]
    pub const fn is_incoming_voter(self) -> bool {
        matches!(self, Self::Voter | Self::Incoming)
    }

    /// Whether a member with this role is still a member after the joint configuration.
    #[must_use]
    pub const fn stays(self) -> bool {
        !matches!(self, Self::Outgoing | Self::Leaving)
    }

    /// Whether the role exists only in a joint configuration.
    #[must_use]
    pub const fn is_joint(self) -> bool {
        matches!(self, Self::Incoming | Self::Outgoing | Self::Demoting | Self::Leaving)
    }
}

/// A member of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Member {
    /// The id of the node. A node generates its id when it creates its data directory.
    pub id: NodeId,
    /// The role of the member.
    pub role: MemberRole,
    /// The newest [cluster version](Configuration::cluster_version) that the member's binary supports.
    pub newest_version: u32,
    /// The operator-assigned name. It is unique, but can be reused after the member leaves.
    pub name: String,
    /// The address (`host:port`) at which other members reach this member. The transport resolves the host
    /// name again for each new connection.
    pub peer_address: String,
    /// The address (`host:port`) for clients.
    pub client_address: String,
}

/// A valid list of members. [`Configuration::new`] checks the list.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Configuration {
    cluster_version: u32,
    members: Vec<Member>,
    quorum: Quorum,
    /// Per-member application data. Empty notes are not stored.
    notes: BTreeMap<NodeId, Vec<u8>>,
}

/// The list of members is not valid, or the bytes do not contain a configuration.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigurationError {
    /// No member is a voter, so no node could be elected.
    #[error("configuration of {members} members has no voter")]
    NoVoter {
        /// The number of members.
        members: usize,
    },
    /// A joint configuration has no voter of the old configuration, so its entry could never be committed.
    #[error("joint configuration of {members} members has no voter from the old configuration")]
    NoOldVoter {
        /// The number of members.
        members: usize,
    },
    /// There are too many members.
    #[error("configuration has too many members ({found}, limit {limit})")]
    TooMany {
        /// The number of members.
        found: usize,
        /// The maximum number of members, [`Configuration::MAX_MEMBERS`].
        limit: usize,
    },
    /// Two members have the same id.
    #[error("configuration lists node {id} twice")]
    DuplicateId {
        /// The id that occurs twice.
        id: NodeId,
    },
    /// Two members have the same name, a name is empty, or a name or address is too long.
    #[error(
        "configuration: member {id} ({name:?}) has an invalid name or address. Names must be unique and 1 to \
         65535 bytes long, and addresses at most 65535 bytes"
    )]
    Name {
        /// The member whose name or address is invalid.
        id: NodeId,
        /// The name of the member.
        name: String,
    },
    /// The encoded configuration is truncated in the middle of a field.
    #[error("configuration: truncated in {field} after {found} bytes (the entry or snapshot is corrupt)")]
    Truncated {
        /// The incomplete field.
        field: &'static str,
        /// The total number of bytes.
        found: usize,
    },
    /// A field has an invalid value.
    #[error("configuration: invalid value {found} for {field} (written by a newer binary, or corrupt)")]
    Field {
        /// The field with the invalid value.
        field: &'static str,
        /// The value of the field.
        found: u64,
    },
}

impl Configuration {
    /// The maximum number of members. In a joint configuration, both the members that leave and those that
    /// join count towards this limit.
    pub const MAX_MEMBERS: usize = 256;

    /// Creates a configuration. The members can be in any order.
    ///
    /// # Errors
    /// [`ConfigurationError`] if the member list is invalid.
    pub fn new(cluster_version: u32, mut members: Vec<Member>) -> Result<Self, ConfigurationError> {
        Self::check_count(members.len())?;
        members.sort_by_key(|member| member.id);
        if let Some(pair) = members.windows(2).find(|pair| pair[0].id == pair[1].id) {
            return Err(ConfigurationError::DuplicateId { id: pair[0].id });
        }
        let staying = members.iter().filter(|member| member.role.stays());
        let mut names: Vec<_> = staying.map(|member| member.name.as_str()).collect();
        names.sort_unstable();
        let has_duplicate_name = |member: &Member| {
            member.role.stays()
                && names.windows(2).any(|pair| pair[0] == member.name && pair[1] == member.name)
        };
        let has_valid_strings = |member: &Member| {
            let lengths = [member.name.len(), member.peer_address.len(), member.client_address.len()];
            !member.name.is_empty() && lengths.iter().all(|&length| length <= usize::from(u16::MAX))
        };
        if let Some(bad) =
            members.iter().find(|member| !has_valid_strings(member) || has_duplicate_name(member))
        {
            return Err(ConfigurationError::Name { id: bad.id, name: bad.name.clone() });
        }
        let ids = |include: fn(MemberRole) -> bool| {
            members.iter().filter(|member| include(member.role)).map(|member| member.id).collect::<Vec<_>>()
        };
        let incoming = ids(MemberRole::is_incoming_voter);
        if incoming.is_empty() {
            return Err(ConfigurationError::NoVoter { members: members.len() });
        }
        let joint = members.iter().any(|member| member.role.is_joint());
        let is_old_voter =
            |role| matches!(role, MemberRole::Voter | MemberRole::Outgoing | MemberRole::Demoting);
        let outgoing = if joint { ids(is_old_voter) } else { Vec::new() };
        if joint && outgoing.is_empty() {
            return Err(ConfigurationError::NoOldVoter { members: members.len() });
        }
        Ok(Self { cluster_version, members, quorum: Quorum { incoming, outgoing }, notes: BTreeMap::new() })
    }

    /// Replaces the notes, ignoring empty notes and notes for non-members.
    #[must_use]
    pub fn with_notes(self, mut notes: BTreeMap<NodeId, Vec<u8>>) -> Self {
        notes.retain(|id, note| !note.is_empty() && self.member(*id).is_some());
        Self { notes, ..self }
    }

    /// Returns a member's *note*: application data attached through [`MembershipChange::notes`]. Notes are opaque to Raft and
    /// are kept until the member is removed.
    #[must_use]
    pub fn note(&self, id: NodeId) -> &[u8] {
        self.notes.get(&id).map_or(&[], Vec::as_slice)
    }

    const fn check_count(found: usize) -> Result<(), ConfigurationError> {
        let limit = Self::MAX_MEMBERS;
        if found > limit { Err(ConfigurationError::TooMany { found, limit }) } else { Ok(()) }
    }

    /// The cluster version: the version of the data formats that the members use. It is the newest version
    /// that all members supported when this configuration was created.
    #[must_use]
    pub const fn cluster_version(&self) -> u32 {
        self.cluster_version
    }

    /// The members, in ascending order of their ids.
    #[must_use]
    pub fn members(&self) -> &[Member] {
        &self.members
    }

    /// The voters, whose majority decides elections and commits.
    #[must_use]
    pub const fn quorum(&self) -> &Quorum {
        &self.quorum
    }

    /// Whether this is a joint configuration, which needs a majority of the old voters and a majority of the
    /// new voters.
    #[must_use]
    pub fn is_joint(&self) -> bool {
        !self.quorum.outgoing.is_empty()
    }

    /// Returns the member with this id.
    #[must_use]
    pub fn member(&self, id: NodeId) -> Option<&Member> {
        self.members.binary_search_by_key(&id, |member| member.id).ok().map(|at| &self.members[at])
    }

    /// Returns the member with this name. If a leaving member and its replacement have the same name, returns
    /// the replacement.
    #[must_use]
    pub fn member_named(&self, name: &str) -> Option<&Member> {
        let mut named = self.members.iter().filter(|member| member.name == name);
        let first = named.next();
        first.filter(|member| member.role.stays()).or_else(|| named.next()).or(first)
    }

    /// Returns the id for a new cluster that starts with this configuration. The id is the 128-bit FNV-1a
    /// hash of the encoded configuration. The node ids are random, so two clusters get different ids.
    #[must_use]
    pub fn cluster_id(&self) -> ClusterId {
        ClusterId(self.encoded().iter().fold(0x6c62_272e_07bb_0142_62b8_2175_6295_c58d, |hash, &byte| {
            (hash ^ u128::from(byte)).wrapping_mul(0x0000_0000_0100_0000_0000_0000_0000_013B)
        }))
    }
}
