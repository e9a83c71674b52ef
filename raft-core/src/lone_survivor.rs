//! Allows one surviving member to continue alone after a majority is lost permanently.
//!
//! This recovery is not part of the Raft protocol, and it can lose data. Entries that only the lost members
//! had are gone. All entries in the survivor's log become committed, even those that the old cluster never
//! committed. [`Report`] describes both consequences to the operator.
//!
//! The recovery is one [`Write`] to the log of a stopped node. The write contains a configuration with the
//! survivor as the only voter, a later term, and a new cluster id. When the survivor starts again, it elects
//! itself and commits its whole log.
//!
//! Invariant (fenced): no other node has the new cluster id. If the lost members return, they can neither
//! vote in the new cluster nor count as its members.
//!
//! Invariant (repeatable): the recovery can be repeated, for example after a crash, with the same effect.

#[cfg(test)]
mod tests;

use crate::block::{BlockBuilder, EntryKind};
use crate::membership::configuration::{Configuration, Member, MemberRole};
use crate::snapshot::SnapshotMeta;
use crate::storage::{Recovered, VoteFloor, Write};
use crate::types::{ClusterId, EntryId, HardState, LogIndex, NodeId, WriteId};

/// The log write that performs a recovery, and a report of its consequences.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recovery {
    /// The write that starts the new cluster. After opening the log, submit this write before any other.
    pub write: Write,
    /// The consequences of the recovery, for the operator.
    pub report: Report,
}

impl Recovery {
    /// Sets the survivor's [note](Configuration::note) (its application data) in the new configuration. By default,
    /// recovery drops the notes of all members.
    pub fn keep_note(&mut self, cluster_version: u32, note: Vec<u8>) {
        let survivor = self.report.survivor.clone();
        let notes = [(survivor.id, note)].into();
        let single_voter = Configuration::new(cluster_version, vec![survivor])
            .expect("a single voter from a valid configuration is valid");
        self.write.append =
            configuration_block(&single_voter.with_notes(notes), self.report.configuration).into();
    }
}

/// The consequences of a recovery.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    /// The member that continues alone.
    pub survivor: Member,
    /// The other members, which the recovery removes. The survivor's newest configuration may be uncommitted,
    /// so the list also includes the members of the configuration before it. Acknowledged entries that only
    /// these members had are lost.
    pub dropped: Vec<Member>,
    /// The id of the lost cluster.
    pub old_cluster: Option<ClusterId>,
    /// The id of the new cluster.
    pub new_cluster: ClusterId,
    /// The last entry of the newest snapshot. The log does not store the commit index, so later entries are not known to
    /// be committed.
    pub known_committed: EntryId,
    /// The survivor's last entry. The recovery commits all entries after `known_committed`, including this
    /// one. Some of them may not have been committed before, and clients may have received errors for them.
    pub last: EntryId,
    /// The entry with the new configuration.
    pub configuration: EntryId,
    /// The index of the configuration entry that removed the survivor from the old cluster, if any. If this
    /// entry was committed, the old cluster continued without the survivor. The survivor's data may then be
    /// outdated.
    pub removed_by: Option<LogIndex>,
}

impl Report {
    /// The number of entries that the recovery commits without knowing whether the old cluster committed
    /// them.
    #[must_use]
    pub const fn undecided(&self) -> u64 {
        self.last.index.since(self.known_committed.index)
    }
}

/// Why a node cannot continue alone. The log is unchanged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RecoveryError {
    /// The node has no configuration, so it was never a member.
    #[error("node {id} belongs to no cluster: there is nothing to recover")]
    NoCluster {
        /// The node on which the recovery was attempted.
        id: NodeId,
    },
    /// The node was removed, or was never a member, so its data may be outdated.
    #[error(
        "node {id} is not a member of the committed configuration (entry {index}): recover a current member instead"
    )]
    NoMember {
        /// The node on which the recovery was attempted.
        id: NodeId,
        /// The index of the oldest configuration in which the recovery looked for the node. This is the
        /// configuration of the newest snapshot or, without a snapshot, the first one in the log.
        index: LogIndex,
    },
    /// The node is already the only voter.
    #[error("node {id} is already the only voter of its cluster: just start it")]
    Alone {
        /// The node on which the recovery was attempted.
        id: NodeId,
    },
    /// The log is incomplete, and only the lost members might have the missing entries.
    #[error("the log is corrupt starting at index {index}, and only a member with an intact log can recover")]
    Damaged {
        /// The first corrupt or missing entry.
        index: LogIndex,
    },
}

/// Returns the log write that makes the node `id` the only voter of a new cluster. `recovered` and `snapshot`
/// describe the contents of the node's stores. `new_cluster` must be random.
///
/// If several members have survived, choose the one with the latest [`last`](Report::last) entry. The other
/// survivors must start with empty data directories.
///
/// # Errors
/// [`RecoveryError`]: this node cannot continue alone.
pub fn recover_alone(
    id: NodeId,
    recovered: &Recovered,
    snapshot: &SnapshotMeta,
    new_cluster: ClusterId,
) -> Result<Recovery, RecoveryError> {
    let newest = configurations(recovered, snapshot).next();
    if !recovered.starts_after(snapshot.last)
        && recovered.damaged.iter().all(|index| *index <= snapshot.last.index)
        && newest.is_some_and(|(_, newest)| newest.quorum().voters() == [id])
    {
        return Err(RecoveryError::Alone { id });
    }
    force_new_cluster(id, recovered, snapshot, new_cluster)
}

/// Like [`recover_alone`], but also accepts a node that is already the only voter. Any learners are removed.
///
/// # Errors
/// [`RecoveryError`]: this node cannot continue alone.
pub fn force_new_cluster(
    id: NodeId,
    recovered: &Recovered,
    snapshot: &SnapshotMeta,
    new_cluster: ClusterId,
) -> Result<Recovery, RecoveryError> {
    if recovered.starts_after(snapshot.last) {
        return Err(RecoveryError::Damaged { index: snapshot.last.index.next() });
    }
    let newest_first: Vec<_> = configurations(recovered, snapshot).collect();
    let &(newest_index, _) = newest_first.first().ok_or(RecoveryError::NoCluster { id })?;
    // Finds the newest configuration that lists the survivor. If a later entry removes the survivor, the
    // recovery ignores that entry, because no other member is left to confirm that it was committed.
    let is_member = |(_, configuration): &(_, &Configuration)| configuration.member(id).is_some();
    let member_position = newest_first.iter().position(is_member);
    let oldest_index = newest_first.last().map_or(newest_index, |(index, _)| *index);
    let member_position = member_position.ok_or(RecoveryError::NoMember { id, index: oldest_index })?;
    let (_, configuration) = newest_first[member_position];
    let local_member =
        configuration.member(id).expect("this configuration was selected because it lists the node");
    if let Some(index) = first_corrupt(recovered) {
        return Err(RecoveryError::Damaged { index });
    }
    let survivor = Member { role: MemberRole::Voter, ..local_member.clone() };
    let single_voter = Configuration::new(configuration.cluster_version(), vec![survivor.clone()])
        .expect("a single voter from a valid configuration is valid");
    let last = recovered.last;
    let term = recovered.hard_state.current_term.max(last.term).next();
    let entry = EntryId::new(term, last.index.next());
    let write = Write {
        id: WriteId::default().next(),
        hard_state: Some(HardState {
            cluster_id: Some(new_cluster),
            current_term: term,
            voted_for: Some(id),
        }),
        append: configuration_block(&single_voter, entry).into(),
        ..Write::default()
    };
    // The newest configuration that lists the survivor may be uncommitted, so `dropped` also includes the members of
    // the configuration before it.
    let report = Report {
        survivor,
        dropped: other_members(id, newest_first.iter().take(member_position + 2)),
        old_cluster: recovered.hard_state.cluster_id,
        new_cluster,
        known_committed: snapshot.last,
        last,
        configuration: entry,
        removed_by: (member_position > 0).then(|| newest_first[member_position - 1].0),
    };
    Ok(Recovery { write, report })
}

/// Returns the members of all given configurations, except `id`. A member that is in several configurations
/// appears once, with its role and addresses from the newest one.
fn other_members<'a>(
    id: NodeId,
    newest_first: impl Iterator<Item = &'a (LogIndex, &'a Configuration)>,
) -> Vec<Member> {
    let mut others = Vec::<Member>::new();
    for member in newest_first.flat_map(|(_, configuration)| configuration.members()) {
        if member.id != id && others.iter().all(|other| other.id != member.id) {
            others.push(member.clone());
        }
    }
    others
}

/// Returns each configuration with its log index, newest first.
fn configurations<'a>(
    recovered: &'a Recovered,
    snapshot: &'a SnapshotMeta,
) -> impl Iterator<Item = (LogIndex, &'a Configuration)> {
    let in_log = recovered.configurations.iter().rev().map(|(index, configuration)| (*index, configuration));
    let in_snapshot = snapshot.configuration.as_deref().map(|it| (snapshot.configuration_index, it));
    in_log.filter(|(index, _)| *index > snapshot.configuration_index).chain(in_snapshot)
}

/// Returns the first corrupt or missing entry.
fn first_corrupt(recovered: &Recovered) -> Option<LogIndex> {
    let after_last = recovered.last.index.next();
    recovered.damaged.first().copied().or(match recovered.floor {
        VoteFloor::LastEntry => None,
        VoteFloor::Entry(floor) => (floor > recovered.last).then_some(after_last),
        VoteFloor::Unknown => Some(after_last),
    })
}

fn configuration_block(configuration: &Configuration, at: EntryId) -> Vec<crate::block::Block> {
    let mut payload = Vec::new();
    configuration.encode(&mut payload);
    let mut entry = BlockBuilder::new();
    entry.push(EntryKind::Configuration, &[&payload]);
    entry.finish(at.index, at.term).into_iter().collect()
}
