//! The slow operations on the state machine. A job owns the state machine while it runs on a background thread.

use std::fmt;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex};

use crate::block::Blocks;
use crate::snapshot::{SnapshotMeta, SnapshotView};
use crate::state_machine::{ApplyError, StateMachine};
use crate::types::EntryId;

/// A background read. Called with the state and its last applied entry.
pub type Look<M> = Box<dyn FnOnce(&M, EntryId) + Send>;

/// A slow operation on the state machine, such as loading a snapshot, or applying one expensive entry. The job runs
/// on a background thread.
pub struct StateJob<M> {
    pub(super) state: M,
    /// The entry that will be the last applied one when the job is done.
    pub(super) at: EntryId,
    pub(super) work: Work<M>,
}

pub(super) enum Work<M> {
    Restore(Option<Box<dyn io::Read + Send>>),
    Apply(Blocks),
    Freeze(SnapshotMeta),
    Read(Vec<Look<M>>),
}

/// The result of a [`StateJob`].
pub struct StateJobDone<M: StateMachine> {
    pub(super) state: M,
    pub(super) at: EntryId,
    pub(super) result: Result<Done<M::Reply>, Arc<dyn std::error::Error + Send + Sync>>,
}

pub(super) enum Done<R> {
    Restored,
    Applied(Blocks, Vec<R>),
    /// The mutex exists only so that [`StateJobDone`] is `Sync`.
    Frozen(Mutex<Box<dyn SnapshotView>>),
    ReadsServed,
}

pub(super) fn freeze(state: &impl StateMachine, meta: &SnapshotMeta) -> Box<dyn SnapshotView> {
    meta.configuration.as_ref().map_or_else(|| state.freeze(), |members| state.freeze_for(members))
}

/// Loads the snapshot that ends at `last`. For an on-disk state, `durably_applied` must then return `last`, or the node
/// would repeat or skip entries. It may also return the same entry as before the load, because some state machines read
/// that value from disk only once, at startup.
pub(super) fn restore(
    state: &mut impl StateMachine,
    reader: &mut dyn io::Read,
    last: EntryId,
) -> Result<(), ApplyError> {
    let before = state.durably_applied();
    state.restore(reader)?;
    match state.durably_applied() {
        Some(found) if found != last && Some(found) != before => Err(format!(
            "the snapshot of entry {last} contains the state after entry {found}: `freeze` must capture the state before \
             it returns (if transactions begin lazily, perform a read inside `freeze`). Fix the application, then take a \
             new snapshot on a member whose state is correct"
        )
        .into()),
        _ => Ok(()),
    }
}

impl<M: StateMachine> StateJob<M> {
    /// Runs the operation. The call may block for a long time.
    #[must_use]
    pub fn run(self) -> StateJobDone<M> {
        let Self { mut state, at, work } = self;
        // A panic must stop the node. Otherwise the node would wait for its state machine indefinitely.
        let result = catch_unwind(AssertUnwindSafe(|| work.run(&mut state, at))).unwrap_or_else(|panic| {
            let text = panic.downcast_ref::<String>().map(String::as_str);
            let text = text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("no message");
            Err(format!("the state machine panicked: {text}").into())
        });
        StateJobDone { state, at, result: result.map_err(Arc::from) }
    }
}

impl<M: StateMachine> Work<M> {
    fn run(self, state: &mut M, at: EntryId) -> Result<Done<M::Reply>, ApplyError> {
        match self {
            Self::Restore(Some(mut reader)) => restore(state, &mut *reader, at).map(|()| Done::Restored),
            Self::Restore(None) => {
                Err(io::Error::new(io::ErrorKind::NotFound, "the published snapshot is not the newest one")
                    .into())
            }
            Self::Apply(blocks) => {
                let mut replies = Vec::new();
                state.apply(&blocks, &mut replies)?;
                Ok(Done::Applied(blocks, replies))
            }
            Self::Freeze(meta) => Ok(Done::Frozen(freeze(state, &meta).into())),
            Self::Read(reads) => {
                reads.into_iter().for_each(|read| read(state, at));
                Ok(Done::ReadsServed)
            }
        }
    }
}

impl<M> fmt::Debug for StateJob<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StateJob").field("at", &self.at).finish_non_exhaustive()
    }
}

impl<M: StateMachine> fmt::Debug for StateJobDone<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StateJobDone")
            .field("at", &self.at)
            .field("result", &self.result.as_ref().map(drop))
            .finish_non_exhaustive()
    }
}
