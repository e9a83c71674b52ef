//! Runtime assertions on the commit index and the applied index. They also run in release builds.
//!
//! Invariant (indexes-advance): the commit index and the applied index never decrease, and never exceed the last log
//! index. `[Raft Figure 2]` A violation panics before the caller gets the effects of the batch.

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
    pub(super) fn from_server(server: &Server) -> Self {
        Self {
            commit: server.commit_index,
            applied: server.applying.emitted(),
            last: server.terms.last().index,
        }
    }

    #[inline]
    pub(super) fn assert_valid_after(self, before: Self) {
        if let Some(violation) = self.violation(before) {
            // Formatting borrows its arguments. Copies keep the indexes in registers while there is no violation.
            panic!("{violation}: {:?}, then {:?}", { before }, { self });
        }
    }

    fn violation(self, before: Self) -> Option<&'static str> {
        // There is one exception. If the log has lost entries, an on-disk state machine can be ahead of the log at
        // startup. Its applied index then stays unchanged until the log catches up.
        let waits_for_log = || self.applied == before.applied && before.applied > before.commit;
        if self.commit < before.commit {
            Some("the commit index decreased")
        } else if self.commit > self.last {
            Some("the commit index is past the log end")
        } else if self.applied < before.applied {
            Some("the applied index decreased")
        } else if self.applied > self.last && !waits_for_log() {
            Some("the applied index is past the log end")
        } else {
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn indexes(applied: u64, commit: u64, last: u64) -> Indexes {
        Indexes { commit: LogIndex(commit), applied: LogIndex(applied), last: LogIndex(last) }
    }

    #[test]
    fn no_index_may_decrease_or_pass_the_log_end() {
        for (after, expected) in [
            (indexes(5, 5, 5), None),
            (indexes(3, 4, 9), Some("the commit index decreased")),
            (indexes(3, 5, 4), Some("the commit index is past the log end")),
            (indexes(2, 5, 9), Some("the applied index decreased")),
            (indexes(10, 9, 9), Some("the applied index is past the log end")),
        ] {
            assert_eq!(after.violation(indexes(3, 5, 9)), expected);
        }
    }

    #[test]
    fn a_state_machine_ahead_of_the_log_must_wait_for_it() {
        let before = indexes(12, 5, 9);
        assert_eq!(indexes(12, 6, 10).violation(before), None);
        assert_eq!(indexes(13, 6, 10).violation(before), Some("the applied index is past the log end"));
    }
}
