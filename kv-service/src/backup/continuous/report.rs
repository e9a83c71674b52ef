//! Builds the reports of `kvd snapshot list` and `verify` for a continuous backup: the restorable ranges, and any
//! missing or corrupt objects. `list` relies on object names, whereas `verify` replays everything.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::io;
use std::time::Duration;

use kv_client::internal::escape::{printable, shell_bytes};
use raft_core::block::EntryKind;

use super::catalog::Chain;
use super::entries::Entries;
use super::names::{Object, VANISHED};
use super::replay::{Goal, Observer, Problem, ProblemKind, Reader, Replayed};
use super::selection::{self, MAX_UPLOAD_GAP_MS, RestorePoint};
use super::target::Location;
use crate::config::time::{Time, display_restore_point};
use crate::store::journal::HistoryPoint;

/// How long a new chain may go without its first full backup, unless `--max-age` is given.
const FIRST_FULL_GRACE_PERIOD: Duration = Duration::from_secs(3600);

/// How much of a target a report reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Listing {
    /// Only object names, which reveal missing objects but not corruption.
    Names,
    /// All objects. The report needs as much memory as a node.
    Contents,
}

/// The result of a report.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Findings {
    /// The restorable ranges and any problems, for display.
    pub text: String,
    /// Whether no object is missing or corrupt.
    pub is_intact: bool,
    /// Whether the latest restore point is within the maximum age, if one was given.
    pub is_recent: bool,
    /// Whether every failed check could be a false alarm. For example, the first full backup may still be in progress.
    /// A format 1 backup may also look stale only because the cluster is idle.
    pub(crate) is_inconclusive: bool,
}

/// What can be restored from a chain.
#[derive(Debug, Default)]
pub(super) struct Coverage {
    /// The first and the last restore point of each range, in ascending order.
    pub(super) ranges: Vec<(HistoryPoint, HistoryPoint)>,
    /// The ranges that contain commands without an exact timestamp.
    pub(super) inexact_ranges: Vec<(HistoryPoint, HistoryPoint)>,
    pub(super) problems: Vec<Problem>,
}

impl Observer for Coverage {
    fn on_object(&mut self, object: &Object, entries: &Entries, applied: HistoryPoint) {
        let mut new = entries.with_times().filter(|(entry, _)| entry.id.index.0 > applied.index);
        if !new.any(|(entry, time)| entry.kind == EntryKind::Normal && !time.is_exact()) {
            return;
        }
        match self.inexact_ranges.last_mut().filter(|(_, last)| last.index == applied.index) {
            Some((_, last)) => *last = object.end,
            None => self.inexact_ranges.push((applied, object.end)),
        }
    }
}

impl Coverage {
    /// Determines what can be restored from `chain`. `all` lists every chain in the target.
    pub(super) fn for_chain(
        reader: &Reader<'_>,
        chain: &Chain,
        all: &[Chain],
        listing: Listing,
    ) -> io::Result<Self> {
        let others = all.iter().filter(|other| other.path != chain.path);
        let forks: Vec<_> = others.filter_map(|other| chain.last_shared_index(other)).collect();
        let mut coverage = Self::default();
        let mut until = chain.end().index;
        let mut has_later_full = false;
        // Visit the full backups from newest to oldest. Each needs entries up to `until`, which is the index of the
        // next newer full backup, or the end of the chain.
        for full in chain.full_backups().rev() {
            // A gap is expected right after the point where another chain forks off. Retention keeps the objects that
            // both chains share, but deletes this chain's expired objects after them.
            let contiguous_end = chain.last_contiguous_index(full.end.index);
            let is_base = |object: &Object| object.end.index >= until;
            if has_later_full
                && contiguous_end < until
                && forks.contains(&contiguous_end)
                && chain.entries_between(contiguous_end + 1, until).all(is_base)
            {
                until = contiguous_end;
                has_later_full = false;
            }
            let known_problems = coverage.problems.len();
            let reached = match listing {
                Listing::Names => Some(coverage.check_names(reader, chain, full, until)),
                Listing::Contents => coverage.replay(reader, chain, full, until)?,
            };
            // Ignore missing objects if retention has deleted this range since we listed it. Retention deletes the full
            // backup first, so check whether the full backup still exists.
            if has_later_full
                && coverage.problems.len() > known_problems
                && !reader.target.exists(&full.key)?
            {
                coverage.problems.truncate(known_problems);
                continue;
            }
            let Some(reached) = reached else { continue };
            match coverage.ranges.last_mut().filter(|_| has_later_full && reached.index == until) {
                Some((first, _)) => *first = full.end,
                None if reached.index == full.end.index && reached.time_ms < full.end.time_ms => {
                    coverage.ranges.push((reached, reached));
                }
                None => coverage.ranges.push((full.end, reached)),
            }
            until = full.end.index;
            has_later_full = true;
        }
        coverage.ranges.reverse();
        coverage.inexact_ranges.sort();
        Ok(coverage)
    }

    fn check_names(&mut self, reader: &Reader<'_>, chain: &Chain, full: &Object, until: u64) -> HistoryPoint {
        let index = chain.last_contiguous_index(full.end.index).min(until);
        let (reached, later) =
            chain.objects.split_at(chain.objects.partition_point(|object| object.end.index <= index));
        self.problems.extend(
            later.first().filter(|_| index < until).map(|later| reader.describe_gap(later, index + 1)),
        );
        reached.last().map_or(full.end, |object| object.end)
    }

    fn replay(
        &mut self,
        reader: &Reader<'_>,
        chain: &Chain,
        full: &Object,
        until: u64,
    ) -> io::Result<Option<HistoryPoint>> {
        let store = match reader.load(chain, full)? {
            Ok(store) => store,
            Err(problem) => {
                self.problems.push(problem);
                return Ok(None);
            }
        };
        let mut replayed = Replayed { store, point: full.end, problems: Vec::new() };
        reader.replay(chain, &mut replayed, Goal::Index(until), self)?;
        self.problems.append(&mut replayed.problems);
        Ok(Some(replayed.point))
    }
}

/// Describes all chains.
pub(super) fn report(
    reader: &Reader<'_>,
    chains: &[Chain],
    listing: Listing,
    max_age: Option<Duration>,
    now_ms: u64,
) -> io::Result<Findings> {
    let mut clusters = BTreeMap::<&str, Vec<(&Chain, Coverage)>>::new();
    let mut has_definite_failure = false;
    for chain in chains {
        let mut coverage = Coverage::for_chain(reader, chain, chains, listing)?;
        has_definite_failure |= !coverage.problems.is_empty();
        if let Some(problem) = reader.describe_missing_full(chain)
            && !is_superseded(chain, chains)
        {
            coverage.problems.push(problem);
            // If the chain is new and still growing, assume that its first full backup is in progress.
            let began_ms = chain.objects.first().map_or(now_ms, |first| first.end.time_ms);
            has_definite_failure |= chain.end().time_ms.abs_diff(now_ms) > MAX_UPLOAD_GAP_MS
                || Duration::from_millis(now_ms.saturating_sub(began_ms))
                    > max_age.unwrap_or(FIRST_FULL_GRACE_PERIOD);
        }
        clusters.entry(&chain.directory.cluster).or_default().push((chain, coverage));
    }
    let mut findings =
        Findings { text: String::new(), is_intact: true, is_recent: true, is_inconclusive: false };
    for (cluster, coverages) in &clusters {
        let is_intact = coverages.iter().all(|(_, coverage)| coverage.problems.is_empty());
        let verdict = match listing {
            _ if !is_intact => "is incomplete",
            Listing::Names => "has no missing objects",
            Listing::Contents => "is intact",
        };
        findings.is_intact &= is_intact;
        _ = writeln!(
            findings.text,
            "{}: the continuous backup {verdict}\n",
            printable(&reader.location.full_path(cluster))
        );
        describe(&mut findings.text, reader, coverages);
        if listing == Listing::Contents && needs_new_chain(coverages) {
            findings.text.push_str(&healing_steps(reader.location, cluster));
        }
        findings.text.push('\n');
    }
    if let Some(max_age) = max_age {
        for chain in chains.iter().filter(|chain| must_be_recent(chain, chains, now_ms)) {
            let lineage =
                || clusters.values().flatten().filter(|(other, _)| selection::is_in_lineage(chain, other));
            let last = lineage().filter_map(|(_, coverage)| Some(coverage.ranges.last()?.1)).max();
            let may_be_idle = lineage().all(|(other, _)| other.directory.is_format_1());
            if let Some(message) = age_problem(last, may_be_idle, max_age, now_ms) {
                findings.is_recent = false;
                has_definite_failure |= last.is_some() && !may_be_idle;
                let path = reader.location.full_path(&chain.directory.cluster);
                _ = writeln!(findings.text, "{}: {message}", printable(&path));
            }
        }
    }
    let has_passed = findings.is_intact && findings.is_recent;
    findings.is_inconclusive = !has_passed && !has_definite_failure;
    findings.text.truncate(findings.text.trim_end().len());
    Ok(findings)
}

/// Whether a corrupt or missing object keeps the end of a cluster's latest chain from being restored. An object in a
/// newer format is neither.
fn needs_new_chain(coverages: &[(&Chain, Coverage)]) -> bool {
    coverages.iter().max_by_key(|(chain, _)| chain.end().time_ms).is_some_and(|(chain, coverage)| {
        chain.full_backups().next().is_some()
            && coverage.problems.iter().any(|problem| problem.kind != ProblemKind::Unsupported)
            && coverage.ranges.last().is_none_or(|(_, last)| last.index < chain.end().index)
    })
}

/// A leader takes a full backup as soon as its last one has disappeared, so these steps need no restart. The moved
/// directory keeps its name, by which an undo finds its cluster.
fn healing_steps(location: &Location, cluster: &str) -> String {
    const PROBLEM: &str = "Later uploads cannot be restored until the next full backup.";
    if cluster.is_empty() {
        return format!("\n{PROBLEM} For the steps to a new full backup, verify the whole target.\n");
    }
    let path = location.full_path(cluster);
    let command = match location {
        Location::Directory(_) => format!("mv -t ELSEWHERE -- {}", shell_bytes(path.as_bytes())),
        Location::Bucket { .. } => {
            let source = shell_bytes(format!("{path}/").as_bytes());
            let destination = shell_bytes(format!("s3://ELSEWHERE/{cluster}/").as_bytes());
            format!("aws s3 mv --recursive {source} {destination}")
        }
    };
    format!(
        "\n{PROBLEM} If this cluster is running, start a new backup chain now:\n  \
         1. Move its directory into another one, outside the target, where its intact ranges stay restorable:\n     \
         {command}\n  \
         2. Leave the nodes running. The leader notices within seconds, and uploads a new full backup.\n  \
         3. Run kvd snapshot verify again after ten seconds, and delete {} to clear the leader's warning.\n",
        printable(&format!("{path}/{VANISHED}"))
    )
}

/// Whether `chain`, which has no full backup, was superseded by a later chain. This happens when a leader stops before
/// its first full backup, or while retention is deleting a chain.
fn is_superseded(chain: &Chain, all: &[Chain]) -> bool {
    let replaces =
        |later: &Chain| later.directory.cluster == chain.directory.cluster && later.end() > chain.end();
    !chain.is_flagged && all.iter().filter(|later| later.full_backups().next().is_some()).any(replaces)
}

/// Whether `--max-age` applies to `chain`. It applies to the newest chain, and to any other chain that could be the
/// production cluster's. Otherwise a fresh backup from a cloned cluster could hide that the original's backup has
/// stalled.
fn must_be_recent(chain: &Chain, all: &[Chain], now_ms: u64) -> bool {
    let Some(newest) = all.iter().max_by_key(|chain| chain.end().time_ms.min(now_ms)) else { return false };
    chain.path == newest.path || selection::competes(chain, newest, all, RestorePoint::Time(now_ms), now_ms)
}

fn describe(text: &mut String, reader: &Reader<'_>, coverages: &[(&Chain, Coverage)]) {
    let is_one_lineage = selection::is_one_lineage(coverages.iter().map(|(chain, _)| *chain));
    let mut previous: Option<HistoryPoint> = None;
    for (chain, Coverage { ranges, inexact_ranges, problems }) in coverages {
        if !is_one_lineage {
            _ = writeln!(text, "  history {}", printable(&reader.location.full_path(&chain.path)));
        }
        if ranges.is_empty() && problems.is_empty() {
            _ = writeln!(
                text,
                "  entries without a full backup, up to {}",
                display_restore_point(chain.end())
            );
        }
        for (first, last) in inexact_ranges {
            _ = writeln!(
                text,
                "  some times are unknown between {} and {}",
                display_restore_point(*first),
                display_restore_point(*last)
            );
        }
        for (first, last) in ranges {
            if let Some(before) = previous.replace(*last).filter(|_| is_one_lineage) {
                _ = writeln!(text, "  gap between {} and {}", Time(before.time_ms), Time(first.time_ms));
            }
            _ = writeln!(
                text,
                "  can be restored from {} to {}",
                display_restore_point(*first),
                display_restore_point(*last)
            );
        }
        problems.iter().for_each(|problem| _ = writeln!(text, "  {}", printable(&problem.text)));
    }
}

fn age_problem(
    last: Option<HistoryPoint>,
    may_be_idle: bool,
    max_age: Duration,
    now_ms: u64,
) -> Option<String> {
    let limit = humantime::format_duration(max_age);
    let Some(last) = last else { return Some("there is no restore point".to_owned()) };
    let age = Duration::from_millis(now_ms.abs_diff(last.time_ms));
    let seconds = humantime::format_duration(Duration::from_secs(age.as_secs()));
    match last.time_ms > now_ms {
        _ if age <= max_age => None,
        true => Some(format!(
            "the latest restore point is {seconds} in the future, so its age is unknown: check the clocks"
        )),
        false if may_be_idle => Some(format!(
            "the age of the backup is unknown: its last write is {seconds} old, but the cluster may just be \
             idle. Below cluster version 5, an idle cluster uploads nothing. Run kvctl doctor to check whether \
             the backup works"
        )),
        false => Some(format!(
            "the latest restore point is {seconds} old, but the maximum age is {limit}: run kvctl doctor, and \
             check that this location is the leader's --backup-to target"
        )),
    }
}
