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
use super::entries::{self, EntryTime, Mark};
use super::names::{Directory, Kind, Object};
use super::target::Target;
use crate::store::journal::HistoryPoint;
use crate::store::timestamps_of;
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
    OutOfRange,
    /// The commands between these restore points have no reliable timestamps. The revisions are rounded outwards to
    /// object boundaries.
    NoTimestamps(HistoryPoint, HistoryPoint),
    /// An object near the requested time is missing or corrupt. Holds the last log index before that object.
    Unreadable(u64),
    /// The requested time occurs more than once, because a clock jumped backwards.
    Ambiguous(Vec<Cut>),
}

#[derive(Clone, Copy, Debug)]
struct Point {
    index: u64,
    timestamp: EntryTime,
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
    const fn from_mark(Mark { at, cluster_ms }: Mark) -> Self {
        Self {
            index: at.index,
            timestamp: EntryTime::Proposed(at.time_ms),
            cluster_ms: Some(cluster_ms),
            source: Source::Mark,
        }
    }

    fn time_ms(self) -> u64 {
        self.timestamp.time_ms().unwrap_or(0)
    }
}

/// The last point at or before the requested time, and the first point after it.
struct Crossing {
    before: Point,
    after: Point,
    /// The first point between `before` and `after` that may have changed the data. It has no exact timestamp, so it
    /// could be on either side of the requested time.
    untimed: Option<Point>,
}

pub(super) struct Timeline<'a> {
    pub(super) target: &'a dyn Target,
    pub(super) chain: &'a Chain,
    /// The current time on this machine.
    pub(super) now_ms: u64,
}

impl Timeline<'_> {
    pub(super) fn find_cut(&self, time_ms: u64) -> io::Result<Result<Cut, TimeLookupError>> {
        let objects: Vec<_> =
            self.chain.objects.iter().map(Arc::as_ref).filter(|object| object.has_reliable_time()).collect();
        let mut cuts: Vec<Cut> = Vec::new();
        let mut error = TimeLookupError::OutOfRange;
        for at in 0..objects.len() {
            if objects[at].end.time_ms < time_ms || (at > 0 && objects[at - 1].end.time_ms >= time_ms) {
                continue;
            }
            for distance in WINDOWS {
                let window = &objects[at.saturating_sub(distance)..objects.len().min(at + distance + 1)];
                let points = self.points(window, time_ms)?;
                let found = crossings(&points, time_ms);
                for crossing in &found {
                    match self.check_crossing(crossing, &objects, &points, time_ms) {
                        Ok(cut) if cuts.iter().any(|known| known.index == cut.index) => {}
                        Ok(cut) => cuts.push(cut),
                        Err(reason) => error = reason,
                    }
                }
                if !found.is_empty() {
                    break;
                }
                if let Some(unreadable) = points.iter().find(|point| point.source == Source::Unreadable) {
                    error = TimeLookupError::Unreadable(unreadable.index - 1);
                }
            }
        }
        Ok(match cuts[..] {
            [] => Err(error),
            [cut] => Ok(cut),
            _ => Err(TimeLookupError::Ambiguous(cuts)),
        })
    }

    /// Returns the points in a window of consecutive objects. An entry that appears in several objects gets its most
    /// reliable timestamp.
    fn points(&self, window: &[&Object], time_ms: u64) -> io::Result<Vec<Point>> {
        // Take the minimum, because an `.entries` object can start at a lower index than a mark that sorts before it.
        let first =
            window.iter().filter_map(|object| object.first_index()).fold(window[0].end.index + 1, u64::min);
        let last = window[window.len() - 1].end.index;
        let mut by_index = BTreeMap::<u64, Point>::new();
        let mut marks: Vec<_> = window.iter().filter_map(|object| mark_from_name(object)).collect();
        for object in self.chain.entries_between(first, last).filter(|_| first <= last) {
            let entries = match entries::load(self.target, object) {
                Err(error) if entries::is_unusable(&error) => continue,
                loaded => loaded?,
            };
            marks.extend(entries.bounds.mark.filter(|mark| mark.at.index <= last).map(Point::from_mark));
            for (entry, timestamp) in
                entries.with_times().filter(|(entry, _)| (first..=last).contains(&entry.id.index.0))
            {
                let source = if entry.kind == EntryKind::Normal {
                    Source::Command(entry.id.term)
                } else {
                    Source::Other
                };
                let cluster_ms = Some(timestamps_of(&entry).cluster_micros / 1000).filter(|time| *time > 0);
                let point = Point { index: entry.id.index.0, timestamp, cluster_ms, source };
                by_index
                    .entry(point.index)
                    .and_modify(|known| known.timestamp = known.timestamp.min(timestamp))
                    .or_insert(point);
            }
        }
        // Format 1 has no marks, so no point follows the last entry. That entry's time is still listed as restorable,
        // so add a synthetic mark to complete the crossing.
        let end = self.chain.end();
        if self.chain.directory.is_format_1() && end.time_ms == time_ms && by_index.contains_key(&end.index) {
            marks.push(Point { cluster_ms: None, ..Point::from_mark(Mark { at: end, cluster_ms: 0 }) });
        }
        let mut points = Vec::new();
        let mut next = first;
        for index in by_index.keys().copied().chain([last + 1]) {
            if index > next {
                points.push(Point {
                    index: next,
                    timestamp: EntryTime::Unknown,
                    cluster_ms: None,
                    source: Source::Unreadable,
                });
            }
            points.extend(by_index.get(&index));
            next = index + 1;
        }
        points.extend(marks);
        points.sort_by_key(|point| (point.index, point.source == Source::Mark, point.timestamp));
        Ok(points)
    }

    fn check_crossing(
        &self,
        crossing: &Crossing,
        objects: &[&Object],
        points: &[Point],
        time_ms: u64,
    ) -> Result<Cut, TimeLookupError> {
        let Crossing { before, after, untimed } = *crossing;
        let index = if after.source == Source::Mark { after.index } else { after.index - 1 };
        let earlier = objects.iter().rfind(|object| object.end.index <= before.index);
        let later = objects
            .iter()
            .find(|object| object.end.index >= after.index)
            .ok_or(TimeLookupError::OutOfRange)?;
        let revisions = (earlier.map_or(1, |object| object.end.revision), later.end.revision);
        if let Some(unreadable) = untimed.filter(|point| point.source == Source::Unreadable) {
            return Err(TimeLookupError::Unreadable(unreadable.index - 1));
        }
        let exact = points
            .iter()
            .filter(|point| point.timestamp.is_exact())
            .map(|point| (point.index, point.time_ms()));
        let mut others = exact.chain(objects.iter().map(|object| (object.end.index, object.end.time_ms)));
        let contradicts = |(index, other_ms): (u64, u64)| {
            (index < before.index && other_ms > before.time_ms() + TOLERANCE_MS)
                || (index > after.index && other_ms + TOLERANCE_MS < after.time_ms())
        };
        let is_certain = match elapsed_ms(before, after) {
            Some(elapsed) if durations_agree(elapsed, after.time_ms() - before.time_ms()) => true,
            // Wall-clock and cluster time disagree because the entry was applied late or the leader was paused.
            Some(elapsed)
                if matches!(after.timestamp, EntryTime::Applied(_)) && after.source == before.source =>
            {
                time_ms < before.time_ms() + elapsed && !others.any(contradicts)
            }
            // The cluster had no leader, or a clock has jumped.
            _ => after.time_ms() <= self.now_ms + TOLERANCE_MS && !others.any(contradicts),
        };
        if untimed.is_some() || !is_certain {
            let moment = |point: Point, revision| HistoryPoint {
                index: point.index,
                revision,
                time_ms: point.time_ms(),
            };
            return Err(TimeLookupError::NoTimestamps(
                moment(before, revisions.0),
                moment(after, revisions.1),
            ));
        }
        Ok(Cut { index, revisions, is_skewed: Directory::parse(later.directory()).is_skewed })
    }
}

fn mark_from_name(object: &Object) -> Option<Point> {
    let mark = |cluster_ms| Point::from_mark(Mark { at: object.end, cluster_ms });
    match object.kind {
        Kind::Mark { cluster_ms } => Some(mark(cluster_ms)),
        Kind::Full => Some(Point { cluster_ms: None, ..mark(0) }),
        Kind::Entries { .. } => None,
    }
}

fn elapsed_ms(before: Point, after: Point) -> Option<u64> {
    after.cluster_ms?.checked_sub(before.cluster_ms?)
}

/// Whether the elapsed cluster time matches the elapsed wall-clock time, `clock_ms`. Allows some slack, because cluster
/// time does not advance while the leader is paused.
const fn durations_agree(elapsed_ms: u64, clock_ms: u64) -> bool {
    elapsed_ms.abs_diff(clock_ms) <= TOLERANCE_MS / 2 + elapsed_ms / 100
}

fn crossings(points: &[Point], time_ms: u64) -> Vec<Crossing> {
    let mut found = Vec::new();
    let mut before = None;
    let mut untimed = None;
    let mut latest = 0;
    for &point in points {
        // Ignore small backward steps, because the clocks of successive leaders differ slightly.
        let point_ms = point
            .timestamp
            .time_ms()
            .map(|point_ms| if point_ms + TOLERANCE_MS >= latest { point_ms.max(latest) } else { point_ms });
        if point.timestamp.is_exact() {
            latest = point_ms.unwrap_or(latest);
        }
        if point_ms.is_some_and(|point_ms| point_ms <= time_ms) {
            before = Some(point);
            untimed = None;
        }
        // A mark at exactly the requested time completes a crossing, because all later entries have later timestamps.
        let is_past = point_ms.is_some_and(|point_ms| {
            point_ms > time_ms || (point_ms == time_ms && point.source == Source::Mark)
        });
        if is_past && point.timestamp.is_exact() {
            let after = Point {
                timestamp: if point.time_ms() < time_ms {
                    EntryTime::Proposed(time_ms)
                } else {
                    point.timestamp
                },
                ..point
            };
            found.extend(before.take().map(|before| Crossing { before, after, untimed: untimed.take() }));
            latest = latest.max(time_ms + 1);
        } else if before.is_none_or(|before: Point| before.index != point.index)
            && point.source != Source::Other
        {
            untimed = untimed.or(Some(point));
        }
    }
    found
}
