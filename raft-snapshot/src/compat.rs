//! The names of the first release, as wrappers over the current code. docs/library-upgrading.md lists the names
//! that are not available.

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
