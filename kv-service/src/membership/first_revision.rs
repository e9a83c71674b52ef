//! Chooses the first revision of a restored cluster when it forms, and not when the backup is restored.
//!
//! Members that restore separately cannot read one time from their clocks, and a restored directory may lie unstarted
//! while other clusters use later revisions. So the node that creates the cluster reads the clock, and puts the result
//! into the log, as a command that every cluster version has.
//!
//! Invariant (chosen before serving): the entry is in the log before the first election. If the cluster has several
//! members, it precedes their configuration, so every node that can lead has it.

use kv_client::command::{Command, Envelope, UserId};
use raft_core::block::{BlockBuilder, EntryKind};

use crate::config::time::Time;
use crate::store::revision_clock::{MIN_PLAUSIBLE_TIME_MS, RevisionFloor};
use crate::store::wall_clock::TOLERANCE_MS;
use crate::store::{MAX_REVISION_OR_INDEX, encode_header};

/// Adds the entry that advances the revision.
pub(super) fn push_entry(block: &mut BlockBuilder, floor: RevisionFloor, now_ms: u64) {
    if let Some(warning) = clock_behind_warning(now_ms, floor.earliest_ms) {
        tracing::warn!("{warning}");
    }
    let revision = floor.first_revision(now_ms).min(MAX_REVISION_OR_INDEX);
    tracing::info!(revision, "chose the first revision of the restored cluster");
    let envelope = Envelope { tag: None, user: UserId::CLUSTER, cluster_time_micros: 0 };
    let mut command = Vec::new();
    Command::SkipRevisions { to: revision }.encode(&mut command).expect("the revision is within the limit");
    block.push(EntryKind::Normal, &[&encode_header(&envelope, false, None), &command]);
}

/// Warns if the clock is behind `min_ms`, because only the clock keeps the revisions of two restores distinct.
pub(crate) fn clock_behind_warning(now_ms: u64, min_ms: u64) -> Option<String> {
    let min_ms = min_ms.max(MIN_PLAUSIBLE_TIME_MS);
    (now_ms + TOLERANCE_MS < min_ms).then(|| {
        format!(
            "this machine's clock is behind: it shows {}, but should show {} or later. New revisions are derived \
             from the clock, so another restore or recovery of this data could reuse the same revisions",
            Time(now_ms),
            Time(min_ms)
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warns_if_the_clock_predates_the_data_or_the_binary() {
        let now_ms = MIN_PLAUSIBLE_TIME_MS + 5000;
        assert_eq!(clock_behind_warning(now_ms, now_ms), None);
        assert!(
            clock_behind_warning(now_ms, now_ms + 3000).unwrap().contains("should show 2026-01-01T00:00:08")
        );
        assert!(clock_behind_warning(5000, 0).unwrap().contains("shows 1970-01-01T00:00:05"));
    }
}
