//! Uses raft-log alone, as a write-ahead log: appends records, waits for the fsync, compacts, reopens and replays.
//! Run it with `cargo run -p raft-log --example wal`

use std::error::Error;
use std::sync::{Arc, mpsc};

use raft_core::fs::StdFs;
use raft_core::storage::{LogEvent, LogStore, ReadRequest, Write};
use raft_core::{BlockBuilder, EntryId, EntryKind, HardState, LogIndex, NodeId, Term, WriteId};
use raft_log::{LogOptions, LogThread};

const RECORDS: [&str; 3] = ["set a 1", "set b 2", "delete a"];
/// Without elections, all entries have the same term.
const TERM: Term = Term(1);

fn main() -> Result<(), Box<dyn Error>> {
    let parent = tempfile::tempdir()?;
    let dir = parent.path().join("log");
    let options = LogOptions { segment_bytes: 1 << 20, ..LogOptions::default() };
    raft_log::create(&dir, StdFs, &options, NodeId::new(1).expect("not zero"))?;

    let (sender, events) = mpsc::channel();
    let sink = Arc::new(move |event| drop(sender.send(event)));
    let (log, _) = raft_log::open(&dir, StdFs, &options, EntryId::ZERO, sink)?;
    let mut log = LogThread::spawn(log)?;
    // `submit` does not wait for the disk, so several writes can share one sync.
    for (number, record) in (1..).zip(RECORDS) {
        let mut block = BlockBuilder::new();
        block.push(EntryKind::Normal, &[record.as_bytes()]);
        log.submit(Write {
            id: WriteId(number),
            hard_state: (number == 1).then(|| HardState { current_term: TERM, ..HardState::default() }),
            append: block.finish(LogIndex(number), TERM).into_iter().collect(),
            ..Write::default()
        });
    }
    loop {
        match events.recv()? {
            LogEvent::Durable(id) if id == WriteId(RECORDS.len() as u64) => break,
            LogEvent::Failed(error) => return Err(error.into()),
            _ => {}
        }
    }
    println!("{} records are durable", RECORDS.len());

    // Suppose that the application has saved its state after the first record. It must store this checkpoint durably
    // before it compacts, and pass it to each later `open`, which otherwise reports the compacted entries as lost.
    let checkpoint = EntryId::new(TERM, LogIndex(1));
    log.compact(checkpoint.index);
    drop(log);

    // After a crash, the same call also removes an incomplete write from the end of the log.
    let (log, opened) = raft_log::open(&dir, StdFs, &options, checkpoint, Arc::new(drop))?;
    let mut from = checkpoint.index.next();
    let through = opened.recovered.last.index;
    let mut replayed = Vec::new();
    while from <= through {
        let answer = log.reader().read(ReadRequest { id: 0, from, through, max_bytes: 1 << 20 });
        let blocks = answer.map_err(|failure| format!("cannot read entry {from}: {failure:?}"))?;
        for entry in blocks.iter().flat_map(|block| block.entries()) {
            let record = String::from_utf8(entry.payload.to_vec())?;
            println!("replayed {}: {record}", entry.id.index);
            replayed.push(record);
            from = LogIndex(entry.id.index.0 + 1);
        }
    }
    assert_eq!(replayed, RECORDS[1..]);
    Ok(())
}
