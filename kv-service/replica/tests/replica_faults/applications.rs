//! The replicated application, in two versions, in memory and in a database. It records the id of every command, so its
//! final state shows how often and in which order the commands were applied.

use std::cell::OnceCell;
use std::io::{self, Write};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use std::{fs, thread};

use kv_service_replica::{
    Application, ApplyError, Batch, DatabaseView, DiskApplication, EntryId, OldCommands, OldVersion,
    SessionError, SessionId, Sessions, SnapshotReader, digest_of,
};
use serde::{Deserialize, Serialize};
use tempfile::NamedTempFile;

use crate::corruption::Corruption;
use crate::encoding::Stored;
use crate::tally::Tally;

/// The number of transactions after which a database writes its file.
const CHECKPOINT_INTERVAL: u64 = 50;

pub(crate) const MAX_SESSIONS: u64 = 3;

/// Appending this id only clears a [`Corruption`].
pub(crate) const REPAIR: u64 = 0;

thread_local! {
    /// Set on the threads of a run's runtime. A state cannot hold it, because a snapshot replaces the whole state.
    pub(crate) static DIGEST_DELAY: OnceCell<Arc<DigestDelay>> = const { OnceCell::new() };
}

/// Delays the next digest of any replica.
pub(crate) struct DigestDelay {
    pub(crate) next: Mutex<Option<Duration>>,
    pub(crate) tally: Arc<Tally>,
}

impl DigestDelay {
    pub(crate) fn set(&self, delay: Option<Duration>) {
        *self.next.lock().expect("no panic holds the lock") = delay;
    }
}

fn delay_digest() {
    let delay = DIGEST_DELAY.with(|delay| delay.get().cloned()).expect("digests run in the runtime");
    let next = delay.next.lock().expect("no panic holds the lock").take();
    if let Some(duration) = next {
        delay.tally.count("slow digests");
        thread::sleep(duration);
    }
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) enum Command {
    Append(u64),
    /// Version 1 has neither this command nor the later ones.
    NewAppend(u64),
    /// Opens a session with this nonce.
    Open(u64),
    InSession {
        session: SessionId,
        request: u64,
        id: u64,
    },
}

impl Command {
    /// The id that an old binary appends. It knows only `Append`, and executes that instead of `NewAppend`.
    pub(crate) const fn id_for_old_binary(self) -> Option<u64> {
        match self {
            Self::Append(id) | Self::NewAppend(id) => Some(id),
            Self::Open(_) | Self::InSession { .. } => None,
        }
    }

    const fn to_old(self) -> Option<u64> {
        match self {
            Self::Append(id) => Some(id),
            _ => None,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Reply {
    Appended(Tail),
    Opened(SessionId),
    Refused(SessionError),
}

impl Reply {
    pub(crate) fn tail(self) -> Tail {
        let Self::Appended(tail) = self else { panic!("an append returns {self:?}") };
        tail
    }
}

/// The end of a journal. A read returns the current one, and a write the one that it replaces.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Tail {
    pub(crate) length: usize,
    pub(crate) last: Option<u64>,
    /// That of the state which gave the answer.
    #[serde(skip)]
    pub(crate) corruption: Corruption,
}

impl PartialEq for Tail {
    fn eq(&self, other: &Self) -> bool {
        (self.length, self.last) == (other.length, other.last)
    }
}

impl Tail {
    pub(crate) fn of(ids: &[u64]) -> Self {
        Self { length: ids.len(), last: ids.last().copied(), corruption: Corruption::None }
    }
}

/// Version 1.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct OldJournal {
    pub(crate) ids: Vec<u64>,
    pub(crate) corruption: Corruption,
    /// Set from outside, and lost when a snapshot replaces the state.
    #[serde(skip)]
    pub(crate) is_watched: bool,
}

impl OldJournal {
    pub(crate) fn tail(&self) -> Tail {
        Tail { corruption: self.corruption, ..Tail::of(&self.ids) }
    }

    fn append(&mut self, id: u64) -> Tail {
        let before = self.tail();
        match id {
            REPAIR => self.corruption = Corruption::None,
            _ => self.ids.push(id),
        }
        before
    }

    fn digest(&self) -> Option<u64> {
        digest_of(&(&self.ids, self.corruption as u8))
    }
}

impl Application for Stored<OldJournal> {
    type Command = Stored<u64>;
    type Reply = Tail;

    fn apply(&mut self, Stored(id): Stored<u64>) -> Tail {
        self.0.append(id)
    }

    fn state_digest(&self, _: u32) -> Option<u64> {
        delay_digest();
        self.0.digest()
    }
}

/// Version 2.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Journal {
    pub(crate) old: OldJournal,
    /// The number of commands that were applied with the rules of version 2.
    pub(crate) new_commands: u64,
    sessions: Sessions<Tail>,
}

impl Default for Journal {
    fn default() -> Self {
        Self { old: OldJournal::default(), new_commands: 0, sessions: Sessions::new(MAX_SESSIONS) }
    }
}

impl Journal {
    fn apply(&mut self, version: u32, command: Command) -> Reply {
        self.new_commands += u64::from(version >= 2);
        match command {
            Command::Append(id) | Command::NewAppend(id) => Reply::Appended(self.old.append(id)),
            Command::Open(nonce) => Reply::Opened(self.sessions.open(nonce)),
            Command::InSession { session, request, id } => {
                let append = |journal: &mut Self| journal.old.append(id);
                match Sessions::apply_to(self, |journal| &mut journal.sessions, session, request, append) {
                    Ok(tail) => Reply::Appended(Tail { corruption: self.old.corruption, ..tail }),
                    Err(error) => Reply::Refused(error),
                }
            }
        }
    }

    fn digest(&self, version: u32) -> Option<u64> {
        delay_digest();
        let old = self.old.digest();
        if version == 1 { old } else { digest_of(&(old, self.new_commands, &self.sessions)) }
    }
}

impl Application for Stored<Journal> {
    type Command = Stored<Command>;
    type Reply = Reply;
    const VERSION: u32 = 2;

    fn apply(&mut self, command: Stored<Command>) -> Reply {
        self.apply_at(Self::VERSION, command)
    }

    fn apply_at(&mut self, version: u32, Stored(command): Stored<Command>) -> Reply {
        self.0.apply(version, command)
    }

    fn old_version(_: u32) -> Option<OldVersion<Self>> {
        let old = OldVersion::commands(
            |Stored(id)| Stored(Command::Append(id)),
            |command: &Stored<Command>| command.0.to_old().map(Stored),
        );
        Some(old.state(
            |Stored(old)| Self(Journal { old, ..Journal::default() }),
            |journal: &Self| Stored(journal.0.old.clone()),
        ))
    }

    fn state_digest(&self, version: u32) -> Option<u64> {
        self.0.digest(version)
    }
}

/// A database's contents, which the test can also reach behind the replica's back.
#[derive(Clone)]
pub(crate) struct Tables(Arc<Mutex<Journal>>);

impl Tables {
    pub(crate) fn lock(&self) -> MutexGuard<'_, Journal> {
        self.0.lock().expect("no panic holds the lock")
    }
}

/// Keeps a journal in a file. Like a database without fsync, it loses its latest transactions when it is closed.
pub(crate) struct Database<const VERSION: u32> {
    pub(crate) tables: Tables,
    applied: EntryId,
    transactions: u64,
    file: PathBuf,
}

impl<const VERSION: u32> Database<VERSION> {
    pub(crate) fn open(file: PathBuf) -> Self {
        let (applied, journal) = match fs::read(&file) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => (EntryId::ZERO, Journal::default()),
            read => postcard::from_bytes(&read.expect("the file is readable")).expect("the file is intact"),
        };
        let tables = Tables(Arc::new(Mutex::new(journal)));
        Self { tables, applied, transactions: 0, file }
    }

    fn checkpoint(&self) -> Result<(), ApplyError> {
        let mut journal = self.tables.lock().clone();
        if journal.old.corruption == Corruption::Unnoticed {
            journal.old.corruption = Corruption::None;
        }
        let mut file = NamedTempFile::new_in(self.file.parent().ok_or("the file has no directory")?)?;
        file.write_all(&postcard::to_vec(&(self.applied, journal))?)?;
        file.persist(&self.file)?;
        Ok(())
    }
}

impl<const VERSION: u32> DiskApplication for Database<VERSION> {
    type Command = Stored<Command>;
    type Reply = Reply;
    const VERSION: u32 = VERSION;

    fn applied(&self) -> Result<EntryId, ApplyError> {
        Ok(self.applied)
    }

    fn apply(&mut self, batch: Batch<Stored<Command>>) -> Result<Vec<Reply>, ApplyError> {
        if batch.previous != self.applied {
            return Err("the batch does not follow the stored entry".into());
        }
        let commands = batch.commands.into_iter();
        let replies =
            commands.map(|(version, Stored(command))| self.tables.lock().apply(version, command)).collect();
        self.applied = batch.last;
        self.transactions += 1;
        if self.transactions.is_multiple_of(CHECKPOINT_INTERVAL) {
            self.checkpoint()?;
        }
        Ok(replies)
    }

    fn freeze(&self) -> Result<DatabaseView, ApplyError> {
        let journal = self.tables.lock().clone();
        let applied = self.applied;
        Ok(Box::new(move |snapshot| {
            snapshot.checked_record(&Stored(journal.old))?;
            if snapshot.version() >= 2 {
                snapshot.checked_record(&Stored((journal.new_commands, journal.sessions)))?;
            }
            Ok(applied)
        }))
    }

    fn freeze_canonical(&self) -> Result<Option<DatabaseView>, ApplyError> {
        let journal = self.tables.lock().clone();
        let applied = self.applied;
        Ok(Some(Box::new(move |snapshot| {
            snapshot.record(&journal.digest(snapshot.version()))?;
            Ok(applied)
        })))
    }

    fn restore(&mut self, snapshot: &mut SnapshotReader<'_>) -> Result<(), ApplyError> {
        let Stored(old) = snapshot.checked_record()?.ok_or("the snapshot is empty")?;
        *self.tables.lock() = match snapshot.checked_record()? {
            Some(Stored((new_commands, sessions))) => Journal { old, new_commands, sessions },
            None => Journal { old, ..Journal::default() },
        };
        self.applied = snapshot.finish()?;
        self.checkpoint()
    }

    fn old_version(_: u32) -> Option<OldCommands<Stored<Command>>> {
        let to_old = |command: &Stored<Command>| command.0.to_old().map(|id| Stored(Command::Append(id)));
        Some(OldCommands::new(|old| old, to_old))
    }
}
