//! A single-file test database that commits by renaming the file. Tests can enable deliberate bugs in it.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use kv_service_replica::{
    ApplyError, Batch, DatabaseView, DiskApplication, EntryId, OldCommands, SnapshotReader,
};
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;
use tokio::time::sleep;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Quirk {
    None,
    /// Each access waits for the runtime, as an async driver does.
    Async,
    /// Like `Async`, but writing a snapshot continues until the replica stops.
    EndlessView,
    /// Closing the database waits for the runtime.
    AsyncDrop,
    /// Equal states have different snapshots, and the comparison is off.
    Uncompared,
    /// Like `Uncompared`, but claims that its snapshots are canonical.
    FalselyCanonical,
    IdAfterData,
    IdBeforeData,
    IdNeverStored,
    CommitInsideBatch,
    PreviousUnchecked,
    /// A snapshot reads the state when it is written, instead of at `freeze`.
    LateView,
    RestoreAppends,
    EmptyRestoreKeepsRows,
    RestoreClearsFirst,
    ReplyPerBatch,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Command {
    Push(u64),
    /// Since version 2.
    Clear,
}

#[derive(Clone)]
pub(super) struct Ledger<const VERSION: u32 = 1> {
    file: PathBuf,
    quirk: Quirk,
}

impl<const VERSION: u32> Ledger<VERSION> {
    pub(super) fn open(dir: &Path, quirk: Quirk) -> Self {
        Self { file: dir.join("ledger"), quirk }
    }

    pub(super) fn load(&self) -> Result<(EntryId, Vec<u64>), ApplyError> {
        if matches!(self.quirk, Quirk::Async | Quirk::EndlessView) {
            Handle::current().block_on(sleep(Duration::from_millis(1)));
        }
        if !self.file.exists() {
            return Ok((EntryId::ZERO, Vec::new()));
        }
        Ok(postcard::from_bytes(&fs::read(&self.file)?)?)
    }

    pub(super) fn commit(&self, applied: EntryId, rows: &[u64]) -> Result<(), ApplyError> {
        let temp_path = self.file.with_extension("part");
        fs::write(&temp_path, postcard::to_vec(&(applied, rows))?)?;
        Ok(fs::rename(temp_path, &self.file)?)
    }

    /// Commits half of a non-atomic update, then sleeps to simulate an fsync.
    fn commit_early(&self, applied: EntryId, rows: &[u64]) -> Result<(), ApplyError> {
        self.commit(applied, rows)?;
        std::thread::sleep(Duration::from_millis(1));
        Ok(())
    }
}

impl<const VERSION: u32> Drop for Ledger<VERSION> {
    fn drop(&mut self) {
        if self.quirk == Quirk::AsyncDrop {
            Handle::current().block_on(async {});
        }
    }
}

impl<const VERSION: u32> DiskApplication for Ledger<VERSION> {
    type Command = Command;
    type Reply = usize;
    const VERSION: u32 = VERSION;

    fn applied(&self) -> Result<EntryId, ApplyError> {
        Ok(self.load()?.0)
    }

    fn apply(&mut self, batch: Batch<Command>) -> Result<Vec<usize>, ApplyError> {
        let (applied, mut rows) = self.load()?;
        if applied != batch.previous && self.quirk != Quirk::PreviousUnchecked {
            return Err("the batch does not follow the stored entry".into());
        }
        if self.quirk == Quirk::IdBeforeData {
            self.commit_early(batch.last, &rows)?;
        }
        let mut replies = Vec::new();
        for (version, command) in batch.commands {
            if self.quirk == Quirk::CommitInsideBatch && !replies.is_empty() {
                self.commit_early(batch.last, &rows)?;
            }
            match command {
                Command::Push(row) => rows.push(row * u64::from(version)),
                Command::Clear => rows.clear(),
            }
            replies.push(rows.len());
        }
        match self.quirk {
            Quirk::IdAfterData => self.commit_early(applied, &rows)?,
            Quirk::IdNeverStored => return self.commit(applied, &rows).map(|()| replies),
            Quirk::ReplyPerBatch => replies.fill(rows.len()),
            _ => {}
        }
        self.commit(batch.last, &rows)?;
        Ok(replies)
    }

    fn freeze(&self) -> Result<DatabaseView, ApplyError> {
        let frozen = self.load()?;
        let ledger = self.clone();
        Ok(Box::new(move |snapshot| {
            let current = ledger.load()?;
            let (applied, rows) = if ledger.quirk == Quirk::LateView { current } else { frozen };
            let has_garbage = matches!(ledger.quirk, Quirk::Uncompared | Quirk::FalselyCanonical);
            snapshot.record(&has_garbage.then(rand::random::<u64>))?;
            rows.iter().try_for_each(|row| snapshot.record(row))?;
            if ledger.quirk == Quirk::EndlessView {
                fs::write(ledger.file.with_extension("exporting"), "")?;
                loop {
                    ledger.load()?;
                    snapshot.record(&"x".repeat(16 << 10))?;
                }
            }
            Ok(applied)
        }))
    }

    fn freeze_canonical(&self) -> Result<Option<DatabaseView>, ApplyError> {
        match self.quirk {
            Quirk::Uncompared | Quirk::EndlessView => Ok(None),
            _ => self.freeze().map(Some),
        }
    }

    fn restore(&mut self, snapshot: &mut SnapshotReader<'_>) -> Result<(), ApplyError> {
        let (applied, mut rows) = self.load()?;
        if self.quirk != Quirk::RestoreAppends {
            rows.clear();
        }
        if self.quirk == Quirk::RestoreClearsFirst {
            self.commit(applied, &rows)?;
        }
        snapshot.record::<Option<u64>>()?;
        while let Some(row) = snapshot.record()? {
            rows.push(row);
        }
        if self.quirk == Quirk::EmptyRestoreKeepsRows && rows.is_empty() {
            rows = self.load()?.1;
        }
        self.commit(snapshot.finish()?, &rows)
    }

    fn old_version(_: u32) -> Option<OldCommands<Command>> {
        let to_old = |command: &Command| matches!(command, Command::Push(_)).then(|| command.clone());
        Some(OldCommands::new(|old| old, to_old))
    }
}
