//! Describes where a member's etcd and kvd logs end, so that a rollback can pick the newest state. The field names are
//! part of the export format.

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::membership::restored;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Position {
    /// The member's name, used only in messages.
    pub(super) name: String,
    /// The log in etcd's files, whether they are in place or were moved aside. `None` if this member may have helped to
    /// commit a kvd entry, because etcd's files may then be stale.
    pub(super) etcd: Option<Log>,
    /// The log in kvd's files. `None` until the member has migrated. A member that has installed a state, which etcd
    /// has not used yet, exports the log that the installation replaced.
    pub(super) kvd: Option<Log>,
}

/// The end of a Raft log, of etcd or of kvd.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Log {
    /// [`NO_CLUSTER`] until a kvd node has joined its cluster.
    pub(super) cluster: u128,
    pub(super) member: u64,
    pub(super) term: u64,
    pub(super) index: u64,
    /// Empty until a kvd node has its first configuration.
    pub(super) members: Vec<Member>,
}

pub(super) const NO_CLUSTER: u128 = 0;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Member {
    pub(super) id: u64,
    pub(super) name: String,
    pub(super) peer_urls: Vec<String>,
    /// Where the exporting node last reached this member, if not at `peer_urls`. Release 0.1.6 ignores this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) moved_to: Option<String>,
    /// Whether the member is a voter after (`is_voter`) and before (`was_voter`) any pending membership change.
    pub(super) is_voter: bool,
    pub(super) was_voter: bool,
}

/// The record that `kvd rollback install` leaves in the restored `member` directory: the installed state's cluster
/// token, and the position of the data that it replaced.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Receipt {
    pub(super) token: String,
    pub(super) replaced: Position,
}

impl Position {
    /// Whether etcd's files come from a rollback of the kvd log, rather than the other way round.
    pub(super) fn is_installed(&self) -> bool {
        self.etcd.is_some() && self.kvd.as_ref().is_some_and(|log| log.term > restored::TERM.0)
    }

    pub(super) fn logs(&self) -> impl Iterator<Item = &Log> {
        self.etcd.iter().chain(&self.kvd)
    }

    pub(super) fn shares_cluster_with(&self, other: &Self) -> bool {
        let is_shared =
            |own: &Log, theirs: &Log| own.is_in_cluster_of(theirs) || theirs.is_in_cluster_of(own);
        self.logs().any(|own| other.logs().any(|theirs| is_shared(own, theirs)))
    }
}

impl Receipt {
    pub(super) fn has_replaced(&self, log: &Log) -> bool {
        self.replaced.kvd.as_ref().is_some_and(|old| old.member == log.member && old.end() == log.end())
    }
}

impl Log {
    /// The last term and index. A greater value means a newer log [Raft §5.4.1].
    pub(super) const fn end(&self) -> (u64, u64) {
        (self.term, self.index)
    }

    pub(super) fn find(&self, id: u64) -> Option<&Member> {
        self.members.iter().find(|member| member.id == id)
    }

    pub(super) fn is_in_cluster_of(&self, newest: &Self) -> bool {
        match self.cluster {
            NO_CLUSTER => newest.find(self.member).is_some(),
            cluster => cluster == newest.cluster,
        }
    }

    /// Whether this log's cluster could have committed entries while the cluster of `other` did. `known` has the
    /// members that are known to be in that cluster. Unless they are a majority, any of its members may be.
    pub(super) fn has_split_from(&self, other: &Self, known: &BTreeSet<u64>) -> bool {
        let is_local = |member: &Member| self.find(self.member).is_some_and(|own| own.is_same_node(member));
        let mut others: Vec<_> = other.members.iter().filter(|member| !is_local(member)).collect();
        let known_voters = others.iter().filter(|member| member.is_voter && known.contains(&member.id));
        if 2 * known_voters.count() > other.members.iter().filter(|member| member.is_voter).count() {
            others.retain(|member| known.contains(&member.id));
        }
        !others.is_empty() && self.has_quorum_without(&others)
    }

    fn has_quorum_without(&self, others: &[&Member]) -> bool {
        // A voter has no name until it first starts, so the entries so far were committed without it.
        let voters = self.members.iter().filter(|member| member.is_voter && !member.name.is_empty());
        let (shared, own): (Vec<_>, Vec<_>) =
            voters.partition(|voter| others.iter().any(|other| other.is_same_node(voter)));
        own.len() > shared.len()
    }
}

impl Member {
    /// Compares members of different clusters. A rollback changes their IDs, and may change a name or a URL.
    fn is_same_node(&self, other: &Self) -> bool {
        self.etcd_name() == other.etcd_name() || self.peer_urls == other.peer_urls
    }

    /// A name that is valid in `--initial-cluster`. etcd replaces it with its own `--name` at startup.
    pub(super) fn etcd_name(&self) -> String {
        let is_plain = self.name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte));
        if is_plain && !self.name.is_empty() { self.name.clone() } else { format!("{:x}", self.id) }
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (program, log) = match (&self.etcd, &self.kvd) {
            (Some(log), _) => ("etcd", log),
            (None, Some(log)) => ("kvd", log),
            (None, None) => return f.write_str(&self.name),
        };
        write!(
            f,
            "{} (entry {} of term {} in {program} cluster {:x})",
            self.name, log.index, log.term, log.cluster
        )
    }
}
