//! Finds the revision that was current at a wall-clock time.
//!
//! With correct clocks, times rise with revisions, and a binary search finds the answer. A wrong clock breaks that order,
//! so the history is divided into *runs*. Either no revision of a run has a time, or none goes back by more than
//! [`TOLERANCE_MS`], by which the clocks of successive leaders may differ. Each run is searched on its own.
//!
//! A *crossing* is a revision at or before the requested time, together with the next timed revision if that is later.
//! As in the continuous backup, the lookup succeeds only if there is one crossing, and no other time contradicts it.

use std::ops::Range;

use kv_client::protocol::{TimeError, TimedRevision};

use super::{History, partition_point};
use crate::keys::FIRST_REVISION;
use crate::wall_clock::TOLERANCE_MS;

#[derive(Clone, Copy)]
struct Crossing {
    before: u64,
    /// One past the newest revision if no timed revision follows.
    after: u64,
}

impl History {
    /// Returns the time to record for the next revision, and starts a new run if necessary.
    pub(super) fn extend_timeline(&mut self, time_ms: Option<u64>) -> u64 {
        match (self.time_of(self.newest()), time_ms) {
            (None, None) => 0,
            (Some(latest), Some(time_ms)) if time_ms + TOLERANCE_MS >= latest => time_ms.max(latest),
            _ => {
                self.run_starts.push(self.newest() + 1);
                time_ms.unwrap_or(0)
            }
        }
    }

    pub(super) fn release_runs(&mut self) {
        while self.run_starts.get(self.run_starts.start()).is_some_and(|start| *start <= self.oldest) {
            self.run_starts.pop();
        }
    }

    /// Returns the revision from `oldest` on that was current at `time_ms`, in O(log n) for each run. `now_ms` is this
    /// node's clock, if it trusts that.
    pub(in crate::keys) fn revision_at(
        &self,
        oldest: u64,
        time_ms: u64,
        now_ms: Option<u64>,
    ) -> Result<u64, TimeError> {
        let runs = self.timed_runs(oldest);
        let is_future = |revision| {
            self.time_of(revision).zip(now_ms).is_some_and(|(time, now)| time > now + TOLERANCE_MS)
        };
        let mut crossings = self.crossings(&runs, oldest, time_ms);
        if crossings.iter().any(|crossing| !is_future(crossing.after)) {
            crossings.retain(|crossing| !is_future(crossing.after));
        }
        let Crossing { before, after } = match &crossings[..] {
            [] if self.time_of(oldest).is_some() => {
                return Err(TimeError::TooEarly { oldest: self.point(oldest) });
            }
            [] => return Err(self.unknown(oldest, runs.first().map_or(u64::MAX, |run| run.start))),
            [only] => *only,
            [first, .., last] => {
                let candidates = [first.before, last.before].map(|revision| self.point(revision));
                return Err(TimeError::Ambiguous { candidates });
            }
        };
        if after > self.newest() && now_ms.is_some_and(|now| time_ms > now + TOLERANCE_MS) {
            return Err(TimeError::Future { newest: self.point(self.newest()) });
        }
        let goes_back = |earlier, later| {
            self.time_of(earlier)
                .zip(self.time_of(later))
                .is_some_and(|(earlier, later)| earlier > later + TOLERANCE_MS)
        };
        let is_contradicted = runs.iter().any(|run| {
            let last = run.end - 1;
            (last < before && goes_back(last, before) && !is_future(last))
                || (run.start > after && goes_back(after, run.start))
        });
        if after != before + 1 || is_future(after) || is_contradicted {
            return Err(self.unknown(before, after));
        }
        Ok(before)
    }

    fn crossings(&self, runs: &[Range<u64>], oldest: u64, time_ms: u64) -> Vec<Crossing> {
        let mut crossings = Vec::new();
        // The empty store precedes every time.
        let mut before = (oldest == FIRST_REVISION).then_some(oldest);
        for run in runs {
            let after = partition_point(run.clone(), |revision| self.time_of(revision) <= Some(time_ms));
            if after > run.start {
                before = Some(after - 1);
            }
            if after < run.end {
                crossings.extend(before.take().map(|before| Crossing { before, after }));
            }
        }
        crossings.extend(before.map(|before| Crossing { before, after: self.newest() + 1 }));
        crossings
    }

    /// The runs that have times, from revision `oldest` on.
    fn timed_runs(&self, oldest: u64) -> Vec<Range<u64>> {
        let mut runs = Vec::new();
        let mut start = oldest;
        let starts = (self.run_starts.start()..).map_while(|position| self.run_starts.get(position).copied());
        for end in starts.filter(|start| *start > oldest).chain([self.newest() + 1]) {
            if self.time_of(start).is_some() {
                runs.push(start..end);
            }
            start = end;
        }
        runs
    }

    fn time_of(&self, revision: u64) -> Option<u64> {
        self.ends.get(revision).map(|end| end.time_ms).filter(|time_ms| *time_ms > 0)
    }

    fn point(&self, revision: u64) -> TimedRevision {
        TimedRevision::new(revision, self.time_of(revision))
    }

    fn unknown(&self, first: u64, last: u64) -> TimeError {
        TimeError::Unknown { first: self.point(first), last: self.point(last.min(self.newest())) }
    }
}
