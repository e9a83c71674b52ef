//! Membership changes: the leader appends one configuration at a time, and each takes effect as soon as it is
//! appended. `[Raft §6]` `membership/configuration/change.rs` computes the next configuration, and
//! `membership/quorum.rs` computes the majorities of a joint configuration.
//!
//! Invariant (one-change): a leader appends a configuration only when the previous configuration and an entry
//! of the leader's term are committed. If leaders did not wait for an entry of their own term, two successive
//! leaders could commit with majorities that share no node. The dissertation omits this wait
//! (`[Ongaro §4.1]`). Ongaro published the correction on the raft-dev mailing list in 2015.
//! Invariant (joint-is-left): a cluster never stays in joint consensus. When a joint configuration is
//! committed, the leader appends the final configuration of the change. If the leader fails first, the next
//! leader appends the final configuration.

use std::sync::Arc;

use crate::block::EntryKind;
use crate::error::ProposeError;
use crate::membership::configuration::{
    ChangeError, Configuration, Member, MemberChange, MemberRole, MembershipChange,
};
use crate::raft::leader::Leader;
use crate::raft::leader::progress::{CatchUp, Progress};
use crate::raft::server::Server;
use crate::types::{EntryId, NodeId};

impl Leader {
    pub(in crate::raft) fn change_members(
        &mut self,
        server: &mut Server,
        change: MembershipChange,
    ) -> Result<EntryId, ProposeError> {
        if let Some(transfer) = self.transfer {
            return Err(ProposeError::Transferring { to: transfer.to });
        }
        let too_early = ProposeError::Change(ChangeError::TooEarly);
        let Some(latest) = server.history.latest() else { return Err(too_early) };
        let index = server.history.latest_index();
        // Enforces invariant `one-change`: an entry of this leader's term is committed.
        if server.commit_index < self.term_start {
            return Err(too_early);
        }
        // Enforces invariant `one-change`: the previous configuration is committed.
        if index > server.commit_index || latest.is_joint() {
            return Err(ProposeError::Change(ChangeError::InProgress { index }));
        }
        let next = latest.changed(change).map_err(ProposeError::Change)?;
        let (found, limit) = (next.encoded().len(), server.options.max_entry_bytes);
        if found > limit {
            return Err(ProposeError::Change(ChangeError::TooLarge { found, limit }));
        }
        Ok(self.append_configuration(server, next))
    }

    fn append_configuration(&mut self, server: &mut Server, configuration: Configuration) -> EntryId {
        let id = self.append_one(server, EntryKind::Configuration, &configuration.encoded());
        server.history.push(id.index, Arc::new(configuration));
        self.sync_peers(server);
        id
    }

    /// Sets the replication targets to exactly the members of the current configuration, plus any removed members whose
    /// removal is not committed yet.
    pub(super) fn sync_peers(&mut self, server: &Server) {
        let Some(configuration) = server.history.replication_targets(server.commit_index) else { return };
        self.progress.retain(|id| configuration.member(id).is_some());
        let last = server.terms.last().index;
        for member in configuration.members().iter().filter(|member| member.id != server.id) {
            let new = || Progress::new(last.next(), server.now);
            let progress = self.progress.get_or_insert_with(member.id, new);
            let first_round = || CatchUp { target: last, began: server.now };
            let is_promotable = member.role == MemberRole::Promotable;
            progress.catch_up = is_promotable.then(|| progress.catch_up.unwrap_or_else(first_round));
        }
    }

    /// Handles the commit of the newest configuration. The leader sends a last heartbeat to the removed
    /// members, so that they learn that their removal is committed.
    pub(super) fn on_configuration_committed(&mut self, server: &mut Server) {
        let Some(latest) = server.history.latest() else { return };
        let leaving: Vec<NodeId> = self.progress.ids().filter(|id| latest.member(*id).is_none()).collect();
        for to in leaving {
            server.send(to, self.heartbeat(server));
        }
        self.sync_peers(server);
    }

    /// Takes the next step of a membership change when the newest configuration is committed. The leader ends
    /// joint consensus, transfers leadership if it is no longer a voter, or promotes a learner.
    pub(in crate::raft) fn advance_configuration(&mut self, server: &mut Server) {
        let Some(latest) = server.history.latest() else { return };
        let is_committed = server.history.latest_index() <= server.commit_index;
        // Enforces invariant `one-change`: the newest configuration and an entry of this leader's term must
        // be committed.
        if !is_committed || server.commit_index < self.term_start {
            return;
        }
        // Enforces invariant `joint-is-left`: the leader appends the final configuration, even if an earlier
        // leader has started the change.
        if latest.is_joint() {
            let next = latest.after_joint();
            self.append_configuration(server, next);
        } else if !latest.quorum().contains(server.id) {
            self.transfer_if_necessary(server);
        } else if self.transfer.is_none() {
            self.promote(server);
        }
    }

    /// Makes one `Promotable` learner a voter, if it has caught up with the leader's log. Other learners have
    /// to wait until this promotion is committed. `[Ongaro §4.2.1]`
    fn promote(&mut self, server: &mut Server) {
        let last = server.terms.last().index;
        let mut caught_up = None;
        for (id, progress) in self.progress.iter_mut() {
            let Some(round) = &mut progress.catch_up else { continue };
            if progress.match_index < round.target {
                continue;
            }
            if server.now <= round.began + server.options.election_timeout {
                caught_up = caught_up.or(Some(id));
            }
            *round = CatchUp { target: last, began: server.now };
        }
        let latest = server.history.latest().zip(caught_up);
        let Some((latest, member)) = latest.and_then(|(latest, id)| Some((latest, latest.member(id)?)))
        else {
            return;
        };
        let voter = Member { role: MemberRole::Voter, ..member.clone() };
        if let Ok(next) = latest.changed(&[MemberChange::Put(voter)]) {
            self.append_configuration(server, next);
        }
    }
}
