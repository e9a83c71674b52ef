//! The log that the conformance check applies, and the snapshot operations that it performs.

use std::io::{self, Read};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::thread;
use std::time::Duration;

use raft_core::state_machine::ApplyError;
use raft_core::types::{EntryId, LogIndex, Term};
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;

use super::{CheckResult, Rule};
use crate::disk::snapshot::{self, Header};
use crate::disk::{Batch, DatabaseView, DiskApplication, SnapshotReader};
use crate::encodable::Encodable;
use crate::encoding::{encode, take};

pub(super) const ENTRIES: usize = 120;
const ENTRIES_PER_TERM: usize = 25;

/// A write that takes this long is assumed to be blocked by an open view.
const BLOCKED_TIMEOUT: Duration = Duration::from_secs(10);

/// Each entry's encoded command, or `None` for the no-op entry that starts a term.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Log(Vec<Option<Vec<u8>>>);

pub(super) const fn entry_id(index: usize) -> EntryId {
    EntryId::new(Term(index.div_ceil(ENTRIES_PER_TERM) as u64), LogIndex(index as u64))
}

impl Log {
    pub(super) fn generate<C: Encodable>(mut command: impl FnMut(u64) -> C) -> CheckResult<Self> {
        let mut entries = Vec::new();
        for index in 1..=ENTRIES {
            let encoded = (index % ENTRIES_PER_TERM != 1).then(|| encode(&command(index as u64)));
            entries.push(Rule::Setup.require_ok("encoding a command", encoded.transpose())?);
        }
        Ok(Self(entries))
    }

    /// Applies entries `after + 1..=through` as one batch.
    pub(super) fn apply<A: DiskApplication>(
        &self,
        application: &mut A,
        after: usize,
        through: usize,
    ) -> Result<Vec<A::Reply>, ApplyError> {
        let mut commands = Vec::new();
        for bytes in self.0[after..through].iter().flatten() {
            commands.push((A::VERSION, take(bytes)?.0));
        }
        let count = commands.len();
        let last = entry_id(through);
        let replies = application.apply(Batch { previous: entry_id(after), last, commands })?;
        if replies.len() != count {
            return Err(format!("`apply` returns {} replies for {count} commands", replies.len()).into());
        }
        expect_applied(application, last)?;
        Ok(replies)
    }
}

pub(super) fn expect_applied(
    application: &impl DiskApplication,
    expected: EntryId,
) -> Result<(), ApplyError> {
    let found = application.applied()?;
    if found != expected {
        return Err(format!("`applied` returns {found} instead of {expected}").into());
    }
    Ok(())
}

/// Runs `work` while another thread holds `view`. If `work` hangs, that thread drops the view to unblock it.
pub(super) fn with_view_open<V: Send + 'static, T>(
    view: V,
    work: impl FnOnce() -> CheckResult<T>,
) -> CheckResult<(V, T)> {
    let (done_tx, done_rx) = channel::<()>();
    let runtime = Handle::try_current();
    let holder = thread::spawn(move || {
        let _context = runtime.as_ref().map(Handle::enter);
        (done_rx.recv_timeout(BLOCKED_TIMEOUT) != Err(RecvTimeoutError::Timeout)).then_some(view)
    });
    let result = work();
    drop(done_tx);
    match holder.join() {
        Ok(Some(view)) => Ok((view, result?)),
        _ => Err(Rule::SnapshotIsolation
            .violation(format!("an open view has blocked the application for {BLOCKED_TIMEOUT:?}"))),
    }
}

pub(super) fn export<A: DiskApplication>(view: DatabaseView, index: usize) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    snapshot::write(view, Header { last: entry_id(index), version: A::VERSION }, &mut bytes)?;
    Ok(bytes)
}

pub(super) fn digest<A: DiskApplication>(
    view: Option<DatabaseView>,
    index: usize,
) -> CheckResult<Option<u64>> {
    let header = Header { last: entry_id(index), version: A::VERSION };
    let digest = view.map(|view| snapshot::digest(view, header));
    Rule::Canonical.require_ok("writing the canonical stream", digest.transpose())
}

pub(super) fn restore(
    application: &mut impl DiskApplication,
    mut source: impl Read,
) -> Result<(), ApplyError> {
    let mut snapshot = SnapshotReader::open(&mut source)?;
    application.restore(&mut snapshot)?;
    expect_applied(application, snapshot.finish()?)
}
