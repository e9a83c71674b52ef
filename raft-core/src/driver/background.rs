//! Work that the driver offloads to background threads because it would delay heartbeats.

use super::{Driver, Look, StateJob};
use crate::state_machine::StateMachine;
use crate::storage::{LogStore, Sink, SnapshotStore};
use crate::transport::Transport;
use crate::types::LogIndex;

impl<L, T, S, M> Driver<L, T, S, M>
where
    L: LogStore,
    T: Transport,
    S: SnapshotStore,
    M: StateMachine,
{
    /// Returns a job for a background thread, if there is one. The caller runs this job, and passes the
    /// result to the driver as [`Event::StateJobDone`](super::Event::StateJobDone).
    pub fn take_state_job(&mut self) -> Option<StateJob<M>> {
        self.applier.take_job()
    }

    /// Moves future [`StateMachine::freeze`] calls into a [`StateJob`]. Freezing then still delays entries and reads, but
    /// not heartbeats.
    pub const fn freeze_in_background(&mut self) {
        self.applier.freezes_in_background = true;
    }

    /// Schedules a background read: the closure `look` runs in a [`StateJob`] once entry `at` is applied. It sees the
    /// state as of exactly that entry, unless the entry was already applied or a snapshot skips over it.
    pub fn read_in_background(&mut self, at: LogIndex, look: Look<M>) {
        self.applier.push_read(at, look);
    }

    /// Passes state copies that the driver no longer needs to `sink` instead of dropping them, because freeing a large
    /// state is slow.
    pub fn report_discarded(&mut self, sink: Sink<Box<dyn Send>>) {
        self.observers.discarded = Some(sink);
    }

    #[cfg(feature = "node")]
    pub(crate) const fn state_is_on_disk(&self) -> bool {
        self.applier.is_on_disk
    }

    /// `None` while a [`StateJob`] owns the state machine.
    #[cfg(feature = "node")]
    pub(crate) const fn state_mut(&mut self) -> Option<&mut M> {
        self.applier.state_mut()
    }

    /// Whether the store is currently writing a snapshot.
    pub const fn is_creating_snapshot(&self) -> bool {
        self.applier.schedule.creating().is_some()
    }
}
