//! For each follower, the leader finds the last entry that both logs share, and then sends the entries after
//! it. `[Raft §5.3]`
//!
//! The leader sends several messages without waiting for responses. Recent entries come from the cache, and
//! older ones from the log, see [`Fetch`]. If the log no longer contains the entries that a follower needs,
//! the leader sends a snapshot. `[Raft §7]` Until it has found the last shared entry, the leader *probes*: it
//! sends one AppendEntries at a time.
//!
//! Invariant (resend-on-proof): the leader resends entries only after the peer reports them missing. A timeout cannot
//! tell a lost message from a slow one, and a duplicate would queue behind the original and delay all later messages.
//! Instead, the leader sends an empty AppendEntries whose `prev_entry` is the last entry in flight. The peer rejects it
//! only if an earlier message was lost or reordered.

use crate::block::{Block, Blocks};
use crate::raft::effect::Effect;
use crate::raft::leader::Leader;
use crate::raft::leader::progress::{Probe, Progress, ProgressState};
use crate::raft::message::{AppendEntries, AppendEntriesResponse, AppendOutcome, Message};
use crate::raft::server::Server;
use crate::raft::server::fetch::Fetch;
use crate::storage::ReadFailure;
use crate::time::Time;
use crate::types::{EntryId, LogIndex, NodeId};

/// The maximum exponent of the backoff after failed snapshot transfers: 2⁴ = 16 election timeouts.
const MAX_BACKOFF_EXPONENT: u32 = 4;

/// The next action for one peer.
enum Next {
    Nothing,
    Snapshot,
    Fetch(LogIndex),
    Send(EntryId, Blocks),
}

impl Leader {
    /// Sends each peer as many entries as the limits on in-flight messages and bytes allow.
    pub(super) fn replicate(&mut self, server: &mut Server) {
        let mut position = 0;
        while let Some((peer, progress)) = self.progress.at(position) {
            match self.next_action(server, progress) {
                Next::Nothing => position += 1,
                Next::Snapshot => self.send_snapshot(server, peer),
                Next::Fetch(from) => self.fetch_for(server, peer, from),
                Next::Send(prev_entry, blocks) => self.send_append(server, peer, prev_entry, blocks),
            }
        }
    }

    fn next_action(&self, server: &Server, progress: &Progress) -> Next {
        let last = server.terms.last().index;
        let nothing_new = progress.next_index > last;
        if nothing_new && matches!(progress.state, ProgressState::Replicate(_)) {
            return Next::Nothing;
        }
        let options = &server.options;
        let allowed =
            progress.may_send(server.now, options.max_inflight_messages, options.max_inflight_bytes);
        if !allowed || progress.fetching.is_some() {
            return Next::Nothing;
        }
        let prev = progress.prev_index();
        let peer_log_is_empty = prev == LogIndex::ZERO && progress.match_index == LogIndex::ZERO;
        let skips_log =
            server.starts_peers_from_snapshot && peer_log_is_empty && server.snapshot.last.index > prev;
        let Some(term) = server.terms.term_at(prev).filter(|_| !skips_log) else {
            // Do not offer a snapshot to an unresponsive peer: it may be outdated by the time the peer is back.
            let should_wait = !progress.is_active(server) || self.awaits_renewal(server, progress);
            return if should_wait { Next::Nothing } else { Next::Snapshot };
        };
        let prev_entry = EntryId::new(term, prev);
        // Enforces invariant `resend-on-proof`.
        if matches!(progress.state, ProgressState::Probe(Probe { sent_through: Some(_), .. })) {
            return Next::Send(prev_entry, Blocks::new());
        }
        let is_probing = matches!(progress.state, ProgressState::Probe(_));
        // If the leader's copy of `prev_entry` is corrupt, the leader sends an empty AppendEntries to ask
        // whether the peer has that entry. Including later entries would be wasted if the peer lacks it.
        if nothing_new || (is_probing && server.corruption.next_hole(prev) == Some(prev)) {
            return Next::Send(prev_entry, Blocks::new());
        }
        match server.cache.get(progress.next_index, last, options.max_message_bytes) {
            Some(blocks) => Next::Send(prev_entry, blocks),
            None if progress.next_index <= server.last_readable(progress.next_index) => {
                Next::Fetch(progress.next_index)
            }
            // The leader cannot send the next entry, because its copy is corrupt. It sends an empty
            // AppendEntries instead, to learn whether the logs match through `prev_entry`.
            None if is_probing && progress.match_index < prev => Next::Send(prev_entry, Blocks::new()),
            None => Next::Nothing,
        }
    }

    /// Lets replication continue past entries that are corrupt in the leader's own log. The leader cannot
    /// send such an entry, so it checks whether the peer already has one with the same index and term. If the
    /// peer does, the leader continues with the next entry. The leader repeats the check at each heartbeat.
    pub(super) fn skip_local_holes(&mut self, server: &Server) {
        self.progress.iter_mut().for_each(|(_, progress)| progress.skip_hole(&server.corruption));
    }

    fn send_append(&mut self, server: &mut Server, to: NodeId, prev_entry: EntryId, blocks: Blocks) {
        let Some(progress) = self.progress.get_mut(to) else { return };
        // A peer with a corrupt entry (a *hole*) still accepts probes, so no rejection tells the leader that a resent
        // entry was lost. The only evidence is that the peer keeps reporting the hole after each heartbeat. To tell
        // those reports from ones that predate this probe, the probe carries a new `read_seq`, which the peer echoes.
        if let ProgressState::Probe(probe) = &mut progress.state
            && progress.has_hole
        {
            probe.read_seq.get_or_insert_with(|| self.reads.next_read_seq());
        }
        let message = AppendEntries {
            term: server.hard_state.current_term,
            prev_entry,
            leader_commit: server.commit_index,
            read_seq: self.reads.round(),
            sent_at: server.now,
            blocks,
        };
        progress.knows_commit = true;
        match &mut progress.state {
            ProgressState::Probe(probe) => {
                probe.retry_at = Some(server.now + server.options.election_timeout);
                probe.sent_through = Some(message.last_index());
                probe.empty_probe_sent = message.blocks.is_empty();
            }
            ProgressState::Replicate(inflights) => {
                let bytes = message.blocks.iter().map(Block::encoded_bytes).sum();
                inflights.add(message.last_index(), bytes, server.now);
                progress.next_index = message.last_index().next();
            }
            ProgressState::Snapshot { .. } => return,
        }
        server.send(to, Message::AppendEntries(message));
    }

    pub(in crate::raft) fn on_append_entries_response(
        &mut self,
        server: &mut Server,
        from: NodeId,
        response: AppendEntriesResponse,
    ) {
        self.heard_from(server, from, response.read_seq);
        let Some(progress) = self.progress.get(from) else { return };
        let is_outdated = progress.predates_probe(response.read_seq);
        match response.outcome {
            // Enforces invariant `resend-on-proof`: the entries that fill the hole may still be in transit.
            AppendOutcome::Matched { match_index } if is_outdated && response.hole.is_some() => {
                return self.on_matched(server, from, match_index, false);
            }
            AppendOutcome::Conflict { prev_index, .. }
                if is_outdated && progress.is_stale_rejection(prev_index) =>
            {
                return;
            }
            AppendOutcome::Matched { match_index } => {
                self.on_matched(server, from, match_index, response.hole.is_some());
            }
            AppendOutcome::Conflict { prev_index, hint } => {
                self.on_conflict(server, from, prev_index, hint, response.hole);
            }
            AppendOutcome::SnapshotLost { base } => return self.on_snapshot_lost(server, from, base),
        }
        self.on_hole(server, from, response.hole);
    }

    /// Resends entries from `hole` on, the first entry that the peer reports as corrupt or missing. The match
    /// index does not decrease, because the peer knows of the corruption and votes as if it still had the entries.
    fn on_hole(&mut self, server: &Server, from: NodeId, hole: Option<LogIndex>) {
        let last = server.terms.last().index;
        let Some(progress) = self.progress.get_mut(from) else { return };
        progress.has_hole = hole.is_some();
        let Some(hole) = hole else { return };
        let gets_entries = !matches!(progress.state, ProgressState::Snapshot { .. });
        if gets_entries && hole <= progress.match_index && hole <= last {
            progress.become_probe();
            progress.next_index = hole;
        }
    }

    /// `[Raft Figure 2, Leaders]`: "If successful: update nextIndex and matchIndex for follower".
    fn on_matched(&mut self, server: &Server, from: NodeId, match_index: LogIndex, has_hole: bool) {
        // A correct peer never acknowledges an entry that this leader does not have.
        let is_possible = match_index <= server.terms.last().index;
        let Some(progress) = self.progress.get_mut(from).filter(|_| is_possible) else { return };
        // If a peer has answered all messages and then acknowledges fewer entries than before, it has
        // restarted. A restarted peer has forgotten how far the logs match, so the leader repeats the
        // consistency check (`become_probe`).
        let has_restarted = match_index < progress.match_index && progress.is_idle();
        let has_advanced = progress.record_ack(match_index, has_hole);
        if has_restarted {
            progress.become_probe();
        } else if has_advanced {
            progress.restart_ack_timeout(server.now);
            progress.skip_hole(&server.corruption);
        }
    }

    /// `[Raft Figure 2, Leaders]`: "If AppendEntries fails because of log inconsistency: decrement nextIndex
    /// and retry". This leader skips all conflicting entries of a term at once. `[Raft §5.3]`
    fn on_conflict(
        &mut self,
        server: &mut Server,
        from: NodeId,
        prev_index: LogIndex,
        hint: EntryId,
        hole: Option<LogIndex>,
    ) {
        let Some(progress) = self.progress.get_mut(from) else { return };
        // All logs match at index 0, so a correct peer never refuses there.
        if progress.is_stale_rejection(prev_index) || prev_index == LogIndex::ZERO {
            return;
        }
        // The peer rejected a probe at an entry that it had acknowledged, so it has lost entries.
        if prev_index <= progress.match_index {
            // If the peer has itself reported the loss, as a hole at or before `prev_index`, `on_hole` resends the
            // entries.
            if hole.is_some_and(|hole| hole <= prev_index) {
                return;
            }
            if progress.lost_through.is_none() {
                server.effects.push(Effect::PeerLostEntries { peer: from, index: prev_index });
            }
            progress.forget_match();
        }
        let hint = EntryId { index: hint.index.min(prev_index.prev()), ..hint };
        let common = server.terms.last_not_after(hint);
        progress.become_probe();
        // `base` is the last entry that the leader has compacted. If the logs can match only before `base`,
        // the peer needs a snapshot. Setting `next_index` to `base` makes `next_action` send a snapshot, because
        // the term of the entry before `base` is no longer known.
        let base = server.terms.base().index;
        let next = if hint.index < base { base } else { common.index.next() };
        progress.next_index = next.max(progress.match_index.next());
    }

    /// Handles a report that messages to the peer may be lost. The leader pauses replication to the peer for
    /// one heartbeat interval, and then asks the peer what has arrived.
    pub(in crate::raft) fn on_unreachable(&mut self, server: &Server, peer: NodeId) {
        if let Some(progress) = self.progress.get_mut(peer) {
            progress.suspect_loss(server.now + server.options.heartbeat_interval);
        }
    }

    /// The last entry stored on all reachable peers. Compaction keeps later entries so that those peers need no snapshot.
    /// Ignores peers that are at least [`Options::max_lag_bytes`](crate::Options::max_lag_bytes) behind
    /// `server.snapshot`, which the caller is about to replace. An unresponsive peer counts as reachable while the
    /// transport is still trying to send it a snapshot.
    pub(in crate::raft) fn compaction_limit(&self, server: &Server) -> Option<LogIndex> {
        let bytes_after_snapshot = server.sizes.bytes_after(server.snapshot.last.index);
        let lag = |index| server.sizes.bytes_after(index).saturating_sub(bytes_after_snapshot);
        let max_lag = server.options.lag_limit(server.snapshot_bytes);
        let is_within_max_lag = |index: &LogIndex| lag(*index) < max_lag;
        let reachable = self
            .progress
            .iter()
            .filter(|(_, progress)| progress.is_active(server) || progress.is_sending_snapshot());
        reachable
            .filter_map(|(_, progress)| progress.compaction_limits().into_iter().find(is_within_max_lag))
            .min()
    }

    pub(super) fn send_snapshot(&mut self, server: &mut Server, to: NodeId) {
        let Some(progress) = self.progress.get_mut(to) else { return };
        let last = server.snapshot.last.index;
        (progress.state, progress.offered_snapshot) =
            (ProgressState::Snapshot { retry_at: Time::MAX, last }, last);
        server.effects.push(Effect::SendSnapshot { to, term: server.hard_state.current_term });
    }

    /// Handles the end of a snapshot transfer. The leader waits for the peer to acknowledge the entries that the
    /// snapshot covers, and offers the snapshot again on timeout. A peer that is still installing the snapshot rejects
    /// the new offer. A peer that has finished responds with the acknowledgement.
    pub(in crate::raft) fn on_snapshot_sent(&mut self, server: &Server, to: NodeId, is_complete: bool) {
        let Some(progress) = self.progress.get_mut(to) else { return };
        let ProgressState::Snapshot { retry_at, last } = &mut progress.state else { return };
        if is_complete {
            progress.received_snapshot = *last;
        }
        // Backs off exponentially after failures, because their cause (such as a full disk) can persist.
        let timeouts = if is_complete { 2 } else { 1 << progress.failed_snapshots.min(MAX_BACKOFF_EXPONENT) };
        progress.failed_snapshots = if is_complete { 0 } else { progress.failed_snapshots + 1 };
        *retry_at = server.now + server.options.election_timeout * timeouts;
    }

    fn fetch_for(&mut self, server: &mut Server, peer: NodeId, from: LogIndex) {
        let id = server.fetch(Fetch::Peer(peer), from, server.terms.last().index);
        if let Some(progress) = self.progress.get_mut(peer) {
            progress.fetching = Some(id);
        }
    }

    pub(in crate::raft) fn on_fetched(
        &mut self,
        server: &mut Server,
        id: u64,
        peer: NodeId,
        result: Result<Vec<Block>, ReadFailure>,
    ) {
        let Some(progress) = self.progress.get_mut(peer).filter(|progress| progress.fetching == Some(id))
        else {
            return;
        };
        progress.fetching = None;
        let from = progress.next_index;
        match result {
            Ok(blocks) => {
                let prev = server.terms.term_at(from.prev()).map(|term| EntryId::new(term, from.prev()));
                if let Some(prev_entry) = prev.filter(|_| server.matches_log(&blocks, from)) {
                    self.send_append(server, peer, prev_entry, blocks.into());
                }
            }
            Err(ReadFailure::Compacted { .. }) => self.send_snapshot(server, peer),
            Err(reason @ ReadFailure::Damaged { .. }) => drop(server.on_unreadable(from, reason)),
        }
    }
}
