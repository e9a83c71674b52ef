//! Stores and checks full backups, and decides when the next one is due.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::io::{self, BufReader};
use std::path::Path;
use std::thread;
use std::time::Duration;

use raft_core::state_machine::StateMachine;
use tokio::runtime::Builder;
use tokio::sync::mpsc::{Receiver, channel};

use super::catalog::{Chain, Object};
use super::target::Target;
use crate::backup::format::{self, Contents, ReadError};
use crate::backup::sending::Sending;
use crate::store::Store;
use crate::store::journal::Moment;

/// The entries after a full backup can have this size, even if the store is small.
const MIN_ENTRIES_BYTES: u64 = 256 << 20;

/// The number of full backups in the time of the retention.
const BACKUPS_PER_RETENTION: u32 = 3;

/// What a chain needs next.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Need {
    /// No full backup leads to the end of the chain.
    First,
    /// The newest full backup is old, or a restore would apply too many entries.
    Next,
    /// The next full backup is due after entries of this size.
    After(u64),
}

/// The size of the entries after a full backup at which the next one is due.
pub(super) fn entries_bytes(full: &Object) -> u64 {
    MIN_ENTRIES_BYTES.max(2 * full.bytes)
}

pub(super) fn need(chain: &Chain, now_ms: u64, retention: Duration) -> Need {
    let newest = chain.fulls.last().and_then(|full| Some((full, chain.entries_after(full.end.index)?)));
    let Some((full, entries)) = newest else { return Need::First };
    let age = Duration::from_millis(now_ms.saturating_sub(full.end.time_ms));
    let bytes = entries.iter().map(|object| object.bytes).sum();
    match entries_bytes(full).checked_sub(bytes).filter(|left| *left > 0) {
        Some(left) if entries.is_empty() || age < retention / BACKUPS_PER_RETENTION => Need::After(left),
        _ => Need::Next,
    }
}

/// What this process has learned by reading full backups back.
#[derive(Debug, Default)]
pub(super) struct Checks {
    /// The node reads a damaged object only once.
    damaged: BTreeSet<String>,
    /// The last object that was intact as the newest one of its chain.
    newest: String,
}

impl Checks {
    /// Reads the whole object, and compares it with its hash.
    pub(super) fn is_intact(&mut self, target: &dyn Target, full: &Object) -> io::Result<bool> {
        if self.damaged.contains(&full.key) {
            return Ok(false);
        }
        match format::check(BufReader::with_capacity(256 << 10, target.open(&full.key)?), full.bytes) {
            Ok(()) => Ok(true),
            Err(ReadError::Io(error)) => Err(error),
            Err(_) => {
                tracing::error!(
                    "the object {} of the backup is damaged, so the node does not rely on it",
                    full.key
                );
                self.damaged.insert(full.key.clone());
                Ok(false)
            }
        }
    }

    /// Like [`is_intact`](Self::is_intact), but reads an intact object only once.
    pub(super) fn is_newest_intact(&mut self, target: &dyn Target, full: &Object) -> io::Result<bool> {
        if self.newest != full.key && self.is_intact(target, full)? {
            self.newest.clone_from(&full.key);
        }
        Ok(self.newest == full.key)
    }
}

/// Stores a copy of the store from the moment `end`. If the target is slow, the rest can wait in `data_folder`.
pub(super) fn store(
    target: &dyn Target,
    chain: &str,
    (store, end): (Store, Moment),
    data_folder: &Path,
) -> io::Result<Object> {
    let copy = store.hold();
    let contents = Contents::of(store.without_secret().freeze())?;
    let object = Object::new(chain, 0, end, contents.length());
    let ((sender, parts), dir) = (channel(1), data_folder.to_owned());
    let runtime = Builder::new_current_thread().enable_time().build()?;
    let sending = runtime.spawn_blocking(move || Sending::run(contents, copy, &dir, sender));
    thread::scope(|scope| {
        // This thread runs the timers of `sending`.
        let sent = thread::Builder::new().spawn_scoped(scope, || runtime.block_on(sending)?)?;
        let created = create(target, &object, parts);
        match sent.join() {
            // A failure of the target cancels the sending.
            Ok(Err(error)) if error.kind() != io::ErrorKind::BrokenPipe => Err(error),
            _ => created.map(|()| object),
        }
    })
}

fn create(target: &dyn Target, object: &Object, parts: Receiver<Vec<u8>>) -> io::Result<()> {
    let parts = RefCell::new(parts);
    target.create(&object.key, object.bytes, &|out| {
        let (mut parts, mut written) = (parts.borrow_mut(), 0);
        while let Some(part) = parts.blocking_recv() {
            out.write_all(&part)?;
            written += part.len() as u64;
        }
        if written == object.bytes { Ok(()) } else { Err(io::ErrorKind::UnexpectedEof.into()) }
    })
}
