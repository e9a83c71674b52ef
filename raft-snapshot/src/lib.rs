//! Stores snapshots in files. The store writes a snapshot from an immutable, point-in-time *view* of the
//! state machine, verifies the file, and *publishes* it: an atomic rename makes the file the newest snapshot.
//! The store also sends and receives snapshots in chunks.
//!
//! [`SnapshotFiles`] implements [`SnapshotStore`](raft_core::storage::SnapshotStore) on any
//! [`Fs`](raft_core::fs::Fs). It does its work inside [`SnapshotFiles::step`], so that a simulator can run it
//! without threads. [`SnapshotThread`] runs the store on a thread. [`inspect`] reads the files without
//! opening the store.
//!
//! # Files
//!
//! A folder contains the newest two snapshots (`<index>-<term>.snap`) and a lock file. It may also contain
//! partial files (`.part`), which the store never accepts as snapshots, and damaged snapshots (`.damaged`),
//! which the store keeps for inspection until disk space is low.
//!
//! ```text
//! file      pages | trailer
//! page n    content | CRC-32 of (last index u64, last term u64, n u64, content) u32
//!           each is `page bytes` long, except that the last may be shorter
//! content   preamble | header | body, as one sequence of bytes that is cut into pages
//!
//! preamble  magic "RAFTSNAP" | format version u32 = 1 | features u32 = 0 | page bytes u32 | header bytes u32
//!           | last index u64 | last term u64 | state version u32 | CRC-32 of the 44 bytes before u32
//!           48 bytes; the first 16 bytes and the checksum have the same layout in every version
//! header    configuration index u64 | configuration (empty if the snapshot has none)
//!           `header bytes` includes the preamble
//! body      the bytes that the view of the state machine wrote
//! trailer   body bytes u64 | pages u64 | BLAKE3 of all bytes before the trailer [32]
//!           | CRC-32 of the 48 bytes before u32 | magic "SNAPEND\n"
//!           60 bytes
//! ```
//! All numbers are little-endian. If a file has a newer format, an unknown feature or a newer state version,
//! opening the store fails with an error that asks for a newer program. The store never reports such a file
//! as damaged. Tests compare the layout with golden files.
//!
//! The digest in [`SnapshotInfo`](raft_core::snapshot::SnapshotInfo) identifies a file. It is the BLAKE3 hash
//! of the whole file. The bytes of a file do not depend on a clock, node, cluster or random number. So every
//! node writes the same file for the same state at the same entry. A *chunk* is a byte range of the file that
//! is sent in one message.
//!
//! # Guarantees
//!
//! * **If opening the store fails, nothing changes.** To keep this guarantee if you also open a log, call
//!   [`SnapshotFiles::look`], then open the log, and then call [`Findings::repair`].
//! * **Publication is atomic.** Before the store reports a snapshot as published, it reads the file back from
//!   the disk and verifies it. The store also syncs the file and its folder first. See `worker`.
//! * **Data is verified before it is used**: at opening, before publication, while a state is restored, and
//!   for each chunk that is sent. Errors name the file, the offset, the value found and the value expected.
//! * **A crash or an error never loses a published snapshot.** The store keeps two snapshots, in case the
//!   newer one is damaged. If the disk has no room for the next snapshot, the store first removes the older one.
//! * **Sources and readers stay valid** when their snapshot is removed, because they keep the file open. A
//!   *source* reads chunks for sending, and a *reader* reads the state for restoring. There is one exception:
//!   on a full disk, the store closes the source of an older snapshot if its transfer has stalled.
//! * **Transfers resume**, even after a restart. A later transfer with the same digest continues the partial
//!   file, and requests only the chunks that are missing or damaged.
//!
//! The store pauses regularly while it writes a snapshot, so that the log can use the disk. The store does
//! not limit the speed of transfers yet.
//!
//! # Example
//!
//! ```
//! use std::io::{Read, Write};
//! use std::sync::{Arc, mpsc};
//!
//! use raft_core::fs::StdFs;
//! use raft_core::snapshot::{SnapshotMeta, SnapshotView};
//! use raft_core::storage::{SnapshotEvent, SnapshotStore};
//! use raft_core::types::{EntryId, LogIndex, Term};
//! use raft_snapshot::{Options, SnapshotFiles, SnapshotThread};
//!
//! struct Frozen(String);
//!
//! impl SnapshotView for Frozen {
//!     fn write_to(&self, out: &mut dyn Write) -> std::io::Result<()> {
//!         out.write_all(self.0.as_bytes())
//!     }
//! }
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let folder = tempfile::tempdir()?;
//! let (sender, events) = mpsc::sync_channel(16);
//! let sink = Arc::new(move |event| sender.send(event).expect("the receiver lives as long as the store"));
//! let (files, report) = SnapshotFiles::open(folder.path(), StdFs, Options::default(), sink)?;
//! for damaged in &report.damaged {
//!     eprintln!("{damaged}");
//! }
//! let mut store = SnapshotThread::spawn(files)?;
//! let last = EntryId::new(Term(3), LogIndex(812));
//! store.create(SnapshotMeta { last, ..SnapshotMeta::NONE }, Box::new(Frozen("the whole state".into())));
//! assert!(matches!(events.recv()?, SnapshotEvent::Created(info) if info.meta.last == last));
//!
//! let (_, mut reader) = store.reader().expect("just created");
//! let mut state = String::new();
//! reader.read_to_string(&mut state)?;
//! assert_eq!(state, "the whole state");
//! # Ok(())
//! # }
//! ```

mod compat;
mod error;
mod flaw;
mod folder;
mod format;
mod inbox;
mod inspect;
mod layout;
mod lock;
mod name;
mod options;
mod page;
mod reader;
mod recovery;
mod scan;
mod shared;
mod sink;
mod source;
mod store;
mod thread;
mod worker;
mod writer;

pub use error::{FsError, JobError, OpenError, OptionsError, SyncFailedBefore, TransferError};
pub use flaw::{FileError, Flaw, Part};
pub use inspect::{Inspected, inspect, reusable_bytes};
pub use options::{MAX_CHUNK_BYTES, Options};
pub use recovery::{Damaged, Findings, OpenReport};
pub use store::SnapshotFiles;
pub use thread::SnapshotThread;
