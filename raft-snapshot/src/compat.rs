//! Deprecated aliases for the first release's API. docs/library-upgrading.md lists the names that have no alias.

use raft_core::fs::Fs;
use raft_core::storage::{Sink, SnapshotEvent};

use crate::recovery::{Findings, OpenReport};
use crate::store::SnapshotFiles;

impl<F: Fs> Findings<F> {
    #[doc(hidden)]
    #[deprecated(note = "use `repair`")]
    pub fn mend(self, events: Sink<SnapshotEvent>) -> (SnapshotFiles<F>, OpenReport) {
        self.repair(events)
    }
}
