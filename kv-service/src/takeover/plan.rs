//! The decision logic of a takeover, without I/O. From the log positions that all voters report, it chooses which etcd
//! entries the cluster keeps, and what this member does next.
//!
//! ```text
//! entry        7   8   9  10  11        ▓ in the database   ░ only in the WAL
//! n1           ▓   ▓   ░
//! n2           ▓   ▓   ▓   ░            A majority holds entry 10, so it may have been acknowledged.
//! n3           ▓   ░   ░   ░   ░        Entry 11 was never committed. n2 replays 10, and sends the result.
//! ```
//! Each member first *prepares* by storing the converted data, then *fences* etcd so that it cannot start, and finally
//! *switches* by replacing etcd's files with that data.
//!
//! The order and names of the serialized fields are part of the peer protocol, and of the stored plan.

use anyhow::{Result, bail};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_128;

use super::checks;
use crate::backup::etcd::directory::{EtcdDirectory, Member};

/// A summary of one member's etcd data directory. It changes only while etcd is running on that member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Position {
    pub(super) cluster_id: u64,
    pub(super) member_id: u64,
    /// The member's name in kvd.
    pub(super) name: String,
    /// The index of the last entry applied to the database. `members` is the membership at that index.
    pub(super) applied: u64,
    pub(super) members: Vec<Member>,
    /// The WAL entries after `applied`.
    tail: Vec<Run>,
    /// Whether the WAL follows the database without a gap, so that it can be replayed.
    is_contiguous: bool,
}

/// Consecutive entries of one term.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Run {
    term: u64,
    first: u64,
    last: u64,
}

impl Position {
    pub(super) fn from_directory(directory: &EtcdDirectory, name: &str, members: Vec<Member>) -> Self {
        let log = &directory.log;
        let mut tail: Vec<Run> = Vec::new();
        for entry in &log.unapplied {
            match tail.last_mut() {
                Some(run) if run.term == entry.term && run.last + 1 == entry.index => run.last = entry.index,
                _ => tail.push(Run { term: entry.term, first: entry.index, last: entry.index }),
            }
        }
        Self {
            cluster_id: log.cluster_id,
            member_id: log.member_id,
            name: name.to_owned(),
            applied: log.applied,
            members,
            tail,
            is_contiguous: log.gap().is_none(),
        }
    }

    fn holds(&self, index: u64, term: u64) -> bool {
        self.term_of(index) == Some(term)
    }

    fn term_of(&self, index: u64) -> Option<u64> {
        self.tail.iter().find(|run| (run.first..=run.last).contains(&index)).map(|run| run.term)
    }

    /// Whether both positions describe the same files. Ignores `members`, which different releases may derive
    /// differently.
    pub(super) fn has_same_files(&self, other: &Self) -> bool {
        *self == Self { members: self.members.clone(), ..other.clone() }
    }

    /// A sort key for positions. The greatest position has the newest member list.
    pub(super) const fn progress(&self) -> (u64, u64) {
        (self.applied, self.member_id)
    }
}

/// Which member's data the new cluster starts from, and up to which entry. All voters compute the same plan as long as
/// their positions do not change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Plan {
    /// One position per voter, sorted by member id.
    pub(super) positions: Vec<Position>,
    /// The index of the last entry to keep.
    pub(super) through: u64,
    /// The member that converts its data.
    source: u64,
}

impl Plan {
    /// `positions` must contain one position per voter.
    pub(super) fn new(mut positions: Vec<Position>) -> Result<Self> {
        positions.sort_by_key(|position| position.member_id);
        checks::unique_names(positions.iter().map(|position| &*position.name))?;
        let applied = positions.iter().map(|position| position.applied).max().unwrap_or(0);
        // An acknowledged entry, and every entry before it, is in the WAL on a majority of members [Raft §5.3].
        let is_on_majority = |run: &&Run| {
            let holders = positions.iter().filter(|position| position.holds(run.last, run.term));
            run.last > applied && holders.count() > positions.len() / 2
        };
        let runs = positions.iter().flat_map(|position| &position.tail);
        let last = runs.filter(is_on_majority).max_by_key(|run| run.last);
        let has_last_entry = |position: &&Position| match last {
            Some(run) => position.holds(run.last, run.term),
            None => position.applied == applied,
        };
        let through = last.map_or(applied, |run| run.last);
        let candidates = positions.iter().filter(has_last_entry).filter(|position| position.is_contiguous);
        let Some(source) = candidates.max_by_key(|position| position.progress()) else {
            bail!(
                "no member can replay its WAL up to entry {through}: start etcd once more on all members, and let them \
                 catch up"
            );
        };
        Ok(Self { through, source: source.member_id, positions })
    }

    pub(super) fn source(&self) -> &Position {
        self.position_of(self.source).expect("the source is a voter")
    }

    pub(super) fn position_of(&self, member_id: u64) -> Option<&Position> {
        self.positions.iter().find(|position| position.member_id == member_id)
    }

    /// The voters, as the newest database lists them.
    pub(super) fn members(&self) -> &[Member] {
        &self.positions.iter().max_by_key(|position| position.progress()).expect("there is a voter").members
    }

    /// Whether a member can reach entry `through` from its own files, in which case its data must equal the source's.
    pub(super) fn is_reachable_from(&self, position: &Position, others: &[PeerStatus]) -> bool {
        let reported_term = others.iter().find_map(|status| match status {
            PeerStatus::Report(report) if report.position.applied == self.through => report.applied_term,
            _ => None,
        });
        // Two logs are known to match only if both the index and the term match [Raft §5.3].
        let term = self.source().term_of(self.through).or(reported_term);
        let has_entry =
            position.applied == self.through || term.is_some_and(|term| position.holds(self.through, term));
        position.is_contiguous && has_entry
    }

    /// Identifies the plan in reports, and also serves as the new cluster's bootstrap token.
    pub(super) fn token(&self) -> String {
        let json = serde_json::to_vec(self).expect("strings and numbers always serialize");
        format!("etcd {:x} {:032x}", self.source().cluster_id, xxh3_128(&json))
    }
}

/// A member's progress in the takeover.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Report {
    pub(super) position: Position,
    /// The term of the last entry in the database. Release 0.1.5 neither sends nor reads it.
    pub(super) applied_term: Option<u64>,
    /// The plan's token, once the member has stored the converted data and is able to serve it.
    pub(super) prepared: Option<String>,
    pub(super) is_fenced: bool,
}

/// Another voter's response to the current poll. Older reports are never reused, because etcd may have run there since.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum PeerStatus {
    Report(Report),
    /// The voter has already switched, using the plan that this member prepared.
    Switched,
    /// The voter sent no report, for the given reason.
    Absent(String),
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Action {
    Wait,
    Prepare(Plan),
    Fence,
    Switch,
    /// Lifts the fence, and removes the prepared state.
    Abandon,
}

/// Decides this member's next step from the responses of all other voters.
pub(super) fn next_action(local: &Report, prepared: Option<&Plan>, others: &[PeerStatus]) -> Result<Action> {
    let mut reports = vec![local];
    for status in others {
        match status {
            PeerStatus::Report(report) => reports.push(report),
            PeerStatus::Switched if prepared.is_some() => {
                return Ok(if local.is_fenced { Action::Switch } else { Action::Fence });
            }
            PeerStatus::Switched | PeerStatus::Absent(_) => {}
        }
    }
    let all_reported = reports.len() == others.len() + 1;
    let Some(plan) = prepared else {
        if !all_reported {
            return Ok(Action::Wait);
        }
        return Plan::new(reports.iter().map(|report| report.position.clone()).collect())
            .map(Action::Prepare);
    };
    // A changed position means that etcd has run on that member. The member will never fence for this plan, so no member
    // can have switched, and the plan is safe to abandon.
    if reports.iter().any(|report| plan.position_of(report.position.member_id) != Some(&report.position)) {
        return Ok(Action::Abandon);
    }
    if !all_reported || reports.iter().any(|report| report.prepared != local.prepared) {
        return Ok(Action::Wait);
    }
    if !local.is_fenced {
        return Ok(Action::Fence);
    }
    Ok(if reports.iter().all(|report| report.is_fenced) { Action::Switch } else { Action::Wait })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `terms` has the term of each entry after `applied`.
    fn position(member_id: u64, applied: u64, terms: &[u64]) -> Position {
        let runs =
            (applied + 1..).zip(terms).map(|(index, term)| Run { term: *term, first: index, last: index });
        Position {
            cluster_id: 1,
            member_id,
            name: format!("n{member_id}"),
            applied,
            members: Vec::new(),
            tail: runs.collect(),
            is_contiguous: true,
        }
    }

    /// Returns the index of the last entry to keep, and the id of the source member.
    fn choose(members: &[(u64, &[u64])]) -> (u64, u64) {
        let positions = (1..).zip(members).map(|(id, (applied, terms))| position(id, *applied, terms));
        let plan = Plan::new(positions.collect()).unwrap();
        (plan.through, plan.source)
    }

    #[test]
    fn an_entry_is_kept_if_applied_anywhere_or_logged_by_a_majority() {
        assert_eq!(choose(&[(8, &[2]), (9, &[2]), (7, &[2, 2, 2, 2])]), (10, 2));
        assert_eq!(choose(&[(5, &[]), (9, &[2, 2]), (9, &[])]), (9, 3));
        assert_eq!(choose(&[(9, &[]), (7, &[2, 2, 2]), (8, &[2, 2])]), (10, 3), "n1 lacks entry 10");
        assert_eq!(choose(&[(7, &[2, 2]), (7, &[3, 3]), (7, &[3])]), (8, 3), "the terms of entry 9 differ");
        assert_eq!(choose(&[(7, &[2]), (7, &[2]), (7, &[]), (7, &[])]), (7, 4), "half is not a majority");
        assert_eq!(choose(&[(7, &[2, 3])]), (9, 1));
    }

    #[test]
    fn a_member_with_a_wal_gap_counts_for_quorum_but_is_never_the_source() {
        let with_gap = Position { is_contiguous: false, ..position(1, 9, &[2]) };
        let plan = Plan::new(vec![with_gap.clone(), position(2, 8, &[2, 2]), position(3, 8, &[])]).unwrap();
        assert_eq!((plan.through, plan.source), (10, 2));
        assert!(Plan::new(vec![with_gap]).unwrap_err().to_string().contains("start etcd once more"));
    }

    #[test]
    fn a_member_is_compared_only_if_it_provably_has_the_last_entry() {
        let source = position(3, 9, &[]);
        let plan = Plan::new(vec![position(1, 7, &[]), position(2, 7, &[]), source.clone()]).unwrap();
        for (local, applied_term, expected) in [
            (position(1, 9, &[]), None, true),
            (position(1, 7, &[2, 3, 3]), Some(3), true),
            (position(1, 7, &[2, 2]), Some(3), false),
            (position(1, 7, &[2, 3]), None, false),
            (position(1, 7, &[2]), Some(3), false),
        ] {
            let report = Report { position: source.clone(), applied_term, prepared: None, is_fenced: false };
            assert_eq!(plan.is_reachable_from(&local, &[PeerStatus::Report(report)]), expected, "{local:?}");
        }
    }

    #[test]
    fn a_member_fences_when_all_are_prepared_and_switches_when_all_are_fenced() {
        let plan = Plan::new((1..=3).map(|id| position(id, 7, &[])).collect()).unwrap();
        // `step` is 0 for unprepared, 1 for prepared and 2 for fenced.
        let report = |id, step: u8| Report {
            position: position(id, 7, &[]),
            applied_term: None,
            prepared: (step > 0).then(|| plan.token()),
            is_fenced: step > 1,
        };
        let action = |local: u8, second: PeerStatus, third: u8| {
            let others = [second, PeerStatus::Report(report(3, third))];
            next_action(&report(1, local), (local > 0).then_some(&plan), &others).unwrap()
        };
        let at = |step| PeerStatus::Report(report(2, step));
        let absent = || PeerStatus::Absent(String::new());
        assert_eq!(action(0, absent(), 0), Action::Wait);
        assert_eq!(action(0, at(0), 1), Action::Prepare(plan.clone()));
        assert_eq!([action(1, at(0), 1), action(1, absent(), 2)], [Action::Wait, Action::Wait]);
        assert_eq!(action(1, at(1), 2), Action::Fence);
        assert_eq!([action(2, at(1), 2), action(2, absent(), 2)], [Action::Wait, Action::Wait]);
        assert_eq!(
            [action(2, at(2), 2), action(2, PeerStatus::Switched, 2)],
            [Action::Switch, Action::Switch]
        );

        let has_run_etcd = PeerStatus::Report(Report { position: position(2, 8, &[]), ..report(2, 0) });
        assert_eq!(action(2, has_run_etcd, 2), Action::Abandon);
    }
}
