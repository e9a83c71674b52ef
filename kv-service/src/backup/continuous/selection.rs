//! Decides which backup chains a restore request could refer to. If several qualify, the operator must choose.
//!
//! A target holds one chain per cluster, plus one for each gap in a backup and one for each clone started from copied
//! disks. Chains separated only by gaps form a *lineage*. A *drill* is a test restore that runs alongside production.
//!
//! Invariant (no silent choice): a chain is ruled out only if the object names prove that the operator cannot mean it.
//!
//! ```text
//!           09:00       10:00       11:00
//! disaster  A ━━━━━━━━━━┫                      A has recorded nothing since B began. B supersedes A,
//!                       └─ B ━━━━━━━━━━━┫      and a restore of the latest state uses B.
//!
//! drill     A ━━━━━━━━━━┯━━━━━━┫               A has run beside B. Either can be production,
//!                       └─ B ━━━━━━━━━━━┫      so the operator must choose, even for 11:00.
//! ```

use std::collections::BTreeSet;

use super::catalog::Chain;
use super::names::{Directory, Object, UPLOAD_INTERVAL};
use crate::store::MIN_BUMP;
use crate::store::wall_clock::TOLERANCE_MS;

/// The longest expected interval between uploads from a running leader.
pub(super) const MAX_UPLOAD_GAP_MS: u64 = UPLOAD_INTERVAL.as_millis() as u64 + TOLERANCE_MS;

/// A chain that ended this long before the requested time is no longer a candidate.
const MAX_CANDIDATE_AGE_MS: u64 = 3 * 24 * 3_600_000;

/// The assumed maximum delay between the start of a cluster's backup and its first full backup.
const FIRST_FULL_DELAY_MS: u64 = 10_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RestorePoint {
    Newest,
    Revision(u64),
    /// In milliseconds since 1970.
    Time(u64),
}

/// Whether the chain covers the restore point, judging by object names.
pub(super) fn covers(chain: &Chain, point: RestorePoint) -> bool {
    let times = || chain.objects.iter().map(|object| object.end.time_ms);
    match point {
        RestorePoint::Newest => true,
        RestorePoint::Revision(revision) => {
            (chain.start().revision..=chain.end().revision).contains(&revision)
        }
        RestorePoint::Time(time_ms) => times().min() <= Some(time_ms) && Some(time_ms) <= times().max(),
    }
}

/// The first chain whose objects all end after the requested time. Its first object may still span that time.
pub(super) fn first_chain_after(all: &[Chain], point: RestorePoint) -> Option<&Chain> {
    let RestorePoint::Time(time_ms) = point else { return None };
    let first_ms = |chain: &&Chain| chain.objects[0].end.time_ms;
    all.iter().filter(|chain| first_ms(chain) > time_ms).min_by_key(first_ms)
}

/// Whether the two chains belong to the same cluster and are separated only by a gap, in either order.
pub(super) fn is_same_lineage(chain: &Chain, other: &Chain) -> bool {
    let is_in_order = (chain.end() < other.end()) == (chain.end().time_ms <= other.end().time_ms);
    chain.directory.cluster == other.directory.cluster && !chain.overlaps(other) && is_in_order
}

/// Like [`is_same_lineage`], but also holds for the chain itself.
pub(super) fn is_in_lineage(chain: &Chain, other: &Chain) -> bool {
    chain.path == other.path || is_same_lineage(chain, other)
}

/// Whether the chains, given in ascending order, form a single lineage.
pub(super) fn is_one_lineage<'a>(chains: impl Iterator<Item = &'a Chain> + Clone) -> bool {
    chains.clone().zip(chains.skip(1)).all(|(chain, next)| is_same_lineage(chain, next))
}

/// Whether the operator could mean `other`, even though only `chosen` covers the restore point. `all` includes both.
pub(super) fn competes(
    other: &Chain,
    chosen: &Chain,
    all: &[Chain],
    point: RestorePoint,
    now_ms: u64,
) -> bool {
    let is_same_cluster = other.directory.cluster == chosen.directory.cluster;
    match point {
        RestorePoint::Newest if is_same_cluster => {
            let periods = ActivePeriod::for_chain(other, chosen, all, now_ms)
                .zip(ActivePeriod::for_chain(chosen, other, all, now_ms));
            other.end().time_ms > chosen.end().time_ms
                || periods.is_some_and(|(other, chosen)| other.wrote_after_start_of(chosen))
        }
        // Without marks (idle heartbeats), a cluster that is idle during a drill cannot be told from a dead one.
        RestorePoint::Newest => !(has_marks(all, other) && supersedes(chosen, other, all, now_ms)),
        RestorePoint::Time(_) if supersedes(chosen, other, all, now_ms) => false,
        // The other clone may have reached this revision during a gap in its backup.
        RestorePoint::Revision(revision) if is_same_cluster => {
            (other.is_flagged || chosen.is_flagged)
                && revision < other.start().revision
                && !is_same_lineage(other, chosen)
                && other.last_shared_index(chosen).is_none()
        }
        // The other cluster may have reached this revision during a gap in its backup, or in a period that retention
        // has deleted. A revision at least `MIN_BUMP` below the start of its backup is assumed to predate the cluster,
        // because a restore skips at least that many revisions.
        RestorePoint::Revision(revision) => {
            let first = same_cluster_chains(all, other).map(Chain::start).min().unwrap_or_default();
            let has_lost_start = first.time_ms > other.directory.cluster_since_ms() + FIRST_FULL_DELAY_MS;
            let is_expired = has_lost_start && first.revision.saturating_sub(revision) < MIN_BUMP;
            revision <= other.end().revision && (revision >= first.revision || is_expired)
        }
        RestorePoint::Time(time_ms) => {
            let periods = ActivePeriod::for_chain(other, chosen, all, now_ms)
                .zip(ActivePeriod::for_chain(chosen, other, all, now_ms));
            periods.is_some_and(|(other, chosen)| other.may_include(time_ms, chosen))
        }
    }
}

/// Whether `child`'s cluster replaced `parent`'s cluster through a restore or recovery.
///
/// A backup does not record which cluster it was restored from, so this is inferred. Unlike a cluster that started
/// empty, a child skips at least [`MIN_BUMP`] log indexes and starts above its parent's last revision. Timestamps are
/// used only to check that the parent stopped before the child began. If a clock is known to be wrong, this returns
/// false.
fn supersedes(child: &Chain, parent: &Chain, all: &[Chain], now_ms: u64) -> bool {
    let first = |chain| same_cluster_chains(all, chain).map(Chain::start).min().unwrap_or_default();
    let start = first(child);
    let began_ms =
        same_cluster_chains(all, child).map(|chain| chain.directory.cluster_since_ms()).min().unwrap_or(0);
    let has_reliable_clocks =
        began_ms <= now_ms + TOLERANCE_MS && !child.directory.is_skewed && !parent.directory.is_skewed;
    let mut parent_objects = same_cluster_chains(all, parent).flat_map(|chain| &chain.objects);
    has_reliable_clocks
        && child.full_backups().next().is_some()
        && start.index >= MIN_BUMP
        && parent_objects.all(|object| object.end.revision < start.revision && object.end.time_ms <= began_ms)
}

fn has_marks(all: &[Chain], reference: &Chain) -> bool {
    same_cluster_chains(all, reference).any(|chain| !chain.directory.is_format_1())
}

fn same_cluster_chains<'a>(all: &'a [Chain], reference: &'a Chain) -> impl Iterator<Item = &'a Chain> {
    all.iter().filter(|chain| chain.directory.cluster == reference.directory.cluster)
}

/// The period during which a cluster, or a clone of it, wrote to the target.
#[derive(Clone, Copy, Debug)]
struct ActivePeriod {
    first_ms: u64,
    last_ms: u64,
    /// False if the cluster writes no marks, because it may then have been running idle after `last_ms`.
    is_end_certain: bool,
    /// Whether `first_ms` shows which of two clusters is older. False for two clones of one cluster, because either
    /// could be the original.
    is_age_certain: bool,
    /// Whether the chain may follow a gap, in which case the cluster was already running before `first_ms`.
    may_follow_gap: bool,
    /// Whether another clone's leader flagged the chain as diverged.
    is_flagged: bool,
}

impl ActivePeriod {
    /// Returns the active period of `chain`, for comparison with `other`. Ignores the objects that both share, and
    /// timestamps in the future.
    fn for_chain(chain: &Chain, other: &Chain, all: &[Chain], now_ms: u64) -> Option<Self> {
        let time_of =
            |object: &Object| Some(object.end.time_ms).filter(|time| *time <= now_ms + TOLERANCE_MS);
        if chain.directory.cluster != other.directory.cluster {
            let objects = same_cluster_chains(all, chain).flat_map(|chain| &chain.objects);
            return Some(Self {
                first_ms: same_cluster_chains(all, chain)
                    .map(|chain| chain.directory.cluster_since_ms())
                    .min()?,
                last_ms: objects.filter_map(|object| time_of(object)).max()?,
                is_end_certain: has_marks(all, chain),
                is_age_certain: true,
                may_follow_gap: false,
                is_flagged: false,
            });
        }
        let shared: BTreeSet<_> = other.objects.iter().map(|object| &object.key).collect();
        let unshared = || chain.objects.iter().filter(|object| !shared.contains(&object.key));
        // Retention may have deleted the earliest objects, so also use the creation time in the directory name.
        let directory = unshared().next()?.directory();
        let is_own_directory = other.objects.iter().all(|object| object.directory() != directory);
        let created_ms = is_own_directory.then(|| Directory::parse(directory).created_ms);
        // Include later chains too, because object names do not show which clone continued after a gap.
        let may_continue = |later: &&Chain| {
            later.end() > chain.end() && is_same_lineage(chain, later) && !is_same_lineage(chain, other)
        };
        let later_ends = all.iter().filter(may_continue).filter_map(|later| later.objects.last());
        Some(Self {
            first_ms: unshared().filter_map(|object| time_of(object)).chain(created_ms).min()?,
            last_ms: unshared().chain(later_ends).filter_map(|object| time_of(object)).max()?,
            // A later chain from the same cluster is much more likely to result from a gap than from a clone.
            is_end_certain: true,
            is_age_certain: false,
            may_follow_gap: unshared().count() == chain.objects.len(),
            is_flagged: chain.is_flagged,
        })
    }

    const fn wrote_after_start_of(self, other: Self) -> bool {
        self.last_ms > other.first_ms + TOLERANCE_MS / 4
    }

    /// Whether this cluster may have been running at `time_ms`, or may be the original that `chosen` was copied from.
    const fn may_include(self, time_ms: u64, chosen: Self) -> bool {
        let is_concurrent = self.is_flagged || chosen.is_flagged || chosen.wrote_after_start_of(self);
        let has_begun = time_ms >= self.first_ms || (self.may_follow_gap && is_concurrent);
        if !has_begun || time_ms > self.last_ms + MAX_CANDIDATE_AGE_MS {
            return false;
        }
        if !self.is_end_certain {
            return true;
        }
        let is_finished_drill = self.is_age_certain
            && self.first_ms > chosen.first_ms
            && time_ms > self.last_ms + MAX_UPLOAD_GAP_MS;
        self.wrote_after_start_of(chosen) && !is_finished_drill
    }
}
