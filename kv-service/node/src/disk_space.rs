//! Checks whether the disk has enough free space for the next snapshot.
//!
//! The log can shrink only after a snapshot. So the node reports low disk space early, while the
//! next snapshot still fits. raft-core calls this state `low_disk_space`. A leader that is low on space
//! transfers leadership to a voter with more space. If too few voters have enough space, the
//! cluster refuses writes that can make the store larger, but accepts deletes. Snapshots then
//! shorten the log until enough space is free.
//!
//! The log preallocates files, but leaves space for the next snapshot. Otherwise, it could fill a small disk permanently,
//! because the snapshot needed to truncate it would not fit. Even deletes consume a log page each, so the log waits for a
//! snapshot instead of using the reserved space.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use raft_core::driver::SnapshotPolicy;
use raft_core::fs::Fs;
use raft_core::node::NodeHandle;
use raft_core::state_machine::StateMachine;
use raft_log::Reserve;
use raft_log::internal::FreeSpace;
use tokio::task::spawn_blocking;
use tokio::time::Instant;

use super::data_dir::SNAPSHOTS;
use super::poller::Poller;

/// The interval between measurements while the node is busy.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How long a measurement is reused while space [is ample](is_ample).
const CACHE_TTL: Duration = Duration::from_millis(500);

/// Upper bound on how much a node can write in [`CACHE_TTL`].
const MAX_BYTES_PER_TTL: u64 = 4 << 30;

/// The interval between snapshots taken to free space, unless the log needs space urgently.
const SNAPSHOT_INTERVAL: Duration = Duration::from_secs(5);

/// How long snapshot transfers may postpone a snapshot that would free space.
const MAX_DELAY: Duration = Duration::from_secs(600);

/// Disk space to keep free while waiting for a replacement for a lost snapshot. This is a guess, since the size is
/// unknown. With more than this free, one more preallocated segment is unlikely to crowd out the snapshot.
const RESERVE_FOR_REPLACEMENT: u64 = 4 << 30;

/// Measures the free disk space at intervals, and reports to the node whether space is low. Returns
/// when the node has stopped.
pub async fn run<M: StateMachine>(fs: impl Fs, dir: PathBuf, node: NodeHandle<M>, log: Reserve) {
    let mut space = DiskSpace::default();
    let mut cache = SpaceCache::default();
    let mut pacer = SnapshotPacer::new(Instant::now());
    let mut poller = Poller::new(&node);
    while let Some(status) = node.status().await {
        let was_low = space.is_low();
        let mut fits = false;
        if status.raft.disk_is_full || status.failed_snapshots > 0 {
            // Measure again, because another process may have filled the disk.
            cache.expire();
        }
        match cache.read(&fs, &dir, status.next_snapshot_bytes).await {
            Ok(FreeSpace { max_free, reusable, .. }) => {
                // Saturate, because a file system with no size limit reports the maximum value.
                let available = max_free.saturating_add(reusable);
                log.set(match status.raft.has_lost_snapshot() {
                    true => RESERVE_FOR_REPLACEMENT,
                    false => status.next_snapshot_bytes,
                });
                let newest = status.snapshot_bytes;
                let cycle = SnapshotPolicy::log_equivalent(newest, status.uncompressed_snapshot_bytes);
                let sizes = SnapshotSizes { newest, cycle, needed: status.next_snapshot_bytes };
                if space.is_tight_at_halfway(available, sizes) {
                    node.trigger_snapshot().await;
                }
                space.update(available, sizes);
                fits = available >= sizes.needed;
            }
            Err(error) => tracing::debug!(%error, "cannot measure the free space of the data directory"),
        }
        if space.is_low() != was_low {
            report(&dir, space.is_low());
            node.set_low_disk_space(space.is_low()).await;
        }
        // Make the log wait only if a snapshot could free space. Otherwise, allow it one more segment at a time, since
        // new entries may make a snapshot worthwhile.
        let (applied, snapshot_index) = (status.applied.index, status.raft.snapshot.index);
        let has_new_entries = applied > snapshot_index;
        let is_restoring = applied < snapshot_index && snapshot_index <= status.raft.durable_index;
        let log_must_wait = is_restoring || (has_new_entries && may_succeed(status.failed_snapshots, fits));
        log.set_permits(if log_must_wait { 0 } else { 1 });
        let input = PacerInput {
            is_full: space.is_low() || status.raft.disk_is_full,
            is_urgent: has_new_entries && log.take_shortage(),
            has_failed: status.failed_snapshots > 0,
            is_sending: status.raft.peers.iter().any(|peer| peer.is_getting_snapshot),
            is_receiving: status.raft.is_receiving_snapshot,
        };
        if pacer.is_due(Instant::now(), input) {
            node.trigger_snapshot().await;
        }
        let is_writing =
            status.is_creating_snapshot || input.is_receiving || status.raft.last.index > applied;
        poller.wait(POLL_INTERVAL, input.is_full || is_writing).await;
    }
}

/// Whether the next snapshot is likely to succeed after this number of `failures`. `fits` is true if the disk
/// has space for its expected size.
const fn may_succeed(failures: u64, fits: bool) -> bool {
    match failures {
        // Always try once, because deletes can make the snapshot much smaller than expected.
        0 => true,
        // A single failure can be temporary.
        1 => fits,
        // Repeated failures suggest that the size estimate is too low.
        _ => false,
    }
}

/// Inputs for deciding whether to take a snapshot to free space.
#[derive(Clone, Copy, Debug, Default)]
struct PacerInput {
    is_full: bool,
    /// Whether the log has run out of segments.
    is_urgent: bool,
    /// Whether the last snapshot failed.
    has_failed: bool,
    /// Whether this node is sending a snapshot to a peer.
    is_sending: bool,
    /// Whether this node is receiving a snapshot from the leader.
    is_receiving: bool,
}

/// Decides when the node takes a snapshot to free space.
///
/// On a full disk, the node discards all entries covered by a new snapshot, so a peer still receiving the previous
/// snapshot would need the new one too. Non-urgent snapshots therefore wait for transfers to finish.
struct SnapshotPacer {
    /// The earliest time for the next non-urgent snapshot.
    next_at: Instant,
    /// End of the grace period after an outgoing transfer, which lets the peer catch up on later entries.
    grace_ends_at: Instant,
    /// When an interrupted incoming transfer is considered abandoned. The leader should resume it before then, unless
    /// repeated failures have lengthened its backoff.
    abandoned_at: Instant,
}

impl SnapshotPacer {
    const fn new(now: Instant) -> Self {
        Self { next_at: now, grace_ends_at: now, abandoned_at: now }
    }

    fn is_due(&mut self, now: Instant, input: PacerInput) -> bool {
        if input.is_sending {
            self.grace_ends_at = now + SNAPSHOT_INTERVAL;
        }
        if input.is_receiving {
            self.abandoned_at = now + SNAPSHOT_INTERVAL;
        }
        let deadline = self.next_at + MAX_DELAY;
        let due_at = match input {
            PacerInput { is_full: false, is_urgent: false, .. } => {
                self.next_at = self.next_at.max(now);
                return false;
            }
            // Let any incoming transfer finish first. Retrying the failed snapshot would fill the disk and force the
            // transfer to restart.
            PacerInput { has_failed: true, .. } => self.abandoned_at.clamp(self.next_at, deadline),
            PacerInput { is_urgent: true, .. } => now,
            _ => self.grace_ends_at.clamp(self.next_at, deadline),
        };
        if now >= due_at {
            self.next_at = now + SNAPSHOT_INTERVAL;
        }
        now >= due_at
    }
}

/// Whether so much space is free that the node's own writes cannot bring it near any threshold within [`CACHE_TTL`].
const fn is_ample(free: u64, needed: u64) -> bool {
    free.saturating_sub(MAX_BYTES_PER_TTL) / 4 > needed
}

/// Reuses a recent measurement while space is ample.
#[derive(Default)]
struct SpaceCache {
    last: Option<(Instant, FreeSpace)>,
}

impl SpaceCache {
    const fn expire(&mut self) {
        self.last = None;
    }

    /// `needed` is the expected size of the next snapshot.
    async fn read(&mut self, fs: &impl Fs, dir: &Path, needed: u64) -> io::Result<FreeSpace> {
        let now = Instant::now();
        if let Some((measured_at, space)) = self.last
            && now < measured_at + CACHE_TTL
            && is_ample(space.max_free, needed)
        {
            return Ok(space);
        }
        let space = measure(fs.clone(), dir.to_owned()).await?;
        self.last = Some((now, space));
        Ok(space)
    }
}

/// Measures the disk space on another thread, because a slow disk must not delay heartbeats.
async fn measure(fs: impl Fs, dir: PathBuf) -> io::Result<FreeSpace> {
    let measure = move || {
        let reusable = || raft_snapshot::reusable_bytes(&dir.join(SNAPSHOTS), &fs);
        FreeSpace::measure(|| fs.available(&dir), reusable)
    };
    spawn_blocking(measure).await?
}

/// The sizes of a node's snapshots, in bytes.
#[derive(Clone, Copy, Debug, Default)]
struct SnapshotSizes {
    newest: u64,
    /// By how much the log of a large store grows before the next regular snapshot.
    cycle: u64,
    /// The expected size of the next snapshot.
    needed: u64,
}

/// Compares the free space with the size of the next snapshot.
#[derive(Debug, Default)]
struct DiskSpace {
    /// The sizes at the last measurement.
    last: SnapshotSizes,
    /// While disk space is low: the safety margin that must be free in addition to `needed`, in
    /// bytes. `None` while there is enough space.
    margin: Option<u64>,
}

impl DiskSpace {
    const fn is_low(&self) -> bool {
        self.margin.is_some()
    }

    /// Whether to take the next snapshot early, before disk space runs low.
    ///
    /// This check runs once per snapshot, halfway through the `cycle`. Before the regular snapshot is written, the log
    /// can use up to `cycle` more bytes, and that snapshot can need `newest` plus `cycle`. Space is tight if less than
    /// their sum is free.
    const fn is_tight_at_halfway(
        &self,
        free: u64,
        SnapshotSizes { newest, cycle, needed }: SnapshotSizes,
    ) -> bool {
        let halfway = newest + cycle / 2;
        // Under heavy load, the log can be past halfway when the newest snapshot is published.
        let was_before = self.last.needed < halfway || self.last.newest != newest;
        was_before && halfway <= needed && free < newest + 2 * cycle
    }

    /// Decides whether disk space is low, given the `free` bytes and the bytes `needed` for the
    /// next snapshot.
    ///
    /// A safety margin allows for in-flight writes and for growth before the next measurement. It is four times the
    /// growth of `needed` since the last measurement, capped at half of `needed` because log replay grows the store much
    /// faster than clients can. The margin is frozen while space is low, so that `is_low` does not flap.
    fn update(&mut self, free: u64, sizes @ SnapshotSizes { needed, .. }: SnapshotSizes) {
        let growth = needed.saturating_sub(self.last.needed);
        let margin = self.margin.unwrap_or((growth * 4).min(needed / 2));
        let threshold = needed + margin + if self.is_low() { needed / 8 } else { 0 };
        self.margin = (free < threshold).then_some(margin);
        self.last = sizes;
    }
}

fn report(dir: &Path, is_low: bool) {
    let dir = dir.display();
    if is_low {
        tracing::warn!(%dir, "not enough disk space for the next snapshot: add space, or delete keys");
    } else {
        tracing::info!(%dir, "the disk has enough free space again");
    }
}

#[cfg(test)]
mod tests {
    use super::{
        DiskSpace, Duration, FreeSpace, Instant, PacerInput, SnapshotPacer, SnapshotSizes, SpaceCache,
    };

    #[tokio::test(start_paused = true)]
    async fn only_a_recent_measurement_of_ample_space_is_reused() {
        let dir = tempfile::tempdir().unwrap();
        let is_reused = async |free: u64, needed: u64, age_ms: u64| {
            let space = FreeSpace::measure(|| Ok::<_, ()>(free), || 7).unwrap();
            let mut cache = SpaceCache { last: Some((Instant::now(), space)) };
            tokio::time::advance(Duration::from_millis(age_ms)).await;
            cache.read(&raft_core::fs::StdFs, dir.path(), needed).await.unwrap().reusable == 7
        };
        assert!(is_reused(9 << 30, 1 << 30, 400).await);
        assert!(!is_reused(9 << 30, 1 << 30, 500).await);
        assert!(!is_reused(9 << 30, 2 << 30, 0).await);
        assert!(!is_reused(3 << 30, 0, 0).await);
    }

    /// Returns when the first two snapshots are due, in seconds. The closure gives the pacer's input at each second.
    fn snapshot_times(input: impl Fn(u64) -> PacerInput) -> Vec<u64> {
        let start = Instant::now();
        let mut pacer = SnapshotPacer::new(start);
        (0..9999).filter(|at| pacer.is_due(start + Duration::from_secs(*at), input(*at))).take(2).collect()
    }

    #[test]
    fn a_transfer_delays_snapshots_on_a_full_disk_unless_they_are_urgent() {
        let sending = PacerInput { is_full: true, is_sending: true, ..PacerInput::default() };
        assert_eq!(snapshot_times(|at| PacerInput { is_sending: at <= 30, ..sending }), [35, 40]);
        assert_eq!(snapshot_times(|at| PacerInput { is_full: at > 1000, ..sending }), [1600, 2205]);
        assert_eq!(snapshot_times(|_| PacerInput { is_urgent: true, ..sending }), [0, 1]);
        assert_eq!(snapshot_times(|_| PacerInput { is_urgent: true, has_failed: true, ..sending }), [0, 5]);
    }

    #[test]
    fn a_failed_snapshot_is_not_repeated_while_another_one_arrives() {
        let failed = PacerInput { is_full: true, has_failed: true, ..PacerInput::default() };
        assert_eq!(snapshot_times(|at| PacerInput { is_receiving: at <= 30, ..failed }), [35, 40]);
        let with_interruptions = |at| PacerInput { is_receiving: at <= 30 && at % 3 == 0, ..failed };
        assert_eq!(snapshot_times(with_interruptions), [35, 40]);
    }

    /// Each measurement is `(free, needed)`.
    fn is_low_after_each(measurements: &[(u64, u64)]) -> Vec<bool> {
        let mut space = DiskSpace::default();
        let low = |(free, needed): &(u64, u64)| {
            space.update(*free, SnapshotSizes { newest: 0, cycle: 0, needed: *needed });
            space.is_low()
        };
        measurements.iter().map(low).collect()
    }

    #[test]
    fn low_space_is_reported_earlier_while_the_store_grows() {
        assert_eq!(
            is_low_after_each(&[(900, 400), (800, 400), (400, 400), (399, 400)]),
            [false, false, false, true]
        );
        assert_eq!(
            is_low_after_each(&[(900, 400), (800, 440), (700, 480), (600, 520)]),
            [false, false, false, true]
        );
    }

    #[test]
    fn a_node_with_a_small_disk_takes_one_early_snapshot() {
        for (free, expected) in [(1100, [false, true, false]), (1300, [false; 3])] {
            let mut space = DiskSpace::default();
            let early = [590, 610, 630].map(|needed| {
                let sizes = SnapshotSizes { newest: 400, cycle: 400, needed };
                let is_tight = space.is_tight_at_halfway(free, sizes);
                space.update(free, sizes);
                is_tight
            });
            assert_eq!((early, space.is_low()), (expected, false));
            let after_a_slow_snapshot = SnapshotSizes { newest: 401, cycle: 401, needed: 620 };
            assert_eq!(space.is_tight_at_halfway(free, after_a_slow_snapshot), expected[1]);
        }
    }

    #[test]
    fn a_well_compressed_snapshot_leaves_room_for_its_longer_log() {
        let at = |needed| SnapshotSizes { newest: 10, cycle: 400, needed };
        let space = DiskSpace::default();
        assert!(!space.is_tight_at_halfway(800, at(200)));
        assert!(space.is_tight_at_halfway(800, at(210)));
        assert!(!space.is_tight_at_halfway(810, at(210)));
    }

    #[tokio::test]
    async fn a_partly_written_snapshot_counts_as_reusable_space() {
        let dir = tempfile::tempdir().unwrap();
        let snapshots = dir.path().join(super::SNAPSHOTS);
        std::fs::create_dir(&snapshots).unwrap();
        for (index, kind, bytes) in [(1, "snap", 1), (2, "snap", 20), (3, "part", 300)] {
            std::fs::write(snapshots.join(format!("{index:016x}-{:016x}.{kind}", 1)), vec![0; bytes])
                .unwrap();
        }
        assert_eq!(super::measure(raft_core::fs::StdFs, dir.path().to_owned()).await.unwrap().reusable, 301);
    }

    /// The file for an incoming snapshot has its full length before any data arrives.
    #[tokio::test]
    async fn only_the_received_part_of_a_snapshot_counts_as_reusable_space() {
        let dir = tempfile::tempdir().unwrap();
        let snapshots = dir.path().join(super::SNAPSHOTS);
        std::fs::create_dir(&snapshots).unwrap();
        let path = snapshots.join(format!("{:016x}-{:016x}-{:064x}.part", 3, 1, 0));
        std::fs::write(&path, vec![7; 1 << 20]).unwrap();
        std::fs::File::options().write(true).open(path).unwrap().set_len(64 << 20).unwrap();
        let reusable = super::measure(raft_core::fs::StdFs, dir.path().to_owned()).await.unwrap().reusable;
        assert!((1..8 << 20).contains(&reusable), "{reusable}");
    }

    #[test]
    fn leaving_the_low_space_state_requires_extra_free_space() {
        assert_eq!(
            is_low_after_each(&[(900, 400), (399, 400), (440, 400), (450, 400)]),
            [false, true, true, false]
        );
    }
}
