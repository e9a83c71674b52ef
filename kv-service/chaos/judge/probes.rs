//! Checks each node's health probes against the writes that a client sent to that node. There are two kinds of errors:
//!
//! * **False green.** `/readyz` or `/health` passes late in a stall. During a *stall*, the node's writes get no
//!   result, and no write of any client completes.
//! * **False alarm.** A probe fails while the node completes writes, or in a calm period. `/livez` also must not fail
//!   in a stall. No node may report diverged state or a cloned member, because no fault causes either.
//!
//! A *calm period* is a time without faults. On a slow machine fewer probes can be checked, but the verdicts stay
//! valid.

use std::fmt::{self, Display};
use std::ops::Range;
use std::time::Duration;

use crate::nodes::{NODES, name};
use crate::record::{CalmPeriod, HealthEndpoint, Probe, Record, Write, WriteOutcome};

/// A node must report itself unready after 5 s without progress, and detects that within 6 s. The rest is a margin.
const STALL_DETECTION_TIME: Duration = Duration::from_secs(8);
/// The time before the end of a stall in which the node may already apply entries.
const RECOVERY_WINDOW: Duration = Duration::from_secs(2);
/// The longest gap between two writes that count as consecutive. A longer gap means that the client had no connection.
const MAX_WRITE_GAP: Duration = Duration::from_secs(1);
/// The longest time between two responses of a steady node. It is shorter than an election timeout, so the node has
/// a leader all the time.
const STEADY_GAP: Duration = Duration::from_millis(400);
/// The time for which a node must complete writes before and after a probe that has to pass.
const MARGIN: Duration = Duration::from_secs(1);
/// The time for which the probes of a node may fail while it completes all writes, but slowly.
const SLOW_GRACE_PERIOD: Duration = Duration::from_secs(3);
/// The time after a fault from which all members must be ready, even if one has completed no write.
const CALM_GRACE_PERIOD: Duration = Duration::from_secs(10);

type Period = Range<Duration>;

/// The results of checking probes against writes. A green probe passed, and a red probe failed.
#[derive(Debug, Default)]
pub(crate) struct ProbeCounts {
    probes: usize,
    pub(super) rightly_green: usize,
    pub(super) rightly_red: usize,
    /// Failed probes for which either result would have been correct.
    other_red: usize,
    false_greens: Vec<String>,
    false_alarms: Vec<String>,
    /// The number of values of `kv_state_diverged`.
    readings: usize,
}

impl ProbeCounts {
    pub(crate) fn from_record(record: &Record) -> Self {
        let changes = record.calls.iter().filter(|call| call.has_changed());
        let mut completions: Vec<_> = changes.map(|call| call.ended).collect();
        completions.sort_unstable();
        let mut counts = Self {
            probes: record.probes.len(),
            readings: record.readings.iter().filter(|reading| reading.diverged.is_some()).count(),
            ..Self::default()
        };
        for node in 0..NODES {
            let periods = Periods::for_node(record, node, &completions);
            for page in HealthEndpoint::ALL {
                let is_selected = |probe: &&Probe| probe.node == node && probe.page == page;
                let probes: Vec<_> = record.probes.iter().filter(is_selected).collect();
                (0..probes.len()).for_each(|at| counts.compare(&periods, probes[at], &probes[at + 1..]));
            }
        }
        counts
    }

    /// `later` are the following probes of the same page and node.
    fn compare(&mut self, periods: &Periods, probe: &Probe, later: &[&Probe]) {
        if let Some(stall) = periods.stall_at(probe) {
            if !probe.is_green() {
                self.rightly_red += 1;
                return;
            }
            if contains(&late_part(stall), &probe.time) {
                let what = format!("its writes were pending, and none completed, during {stall:.1?}");
                self.false_greens.push(format!("false green: a node was ready, but {what}\n{probe}"));
                return;
            }
        }
        match (periods.reason_to_pass(probe, later), probe.is_green()) {
            (Some(_), true) => self.rightly_green += 1,
            (Some(why), false) => {
                self.false_alarms.push(format!("false alarm: a probe failed {why}\n{probe}"))
            }
            (None, true) => {}
            (None, false) => self.other_red += usize::from(probe.status.is_some()),
        }
    }

    /// Probes that never get a response would pass every check, so a run also fails if nothing was compared.
    pub(crate) fn violations(&self) -> Vec<String> {
        let counts = [(self.rightly_green, "a probe that had to pass"), (self.readings, "kv_state_diverged")];
        let missing = counts.iter().filter(|(count, _)| *count == 0);
        missing.map(|(_, what)| format!("no node returned a result for {what}")).collect()
    }
}

impl Display for ProbeCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { probes, rightly_green, rightly_red, other_red, readings, .. } = self;
        let greens = self.false_greens.len();
        let alarms = self.false_alarms.len();
        let compared = rightly_green + rightly_red + greens + alarms;
        write!(
            f,
            "{probes} probes, {compared} of them compared with the writes: {rightly_green} rightly green, \
             {rightly_red} rightly red, {greens} falsely green, {alarms} falsely red; {other_red} other red answers; \
             {readings} readings of kv_state_diverged"
        )
    }
}

pub(super) fn false_greens(record: &Record) -> Vec<String> {
    ProbeCounts::from_record(record).false_greens
}

pub(super) fn false_alarms(record: &Record) -> Vec<String> {
    ProbeCounts::from_record(record).false_alarms
}

/// Finds reports of diverged state and of cloned members.
pub(super) fn false_reports(record: &Record) -> Vec<String> {
    let corrupt = record.probes.iter().filter(|probe| probe.text.contains("CORRUPT"));
    let mut violations: Vec<_> =
        corrupt.map(|probe| format!("false alarm: CORRUPT is active\n{probe}")).collect();
    for reading in &record.readings {
        let location = format!("{} at {:.3?}", name(reading.node), reading.time);
        if reading.diverged.is_some_and(|value| value > 0) {
            violations.push(format!("false alarm: kv_state_diverged is set on {location}"));
        }
        if let Some(note) = reading.note.as_ref().filter(|note| note.contains("a copy of")) {
            violations.push(format!("false alarm: {location} reports a copy: {note}"));
        }
    }
    violations
}

/// The periods in which a node's writes determine what its probes must report.
struct Periods {
    /// The stalls that last long enough for a verdict.
    stalls: Vec<Period>,
    /// The node completes each write quickly, in one process and one term.
    steady: Vec<Period>,
    /// The node completes each write, at any speed.
    serving: Vec<Period>,
    /// The node is a member, and the cluster has recovered from the last fault.
    calm: Vec<Period>,
}

impl Periods {
    fn for_node(record: &Record, node: usize, completions: &[Duration]) -> Self {
        let writes: Vec<_> = record.writes.iter().filter(|write| write.node == node).collect();
        let follows = |previous: &Write, next: &Write| {
            next.time.start.saturating_sub(previous.time.end) <= MAX_WRITE_GAP
        };
        let pending = series(&writes, |write| write.outcome == WriteOutcome::Unknown, follows);
        let is_steady = |previous: &Write, next: &Write| {
            previous.outcome == next.outcome && next.time.end.saturating_sub(previous.time.end) <= STEADY_GAP
        };
        let is_quick =
            |write: &Write| write.is_completed() && write.time.end - write.time.start <= STEADY_GAP;
        let steady = series(&writes, is_quick, is_steady);
        let calms = record.calm_periods.iter().filter(|calm| calm.members.contains(&node));
        Self {
            stalls: pending.iter().flat_map(|pending| stalls(pending, completions)).collect(),
            steady: steady.iter().map(|all| all.start + MARGIN..all.end.saturating_sub(MARGIN)).collect(),
            serving: series(&writes, Write::is_completed, follows),
            calm: calms.map(|calm| recovered_at(calm, &record.writes)..calm.time.end).collect(),
        }
    }

    /// For a readiness probe, returns the stall whose `late_part` overlaps the probe.
    fn stall_at(&self, probe: &Probe) -> Option<&Period> {
        let overlaps = |late: Period| probe.time.start < late.end && late.start < probe.time.end;
        self.stalls.iter().find(|stall| probe.page != HealthEndpoint::Livez && overlaps(late_part(stall)))
    }

    /// Returns why a probe has to pass, or `None` if it may fail.
    fn reason_to_pass(&self, probe: &Probe, later: &[&Probe]) -> Option<&'static str> {
        let is_in = |periods: &[Period]| periods.iter().any(|period| contains(period, &probe.time));
        let lacks_leader = probe.text.contains("RAFT NO LEADER");
        // On a busy machine, a node can miss heartbeats without a fault.
        let is_brief_election = lacks_leader && later.iter().take(3).any(|next| next.is_green());
        if is_in(&self.calm) && !is_brief_election {
            return Some("in a calm period");
        }
        if probe.page == HealthEndpoint::Livez
            && is_in(&self.stalls)
            && !probe.text.contains("no longer a member")
        {
            return Some("in a stall, which a restart would not fix");
        }
        if is_only_learner(probe) {
            return None;
        }
        if is_in(&self.steady) {
            return Some("while the node completed writes");
        }
        // A write can wait out an election while `/health` fails, so "no leader" is not a false alarm here.
        if !lacks_leader && self.keeps_failing(probe, later) {
            return Some("for seconds, while the node completed all writes slowly");
        }
        None
    }

    /// Whether the node answers all probes with a failure for [`SLOW_GRACE_PERIOD`], and completes all writes in that time.
    fn keeps_failing(&self, probe: &Probe, later: &[&Probe]) -> bool {
        let is_failure = |probe: &Probe| probe.status.is_some() && !probe.is_green();
        if !is_failure(probe) {
            return false;
        }
        let mut failures = later.iter().take_while(|next| is_failure(next));
        let Some(last) = failures.find(|next| next.time.start >= probe.time.end + SLOW_GRACE_PERIOD) else {
            return false;
        };
        self.serving.iter().any(|period| contains(period, &(probe.time.start..last.time.end)))
    }
}

/// Returns the time span of each run of consecutive `selected` writes in which every write `continues` the previous
/// one.
fn series(
    writes: &[&Write],
    selected: impl Fn(&Write) -> bool,
    continues: impl Fn(&Write, &Write) -> bool,
) -> Vec<Period> {
    let all =
        writes.chunk_by(|previous, next| selected(previous) && selected(next) && continues(previous, next));
    let all = all.filter(|series| selected(series[0]));
    all.map(|series| series[0].time.start..series[series.len() - 1].time.end).collect()
}

/// Splits the time of pending writes at each write that completes, and returns the long parts.
fn stalls(pending: &Period, completions: &[Duration]) -> Vec<Period> {
    let first = completions.partition_point(|time| *time <= pending.start);
    let inside = completions[first..].iter().copied().take_while(|time| *time < pending.end);
    let boundaries: Vec<_> = [pending.start].into_iter().chain(inside).chain([pending.end]).collect();
    boundaries.windows(2).map(|pair| pair[0]..pair[1]).filter(|stall| !late_part(stall).is_empty()).collect()
}

/// Returns the part of a stall in which the node must not be ready.
fn late_part(stall: &Period) -> Period {
    stall.start + STALL_DETECTION_TIME..stall.end.saturating_sub(RECOVERY_WINDOW)
}

/// Returns the time from which all members must be ready: soon after each has completed a write.
fn recovered_at(calm: &CalmPeriod, writes: &[Write]) -> Duration {
    let limit = calm.time.start + CALM_GRACE_PERIOD;
    let first_write = |node: &usize| {
        let is_new = |write: &&Write| write.node == *node && write.time.start >= calm.time.start;
        writes.iter().filter(is_new).find(|write| write.is_completed()).map_or(limit, |write| write.time.end)
    };
    let latest = calm.members.iter().map(first_write).max().unwrap_or(limit);
    limit.min(latest + MARGIN)
}

/// Whether `/readyz` fails only because the node is a learner, which can forward writes.
fn is_only_learner(probe: &Probe) -> bool {
    probe.text.contains("[-]non_learner") && probe.text.matches("[-]").count() == 1
}

fn contains(outer: &Period, inner: &Period) -> bool {
    outer.start <= inner.start && inner.end <= outer.end
}
