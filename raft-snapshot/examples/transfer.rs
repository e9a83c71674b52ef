//! Uses raft-snapshot alone: writes a snapshot, reopens and verifies it, and sends it in chunks to a second directory.
//! Run it with `cargo run -p raft-snapshot --example transfer`

use std::error::Error;
use std::io::{self, Read, Write};
use std::path::Path;
use std::sync::{Arc, mpsc};

use raft_core::fs::StdFs;
use raft_core::snapshot::{SnapshotMeta, SnapshotOffer, SnapshotView};
use raft_core::storage::{SnapshotEvent, SnapshotStore};
use raft_core::{EntryId, LogIndex, Term};
use raft_snapshot::{Options, SnapshotFiles, SnapshotThread};

struct Frozen(Vec<u8>);

impl SnapshotView for Frozen {
    fn write_to(&self, out: &mut dyn Write) -> io::Result<()> {
        out.write_all(&self.0)
    }
}

/// Opens a store, which verifies the snapshots in `dir`.
fn open(dir: &Path) -> Result<(SnapshotThread<StdFs>, mpsc::Receiver<SnapshotEvent>), Box<dyn Error>> {
    let (sender, events) = mpsc::channel();
    let sink = Arc::new(move |event| drop(sender.send(event)));
    let options = Options { chunk_bytes: 64 << 10, ..Options::default() };
    let (files, report) = SnapshotFiles::open(dir, StdFs, options, sink)?;
    assert!(report.damaged.is_empty());
    Ok((SnapshotThread::spawn(files)?, events))
}

fn main() -> Result<(), Box<dyn Error>> {
    let (leader_dir, follower_dir) = (tempfile::tempdir()?, tempfile::tempdir()?);
    let (state, last) = (b"abc".repeat(100_000), EntryId::new(Term(3), LogIndex(812)));
    let (mut leader, events) = open(leader_dir.path())?;
    leader.create(SnapshotMeta { last, ..SnapshotMeta::NONE }, Box::new(Frozen(state.clone())));
    assert!(matches!(events.recv()?, SnapshotEvent::Created(_)));
    drop(leader);

    let (leader, _events) = open(leader_dir.path())?;
    let (info, mut source) = leader.source().ok_or("the snapshot is missing")?;
    println!("wrote and verified the snapshot of entry {}", info.meta.last.index);

    let (mut follower, events) = open(follower_dir.path())?;
    let (count, offer) = (info.chunk_count(), SnapshotOffer { term: last.term, info });
    // The first transfer stops early. The second one sends only the missing chunks.
    for (name, end) in [("first", 2), ("second", count)] {
        let mut sink = follower.sink(&offer);
        let present = sink.have()?;
        let missing: Vec<_> = (0..end).filter(|number| !present.contains(*number)).collect();
        for &number in &missing {
            sink.write_chunk(number, &source.read_chunk(number)?)?;
        }
        if end == count {
            sink.finish()?;
        }
        println!("the {name} transfer has sent {} of {count} chunks", missing.len());
    }
    follower.publish(offer.info);
    assert!(matches!(events.recv()?, SnapshotEvent::Published(_)));

    let mut restored = Vec::new();
    follower.reader().ok_or("the snapshot is missing")?.1.read_to_end(&mut restored)?;
    assert!(restored == state);
    println!("the follower has restored {} bytes", restored.len());
    Ok(())
}
