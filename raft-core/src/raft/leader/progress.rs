//! The leader's view of each peer: how far the logs match, which entry to send next, and which messages are in flight.
//! `replication.rs` updates this state (for example, `on_conflict` sets `next_index`).
//!
//! Invariant (progress): only an acknowledgement of this term raises `match_index`. `match_index` decreases
//! only if the peer turns out to lack an entry that it has acknowledged. `next_index` is after `match_index`,
//! except while the leader resends entries that the peer reports as corrupt.

#[cfg(feature = "testing")]
mod fingerprint;

use std::collections::VecDeque;
use std::time::Duration;

use crate::raft::leader::connectivity::ConnectionFailures;
use crate::raft::leader::latency::{Advantage, Latency};
use crate::raft::log::corruption::Corruption;
use crate::raft::server::Server;
use crate::time::Time;
use crate::types::{EntryId, LogIndex, NodeId};

/// All peers, ascending by id. There are only a few peers, so a linear search is faster than a tree.
#[derive(Clone, Debug, Default)]
pub(in crate::raft) struct Peers(Vec<(NodeId, Progress)>);

impl Peers {
    pub(in crate::raft) fn get(&self, id: NodeId) -> Option<&Progress> {
        self.iter().find(|(peer, _)| *peer == id).map(|(_, progress)| progress)
    }

    pub(super) fn get_mut(&mut self, id: NodeId) -> Option<&mut Progress> {
        self.iter_mut().find(|(peer, _)| *peer == id).map(|(_, progress)| progress)
    }

    pub(in crate::raft) fn get_or_insert_with(
        &mut self,
        id: NodeId,
        new: impl FnOnce() -> Progress,
    ) -> &mut Progress {
        let at = self.0.binary_search_by_key(&id, |(peer, _)| *peer).unwrap_or_else(|at| {
            self.0.insert(at, (id, new()));
            at
        });
        &mut self.0[at].1
    }

    pub(in crate::raft) fn retain(&mut self, mut keep: impl FnMut(NodeId) -> bool) {
        self.0.retain(|(peer, _)| keep(*peer));
    }

    /// The peer at `position` in the order of ids.
    pub(super) fn at(&self, position: usize) -> Option<(NodeId, &Progress)> {
        self.0.get(position).map(|(peer, progress)| (*peer, progress))
    }

    pub(super) fn ids(&self) -> impl Iterator<Item = NodeId> {
        self.iter().map(|(peer, _)| peer)
    }

    pub(in crate::raft) fn iter(&self) -> impl Iterator<Item = (NodeId, &Progress)> {
        self.0.iter().map(|(peer, progress)| (*peer, progress))
    }

    pub(in crate::raft) fn iter_mut(&mut self) -> impl Iterator<Item = (NodeId, &mut Progress)> {
        self.0.iter_mut().map(|(peer, progress)| (*peer, progress))
    }
}

/// The state of replication to one peer.
#[derive(Clone, Debug)]
pub(in crate::raft) struct Progress {
    /// The last entry that is known to be durable on the peer (`matchIndex` of `[Raft Figure 2]`).
    pub(in crate::raft) match_index: LogIndex,
    /// The next entry to send (`nextIndex` of `[Raft Figure 2]`).
    pub(in crate::raft) next_index: LogIndex,
    pub(in crate::raft) state: ProgressState,
    /// When the peer last responded, or when replication began if it has not responded yet.
    pub(in crate::raft) heard_at: Time,
    /// The highest `read_seq` that the peer has echoed. Once a quorum has echoed a number, the leader can
    /// serve the reads that wait for that round of heartbeats.
    pub(in crate::raft) read_seq: u64,
    /// Start of the peer's promise not to vote for another candidate. The promise lasts for the leader's election timeout
    /// and backs the leader's lease.
    pub(in crate::raft) promised_at: Time,
    /// The round-trip time of the last heartbeat that the peer has answered.
    pub(in crate::raft) round_trip: Option<Duration>,
    /// How long the peer takes to acknowledge an entry.
    pub(in crate::raft) latency: Latency,
    /// How long the peer has been storing entries much faster than the leader.
    pub(in crate::raft) advantage: Advantage,
    pub(in crate::raft) connection_failures: Option<ConnectionFailures>,
    /// Measures whether a `Promotable` learner has caught up and can become a voter. `None` for other peers.
    pub(in crate::raft) catch_up: Option<CatchUp>,
    /// If the peer has lost entries that it had acknowledged, its match index from before the loss. `None` if
    /// the peer has lost nothing, or has caught up to that index again.
    pub(in crate::raft) lost_through: Option<LogIndex>,
    /// Whether the peer has reported corrupt or missing entries.
    pub(in crate::raft) has_hole: bool,
    /// Whether the peer has answered since the leader started to replicate to it.
    pub(in crate::raft) has_responded: bool,
    /// Whether the peer can take over leadership, according to its last heartbeat response.
    pub(in crate::raft) can_lead: bool,
    /// Whether the peer's disk was full or nearly full when it last answered a heartbeat.
    pub(in crate::raft) disk_is_full: bool,
    /// The peer votes only for a candidate whose last entry is at least as up-to-date as this entry. `None`
    /// if the peer could not vote when it last answered a heartbeat.
    pub(in crate::raft) vote_floor: Option<EntryId>,
    /// After a failed leadership transfer to this peer, the earliest time at which the leader picks the peer
    /// for an automatic transfer (one that no operator has requested).
    pub(in crate::raft) transfer_backoff_until: Time,
    /// Whether the leader has sent the current commit index to the peer.
    pub(in crate::raft) knows_commit: bool,
    /// The last entry of the newest snapshot that a leader may have offered to the peer.
    pub(in crate::raft) offered_snapshot: LogIndex,
    /// Whether the peer has already waited for a fresh snapshot since its match index last advanced. Prevents a peer that
    /// cannot install snapshots from triggering one `SnapshotRequest` after another.
    pub(in crate::raft) awaited_fresh_snapshot: bool,
    /// The last entry of the newest snapshot that the peer has received. The peer may still be installing
    /// this snapshot.
    pub(in crate::raft) received_snapshot: LogIndex,
    /// The number of snapshot transfers to the peer that have failed since the last success or outage.
    pub(in crate::raft) failed_snapshots: u32,
    /// The id of the pending log read, while the leader loads entries for the peer from its disk.
    pub(in crate::raft) fetching: Option<u64>,
}

/// One round in which a learner catches up. `[Ongaro §4.2.1]`
///
/// A round ends when the learner has every entry that the leader had at its start. If that took at most one election
/// timeout, the learner is fast enough to become a voter.
#[derive(Clone, Copy, Debug)]
pub(in crate::raft) struct CatchUp {
    /// The last entry of the leader's log when the round began.
    pub(in crate::raft) target: LogIndex,
    pub(in crate::raft) began: Time,
}

/// How the leader sends entries to the peer.
#[derive(Clone, Debug)]
pub(in crate::raft) enum ProgressState {
    /// The leader does not know the last entry that both logs share. It sends one message (a *probe*), and no
    /// further entries until the peer has acknowledged or refused that message.
    Probe(Probe),
    /// The last common entry is known. The leader pipelines messages up to the in-flight limit (the *window*).
    Replicate(Inflights),
    /// The leader sends a snapshot, because its log no longer contains the entries that the peer needs, or
    /// because the peer has lost its own snapshot. Entries follow once the peer has acknowledged the
    /// snapshot.
    Snapshot {
        /// When the leader probes the peer again, and offers another snapshot if necessary. `Time::MAX`
        /// (never) while the snapshot is still being sent.
        retry_at: Time,
        /// The last entry of the snapshot. The leader's log keeps the entries after it.
        last: LogIndex,
    },
}

/// The state of the search for the last entry that both logs share.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::raft) struct Probe {
    /// When the leader sends the next probe if no response arrives. `None` if the leader may send now.
    pub(super) retry_at: Option<Time>,
    /// The last entry that may still be in flight. If set, probes are empty and only check whether it has arrived.
    pub(super) sent_through: Option<LogIndex>,
    /// Whether the latest probe was empty. If not, a rejection at `sent_through` belongs to an older message.
    pub(super) empty_probe_sent: bool,
    /// For a peer with a corrupt entry, the `read_seq` allocated for the first probe. The leader ignores corruption
    /// reports that echo a lower value, because they predate the probe.
    pub(super) read_seq: Option<u64>,
}

impl Progress {
    /// The initial state. The leader assumes that the peer has all entries of the leader's log, and verifies
    /// this assumption with a probe. `[Raft §5.3]`
    pub(in crate::raft) fn new(next_index: LogIndex, now: Time) -> Self {
        Self {
            match_index: LogIndex::ZERO,
            next_index,
            state: ProgressState::Probe(Probe::default()),
            heard_at: now,
            read_seq: 0,
            promised_at: Time::ZERO,
            catch_up: None,
            lost_through: None,
            round_trip: None,
            latency: Latency::UNKNOWN,
            advantage: Advantage::NONE,
            connection_failures: None,
            has_hole: false,
            has_responded: false,
            can_lead: true,
            disk_is_full: false,
            vote_floor: Some(EntryId::ZERO),
            transfer_backoff_until: Time::ZERO,
            knows_commit: false,
            offered_snapshot: LogIndex::ZERO,
            awaited_fresh_snapshot: false,
            received_snapshot: LogIndex::ZERO,
            failed_snapshots: 0,
            fetching: None,
        }
    }

    /// The invariant that this state violates, if any. `last` is the end of the leader's log.
    pub(super) fn violation(&self, last: LogIndex) -> Option<&'static str> {
        if self.match_index > last || self.next_index > last.next() {
            return Some("an index is past the log end");
        }
        if self.lost_through.is_some_and(|lost| lost <= self.match_index) {
            return Some("acknowledged entries count as lost");
        }
        // In the other states, the leader may be resending acknowledged entries that have become corrupt.
        let ProgressState::Replicate(Inflights { sent, bytes }) = &self.state else { return None };
        let ends = sent.iter().map(|message| message.last);
        let indexes = [self.match_index].into_iter().chain(ends).chain([self.next_index]);
        if !indexes.is_sorted_by(|earlier, later| earlier < later) {
            return Some("the match index, the messages in flight and the next index are out of order");
        }
        if *bytes != sent.iter().map(|message| message.bytes).sum::<usize>() {
            return Some("the bytes in flight are miscounted");
        }
        None
    }

    /// Returns how far the log can be compacted while still letting the peer catch up, as `[preferred, fallback]`. The
    /// caller uses the fallback if the preferred index would keep too much of the log. For example, while the peer
    /// installs a snapshot, the preferred index is its match index and the fallback is the snapshot's last index.
    pub(super) fn compaction_limits(&self) -> [LogIndex; 2] {
        let received = self.match_index.max(self.received_snapshot);
        match self.state {
            ProgressState::Snapshot { last, .. } if self.received_snapshot <= self.match_index => {
                [last, last]
            }
            ProgressState::Snapshot { last, .. } => [received, last],
            ProgressState::Probe(_) | ProgressState::Replicate(_) => [self.match_index, received],
        }
    }

    /// Whether the transport is sending a snapshot to the peer.
    pub(in crate::raft) const fn is_sending_snapshot(&self) -> bool {
        matches!(self.state, ProgressState::Snapshot { retry_at: Time::MAX, .. })
    }

    /// Whether the state is `Replicate`, and the peer has acknowledged all AppendEntries messages.
    pub(super) fn is_idle(&self) -> bool {
        matches!(&self.state, ProgressState::Replicate(inflights) if inflights.sent.is_empty())
    }

    /// Whether the peer is in `Replicate` but has not been sent the current commit index.
    pub(super) const fn lacks_commit(&self) -> bool {
        !self.knows_commit && matches!(self.state, ProgressState::Replicate(_))
    }

    /// Switches to the state `Probe`: the leader resends from `match_index + 1`, one AppendEntries at a time.
    pub(super) fn become_probe(&mut self) {
        self.next_index = self.match_index.next();
        self.state = ProgressState::Probe(Probe::default());
        self.fetching = None;
    }

    /// Pauses replication and schedules a probe for time `at`, to check whether the in-flight entries arrived.
    /// Enforces invariant `resend-on-proof`.
    pub(super) fn suspect_loss(&mut self, at: Time) {
        match &mut self.state {
            ProgressState::Replicate(_) => {
                let sent_through = Some(self.next_index.prev());
                self.state =
                    ProgressState::Probe(Probe { retry_at: Some(at), sent_through, ..Probe::default() });
                self.fetching = None;
            }
            ProgressState::Probe(probe) => probe.retry_at = Some(at),
            ProgressState::Snapshot { .. } => {}
        }
    }

    /// The index of `prev_entry` in the next AppendEntries.
    pub(super) fn prev_index(&self) -> LogIndex {
        match self.state {
            ProgressState::Probe(Probe { sent_through: Some(last), .. }) => last.max(self.next_index.prev()),
            _ => self.next_index.prev(),
        }
    }

    /// Whether the echoed `read_seq` proves that the response was sent before the peer saw the current probe.
    pub(super) const fn predates_probe(&self, read_seq: u64) -> bool {
        matches!(self.state, ProgressState::Probe(Probe { read_seq: Some(first), .. }) if read_seq < first)
    }

    /// Whether a rejection at `prev_index` reports a conflict that the leader has already handled.
    pub(super) fn is_stale_rejection(&self, prev_index: LogIndex) -> bool {
        match &self.state {
            ProgressState::Probe(probe) => {
                let rejects_empty_probe = probe.empty_probe_sent && probe.sent_through == Some(prev_index);
                prev_index != self.next_index.prev() && !rejects_empty_probe
            }
            ProgressState::Replicate(_) => prev_index <= self.match_index,
            ProgressState::Snapshot { .. } => true,
        }
    }

    /// Forgets the acknowledgements of a peer that has lost entries. The leader then searches for the last
    /// common entry, as it does after an election. Committed entries stay committed. The peer's old
    /// acknowledgements no longer count towards the quorum for uncommitted entries.
    pub(super) fn forget_match(&mut self) {
        self.lost_through = self.lost_through.max(Some(self.match_index));
        self.match_index = LogIndex::ZERO;
        self.received_snapshot = LogIndex::ZERO;
    }

    /// Skips the next entry if it is corrupt in the leader's log. The next AppendEntries then has the corrupt entry as
    /// its `prev_entry`, which checks whether the peer already has that entry.
    pub(super) fn skip_hole(&mut self, corruption: &Corruption) {
        let can_probe = matches!(self.state, ProgressState::Probe(_)) || self.is_idle();
        if can_probe && corruption.next_hole(self.next_index) == Some(self.next_index) {
            self.next_index = self.next_index.next();
            self.state = ProgressState::Probe(Probe::default());
            self.fetching = None;
        }
    }

    /// Ends the backoff after failed snapshot transfers, so that the next heartbeat retries. Called when an unresponsive
    /// peer comes back, because its outage may have caused the failures.
    pub(super) fn end_snapshot_backoff(&mut self, now: Time) {
        let has_failed = std::mem::take(&mut self.failed_snapshots) > 0;
        if let ProgressState::Snapshot { retry_at, .. } = &mut self.state
            && has_failed
            && *retry_at != Time::MAX
        {
            *retry_at = now;
        }
    }

    /// Whether the leader may send an AppendEntries now.
    pub(super) fn may_send(&self, now: Time, max_messages: usize, max_bytes: usize) -> bool {
        match &self.state {
            ProgressState::Probe(probe) => probe.retry_at.is_none_or(|at| at <= now),
            ProgressState::Replicate(inflights) => !inflights.is_full(max_messages, max_bytes),
            ProgressState::Snapshot { .. } => false,
        }
    }

    /// Records an acknowledgement through `match_index`. Returns whether the match index has increased.
    /// `has_hole` means that the peer has lost an entry, and acknowledges only the entries before it.
    pub(in crate::raft) fn record_ack(&mut self, match_index: LogIndex, has_hole: bool) -> bool {
        let has_advanced = match_index > self.match_index;
        self.awaited_fresh_snapshot &= !has_advanced;
        self.lost_through = self.lost_through.filter(|lost| match_index < *lost);
        // Enforces invariant `progress`: a delayed acknowledgement does not lower the match index.
        self.match_index = self.match_index.max(match_index);
        self.next_index = self.next_index.max(self.match_index.next());
        let covers_probe = match_index >= self.prev_index();
        match &mut self.state {
            ProgressState::Replicate(inflights) => inflights.free_through(self.match_index),
            ProgressState::Probe(_) if has_hole || covers_probe => {
                self.next_index = self.match_index.next();
                self.state = ProgressState::Replicate(Inflights::default());
            }
            // This acknowledgement answers a heartbeat or an earlier message, not the current probe. The
            // leader still does not know the last common entry.
            ProgressState::Probe(_) => {}
            // The peer has installed the snapshot or received delayed entries, so the leader resumes normal
            // replication. The match index can stay the same if the snapshot only replaced data that the peer
            // had lost.
            ProgressState::Snapshot { last, .. } if has_advanced || (match_index >= *last && !has_hole) => {
                self.next_index = self.match_index.next();
                self.state = ProgressState::Replicate(Inflights::default());
            }
            ProgressState::Snapshot { .. } => {}
        }
        has_advanced
    }

    /// Restarts the acknowledgement timeout of the oldest in-flight message, and clears the connection failures. Called
    /// when the match index advances. Without the restart, messages queued behind others on a slow link would time out
    /// although none is lost.
    pub(super) fn restart_ack_timeout(&mut self, now: Time) {
        self.connection_failures = None;
        if let ProgressState::Replicate(inflights) = &mut self.state
            && let Some(next) = inflights.sent.front_mut()
        {
            next.since = now;
        }
    }

    /// Whether the peer has answered within the last election timeout.
    pub(in crate::raft) fn is_active(&self, server: &Server) -> bool {
        server.now < self.heard_at + server.options.election_timeout
    }
}

/// The AppendEntries messages that a peer has not acknowledged yet, oldest first. The number and the total
/// size of these messages are limited.
#[derive(Clone, Debug, Default)]
pub(in crate::raft) struct Inflights {
    sent: VecDeque<Inflight>,
    bytes: usize,
}

#[derive(Clone, Copy, Debug)]
struct Inflight {
    last: LogIndex,
    bytes: usize,
    /// When this message's acknowledgement timeout started. This is initially the send time. For the oldest
    /// message in flight, it is reset whenever the peer's match index advances.
    since: Time,
}

impl Inflights {
    pub(in crate::raft) fn add(&mut self, last: LogIndex, bytes: usize, sent_at: Time) {
        self.bytes += bytes;
        self.sent.push_back(Inflight { last, bytes, since: sent_at });
    }

    fn free_through(&mut self, index: LogIndex) {
        while let Some(message) = self.sent.pop_front_if(|message| message.last <= index) {
            self.bytes -= message.bytes;
        }
    }

    fn is_full(&self, max_messages: usize, max_bytes: usize) -> bool {
        self.sent.len() >= max_messages || (self.bytes >= max_bytes && !self.sent.is_empty())
    }

    /// When the leader started to wait for the next acknowledgement.
    pub(super) fn waiting_since(&self) -> Option<Time> {
        self.sent.front().map(|message| message.since)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn replicating() -> Progress {
        let mut progress = Progress::new(LogIndex(11), Time::ZERO);
        progress.record_ack(LogIndex(10), false);
        progress
    }

    fn send(progress: &mut Progress, last: u64, bytes: usize) {
        let ProgressState::Replicate(inflights) = &mut progress.state else { panic!("not replicating") };
        inflights.add(LogIndex(last), bytes, Time::ZERO);
        progress.next_index = LogIndex(last + 1);
    }

    #[test]
    fn the_window_limits_unacknowledged_messages_and_bytes() {
        let mut progress = replicating();
        assert!(progress.may_send(Time::ZERO, 2, 100));
        send(&mut progress, 12, 10);
        send(&mut progress, 14, 10);
        assert!(!progress.may_send(Time::ZERO, 2, 100), "two messages");
        assert!(!progress.may_send(Time::ZERO, 9, 20), "twenty bytes");
        assert!(progress.record_ack(LogIndex(13), false));
        assert!(progress.may_send(Time::ZERO, 2, 20));
        assert!(progress.record_ack(LogIndex(14), false));
        assert_eq!(progress.next_index, LogIndex(15));
    }

    #[test]
    fn one_message_above_the_byte_limit_is_allowed_when_nothing_is_in_flight() {
        let mut progress = replicating();
        assert!(progress.may_send(Time::ZERO, 2, 1));
        send(&mut progress, 11, 1_000);
        assert!(!progress.may_send(Time::ZERO, 2, 1));
    }

    #[test]
    fn an_old_acknowledgement_lowers_no_index() {
        let mut progress = replicating();
        send(&mut progress, 12, 10);
        assert!(!progress.record_ack(LogIndex(4), false));
        assert_eq!((progress.match_index, progress.next_index), (LogIndex(10), LogIndex(13)));
    }

    #[test]
    fn inconsistent_indexes_violate_an_invariant() {
        let mistakes: [fn(&mut Progress); 5] = [
            |progress| progress.next_index = LogIndex(22),
            |progress| progress.next_index = LogIndex(12),
            |progress| progress.match_index = LogIndex(12),
            |progress| progress.lost_through = Some(LogIndex(10)),
            |progress| send(progress, 12, 10),
        ];
        for mistake in mistakes {
            let mut progress = replicating();
            send(&mut progress, 12, 10);
            assert_eq!(progress.violation(LogIndex(20)), None);
            mistake(&mut progress);
            assert!(progress.violation(LogIndex(20)).is_some(), "{progress:?}");
        }
    }

    #[test]
    fn a_new_probe_empties_the_window() {
        let mut progress = replicating();
        send(&mut progress, 12, 10);
        progress.become_probe();
        assert_eq!(progress.next_index, LogIndex(11));
        progress.record_ack(LogIndex(10), false);
        assert!(progress.may_send(Time::ZERO, 1, 1), "the window is empty again");
    }
}
