//! States what a target can restore: from the names alone, or after a replay of all objects.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::io;
use std::time::Duration;

use kv_client::escape::printable;
use raft_core::block::EntryKind;

use super::catalog::History;
use super::entries::Entries;
use super::names::Object;
use super::replay::{Goal, Observer, Reader, Replayed};
use super::selection::{self, Wanted};
use crate::backup::time::{Time, shown};
use crate::store::journal::Moment;

/// How much of a target a report reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Listing {
    /// The names, which show missing objects, but no damage.
    Names,
    /// All objects. The report needs as much memory as a node.
    Contents,
}

/// The result of a report.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Findings {
    /// The ranges of moments that can be restored, and the problems.
    pub text: String,
    /// Whether no object is missing or damaged.
    pub is_intact: bool,
    /// Whether the newest moment is within the limit for its age, if there is one.
    pub is_recent: bool,
}

/// What can be restored from the histories of a cluster.
#[derive(Debug, Default)]
pub(super) struct Survey {
    /// The first and the last moment of each range, in ascending order.
    pub(super) ranges: Vec<(Moment, Moment)>,
    /// The moments around commands without a time.
    pub(super) undated: Vec<(Moment, Moment)>,
    pub(super) problems: Vec<String>,
}

impl Observer for Survey {
    fn object(&mut self, object: &Object, entries: &Entries, applied: Moment) {
        let mut new = entries.dated().filter(|(entry, _)| entry.id.index.0 > applied.index);
        if !new.any(|(entry, date)| entry.kind == EntryKind::Normal && !date.is_exact()) {
            return;
        }
        match self.undated.last_mut().filter(|(_, last)| last.index == applied.index) {
            Some((_, last)) => *last = object.end,
            None => self.undated.push((applied, object.end)),
        }
    }
}

impl Survey {
    /// `all` has each history in the target.
    pub(super) fn of(
        reader: &Reader<'_>,
        history: &History,
        all: &[History],
        listing: Listing,
    ) -> io::Result<Self> {
        let others = all.iter().filter(|other| other.path != history.path);
        let forks: Vec<_> = others.filter_map(|other| history.last_shared(other)).collect();
        let mut survey = Self { problems: Vec::from_iter(reader.missing_full(history)), ..Self::default() };
        let mut until = history.end().index;
        let mut has_later = false;
        for full in history.fulls().rev() {
            // The retention keeps the objects that another history shares, and removes the own ones after them.
            let reach = history.reach(full.end.index);
            let is_base = |object: &Object| object.end.index >= until;
            if has_later
                && reach < until
                && forks.contains(&reach)
                && history.entries_between(reach + 1, until).all(is_base)
            {
                until = reach;
                has_later = false;
            }
            let reached = match listing {
                Listing::Names => Some(survey.follow_names(reader, history, full, until)),
                Listing::Contents => survey.replay(reader, history, full, until)?,
            };
            let Some(reached) = reached else { continue };
            match survey.ranges.last_mut().filter(|_| has_later && reached.index == until) {
                Some((first, _)) => *first = full.end,
                None if reached.index == full.end.index && reached.time_ms < full.end.time_ms => {
                    survey.ranges.push((reached, reached));
                }
                None => survey.ranges.push((full.end, reached)),
            }
            until = full.end.index;
            has_later = true;
        }
        survey.ranges.reverse();
        survey.undated.sort();
        Ok(survey)
    }

    fn follow_names(&mut self, reader: &Reader<'_>, history: &History, full: &Object, until: u64) -> Moment {
        let index = history.reach(full.end.index).min(until);
        let (reached, later) =
            history.objects.split_at(history.objects.partition_point(|object| object.end.index <= index));
        self.problems.extend(
            later.first().filter(|_| index < until).map(|later| reader.missing_entries(later, index + 1)),
        );
        reached.last().map_or(full.end, |object| object.end)
    }

    fn replay(
        &mut self,
        reader: &Reader<'_>,
        history: &History,
        full: &Object,
        until: u64,
    ) -> io::Result<Option<Moment>> {
        let store = match reader.load(history, full)? {
            Ok(store) => store,
            Err(problem) => {
                self.problems.push(problem);
                return Ok(None);
            }
        };
        let mut replayed = Replayed { store, moment: full.end, problems: Vec::new() };
        reader.replay(history, &mut replayed, Goal::Index(until), self)?;
        self.problems.append(&mut replayed.problems);
        Ok(Some(replayed.moment))
    }
}

/// Describes all histories.
pub(super) fn report(
    reader: &Reader<'_>,
    histories: &[History],
    listing: Listing,
    max_age: Option<Duration>,
    now_ms: u64,
) -> io::Result<Findings> {
    let mut clusters = BTreeMap::<&str, Vec<(&History, Survey)>>::new();
    for history in histories {
        clusters
            .entry(&history.folder.cluster)
            .or_default()
            .push((history, Survey::of(reader, history, histories, listing)?));
    }
    let mut findings = Findings { text: String::new(), is_intact: true, is_recent: true };
    for (cluster, surveys) in &clusters {
        let is_intact = surveys.iter().all(|(_, survey)| survey.problems.is_empty());
        let verdict = match listing {
            _ if !is_intact => "is incomplete",
            Listing::Names => "lacks no object",
            Listing::Contents => "is intact",
        };
        findings.is_intact &= is_intact;
        _ = writeln!(
            findings.text,
            "{}: the continuous backup {verdict}\n",
            printable(&reader.location.below(cluster))
        );
        describe(&mut findings.text, reader, surveys);
        findings.text.push('\n');
    }
    let all = || clusters.values().flatten();
    if let Some(max_age) = max_age {
        // The fresh backup of a copy must not hide that the backup of the original has stopped.
        let newest = histories.iter().max_by_key(|history| history.end().time_ms.min(now_ms));
        let counts = |history: &History| {
            let wanted = Wanted::Time(now_ms);
            newest.is_some_and(|newest| {
                history.path == newest.path || selection::competes(history, newest, histories, wanted, now_ms)
            })
        };
        for (history, _) in all().filter(|(history, _)| counts(history)) {
            let line = all().filter(|(other, _)| selection::is_in_line(history, other));
            let last = line.filter_map(|(_, survey)| Some(survey.ranges.last()?.1)).max();
            if let Some(complaint) = complain_of_age(last, max_age, now_ms) {
                findings.is_recent = false;
                _ = writeln!(
                    findings.text,
                    "{}: {complaint}",
                    printable(&reader.location.below(&history.folder.cluster))
                );
            }
        }
    }
    findings.text.truncate(findings.text.trim_end().len());
    Ok(findings)
}

fn describe(text: &mut String, reader: &Reader<'_>, surveys: &[(&History, Survey)]) {
    let is_one_line = selection::is_one_line(surveys.iter().map(|(history, _)| *history));
    let mut previous: Option<Moment> = None;
    for (history, Survey { ranges, undated, problems }) in surveys {
        if !is_one_line {
            _ = writeln!(text, "  history {}", printable(&reader.location.below(&history.path)));
        }
        for (first, last) in undated {
            _ = writeln!(text, "  some times are unknown between {} and {}", shown(*first), shown(*last));
        }
        for (first, last) in ranges {
            if let Some(before) = previous.replace(*last).filter(|_| is_one_line) {
                _ = writeln!(text, "  gap between {} and {}", Time(before.time_ms), Time(first.time_ms));
            }
            _ = writeln!(text, "  can be restored from {} to {}", shown(*first), shown(*last));
        }
        problems.iter().for_each(|problem| _ = writeln!(text, "  {}", printable(problem)));
    }
}

fn complain_of_age(last: Option<Moment>, max_age: Duration, now_ms: u64) -> Option<String> {
    let limit = humantime::format_duration(max_age);
    let Some(last) = last else { return Some("no moment can be restored".to_owned()) };
    let age = Duration::from_millis(now_ms.abs_diff(last.time_ms));
    let seconds = humantime::format_duration(Duration::from_secs(age.as_secs()));
    match last.time_ms > now_ms {
        _ if age <= max_age => None,
        true => Some(format!(
            "the newest moment is {seconds} in the future, so its age is unknown: check the clocks"
        )),
        false => Some(format!(
            "the newest moment is {seconds} old (expected at most {limit}): run kvctl doctor, and check that this is the \
             target of the leader"
        )),
    }
}
