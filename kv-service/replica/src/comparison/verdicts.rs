//! Remembers whether a majority has outvoted this replica, and combines that with its replay check.
//!
//! Invariant (outvoted by proof): only a round of the replica's own counts, in which a majority of the voters have one state,
//! are sound themselves, and differ from it. The verdict survives a restart, and ends when it is part of an undisputed majority again.

use std::sync::atomic::{AtomicBool, Ordering};

use kv_service_node::data_dir::{SideFiles, SmallFile};
use parking_lot::Mutex;
use raft_core::types::{LogIndex, NodeId};

use crate::ExtraOptions;
use crate::proof::ReplayCheck;
use crate::records::RecordFile;
use crate::standing::Soundness;

pub(crate) struct Verdicts {
    node: NodeId,
    /// Holds the node's id while it is outvoted.
    file: RecordFile,
    /// The verdict, and the index that its round compared.
    vote: Mutex<(Vote, LogIndex)>,
    /// Whether callers wait for the replay check. A database replays next to nothing, and its digest can take minutes.
    awaits_replay: bool,
    /// Whether the rounds at startup may still clear a replay alarm of an earlier run.
    has_old_alarm: AtomicBool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Vote {
    NotOutvoted,
    /// The replica was outvoted before its restart, which may have repaired it.
    Open,
    Outvoted,
}

impl Verdicts {
    pub(crate) fn load(files: SideFiles, node: NodeId, extra: &ExtraOptions, is_on_disk: bool) -> Self {
        let file = RecordFile::new(files, SmallFile::Outvoted);
        let was_outvoted =
            extra.compare_interval.is_some() && file.load::<Option<NodeId>>().flatten() == Some(node);
        let vote = if was_outvoted { Vote::Open } else { Vote::NotOutvoted };
        Self {
            node,
            file,
            vote: Mutex::new((vote, LogIndex::ZERO)),
            awaits_replay: !is_on_disk,
            has_old_alarm: AtomicBool::new(false),
        }
    }

    pub(super) fn set_old_alarm(&self, has_old_alarm: bool) {
        self.has_old_alarm.store(has_old_alarm, Ordering::Relaxed);
    }

    pub(super) fn is_outvoted(&self) -> bool {
        self.vote.lock().0 != Vote::NotOutvoted
    }

    /// Returns whether the verdict must be [stored](Self::store). Rounds overlap, so one about an earlier entry may end later.
    pub(super) fn record(&self, is_outvoted: bool, at: LogIndex) -> bool {
        let vote = if is_outvoted { Vote::Outvoted } else { Vote::NotOutvoted };
        let latest = &mut *self.vote.lock();
        at >= latest.1 && std::mem::replace(latest, (vote, at)).0 != vote
    }

    pub(super) async fn store(&self) {
        self.file.store(|| self.is_outvoted().then_some(self.node)).await;
    }

    pub(super) fn soundness(&self, replay: &ReplayCheck) -> Soundness {
        let has_alarm = replay.problem().is_some();
        let may_clear_alarm = !replay.is_checked() || self.has_old_alarm.load(Ordering::Relaxed);
        match self.vote.lock().0 {
            Vote::Outvoted => Soundness::Wrong,
            _ if has_alarm && may_clear_alarm => Soundness::Doubted,
            _ if has_alarm => Soundness::Wrong,
            Vote::Open => Soundness::Doubted,
            Vote::NotOutvoted if self.awaits_replay && !replay.is_checked() => Soundness::Unchecked,
            Vote::NotOutvoted => Soundness::Sound,
        }
    }

    pub(crate) fn problem(&self) -> Option<String> {
        self.is_outvoted().then(|| {
            format!(
                "a majority of the replicas had another state than this one, so it serves no reads or commands, and shares \
                 no snapshot or backup, until it matches them again. If that majority is wrong, stop it, and restart this replica without the file {}",
                self.file.path().display()
            )
        })
    }

    pub(super) async fn close(&self) {
        self.file.close().await;
    }
}
