//! Replicates a [redb](https://www.redb.org) database. The state is on disk, so it can be larger than the memory, and a
//! restart continues at the last applied entry.
//!
//! Run one process for each address, and type `append KEY TEXT` or `get KEY`:
//! ```sh
//! cargo run -p kv-service --example on_disk -- data/1 127.0.0.1:7301 127.0.0.1:7301,127.0.0.1:7302,127.0.0.1:7303
//! ```

use std::io;
use std::path::Path;

use kv_service::replica::Consistency::Linearizable;
use kv_service::replica::{
    ApplyError, Batch, DatabaseView, DiskApplication, EntryId, LogIndex, Options, ReplicaBuilder,
    SnapshotReader, Term,
};
use redb::{Database, ReadableDatabase, ReadableTable, TableDefinition, WriteTransaction};

const TEXTS: TableDefinition<'_, &str, &str> = TableDefinition::new("texts");
/// The term and the index of the last applied entry.
const APPLIED: TableDefinition<'_, (), (u64, u64)> = TableDefinition::new("applied");

struct Texts(Database);

impl Texts {
    fn open(file: &Path) -> Result<Self, ApplyError> {
        let database = Database::builder().set_cache_size(64 << 20).create(file)?;
        let transaction = database.begin_write()?;
        transaction.open_table(TEXTS)?;
        let applied = entry_id(&transaction.open_table(APPLIED)?)?;
        commit(transaction, applied)?;
        Ok(Self(database))
    }

    fn get(&self, key: &str) -> Result<Option<String>, ApplyError> {
        Ok(self.0.begin_read()?.open_table(TEXTS)?.get(key)?.map(|text| text.value().to_owned()))
    }
}

fn entry_id(table: &impl ReadableTable<(), (u64, u64)>) -> Result<EntryId, ApplyError> {
    let (term, index) = table.get(())?.map_or((0, 0), |found| found.value());
    Ok(EntryId::new(Term(term), LogIndex(index)))
}

/// The changes and their entry id are committed together, so no crash repeats or skips a command.
fn commit(mut transaction: WriteTransaction, applied: EntryId) -> Result<(), ApplyError> {
    transaction.open_table(APPLIED)?.insert((), (applied.term.0, applied.index.0))?;
    // Without this, redb reads the whole file after a crash.
    transaction.set_quick_repair(true);
    Ok(transaction.commit()?)
}

impl DiskApplication for Texts {
    /// A key, and the text to append to its value.
    type Command = (String, String);
    /// The new length of the value.
    type Reply = usize;

    fn applied(&self) -> Result<EntryId, ApplyError> {
        entry_id(&self.0.begin_read()?.open_table(APPLIED)?)
    }

    fn apply(&mut self, batch: Batch<Self::Command>) -> Result<Vec<usize>, ApplyError> {
        let transaction = self.0.begin_write()?;
        if entry_id(&transaction.open_table(APPLIED)?)? != batch.previous {
            return Err("another replica has written to the database".into());
        }
        let mut texts = transaction.open_table(TEXTS)?;
        let mut lengths = Vec::new();
        for (_version, (key, suffix)) in batch.commands {
            let text = texts.get(&*key)?.map(|text| text.value().to_owned()).unwrap_or_default() + &suffix;
            texts.insert(&*key, &*text)?;
            lengths.push(text.len());
        }
        drop(texts);
        commit(transaction, batch.last)?;
        Ok(lengths)
    }

    /// A read transaction keeps its view while later batches change the database.
    fn freeze(&self) -> Result<DatabaseView, ApplyError> {
        let view = self.0.begin_read()?;
        Ok(Box::new(move |snapshot| {
            for row in view.open_table(TEXTS)?.iter()? {
                let (key, text) = row?;
                snapshot.record(&(key.value(), text.value()))?;
            }
            entry_id(&view.open_table(APPLIED)?)
        }))
    }

    /// A snapshot lists the rows in key order, so the replicas can compare it.
    fn freeze_canonical(&self) -> Result<Option<DatabaseView>, ApplyError> {
        self.freeze().map(Some)
    }

    fn restore(&mut self, snapshot: &mut SnapshotReader<'_>) -> Result<(), ApplyError> {
        eprintln!("loading the snapshot");
        let transaction = self.0.begin_write()?;
        transaction.delete_table(TEXTS)?;
        let mut texts = transaction.open_table(TEXTS)?;
        while let Some((key, text)) = snapshot.record::<(String, String)>()? {
            texts.insert(&*key, &*text)?;
        }
        drop(texts);
        commit(transaction, snapshot.finish()?)
    }
}

#[tokio::main]
async fn main() -> Result<(), ApplyError> {
    let [_, dir, address, replicas] = &std::env::args().collect::<Vec<_>>()[..] else {
        return Err("usage: on_disk DIR ADDRESS REPLICA,REPLICA,...".into());
    };
    // The database and the replica's data directory belong together, so they share a parent.
    std::fs::create_dir_all(dir)?;
    let texts = Texts::open(&Path::new(dir).join("texts.redb"))?;
    let mut options = Options::new(Path::new(dir).join("raft"), address.parse()?, replicas.split(','));
    // A short log suffices, because a restart replays none of it.
    options.snapshots.every_bytes = 256 << 10;
    options.snapshots.alignment = 16;
    options.raft.retained_entries = 64;
    let started = ReplicaBuilder::new(options).start_on_disk(texts).await;
    let replica = started.map_err(|error| error.to_string())?;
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
                println!("{:?}", replica.execute(&(key.to_owned(), text.to_owned())).await);
            }
            ["get", key] => {
                let key = key.to_owned();
                match replica.read(Linearizable, move |texts| texts.get(&key)).await {
                    Ok(text) => println!("Ok({})", text?.unwrap_or_default()),
                    Err(error) => println!("Err({error})"),
                }
            }
            ["add", address] => println!("{:?}", replica.add_member(address).await),
            _ => println!("append KEY TEXT | get KEY | add ADDRESS"),
        }
    }
}
