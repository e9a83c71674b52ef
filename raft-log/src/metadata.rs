//! Stores term, vote, cluster id and node id in a file with four slots. The file has two copies of the newest
//! values, because a node cannot get a lost vote back from other nodes.
//!
//! ```text
//! file  slot 0 | slot 1 | slot 2 | slot 3           one checksummed page each (see `page`)
//! slot  12 slot number u32 | 16 generation u64 | 24 node id u64 | 32 current term u64
//!       40 voted for u64 (0: no vote) | 48 cluster id known u64 (0 or 1) | 56 cluster id u128 | zeros
//! ```
//! Each update gets the next *generation* number `g`. The log writes the update to slot `g % 2`, syncs,
//! writes it to slot `g % 2 + 2`, and syncs again. These two slots are a *pair*. A crash leaves at least one
//! intact copy in each pair. A generation that was reported durable survives corruption in one of its copies.
//!
//! Invariant (two copies): a generation is reported durable only when both of its copies are synced. If both
//! copies of a pair are unreadable, the cause is corruption and not a crash. In that case `open` fails, because
//! the pair may have contained the newest vote. If the node fell back to an older term and vote, it could
//! vote twice in one term. `[Raft §5.2]`

#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};

use raft_core::fs::{File, Fs};
use raft_core::{ClusterId, HardState, NodeId, Term};

use crate::directory::Directory;
use crate::error::{Action, IoFailure, OpenError};
use crate::page::{Magic, PAGE, Page, PageFault};

const MAGIC: Magic = Magic(*b"RAFTMETA");
const SLOTS: usize = 4;

/// The contents of one slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Slot {
    generation: u64,
    node_id: NodeId,
    hard_state: HardState,
}

/// All slots of the file, in their order.
type Slots = Vec<Result<Slot, PageFault>>;

impl Slot {
    /// The two slots that store this update, in write order.
    const fn slot_numbers(&self) -> [usize; 2] {
        let first = (self.generation % 2) as usize;
        [first, first + 2]
    }

    pub(crate) const fn state(&self) -> (NodeId, HardState) {
        (self.node_id, self.hard_state)
    }

    fn encode(&self, number: usize) -> [u8; PAGE] {
        let state = self.hard_state;
        let mut page = Page::new(MAGIC);
        page.put_u32(12, number as u32);
        page.put_u64(16, self.generation);
        page.put_u64(24, self.node_id.get());
        page.put_u64(32, state.current_term.0);
        page.put_u64(40, state.voted_for.map_or(0, NodeId::get));
        page.put_u64(48, u64::from(state.cluster_id.is_some()));
        page.put_u128(56, state.cluster_id.map_or(0, |id| id.0));
        page.finish()
    }

    fn decode(bytes: [u8; PAGE], number: usize) -> Result<Self, PageFault> {
        let page = Page::check(bytes, MAGIC)?;
        let field = |field, found, expected| Err(PageFault::Field { field, found, expected });
        if page.u32(12) as usize != number {
            return field("slot number", u64::from(page.u32(12)), number as u64);
        }
        let generation = page.u64(16);
        if generation % 2 != number as u64 % 2 {
            return field("generation, modulo 2,", generation % 2, number as u64 % 2);
        }
        let Some(node_id) = NodeId::new(page.u64(24)) else { return field("node id", 0, 1) };
        let hard_state = HardState {
            current_term: Term(page.u64(32)),
            voted_for: NodeId::new(page.u64(40)),
            cluster_id: (page.u64(48) != 0).then(|| ClusterId(page.u128(56))),
        };
        Ok(Self { generation, node_id, hard_state })
    }
}

/// The open metadata file.
pub(crate) struct Metadata<F: Fs> {
    file: F::File,
    path: PathBuf,
    newest: Slot,
}

impl<F: Fs> Metadata<F> {
    /// Creates the file of a new node. The directory counts as initialised once this file has its final name.
    pub(crate) fn create(directory: &Directory<F>, node_id: NodeId) -> Result<(), IoFailure> {
        let slot = |number: usize| {
            let generation = number as u64 % 2;
            Slot { generation, node_id, hard_state: HardState::default() }.encode(number)
        };
        let bytes: Vec<u8> = (0..SLOTS).flat_map(slot).collect();
        let path = directory.metadata_path();
        let file = directory.create(Directory::<F>::temp_path(&path))?;
        file.write(&bytes, 0)?;
        file.sync()?;
        directory.rename(file, &path)?;
        directory.sync()
    }

    /// Reads the file without changing it. The caller must pass the returned repairs to
    /// [`repair`](Self::repair).
    pub(crate) fn load(directory: &Directory<F>) -> Result<(Self, Repairs), OpenError> {
        let (file, slots) = Self::read(directory)?;
        let path = directory.metadata_path();
        let (newest, repairs) = select_newest(&slots, &path)?;
        Ok((Self { file, path, newest }, repairs))
    }

    /// Reads all slots from the disk. First drops the file from the page cache, because after a failed fsync
    /// the cache may hold bytes that are not on the disk.
    pub(crate) fn read(directory: &Directory<F>) -> Result<(F::File, Slots), OpenError> {
        let path = directory.metadata_path();
        let file = directory.open(&path)?;
        file.sync_data().map_err(IoFailure::context(Action::Sync, &path))?;
        file.drop_cache().map_err(IoFailure::context(Action::DropCache, &path))?;
        let found = file.len().map_err(IoFailure::context(Action::Read, &path))?;
        if found != (SLOTS * PAGE) as u64 {
            return Err(OpenError::FileLength { path, found, expected: (SLOTS * PAGE) as u64 });
        }
        let mut slots = Vec::with_capacity(SLOTS);
        for number in 0..SLOTS {
            let mut bytes = [0; PAGE];
            let offset = (number * PAGE) as u64;
            file.read_exact_at(&mut bytes, offset).map_err(IoFailure::context(Action::Read, &path))?;
            match Slot::decode(bytes, number) {
                Err(PageFault::NewerFormat { found, newest }) => {
                    return Err(OpenError::NewerFormat { path, found, newest });
                }
                slot => slots.push(slot),
            }
        }
        Ok((file, slots))
    }

    pub(crate) const fn node_id(&self) -> NodeId {
        self.newest.node_id
    }

    pub(crate) const fn hard_state(&self) -> HardState {
        self.newest.hard_state
    }

    /// Rewrites each slot that is corrupt or older than its duplicate (each update is stored in two slots).
    /// Returns whether it has rewritten a slot.
    pub(crate) fn repair(&self, repairs: &Repairs) -> Result<bool, IoFailure> {
        for (number, slot) in &repairs.0 {
            self.write(*number, slot)?;
        }
        Ok(!repairs.0.is_empty())
    }

    /// Makes `hard_state` durable. Each call takes [`SYNCS_PER_STORE`] fsyncs.
    pub(crate) fn store(&mut self, hard_state: HardState) -> Result<(), IoFailure> {
        let next = Slot { generation: self.newest.generation + 1, hard_state, ..self.newest };
        let [first, second] = next.slot_numbers();
        self.write(first, &next)?;
        self.write(second, &next)?;
        self.newest = next;
        Ok(())
    }

    #[track_caller]
    fn write(&self, number: usize, slot: &Slot) -> Result<(), IoFailure> {
        let written = self.file.write_all_at(&slot.encode(number), (number * PAGE) as u64);
        written.map_err(IoFailure::context(Action::Write, &self.path))?;
        self.file.sync_data().map_err(IoFailure::context(Action::Sync, &self.path))
    }
}

/// Number of fsyncs in one [`Metadata::store`].
pub(crate) const SYNCS_PER_STORE: u64 = 2;

/// Slots to rewrite, each with its number and new contents.
#[derive(Debug, Default)]
pub(crate) struct Repairs(Vec<(usize, Slot)>);

/// Returns the slot with the newest update, and the slots that need repair. After the repair, slot 0 matches
/// slot 2, and slot 1 matches slot 3.
pub(crate) fn select_newest(
    slots: &[Result<Slot, PageFault>],
    path: &Path,
) -> Result<(Slot, Repairs), OpenError> {
    let mut newest_per_pair = Vec::with_capacity(2);
    let mut repairs = Repairs::default();
    for pair in [[0, 2], [1, 3]] {
        let slot = match pair.map(|number| &slots[number]) {
            [Ok(first), Ok(second)] if first.generation >= second.generation => first,
            [_, Ok(second)] => second,
            [Ok(first), Err(_)] => first,
            [Err(first), Err(second)] => {
                let (path, first, second) = (path.to_owned(), *first, *second);
                return Err(OpenError::MetadataDamaged { path, slots: pair, first, second });
            }
        };
        newest_per_pair.push(*slot);
        let stale = pair.into_iter().filter(|&number| slots[number] != Ok(*slot));
        repairs.0.extend(stale.map(|number| (number, *slot)));
    }
    let (first, second) = (newest_per_pair[0], newest_per_pair[1]);
    if first.node_id != second.node_id {
        let (first, second) = (first.node_id, second.node_id);
        return Err(OpenError::MetadataMixed { path: path.to_owned(), first, second });
    }
    Ok((if first.generation > second.generation { first } else { second }, repairs))
}
