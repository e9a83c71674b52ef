//! Asserts the order of the commit index, the applied index and the log, also in release builds.
//!
//! Invariant (indexes-advance): the commit index and the applied index never fall, and never pass the log.
//! `[Raft Figure 2]` A violation panics before the caller gets the effects of the batch.

use crate::raft::server::Server;
use crate::types::LogIndex;

#[derive(Clone, Copy, Debug)]
pub(super) struct Indexes {
    commit: LogIndex,
    /// The last entry that the state machine has received.
    applied: LogIndex,
    last: LogIndex,
}

impl Indexes {
    pub(super) fn of(server: &Server) -> Self {
        Self {
            commit: server.commit_index,
            applied: server.applying.emitted(),
            last: server.terms.last().index,
        }
    }

    pub(super) fn assert_follow(self, before: Self) {
        assert!(self.commit >= before.commit, "the commit index falls: {before:?}, then {self:?}");
        assert!(self.commit <= self.last, "the commit index passes the log: {before:?}, then {self:?}");
        assert!(self.applied >= before.applied, "the applied index falls: {before:?}, then {self:?}");
        // A state on disk can start after a log that has lost entries. It then stays until the log has them again.
        assert!(
            self.applied <= self.last || (self.applied == before.applied && before.applied > before.commit),
            "the applied index passes the log: {before:?}, then {self:?}"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn indexes(applied: u64, commit: u64, last: u64) -> Indexes {
        Indexes { commit: LogIndex(commit), applied: LogIndex(applied), last: LogIndex(last) }
    }

    #[test]
    #[should_panic(expected = "the commit index falls")]
    fn the_commit_index_must_not_fall() {
        indexes(3, 4, 9).assert_follow(indexes(3, 5, 9));
    }

    #[test]
    #[should_panic(expected = "the commit index passes the log")]
    fn the_log_must_keep_the_committed_entries() {
        indexes(3, 5, 4).assert_follow(indexes(3, 5, 9));
    }

    #[test]
    #[should_panic(expected = "the applied index falls")]
    fn the_applied_index_must_not_fall() {
        indexes(2, 5, 9).assert_follow(indexes(3, 5, 9));
    }

    #[test]
    #[should_panic(expected = "then Indexes { commit: LogIndex(7)")]
    fn a_state_that_starts_after_the_log_must_wait_for_the_log() {
        indexes(12, 6, 10).assert_follow(indexes(12, 5, 9));
        indexes(13, 7, 10).assert_follow(indexes(12, 6, 10));
    }
}
