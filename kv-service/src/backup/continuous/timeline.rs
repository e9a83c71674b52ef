//! Maps a wall-clock time to a log index in a backup chain, for `--to-time`.
//!
//! Entries and marks (idle heartbeats) are timestamped *points* in log order. A *crossing* is a pair of points whose
//! timestamps enclose the requested time. Correct clocks give exactly one crossing, but a wrong clock can add more, or
//! leave commands without a timestamp. The lookup succeeds only if exactly one crossing is consistent with the other
//! timestamps.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use raft_core::block::EntryKind;
use raft_core::types::Term;

use super::catalog::Chain;
use super::entries::{self, Date, Mark};
use super::names::{Directory, Kind, Object};
use super::target::Target;
use crate::store::journal::Moment;
use crate::store::stamps_of;
use crate::store::wall_clock::TOLERANCE_MS;

/// How many objects to read on each side of a crossing: first a few, then more if those lack timestamps.
const WINDOWS: [usize; 2] = [2, 40];

/// The last log entry at or before the requested time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Cut {
    pub(super) index: u64,
    /// The end revisions of the objects before and after the cut.
    pub(super) revisions: (u64, u64),
    /// Whether the leader's clock disagreed with the target's.
    pub(super) is_skewed: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum TimeLookupError {
    /// The time is before the first point, or after the last one.
    Outside,
    /// The commands between these restore points have no reliable timestamps. The revisions are rounded outwards to
    /// object boundaries.
    Undated(Moment, Moment),
    /// An object near the requested time is missing or corrupt. Holds the last log index before that object.
    Unreadable(u64),
    /// The requested time occurs more than once, because a clock jumped backwards.
    Several(Vec<Cut>),
}

#[derive(Clone, Copy, Debug)]
struct Point {
    index: u64,
    date: Date,
    /// The cluster time, which shows how much time has really passed between two points.
    cluster_ms: Option<u64>,
    source: Source,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Source {
    Command(Term),
    /// An entry that changes no data.
    Other,
    Mark,
    Unreadable,
}

impl Point {
    const fn of_mark(Mark { at, cluster_ms }: Mark) -> Self {
        Self {
            index: at.index,
            date: Date::Proposed(at.time_ms),
            cluster_ms: Some(cluster_ms),
            source: Source::Mark,
        }
    }

    fn time_ms(self) -> u64 {
        self.date.time_ms().unwrap_or(0)
    }
}

/// The last point at or before the requested time, and the first point after it.
struct Crossing {
    before: Point,
    after: Point,
    /// The first point between them that may have changed the data.
    undated: Option<Point>,
}

pub(super) struct Timeline<'a> {
    pub(super) target: &'a dyn Target,
    pub(super) chain: &'a Chain,
    /// The current time on this machine.
    pub(super) now_ms: u64,
}

impl Timeline<'_> {
    pub(super) fn cut(&self, time_ms: u64) -> io::Result<Result<Cut, TimeLookupError>> {
        let named: Vec<_> =
            self.chain.objects.iter().map(Arc::as_ref).filter(|object| object.has_time()).collect();
        let mut cuts: Vec<Cut> = Vec::new();
        let mut miss = TimeLookupError::Outside;
        for at in 0..named.len() {
            if named[at].end.time_ms < time_ms || (at > 0 && named[at - 1].end.time_ms >= time_ms) {
                continue;
            }
            for distance in WINDOWS {
                let window = &named[at.saturating_sub(distance)..named.len().min(at + distance + 1)];
                let points = self.points(window, time_ms)?;
                let found = crossings(&points, time_ms);
                for crossing in &found {
                    match self.judge(crossing, &named, &points, time_ms) {
                        Ok(cut) if cuts.iter().any(|known| known.index == cut.index) => {}
                        Ok(cut) => cuts.push(cut),
                        Err(reason) => miss = reason,
                    }
                }
                if !found.is_empty() {
                    break;
                }
                if let Some(unreadable) = points.iter().find(|point| point.source == Source::Unreadable) {
                    miss = TimeLookupError::Unreadable(unreadable.index - 1);
                }
            }
        }
        Ok(match cuts[..] {
            [] => Err(miss),
            [cut] => Ok(cut),
            _ => Err(TimeLookupError::Several(cuts)),
        })
    }

    /// Returns the points in a window of consecutive objects. An entry that appears in several objects gets its most
    /// reliable timestamp.
    fn points(&self, window: &[&Object], time_ms: u64) -> io::Result<Vec<Point>> {
        // Take the minimum, because an `.entries` object can start at a lower index than a mark that sorts before it.
        let first = window.iter().filter_map(|object| object.first()).fold(window[0].end.index + 1, u64::min);
        let last = window[window.len() - 1].end.index;
        let mut by_index = BTreeMap::<u64, Point>::new();
        let mut marks: Vec<_> = window.iter().filter_map(|object| named_mark(object)).collect();
        for object in self.chain.entries_between(first, last).filter(|_| first <= last) {
            let entries = match entries::load(self.target, object) {
                Err(error) if entries::is_unusable(&error) => continue,
                loaded => loaded?,
            };
            marks.extend(entries.dates.mark.filter(|mark| mark.at.index <= last).map(Point::of_mark));
            for (entry, date) in
                entries.dated().filter(|(entry, _)| (first..=last).contains(&entry.id.index.0))
            {
                let source = if entry.kind == EntryKind::Normal {
                    Source::Command(entry.id.term)
                } else {
                    Source::Other
                };
                let cluster_ms = Some(stamps_of(&entry).cluster_micros / 1000).filter(|time| *time > 0);
                let point = Point { index: entry.id.index.0, date, cluster_ms, source };
                by_index
                    .entry(point.index)
                    .and_modify(|known| known.date = known.date.min(date))
                    .or_insert(point);
            }
        }
        // Format 1 has no marks, but its last entry's time is advertised as restorable, so synthesize a mark there.
        let end = self.chain.end();
        if self.chain.directory.has_format_1() && end.time_ms == time_ms && by_index.contains_key(&end.index)
        {
            marks.push(Point { cluster_ms: None, ..Point::of_mark(Mark { at: end, cluster_ms: 0 }) });
        }
        let mut points = Vec::new();
        let mut next = first;
        for index in by_index.keys().copied().chain([last + 1]) {
            if index > next {
                points.push(Point {
                    index: next,
                    date: Date::Unknown,
                    cluster_ms: None,
                    source: Source::Unreadable,
                });
            }
            points.extend(by_index.get(&index));
            next = index + 1;
        }
        points.extend(marks);
        points.sort_by_key(|point| (point.index, point.source == Source::Mark, point.date));
        Ok(points)
    }

    fn judge(
        &self,
        crossing: &Crossing,
        named: &[&Object],
        points: &[Point],
        time_ms: u64,
    ) -> Result<Cut, TimeLookupError> {
        let Crossing { before, after, undated } = *crossing;
        let index = if after.source == Source::Mark { after.index } else { after.index - 1 };
        let earlier = named.iter().rfind(|object| object.end.index <= before.index);
        let later =
            named.iter().find(|object| object.end.index >= after.index).ok_or(TimeLookupError::Outside)?;
        let revisions = (earlier.map_or(1, |object| object.end.revision), later.end.revision);
        if let Some(unreadable) = undated.filter(|point| point.source == Source::Unreadable) {
            return Err(TimeLookupError::Unreadable(unreadable.index - 1));
        }
        let exact =
            points.iter().filter(|point| point.date.is_exact()).map(|point| (point.index, point.time_ms()));
        let mut others = exact.chain(named.iter().map(|object| (object.end.index, object.end.time_ms)));
        let contradicts = |(index, other_ms): (u64, u64)| {
            (index < before.index && other_ms > before.time_ms() + TOLERANCE_MS)
                || (index > after.index && other_ms + TOLERANCE_MS < after.time_ms())
        };
        let is_certain = match elapsed_ms(before, after) {
            Some(elapsed) if is_about(elapsed, after.time_ms() - before.time_ms()) => true,
            // Wall-clock and cluster time disagree because the entry was applied late or the leader was paused.
            Some(elapsed) if matches!(after.date, Date::Applied(_)) && after.source == before.source => {
                time_ms < before.time_ms() + elapsed && !others.any(contradicts)
            }
            // The cluster had no leader, or a clock has jumped.
            _ => after.time_ms() <= self.now_ms + TOLERANCE_MS && !others.any(contradicts),
        };
        if undated.is_some() || !is_certain {
            let moment =
                |point: Point, revision| Moment { index: point.index, revision, time_ms: point.time_ms() };
            return Err(TimeLookupError::Undated(moment(before, revisions.0), moment(after, revisions.1)));
        }
        Ok(Cut { index, revisions, is_skewed: Directory::parse(later.directory()).is_skewed })
    }
}

fn named_mark(object: &Object) -> Option<Point> {
    let mark = |cluster_ms| Point::of_mark(Mark { at: object.end, cluster_ms });
    match object.kind {
        Kind::Mark { cluster_ms } => Some(mark(cluster_ms)),
        Kind::Full => Some(Point { cluster_ms: None, ..mark(0) }),
        Kind::Entries { .. } => None,
    }
}

fn elapsed_ms(before: Point, after: Point) -> Option<u64> {
    after.cluster_ms?.checked_sub(before.cluster_ms?)
}

/// Allows some slack, because cluster time does not advance while the leader is paused.
const fn is_about(elapsed_ms: u64, clock_ms: u64) -> bool {
    elapsed_ms.abs_diff(clock_ms) <= TOLERANCE_MS / 2 + elapsed_ms / 100
}

fn crossings(points: &[Point], time_ms: u64) -> Vec<Crossing> {
    let mut found = Vec::new();
    let mut before = None;
    let mut undated = None;
    let mut latest = 0;
    for &point in points {
        // Ignore small backward steps, because the clocks of successive leaders differ slightly.
        let own =
            point.date.time_ms().map(|own| if own + TOLERANCE_MS >= latest { own.max(latest) } else { own });
        if point.date.is_exact() {
            latest = own.unwrap_or(latest);
        }
        if own.is_some_and(|own| own <= time_ms) {
            before = Some(point);
            undated = None;
        }
        // A mark at exactly the requested time completes a crossing, because all later entries have later timestamps.
        let passes = own.is_some_and(|own| own > time_ms || (own == time_ms && point.source == Source::Mark));
        if passes && point.date.is_exact() {
            let after = Point {
                date: if point.time_ms() < time_ms { Date::Proposed(time_ms) } else { point.date },
                ..point
            };
            found.extend(before.take().map(|before| Crossing { before, after, undated: undated.take() }));
            latest = latest.max(time_ms + 1);
        } else if before.is_none_or(|before: Point| before.index != point.index)
            && point.source != Source::Other
        {
            undated = undated.or(Some(point));
        }
    }
    found
}
