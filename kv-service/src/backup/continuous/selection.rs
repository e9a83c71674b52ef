//! Decides which backup chains a restore request could refer to. If several qualify, the operator must choose.
//!
//! A target holds one chain per cluster, another after each gap in a backup, and one per disk clone that has run.
//! Chains that only gaps separate form a *lineage*. A *drill* is a test restore that runs beside production.
//!
//! Invariant (no silent choice): a chain is ruled out only if the object names prove that the operator cannot mean it.
//!
//! ```text
//!           09:00       10:00       11:00
//! disaster  A ━━━━━━━━━━┫                      A has recorded nothing since B began. B supersedes A,
//!                       └─ B ━━━━━━━━━━━┫      and a restore of the latest state uses B.
//!
//! drill     A ━━━━━━━━━━┯━━━━━━┫               A has run beside B. Either can be production,
//!                       └─ B ━━━━━━━━━━━┫      so the restore asks, even for 11:00.
//! ```

use std::collections::BTreeSet;

use super::catalog::Chain;
use super::names::{Directory, INTERVAL, Object};
use crate::store::MIN_SKIPPED;
use crate::store::wall_clock::TOLERANCE_MS;

/// A running leader stores an object within this time.
pub(super) const SILENCE_MS: u64 = INTERVAL.as_millis() as u64 + TOLERANCE_MS;

/// A chain that ended this long before the requested time is no longer a candidate.
const FORGOTTEN_MS: u64 = 3 * 24 * 3_600_000;

/// A cluster takes its first full backup within this time of starting to back up.
const FIRST_FULL_MS: u64 = 10_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RestorePoint {
    Newest,
    Revision(u64),
    /// In milliseconds since 1970.
    Time(u64),
}

/// Whether the chain covers the restore point, judging by object names.
pub(super) fn covers(chain: &Chain, wanted: RestorePoint) -> bool {
    let times = || chain.objects.iter().map(|object| object.end.time_ms);
    match wanted {
        RestorePoint::Newest => true,
        RestorePoint::Revision(revision) => {
            (chain.start().revision..=chain.end().revision).contains(&revision)
        }
        RestorePoint::Time(time_ms) => times().min() <= Some(time_ms) && Some(time_ms) <= times().max(),
    }
}

/// The first chain whose objects all end after the requested time. Its first object may still span that time.
pub(super) fn begins_next(all: &[Chain], wanted: RestorePoint) -> Option<&Chain> {
    let RestorePoint::Time(time_ms) = wanted else { return None };
    let first_ms = |chain: &&Chain| chain.objects[0].end.time_ms;
    all.iter().filter(|chain| first_ms(chain) > time_ms).min_by_key(first_ms)
}

/// Whether `other` follows `chain` after a gap, or comes before it.
pub(super) fn is_same_lineage(chain: &Chain, other: &Chain) -> bool {
    let is_in_order = (chain.end() < other.end()) == (chain.end().time_ms <= other.end().time_ms);
    chain.directory.cluster == other.directory.cluster && !chain.overlaps(other) && is_in_order
}

/// Like [`is_same_lineage`], but also holds for the chain itself.
pub(super) fn is_in_lineage(chain: &Chain, other: &Chain) -> bool {
    chain.path == other.path || is_same_lineage(chain, other)
}

/// Whether only gaps separate these chains, which come in ascending order.
pub(super) fn is_one_lineage<'a>(chains: impl Iterator<Item = &'a Chain> + Clone) -> bool {
    chains.clone().zip(chains.skip(1)).all(|(chain, next)| is_same_lineage(chain, next))
}

/// Whether the operator may mean `other`, although only `chosen` covers the restore point. `all` has both.
pub(super) fn competes(
    other: &Chain,
    chosen: &Chain,
    all: &[Chain],
    wanted: RestorePoint,
    now_ms: u64,
) -> bool {
    let is_same_cluster = other.directory.cluster == chosen.directory.cluster;
    match wanted {
        RestorePoint::Newest if is_same_cluster => {
            let periods = ActivePeriod::of(other, chosen, all, now_ms)
                .zip(ActivePeriod::of(chosen, other, all, now_ms));
            other.end().time_ms > chosen.end().time_ms
                || periods.is_some_and(|(other, chosen)| other.has_outlived(chosen))
        }
        // Without marks, a parent that is quiet during a drill looks like one that was lost.
        RestorePoint::Newest => !(has_marks(all, other) && supersedes(chosen, other, all, now_ms)),
        RestorePoint::Time(_) if supersedes(chosen, other, all, now_ms) => false,
        // The other copy has passed this revision in a gap.
        RestorePoint::Revision(revision) if is_same_cluster => {
            (other.is_flagged || chosen.is_flagged)
                && revision < other.start().revision
                && !is_same_lineage(other, chosen)
                && other.last_shared(chosen).is_none()
        }
        // The other cluster had this revision before its retention, or in a gap. A restore skips more revisions.
        RestorePoint::Revision(revision) => {
            let first = of_cluster(all, other).map(Chain::start).min().unwrap_or_default();
            let has_lost_start = first.time_ms > other.directory.cluster_since_ms() + FIRST_FULL_MS;
            let is_expired = has_lost_start && first.revision.saturating_sub(revision) < MIN_SKIPPED;
            revision <= other.end().revision && (revision >= first.revision || is_expired)
        }
        RestorePoint::Time(time_ms) => {
            let periods = ActivePeriod::of(other, chosen, all, now_ms)
                .zip(ActivePeriod::of(chosen, other, all, now_ms));
            periods.is_some_and(|(other, chosen)| other.may_include(time_ms, chosen))
        }
    }
}

/// Whether the cluster of `child` has replaced that of `parent`, through a restore or a recovery.
///
/// No object names the parent cluster, but the numbers record the descent: a child skips at least [`MIN_SKIPPED`] log
/// indexes, and starts after all revisions of its parent. A cluster that has started empty does neither. The times only
/// show whether the parent has lived on, so a clock that is known to be wrong rules the replacement out.
fn supersedes(child: &Chain, parent: &Chain, all: &[Chain], now_ms: u64) -> bool {
    let first = |chain| of_cluster(all, chain).map(Chain::start).min().unwrap_or_default();
    let start = first(child);
    let began_ms = of_cluster(all, child).map(|chain| chain.directory.cluster_since_ms()).min().unwrap_or(0);
    let has_true_times =
        began_ms <= now_ms + TOLERANCE_MS && !child.directory.is_skewed && !parent.directory.is_skewed;
    let mut recorded = of_cluster(all, parent).flat_map(|chain| &chain.objects);
    has_true_times
        && child.fulls().next().is_some()
        && start.index >= first(parent).index + MIN_SKIPPED
        && recorded.all(|object| object.end.revision < start.revision && object.end.time_ms <= began_ms)
}

fn has_marks(all: &[Chain], one: &Chain) -> bool {
    of_cluster(all, one).any(|chain| !chain.directory.has_format_1())
}

fn of_cluster<'a>(all: &'a [Chain], one: &'a Chain) -> impl Iterator<Item = &'a Chain> {
    all.iter().filter(|chain| chain.directory.cluster == one.directory.cluster)
}

/// The period during which a cluster, or a clone of it, wrote to the target.
#[derive(Clone, Copy, Debug)]
struct ActivePeriod {
    first_ms: u64,
    last_ms: u64,
    /// A cluster without marks leaves no trace while it is quiet.
    is_end_certain: bool,
    /// Of two copies of one cluster, neither is known to be the original.
    is_age_certain: bool,
    /// A chain that begins after a gap has also run before its first object.
    may_follow_gap: bool,
    /// Whether another clone's leader flagged the chain as diverged.
    is_flagged: bool,
}

impl ActivePeriod {
    /// Ignores objects shared with `rival`, and timestamps in the future.
    fn of(chain: &Chain, rival: &Chain, all: &[Chain], now_ms: u64) -> Option<Self> {
        let time_of =
            |object: &Object| Some(object.end.time_ms).filter(|time| *time <= now_ms + TOLERANCE_MS);
        if chain.directory.cluster != rival.directory.cluster {
            let objects = of_cluster(all, chain).flat_map(|chain| &chain.objects);
            return Some(Self {
                first_ms: of_cluster(all, chain).map(|chain| chain.directory.cluster_since_ms()).min()?,
                last_ms: objects.filter_map(|object| time_of(object)).max()?,
                is_end_certain: has_marks(all, chain),
                is_age_certain: true,
                may_follow_gap: false,
                is_flagged: false,
            });
        }
        let shared: BTreeSet<_> = rival.objects.iter().map(|object| &object.key).collect();
        let own = || chain.objects.iter().filter(|object| !shared.contains(&object.key));
        // The retention removes the first objects of a directory, but its name still shows when it has begun.
        let directory = own().next()?.directory();
        let is_own_directory = rival.objects.iter().all(|object| object.directory() != directory);
        let created_ms = is_own_directory.then(|| Directory::parse(directory).created_ms);
        // After a gap, the names do not show which of two copies has continued.
        let may_continue = |later: &&Chain| {
            later.end() > chain.end() && is_same_lineage(chain, later) && !is_same_lineage(chain, rival)
        };
        let sequels = all.iter().filter(may_continue).filter_map(|later| later.objects.last());
        Some(Self {
            first_ms: own().filter_map(|object| time_of(object)).chain(created_ms).min()?,
            last_ms: own().chain(sequels).filter_map(|object| time_of(object)).max()?,
            // A later chain of the same cluster is far more often a gap than a copy.
            is_end_certain: true,
            is_age_certain: false,
            may_follow_gap: own().count() == chain.objects.len(),
            is_flagged: chain.is_flagged,
        })
    }

    /// Whether this cluster was still writing after `other` started.
    const fn has_outlived(self, other: Self) -> bool {
        self.last_ms > other.first_ms + TOLERANCE_MS / 4
    }

    /// Whether this cluster may have been running at `time_ms`, or may be the original that `chosen` was copied from.
    const fn may_include(self, time_ms: u64, chosen: Self) -> bool {
        let is_concurrent = self.is_flagged || chosen.is_flagged || chosen.has_outlived(self);
        let has_begun = time_ms >= self.first_ms || (self.may_follow_gap && is_concurrent);
        if !has_begun || time_ms > self.last_ms + FORGOTTEN_MS {
            return false;
        }
        if !self.is_end_certain {
            return true;
        }
        let is_short_copy =
            self.is_age_certain && self.first_ms > chosen.first_ms && time_ms > self.last_ms + SILENCE_MS;
        self.has_outlived(chosen) && !is_short_copy
    }
}
