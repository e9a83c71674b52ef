//! A segmented, checksummed, memory-mapped log: the [`LogStore`](raft_core::storage::LogStore) for
//! production.
//!
//! ```text
//! folder/  lock    held while the log is open
//!          meta    term, vote, cluster id and node id in four slots, see `metadata`
//!          0000000000000007.seg    the oldest segment that is still needed
//!          0000000000000008.seg    the segment that the log writes to
//!          spare   the file for the next segment, see `spare`
//!
//! segment  ┌────────┬───────────────────┬─────────┬──────┬ … ┬──────┬─────────
//!          │ header │ batch             │ batch   │ mark │   │ seal │ unused
//!          └────────┴───────────────────┴─────────┴──────┴ … ┴──────┴─────────
//! batch    ┌─────────────────────────────┬──────────────────────────┬───────────────────┬───────┐
//!          │ header: sequence, watermark │ block headers and tables │ payloads          │ zeros │
//!          │ previous batch, base, CRC   │ CRC                      │ a CRC each        │       │
//!          └─────────────────────────────┴──────────────────────────┴───────────────────┴───────┘
//! ```
//! Each header, batch, mark and seal starts on a 4 KiB page. All numbers are little-endian. The modules
//! `page`, `metadata`, `segment` and `batch` document the byte layouts.
//!
//! A *batch* is a range of entries that the log writes under one header. A *mark* is a batch without entries,
//! which records that all earlier batches are durable. A *seal* is the mark at the end of a full segment. A
//! *torn tail* is an incomplete write that a crash left at the end of the log. The *watermark* of a batch is
//! the sequence number of the last batch that was durable when this batch was encoded. The *base* of a batch
//! is the entry that precedes the batch's first entry. *The core* is the consensus code of the crate
//! raft-core. *Opening* is the work of [`open`], which includes crash recovery.
//!
//! # Guarantees
//! * Every write that the log has reported as durable survives any crash. Later writes may survive too, but
//!   only in order and without gaps. After a crash, the log never returns an older term or vote than the last
//!   one that it reported durable.
//! * Recovery never mistakes a damaged batch for a torn tail if a later batch or mark records that the batch
//!   was durable. Recovery reports the damaged entries that it finds. A read of a damaged entry fails, and
//!   the error contains the segment, the offset, the index, the value found and the value expected. Damaged
//!   data is never returned.
//! * A damaged entry keeps its index and term. The core gets the entry from another node and writes it again
//!   (a *fill*). `open` fails if it cannot determine the terms of the damaged entries. It also fails if a
//!   segment file is missing, a segment header is damaged, or both copies of the stored term and vote are
//!   damaged.
//! * A full disk does not stop the log. The log needs new disk space only for the next segment, and it
//!   creates this segment in advance. If there is no space for this segment, the log reports
//!   [`LogEvent::Full`](raft_core::storage::LogEvent::Full) and continues to write to the segments that it
//!   has. Then it uses short segments (see [`Reserve`]), and finally writes wait for disk space.
//! * File systems like Btrfs and ZFS need new space even to overwrite a file. A write to a sparse file can
//!   need new space on any file system. If the disk has no space for such a write, the log repeats the whole
//!   write until it succeeds.
//! * The log writes a mark (an empty batch that records earlier batches as durable) after it has been idle
//!   for [`LogOptions::idle_mark`]. If the node crashes before the mark is written, recovery cannot
//!   distinguish damage to the newest batches from an incomplete write.
//! * If `open` rejects a log as invalid, it leaves the files unchanged.
//! * After any disk error except a full disk, the log stops. It reports no further write as durable, and
//!   never retries a sync.
//!
//! # Usage
//! Call [`create`] once for a new node, then [`open`].
//!
//! [`SegmentedLog`] does its work inside [`SegmentedLog::step`], so that a simulator can run it without
//! threads. [`LogThread`] runs the log on three threads. The first thread handles writes, and the second
//! handles reads. The third creates the next segment in advance, and removes old segments. [`LogReader`]
//! reads entries on any thread. [`inspect`] reads a log without opening it, even if it is damaged or in use.
//!
//! ```
//! use std::sync::{Arc, mpsc};
//!
//! use raft_core::fs::StdFs;
//! use raft_core::EntryId;
//! use raft_core::storage::{LogEvent, LogStore, Write};
//! use raft_core::{BlockBuilder, EntryKind, HardState, LogIndex, NodeId, Term, WriteId};
//! use raft_log::{LogOptions, LogThread, create, open};
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let parent = tempfile::tempdir()?;
//! # let dir = parent.path().join("log");
//! # let options = LogOptions { segment_bytes: 1 << 20, ..LogOptions::default() };
//! let new_node_id = NodeId::new(0x5eed).expect("not zero");
//! create(&dir, StdFs, &options, new_node_id)?;
//!
//! let (sender, events) = mpsc::channel();
//! let sink = Arc::new(move |event| drop(sender.send(event)));
//! let (log, opened) = open(&dir, StdFs, &options, EntryId::ZERO, sink)?;
//! assert_eq!(opened.node_id, new_node_id);
//!
//! let mut log = LogThread::spawn(log)?;
//! let mut block = BlockBuilder::new();
//! block.push(EntryKind::Normal, &[b"a command"]);
//! log.submit(Write {
//!     id: WriteId(1),
//!     hard_state: Some(HardState { current_term: Term(1), ..HardState::default() }),
//!     append: block.finish(LogIndex(1), Term(1)).into_iter().collect(),
//!     ..Write::default()
//! });
//! assert!(matches!(events.recv()?, LogEvent::Durable(WriteId(1))));
//! # Ok(())
//! # }
//! ```

mod aligned;
mod background;
mod batch;
mod compaction;
mod compat;
mod durable;
mod error;
mod folder;
mod index;
mod inspect;
mod log;
mod map;
mod metadata;
mod open;
mod options;
mod page;
mod read_only;
mod reader;
mod recovery;
mod report;
mod reserve;
mod scan;
mod segment;
mod span;
mod spare;
mod stats;
mod tail;
mod thread;
mod writer;

pub use batch::{BatchFault, BatchKind};
pub use error::{Action, Damage, IoFailure, OpenError, ReadError, WriteError};
pub use inspect::{DamagedEntries, Inspection, MetadataContents, SegmentContents, inspect, inspect_metadata};
pub use log::SegmentedLog;
pub use open::{create, identify, open};
pub use options::{LogOptions, Verify};
pub use page::{Magic, PageFault};
pub use reader::LogReader;
pub use report::{Opened, RecoveryReport, TornTail};
pub use reserve::Reserve;
pub use stats::LogStats;
pub use thread::LogThread;

#[doc(hidden)]
pub use raft_core::metrics::Counter;
