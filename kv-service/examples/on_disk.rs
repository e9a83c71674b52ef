//! Replicates a [redb](https://www.redb.org) database. The state is on disk, so it can be larger than the memory, and a
//! restart continues at the last applied entry.
//!
//! Run one process for each address, and type `append KEY TEXT` or `get KEY`:
//! ```sh
//! cargo run -p kv-service --example on_disk -- data/1 127.0.0.1:7301 127.0.0.1:7301,127.0.0.1:7302,127.0.0.1:7303
//! ```

use std::io::{self, BufReader, Read, Write};
use std::path::Path;

use kv_service::replica::Consistency::Linearizable;
use kv_service::replica::{
    ApplyError, Block, EntryId, EntryKind, LogIndex, Options, Replica, SnapshotView, StateMachine, Term,
};
use redb::{Database, ReadTransaction, ReadableDatabase, ReadableTable, TableDefinition, WriteTransaction};

const TEXTS: TableDefinition<'_, &str, &str> = TableDefinition::new("texts");
/// The term and the index of the last applied entry.
const APPLIED: TableDefinition<'_, (), (u64, u64)> = TableDefinition::new("applied");

struct Texts {
    database: Database,
    applied: EntryId,
}

impl Texts {
    fn open(file: &Path) -> Result<Self, ApplyError> {
        let database = Database::builder().set_cache_size(64 << 20).create(file)?;
        let first = database.begin_write()?;
        first.open_table(TEXTS)?;
        let (term, index) = first.open_table(APPLIED)?.get(())?.map_or((0, 0), |found| found.value());
        let mut texts = Self { database, applied: EntryId { term: Term(term), index: LogIndex(index) } };
        texts.commit(first, texts.applied)?;
        Ok(texts)
    }

    /// The changes and their last entry become durable together. So no crash repeats or skips an entry.
    fn commit(&mut self, mut changes: WriteTransaction, applied: EntryId) -> Result<(), ApplyError> {
        let before = changes
            .open_table(APPLIED)?
            .insert((), (applied.term.0, applied.index.0))?
            .map(|id| id.value().1);
        if before.unwrap_or(0) != self.applied.index.0 {
            return Err("another replica has written to the database".into());
        }
        // Without this, redb reads the whole file after a crash.
        changes.set_quick_repair(true);
        changes.commit()?;
        self.applied = applied;
        Ok(())
    }

    fn get(&self, key: &str) -> Result<Option<String>, ApplyError> {
        Ok(self.database.begin_read()?.open_table(TEXTS)?.get(key)?.map(|text| text.value().to_owned()))
    }
}

impl StateMachine for Texts {
    /// The new length of the text, or `None` for an entry that is no valid command.
    type Reply = Option<usize>;

    fn durably_applied(&self) -> Option<EntryId> {
        Some(self.applied)
    }

    fn apply(&mut self, batch: &[Block], replies: &mut Vec<Self::Reply>) -> Result<(), ApplyError> {
        let changes = self.database.begin_write()?;
        let (mut texts, mut last) = (changes.open_table(TEXTS)?, self.applied);
        for entry in batch.iter().flat_map(Block::entries) {
            last = entry.id;
            let (EntryKind::Normal, Ok((key, more))) =
                (entry.kind, postcard::from_bytes::<(&str, &str)>(entry.payload))
            else {
                replies.push(None);
                continue;
            };
            let text = texts.get(key)?.map(|text| text.value().to_owned()).unwrap_or_default() + more;
            texts.insert(key, &*text)?;
            replies.push(Some(text.len()));
        }
        drop(texts);
        self.commit(changes, last)
    }

    /// A read transaction keeps its view while later entries change the database.
    fn freeze(&self) -> Box<dyn SnapshotView> {
        Box::new(View {
            view: self.database.begin_read().map_err(|error| error.to_string()),
            applied: self.applied,
        })
    }

    fn restore(&mut self, reader: &mut dyn Read) -> Result<(), ApplyError> {
        let (changes, reader) = (self.database.begin_write()?, &mut BufReader::new(reader));
        changes.delete_table(TEXTS)?;
        let mut texts = changes.open_table(TEXTS)?;
        let applied = EntryId { term: Term(read_record(reader)?), index: LogIndex(read_record(reader)?) };
        while let Some((key, text)) = read_record::<Option<(String, String)>>(reader)? {
            texts.insert(&*key, &*text)?;
        }
        drop(texts);
        eprintln!("loading the snapshot of entry {applied}");
        self.commit(changes, applied)
    }
}

struct View {
    view: Result<ReadTransaction, String>,
    applied: EntryId,
}

impl SnapshotView for View {
    fn write_to(&self, out: &mut dyn Write) -> io::Result<()> {
        let view = self.view.as_ref().map_err(|error| io::Error::other(error.clone()))?;
        write_record(out, &self.applied.term.0)?;
        write_record(out, &self.applied.index.0)?;
        for row in view.open_table(TEXTS).map_err(io::Error::other)?.iter().map_err(io::Error::other)? {
            let (key, text) = row.map_err(io::Error::other)?;
            write_record(out, &Some((key.value(), text.value())))?;
        }
        write_record(out, &None::<()>)
    }
}

fn write_record(out: &mut dyn Write, record: &impl serde::Serialize) -> io::Result<()> {
    let bytes = postcard::to_stdvec(record).map_err(io::Error::other)?;
    out.write_all(&(bytes.len() as u64).to_le_bytes())?;
    out.write_all(&bytes)
}

fn read_record<T: serde::de::DeserializeOwned>(reader: &mut impl Read) -> Result<T, ApplyError> {
    let (mut length, mut bytes) = ([0; 8], Vec::new());
    reader.read_exact(&mut length)?;
    reader.take(u64::from_le_bytes(length)).read_to_end(&mut bytes)?;
    Ok(postcard::from_bytes(&bytes)?)
}

#[tokio::main]
async fn main() -> Result<(), ApplyError> {
    let [_, dir, address, replicas] = &std::env::args().collect::<Vec<_>>()[..] else {
        return Err("usage: on_disk DIR ADDRESS REPLICA,REPLICA,...".into());
    };
    // The database and the folder of the replica belong together, so they share a parent.
    std::fs::create_dir_all(dir)?;
    let texts = Texts::open(&Path::new(dir).join("texts.redb"))?;
    let mut options = Options::new(Path::new(dir).join("raft"), address.parse()?, replicas.split(','));
    // A short log suffices, because a restart replays none of it.
    (options.snapshots.every_bytes, options.snapshots.alignment, options.raft.retained_entries) =
        (256 << 10, 16, 64);
    let replica = Replica::start_with(options, texts).await.map_err(|error| error.to_string())?;
    let (typed, mut lines) = tokio::sync::mpsc::channel(1);
    std::thread::spawn(move || {
        io::stdin().lines().map_while(Result::ok).try_for_each(|line| typed.blocking_send(line))
    });
    loop {
        let line = tokio::select! {
            line = lines.recv() => line,
            stopped = replica.stopped() => return Err(stopped.to_string().into()),
        };
        let Some(line) = line else { return Ok(replica.stop().await?) };
        match line.split_whitespace().collect::<Vec<_>>()[..] {
            ["append", key, text] => {
                let appended = replica.propose(postcard::to_stdvec(&(key, text))?).await;
                println!("{:?}", appended.map(|applied| applied.reply));
            }
            ["get", key] => {
                let key = key.to_owned();
                match replica.read_state(Linearizable, move |texts| texts.get(&key)).await {
                    Ok(text) => println!("Ok({})", text?.unwrap_or_default()),
                    Err(error) => println!("Err({error})"),
                }
            }
            ["add", address] => println!("{:?}", replica.add_member(address).await),
            _ => println!("append KEY TEXT | get KEY | add ADDRESS"),
        }
    }
}
