//! Runs a [`DiskApplication`] as a [`StateMachine`], and checks the database's entry id after each change.

use std::any::Any;
use std::cell::Cell;
use std::io::{self, Read, Write};

use raft_core::block::{Block, EntryKind};
use raft_core::configuration::Configuration;
use raft_core::node::Hooks;
use raft_core::snapshot::SnapshotView;
use raft_core::state_machine::{ApplyError, Digester, StateMachine};
use raft_core::types::EntryId;
use tokio::runtime::Handle;

use super::snapshot::{self, Header, SnapshotReader};
use super::{Batch, DatabaseView, DiskApplication};
use crate::StartError;
use crate::commands::Codec;
use crate::schemas::Reflection;
use crate::shape::{Shape, Shapes};
use crate::versions;

/// The state machine inside a [`DiskReplica`](super::DiskReplica).
#[derive(Debug)]
#[non_exhaustive]
pub struct OnDisk<A> {
    pub(super) application: A,
    applied: EntryId,
    runtime: Handle,
}

pub(super) const fn codec<A: DiskApplication>() -> Codec<A::Command> {
    Codec { newest: A::VERSION, old_version: A::old_version }
}

impl<A: DiskApplication> OnDisk<A> {
    pub(super) fn new(application: A) -> Self {
        Self { application, applied: EntryId::ZERO, runtime: Handle::current() }
    }

    /// Reads the stored entry id. Called with the data directory locked, so no earlier process can still be writing.
    pub(super) fn attach(&mut self, parts: &mut Hooks<Self>) -> Result<(), StartError> {
        parts.drops_in_background = true;
        self.applied = self.application.applied().map_err(|source| StartError::Database { source })?;
        Ok(())
    }

    fn advance_to(&mut self, expected: EntryId, method: &str) -> Result<(), ApplyError> {
        let found = self.application.applied()?;
        if found != expected {
            return Err(format!(
                "after `{method}`, the database is at entry {found} (expected {expected}). The application must \
                 store the entry id in the same transaction as the data. After fixing the application, move the \
                 database aside so that the replica rebuilds it"
            )
            .into());
        }
        self.applied = expected;
        Ok(())
    }

    fn snapshot_view(&self, version: u32) -> Box<dyn SnapshotView> {
        // Every new cluster starts at version 1, which this binary may no longer support. If `version` is unsupported,
        // use the binary's own version.
        let version = if codec::<A>().conversions(version).is_ok() { version } else { A::VERSION };
        Box::new(FrozenDatabase {
            view: Cell::new(Some(self.application.freeze())),
            header: Header { last: self.applied, version },
            runtime: self.runtime.clone(),
        })
    }
}

impl<A: DiskApplication> StateMachine for OnDisk<A> {
    type Reply = Option<A::Reply>;

    fn apply(&mut self, batch: &[Block], replies: &mut Vec<Self::Reply>) -> Result<(), ApplyError> {
        let Some(last) = batch.last().map(Block::last_id) else { return Ok(()) };
        let entries = || batch.iter().flat_map(Block::entries);
        let mut commands = Vec::new();
        for entry in entries().filter(|entry| entry.kind == EntryKind::Normal) {
            let decoded = codec::<A>().decode(entry.payload);
            commands
                .push(decoded.map_err(|reason| format!("the command in entry {} {reason}", entry.id.index))?);
        }
        let expected = commands.len();
        let command_replies = self.application.apply(Batch { previous: self.applied, last, commands })?;
        if command_replies.len() != expected {
            return Err(format!(
                "`apply` returned {} replies for {expected} commands",
                command_replies.len()
            )
            .into());
        }
        let mut command_replies = command_replies.into_iter();
        for entry in entries() {
            replies.push(if entry.kind == EntryKind::Normal { command_replies.next() } else { None });
        }
        self.advance_to(last, "apply")
    }

    fn durably_applied(&self) -> Option<EntryId> {
        Some(self.applied)
    }

    fn application_version(&self) -> u32 {
        const { assert!(A::VERSION > 0, "`DiskApplication::VERSION` must be at least 1") };
        A::VERSION
    }

    fn reflection(&self) -> Option<Box<dyn Any>> {
        let shapes =
            |version| Some(Shapes { command: codec::<A>().shape(version)?, state: Shape::of::<()>() });
        Some(Box::new(Reflection { shapes, sample: |_, _| None }))
    }

    fn freeze(&self) -> Box<dyn SnapshotView> {
        self.snapshot_view(A::VERSION)
    }

    fn freeze_for(&self, members: &Configuration) -> Box<dyn SnapshotView> {
        self.snapshot_view(versions::application_version(members).unwrap_or(A::VERSION))
    }

    fn prepare_digest(&self, version: u32) -> Option<Digester> {
        codec::<A>().conversions(version).ok()?;
        let view = self.application.freeze_canonical().transpose()?;
        let header = Header { last: self.applied, version };
        Some(Box::new(move || {
            let digest = view.map_err(io::Error::other).and_then(|view| snapshot::digest(view, header));
            digest.inspect_err(|error| tracing::warn!(%error, "state comparison skipped")).ok()
        }))
    }

    fn restore(&mut self, reader: &mut dyn Read) -> Result<(), ApplyError> {
        let mut snapshot = SnapshotReader::open(reader)?;
        codec::<A>().conversions(snapshot.version()).map_err(|reason| format!("the snapshot {reason}"))?;
        self.application.restore(&mut snapshot)?;
        self.advance_to(snapshot.finish()?, "restore")
    }
}

/// A database view to be written as a snapshot. The snapshot thread has no Tokio runtime of its own, so `write_to`
/// enters the replica's runtime.
struct FrozenDatabase {
    view: Cell<Option<Result<DatabaseView, ApplyError>>>,
    header: Header,
    runtime: Handle,
}

impl SnapshotView for FrozenDatabase {
    fn write_to(&self, out: &mut dyn Write) -> io::Result<()> {
        let _context = self.runtime.enter();
        let view = self.view.take().unwrap_or_else(|| Err("a database view can be written only once".into()));
        snapshot::write(view.map_err(io::Error::other)?, self.header, out)
    }
}

impl Drop for FrozenDatabase {
    /// Enters the runtime, which an async driver needs to close an unused read transaction.
    fn drop(&mut self) {
        let _context = self.runtime.enter();
        drop(self.view.take());
    }
}
