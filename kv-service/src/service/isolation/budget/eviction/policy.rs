//! Chooses the connections that must release memory. [`decide`] is a pure function of one [`Round`] of samples.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use crate::limits::{GUARANTEED_CONNECTION_BYTES, MAX_SMALL_CONNECTION_BYTES};

/// The state of the budget at the end of an eviction interval.
pub(super) struct Round {
    pub(super) budget_bytes: usize,
    /// The memory of all open streams and watches.
    pub(super) open_bytes: usize,
    /// Shortfalls reported by now-closed connections and by the node's memory control.
    pub(super) other_refusals: Refusals,
    pub(super) connections: Vec<Sample>,
}

/// What one connection did during the interval.
#[derive(Clone, Copy, Default)]
pub(super) struct Sample {
    /// The id of the connection's user. All connections without a login have the same one.
    pub(super) user: u64,
    /// The bytes of unread responses and incomplete requests: the lower of the values at the interval's start and end.
    pub(super) waiting_bytes: usize,
    /// The bytes that the client sent and read.
    pub(super) transferred_bytes: usize,
    /// The memory of the connection's open streams and watches.
    pub(super) open_bytes: usize,
    pub(super) refusals: Refusals,
    /// Whether the connection was chosen before, but stayed open because its client was not at fault.
    pub(super) was_spared: bool,
}

/// The [`Shortfall`](super::Shortfall)s for calls and for open streams. Each is `None` unless a memory reservation of
/// that kind was refused. Other connections are then evicted only if together they hold at least this many bytes.
#[derive(Clone, Copy, Default)]
pub(super) struct Refusals {
    pub(super) calls: Option<usize>,
    pub(super) open: Option<usize>,
}

impl Refusals {
    fn smallest(self) -> Option<usize> {
        self.calls.into_iter().chain(self.open).min()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// Release this many stalled bytes (`waiting_bytes - transferred_bytes`) for other connections, if the client is at
    /// fault.
    Release(usize),
    /// End long-stalled streams, because the connection itself is short of memory.
    EndOwnStreams,
    /// Close unconditionally, because of too many open streams and watches.
    Close,
}

/// Returns the actions in the order of their execution, each with an index into `round.connections`.
pub(super) fn decide(round: &Round) -> Vec<(usize, Action)> {
    let target = round.budget_bytes / 4;
    let mut stalled = Vec::new();
    let mut open = Vec::new();
    for (index, sample) in round.connections.iter().enumerate() {
        let Sample { user, waiting_bytes, transferred_bytes, open_bytes, refusals, was_spared } = *sample;
        let bytes = waiting_bytes.saturating_sub(transferred_bytes);
        stalled.push(Candidate { index, user, bytes, shortfall: refusals.smallest(), was_spared });
        open.push(Candidate { index, user, bytes: open_bytes, shortfall: refusals.open, was_spared: false });
    }

    let mut actions = Vec::new();
    for victim in victims(stalled, round.other_refusals.smallest(), GUARANTEED_CONNECTION_BYTES, target) {
        actions.push((victim.index, Action::Release(victim.bytes)));
    }
    // `EndOwnStreams` must follow `Release`. Otherwise a victim would have no streams left to end when it handles
    // `Release`, so the whole connection would be closed.
    for (index, sample) in round.connections.iter().enumerate() {
        if sample.refusals.smallest().is_some() && sample.waiting_bytes > MAX_SMALL_CONNECTION_BYTES {
            actions.push((index, Action::EndOwnStreams));
        }
    }
    // Close connections once open streams use half of the budget, including allocator overhead (40% × 1.25).
    if round.open_bytes > round.budget_bytes / 5 * 2 {
        for victim in victims(open, round.other_refusals.open, MAX_SMALL_CONNECTION_BYTES, target) {
            actions.push((victim.index, Action::Close));
        }
    }
    actions
}

/// A connection's use of one kind of memory: stalled bytes, or open streams.
struct Candidate {
    index: usize,
    user: u64,
    bytes: usize,
    shortfall: Option<usize>,
    was_spared: bool,
}

/// The candidates of one user.
#[derive(Default)]
struct Total {
    bytes: usize,
    releasable: usize,
}

/// Picks the largest candidates of the user who holds the most, until they are expected to release `target` bytes.
fn victims(
    mut candidates: Vec<Candidate>,
    other_shortfall: Option<usize>,
    tolerated_bytes: usize,
    target: usize,
) -> Vec<Candidate> {
    // A spared connection will probably be spared again, so it must not shield another user's.
    let mut totals = BTreeMap::<u64, Total>::new();
    for candidate in &candidates {
        let total = totals.entry(candidate.user).or_default();
        total.bytes += candidate.bytes;
        total.releasable += if candidate.was_spared { 0 } else { candidate.bytes };
    }
    let Some((&largest, most)) = totals.iter().max_by_key(|(_, total)| (total.releasable, total.bytes))
    else {
        return Vec::new();
    };
    let is_crowded_out = |other: &&Candidate| most.bytes > 2 * totals[&other.user].bytes + tolerated_bytes;
    let of_other_users = candidates.iter().filter(is_crowded_out).filter_map(|other| other.shortfall).min();
    candidates.retain(|candidate| candidate.user == largest);

    let shortfalls = candidates.iter().filter_map(|candidate| candidate.shortfall);
    let Some(shortfall) = shortfalls.chain(other_shortfall).chain(of_other_users).min() else {
        return Vec::new();
    };

    // For another user's sake, any connection may be a victim. Otherwise, a victim must hold more than twice as much as
    // the smallest refused connection. A refused connection that has since closed is treated as holding 0 bytes.
    let refused = candidates.iter().filter(|candidate| candidate.shortfall.is_some());
    let kept_bytes = match (of_other_users, other_shortfall) {
        (Some(_), _) => 0,
        (None, Some(_)) => tolerated_bytes,
        (None, None) => 2 * refused.map(|candidate| candidate.bytes).min().unwrap_or(0) + tolerated_bytes,
    };
    candidates.retain(|candidate| candidate.bytes > kept_bytes);

    // Candidates that together hold less than the shortfall did not cause it.
    if candidates.iter().map(|candidate| candidate.bytes).sum::<usize>() < shortfall {
        return Vec::new();
    }

    candidates.sort_by_key(|candidate| Reverse(candidate.bytes));
    let mut chosen = Vec::new();
    let mut expected = 0;
    for candidate in candidates {
        if expected >= target {
            break;
        }
        // A spared connection will probably be spared again. Counting its bytes would shield the smaller candidates.
        if !candidate.was_spared {
            expected += candidate.bytes;
        }
        chosen.push(candidate);
    }
    chosen
}

#[cfg(test)]
mod tests {
    use super::Action::{Close, EndOwnStreams, Release};
    use super::*;

    const MIB: usize = 1 << 20;

    #[test]
    fn only_the_connections_that_cause_a_shortage_are_chosen() {
        let idle = Sample::default();
        let stalled = |mib: usize| Sample { waiting_bytes: mib * MIB, ..idle };
        let watching = |mib: usize| Sample { open_bytes: mib * MIB, ..idle };
        let tiny = Sample { waiting_bytes: GUARANTEED_CONNECTION_BYTES, ..idle };
        let busy = Sample { transferred_bytes: 90 * MIB, ..stalled(90) };
        let spared = Sample { was_spared: true, ..stalled(100) };
        let none = Refusals::default();
        let call = Refusals { calls: Some(10 * MIB), open: None };
        let open = Refusals { calls: None, open: Some(10 * MIB) };
        let refused = |sample| Sample { refusals: call, ..sample };
        let other = |sample| Sample { user: 7, ..sample };
        let release = |index: usize, mib: usize| (index, Release(mib * MIB));
        #[rustfmt::skip]
        let cases = [
            ("no refusal", none, vec![stalled(300)], vec![]),
            ("refused neighbour", none, vec![stalled(10), refused(idle)], vec![release(0, 10)]),
            ("too small to be the cause", call, vec![stalled(9)], vec![]),
            ("the cause together", call, vec![stalled(4), stalled(6)], vec![release(1, 6), release(0, 4)]),
            ("a quarter is enough", call, vec![stalled(50), stalled(100)], vec![release(1, 100)]),
            ("guaranteed memory", call, vec![tiny; 1000], vec![]),
            ("busy client", call, vec![busy], vec![]),
            ("spared before", call, vec![spared, stalled(8)], vec![release(0, 100), release(1, 8)]),
            ("twice as large", none, vec![refused(stalled(20)), stalled(40)], vec![(0, EndOwnStreams)]),
            ("over twice", none, vec![refused(stalled(20)), stalled(41)], vec![release(1, 41), (0, EndOwnStreams)]),
            ("release comes first", call, vec![refused(stalled(20))], vec![release(0, 20), (0, EndOwnStreams)]),
            ("refused stream", open, vec![stalled(20)], vec![release(0, 20)]),
            ("few watches", open, vec![watching(160)], vec![]),
            ("many watches", open, vec![watching(61), watching(100)], vec![(1, Close)]),
            ("largest user", open, vec![other(watching(70)), watching(60), watching(50)], vec![(1, Close), (2, Close)]),
            ("spared leak", none, vec![other(watching(9)), Sample { refusals: open, was_spared: true, ..watching(200) }], vec![]),
            ("own leak", none, vec![other(watching(70)), Sample { refusals: open, ..watching(60) }, watching(50)], vec![]),
            ("many watches, refused call", call, vec![watching(200)], vec![]),
        ];
        for (name, other_refusals, connections, expected) in cases {
            let open_bytes = connections.iter().map(|sample| sample.open_bytes).sum();
            let round = Round { budget_bytes: 400 * MIB, open_bytes, other_refusals, connections };
            assert_eq!(decide(&round), expected, "{name}");
        }
    }

    #[test]
    fn small_connections_do_not_shield_their_user() {
        let leak = Sample { open_bytes: 1 << 10, ..Sample::default() };
        let refusals = Refusals { calls: None, open: Some(MIB) };
        let connections =
            [vec![Sample { user: 7, open_bytes: MIB, refusals, ..leak }], vec![leak; 10_000]].concat();
        let round = Round {
            budget_bytes: 16 * MIB,
            open_bytes: 11 * MIB,
            other_refusals: Refusals::default(),
            connections,
        };
        let closed = decide(&round);
        assert!(closed.len() == 4096 && closed.iter().all(|(index, _)| *index > 0), "{}", closed.len());
    }
}
