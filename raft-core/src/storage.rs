//! Defines the traits of a node's log store and snapshot store. The crates raft-log and raft-snapshot
//! implement these traits.
//!
//! No method blocks on disk I/O. A store reports results as events to the [`Sink`] that it was opened with.
//!
//! # Use your own stores
//!
//! 1. Implement [`LogStore`], and a function that opens the log and returns [`Recovered`]. To store a
//!    [`Block`], write its `header` (with `BlockHeader::encode`), `table` and `payload`. To load
//!    it, call `BlockHeader::decode`, [`Block::from_parts`] and [`Block::verify`].
//!    [`Configuration::decode`] reads the payload of a configuration entry.
//! 2. Enable the feature `testing`. Implement `LogHarness` of `testing::log_store_suite`, and pass it to
//!    `check_log_store`. If the harness implements `crash`, the suite also tests recovery from a crash at
//!    each operation. `Passed::skipped` lists the checks that did not run. `testing::snapshot_store_suite`
//!    tests a [`SnapshotStore`] in the same way.
//! 3. Create the channels of the node, open the stores and the transport with them, and start the node, as in
//!    the example below.
//! 4. To create a new cluster, call `NodeHandle::initialize` on one of its nodes.
//!
//! `testing/sim_log/image.rs` shows what each write, read and recovery does to a log in memory. A real store
//! also needs its own thread, because its methods must not block. The `kvd` binary always uses raft-log.
//!
//! ```
//! # use std::{error::Error, io, path::Path};
//! # use raft_core::{state_machine::StateMachine, storage::*, transport::*};
//! #
//! # #[cfg(feature = "node")]
//! # fn example<L, S, T, M>(
//! #     (id, seed, dir, state_machine): (raft_core::NodeId, u64, &Path, M),
//! #     open_snapshots: fn(&Path, Sink<SnapshotEvent>) -> io::Result<S>,
//! #     open_log: fn(&Path, raft_core::EntryId, Sink<LogEvent>) -> io::Result<(L, Recovered)>,
//! #     connect: fn(tokio::sync::mpsc::Sender<TransportEvent>) -> T,
//! # ) -> Result<(raft_core::node::NodeHandle<M>, raft_core::node::NodeTask), Box<dyn Error>>
//! # where
//! #     L: LogStore + Send + 'static,
//! #     S: SnapshotStore + Send + 'static,
//! #     T: Transport + Send + 'static,
//! #     M: StateMachine,
//! # {
//! use raft_core::driver::{Parts, SnapshotPolicy};
//! use raft_core::{EntryId, Options, node};
//!
//! let (sinks, events) = node::channels();
//! let snapshots = open_snapshots(dir, sinks.snapshots)?;
//! // Open the snapshots first, because log recovery needs the last entry of the newest snapshot.
//! let newest = snapshots.latest().map_or(EntryId::ZERO, |info| info.meta.last);
//! let (log, recovered) = open_log(dir, newest, sinks.log)?;
//! let transport = connect(sinks.transport);
//! let parts = Parts {
//!     id,
//!     options: Options::default(),
//!     policy: SnapshotPolicy::default(),
//!     seed, // a new random number at each start
//!     recovered,
//!     log,
//!     transport,
//!     snapshots,
//!     state_machine,
//! };
//! let (node, task) = node::start(parts, events)?;
//! # Ok((node, task))
//! # }
//! ```

use std::error::Error;
use std::io::Read;
use std::sync::Arc;

use crate::block::{Block, Blocks, TermRun};
use crate::membership::configuration::Configuration;
use crate::snapshot::{ChunkSink, ChunkSource, SnapshotInfo, SnapshotMeta, SnapshotOffer, SnapshotView};
use crate::types::{EntryId, HardState, LogIndex, NodeId, Term, WriteId};

/// Receives the events of a store. The store calls this function from its own threads, so the function must
/// not block.
pub type Sink<E> = Arc<dyn Fn(E) + Send + Sync>;

/// A store failure. The message says where it happened, what was found, what was expected, and what to do.
pub type StoreError = Arc<dyn Error + Send + Sync>;

/// A write to the log. Each field except `id` can be empty. The store applies the changes in the order in
/// which the fields are declared.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Write {
    /// The id of the write. The ids count up from 1.
    pub id: WriteId,
    /// The new term, vote and cluster id.
    pub hard_state: Option<HardState>,
    /// Removes the whole log. The new log starts after this entry, which is the last one of a published
    /// snapshot.
    pub reset: Option<EntryId>,
    /// Removes this entry and all entries after it. Removes nothing if this index is after the end of the
    /// log.
    pub truncate_from: Option<LogIndex>,
    /// New entries, which are contiguous and start after the last entry of the log.
    pub append: Blocks,
    /// Repairs: intact copies of entries that are corrupt in this log, with the same index and term. They replace the
    /// corrupt bytes and change nothing else.
    pub fill: Blocks,
}

/// A request for entries that the node no longer has in memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ReadRequest {
    /// The id of the request. The response contains the same id.
    pub id: u64,
    /// The first requested entry.
    pub from: LogIndex,
    /// The last requested entry (inclusive).
    pub through: LogIndex,
    /// The size limit of the response in encoded bytes. The store omits the first block that would exceed the
    /// limit and all later ones, but always returns at least one entry.
    pub max_bytes: usize,
}

/// Why entries cannot be read.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum ReadFailure {
    /// The store has removed the entries. A peer that needs them gets a snapshot instead.
    Compacted {
        /// The first entry that the log still contains.
        first: LogIndex,
    },
    /// The entry at `index` is corrupt.
    Damaged {
        /// The first corrupt entry.
        index: LogIndex,
        /// States where the entry is, what was found and what was expected.
        reason: StoreError,
    },
}

/// An event of a [`LogStore`].
#[derive(Clone, Debug)]
pub enum LogEvent {
    /// This write and all writes before it are durable.
    Durable(WriteId),
    /// The response to a [`ReadRequest`].
    Read {
        /// The id of the request.
        id: u64,
        /// Contiguous blocks, starting with the first requested entry. The store has verified their payloads.
        answer: Result<Vec<Block>, ReadFailure>,
    },
    /// Whether the disk is full. The store reports each change. Until the first report, the node assumes that
    /// the disk has free space.
    Full(bool),
    /// The store has failed, and no further write becomes durable. The node stops.
    Failed(StoreError),
}

/// The contents of a log when it is opened. The function that opens the log returns this value, and the
/// driver passes it to [`Raft::new`](crate::Raft::new).
///
/// # Contract
/// * **Snapshot.** The function that opens the log gets the last entry of the newest published snapshot. If
///   the log ends before that entry, or has an entry of another term at its index, the function removes all
///   entries. The log then starts after the snapshot. This change is durable before the function returns.
/// * **Terms.** No entry of the log or of the snapshot has a later term than `hard_state.current_term`. If an
///   entry has a later term, the node has lost its term and vote.
///
/// If a rule is broken, the node does not start, and [`StartError`](crate::StartError) names the reason.
///
/// # A lost snapshot
/// If the newest snapshot is corrupt or missing, there can be a gap between the remaining snapshot and the
/// start of the log (`base`). The node still starts and votes, and waits for a snapshot from the leader. Do
/// not start a node in this state if it is the only member, because no leader can send it a snapshot. The
/// node cannot detect this case itself, because it may have lost its configuration too.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Recovered {
    /// The newest durable hard state.
    pub hard_state: HardState,
    /// The entry before the first entry of the log.
    pub base: EntryId,
    /// The last entry of the log, or `base` if the log is empty.
    pub last: EntryId,
    /// The terms of the entries after `base`.
    pub runs: Vec<TermRun>,
    /// The configurations among the entries after `base`, with the indexes of their entries, in ascending
    /// order.
    pub configurations: Vec<(LogIndex, Configuration)>,
    /// The indexes of the corrupt entries after `base`, in ascending order. The terms of these entries must
    /// still be known, and are part of `runs`.
    pub damaged: Vec<LogIndex>,
    /// The last entry that this node may have acknowledged. This entry can be after `last` if the end of the
    /// log is lost.
    pub floor: VoteFloor,
}

impl Recovered {
    /// Whether node `id` crashed during `initialize`, after storing the cluster id but before storing the first
    /// configuration entry. If so, it starts as a new node with no cluster. This is safe because peers learn the cluster
    /// id only after the first configuration is durable. A node whose log is empty due to corruption keeps its hard
    /// state.
    #[must_use]
    pub fn is_partly_initialized(&self, id: NodeId, snapshot: &SnapshotMeta) -> bool {
        let never_written = self.last == EntryId::ZERO && self.floor == VoteFloor::LastEntry;
        // `initialize` stores term 1 without a vote. However, a sole voter campaigns at once, so the same write can
        // instead hold term 2 and the node's vote for itself. A node that received its configuration from a leader
        // never has that vote, because it cannot campaign before term 3.
        let vote = (self.hard_state.current_term, self.hard_state.voted_for);
        let has_campaigned = vote == (Term(2), Some(id)) && snapshot.configuration.is_none();
        never_written && (vote == (Term(1), None) || has_campaigned)
    }

    /// Whether the node was just restored from a backup: the snapshot bootstraps a single-member cluster and the log is
    /// empty. In that case, any state machine data on disk is left over from before the restore, regardless of its
    /// applied index.
    pub(crate) fn is_just_restored(&self, snapshot: &SnapshotMeta) -> bool {
        let is_single_member =
            snapshot.configuration.as_ref().is_some_and(|members| members.members().len() == 1);
        let is_empty = self.base == snapshot.last && self.last == snapshot.last;
        is_single_member
            && is_empty
            && snapshot.configuration_index == snapshot.last.index
            && self.floor == VoteFloor::LastEntry
    }

    /// Whether entries are missing between the snapshot that ends at `snapshot` and the start of the log. If
    /// so, a newer snapshot covered these entries and has been lost.
    #[must_use]
    pub fn starts_after(&self, snapshot: EntryId) -> bool {
        self.base.index > snapshot.index
    }
}

/// The last entry that a node may have acknowledged. That entry may be committed, so the node votes only for candidates
/// whose logs are at least that up-to-date.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum VoteFloor {
    /// The node has acknowledged nothing after the last entry of its log. This is the normal case: no entries
    /// are missing at the end.
    #[default]
    LastEntry,
    /// The log once ended with this entry, but has since lost entries at its end. The store reports this
    /// value each time it is opened, until the log again ends with this entry or a later one.
    Entry(EntryId),
    /// The store does not know which entries the log has lost, so the node must never vote again. The store
    /// reports this value each time it is opened.
    Unknown,
}

/// Stores the entries of the log, and the node's term and vote.
///
/// # Contract
/// * **Opening** is not part of this trait, because each store has its own options. The function that opens
///   the log follows the rules of [`Recovered`]. In particular, this function empties a log that conflicts
///   with, or ends before, the newest snapshot.
/// * **Order.** Writes take effect and become durable in the order of `submit`. [`LogEvent::Durable`] reports
///   a write only when that write and all earlier ones would survive a power failure. One fsync can cover many
///   writes.
/// * **Hard state first.** The hard state of a write is durable before any of its entries.
/// * **Corruption** of durable entries does not stop the store. The store reports corrupt entries when it is
///   opened, and when they are read. Corrupt entries keep their index and term, and the entries after them
///   stay in the log.
/// * **Fills** (`Write::fill`) replace the bytes of corrupt entries and change nothing else. Fills become
///   durable like all writes. Once a fill is durable, the store no longer reports its entries as corrupt. A
///   fill can also contain entries that are intact or already removed. The store ignores such entries.
/// * **Crashes.** After a crash, the log contains every durable write. The log can also contain writes that
///   were not durable yet. If one of these writes is lost, all writes after it are lost as well. The last
///   write in the log can be partial: its hard state without its entries, or only its first entries.
/// * **Errors.** After a failed write or fsync, the store reports [`LogEvent::Failed`] once. The store never
///   retries a failed fsync, and then reports no further write as durable.
/// * **Full disks** do not stop the store. The store reports [`LogEvent::Full`] before a write has to wait
///   for disk space. Later writes also wait, in order, and the store loses none of them. The hard state needs
///   no additional space. So a write of only the hard state succeeds on a full disk, unless an earlier write
///   is waiting for space. A store can also be opened on a full disk. If an fsync fails because the disk is
///   full, the store may fsync again, but only after it has written all unsynced bytes again.
/// * **Reads** return durable entries with verified payloads. The response contains all requested entries that
///   the log has, up to the limit `max_bytes`. The first entry can exceed `max_bytes`. A read during a
///   truncation can return removed entries. The caller detects them by comparing their terms with its log in
///   memory.
/// * **Compaction** removes only entries that a call of `compact` has allowed. The caller guarantees that a
///   published snapshot covers these entries, that they are durable, and that no later write truncates them.
/// * No method waits for a disk.
pub trait LogStore {
    /// Queues a write.
    fn submit(&mut self, write: Write);

    /// Queues a read. The store answers it with [`LogEvent::Read`].
    fn read(&mut self, request: ReadRequest);

    /// Allows the store to remove all entries up to and including `through`.
    fn compact(&mut self, through: LogIndex);

    /// The number of bytes that the store has written, including padding. When the store is opened, the count
    /// starts at the size on disk of the entries after the newest snapshot. The count never decreases.
    ///
    /// If this number is much larger than the size of the entries, the node takes snapshots earlier, to limit
    /// the log's disk usage. The default is 0, for a store that does not count these bytes.
    fn written_bytes(&self) -> u64 {
        0
    }
}

/// An event of a [`SnapshotStore`].
#[derive(Clone, Debug)]
pub enum SnapshotEvent {
    /// A snapshot of this node's state is published, verified and durable.
    Created(SnapshotInfo),
    /// A snapshot from a leader is published, verified and durable.
    Published(SnapshotInfo),
    /// A snapshot could not be published. The earlier snapshots are unchanged. The node continues, unless
    /// the store has a [fatal error](SnapshotStore::fatal_error).
    Failed {
        /// The last entry of the snapshot.
        last: EntryId,
        /// Whether the snapshot came from a leader.
        received: bool,
        /// The error that prevented the store from publishing the snapshot.
        reason: StoreError,
    },
}

/// Stores the snapshots of a node. To *publish* a snapshot is to make it the store's newest durable one.
///
/// # Contract
/// * **Publishing is atomic.** After a crash, opening finds either the old set of snapshots or the new one.
/// * **Order.** The store reports [`SnapshotEvent::Created`] or [`SnapshotEvent::Published`] only after the
///   file and its name are durable. Before the report, the store also reads the file again and compares the
///   digest.
/// * **Retention.** The store keeps the newest two snapshots. The store removes the older of the two only
///   after it has published a third, or to make room for a third on a full disk.
/// * **Errors** never remove a published snapshot. If the store finds a corrupt snapshot when it is opened,
///   it renames and reports this snapshot, and never loads it.
/// * No method waits for a disk. Only the returned sources, sinks and readers wait for the disk, on the
///   thread that uses them.
pub trait SnapshotStore {
    /// Returns the newest published snapshot.
    fn latest(&self) -> Option<SnapshotInfo>;

    /// The size of the state in the newest published snapshot before compression, or 0 if there is no snapshot. A store
    /// that compresses must override this method, because the [policy](crate::driver::SnapshotPolicy) depends on it.
    fn uncompressed_bytes(&self) -> u64 {
        self.latest().map_or(0, |info| info.length)
    }

    /// Writes, verifies and publishes `view` in the background. The store then reports
    /// [`SnapshotEvent::Created`] or [`SnapshotEvent::Failed`]. The store writes one snapshot at a time. If
    /// the newest stored snapshot also ends at `meta.last`, the store replaces that snapshot. The driver uses
    /// this replacement to repair a corrupt snapshot.
    fn create(&mut self, meta: SnapshotMeta, view: Box<dyn SnapshotView>);

    /// Returns the newest published snapshot, for a transfer to a peer. The source opens the file when it is
    /// first used. The source stays valid after newer snapshots are published. If the transfer stalls while
    /// the disk is full, the store may close the file to free space.
    fn source(&self) -> Option<(SnapshotInfo, Box<dyn ChunkSource>)>;

    /// Returns a sink for a snapshot from a leader. The sink creates the file when it is first used. A second
    /// sink for the same digest resumes writing the partial file of the first sink.
    fn sink(&mut self, offer: &SnapshotOffer) -> Box<dyn ChunkSink>;

    /// Publishes a received snapshot in the background, after [`ChunkSink::finish`] has succeeded. The store
    /// then reports [`SnapshotEvent::Published`] or [`SnapshotEvent::Failed`].
    fn publish(&mut self, info: SnapshotInfo);

    /// Returns the state in the newest published snapshot, as [`SnapshotView::write_to`] has written it. The
    /// reader opens the file when it is first used.
    fn reader(&self) -> Option<(SnapshotMeta, Box<dyn Read + Send>)>;

    /// Returns an error if the store cannot publish any snapshot until it is opened again. The driver calls
    /// this method after each failure to create, publish or transfer a snapshot, and stops the node if there
    /// is an error.
    fn fatal_error(&self) -> Option<StoreError> {
        None
    }
}
