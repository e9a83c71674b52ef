//! Stores the entries of the journal in a chain.

use std::io;

use raft_core::types::EntryId;

use super::catalog::{Chain, Object};
use super::entries;
use super::target::Target;
use crate::store::journal::{self, Dropped, Journal, Record};

/// The end of the chain that this leader extends.
#[derive(Debug)]
pub(super) struct Position {
    pub(super) chain: String,
    last: Object,
}

/// The id and the checksum of an entry.
fn entry_at(records: &[Record], index: u64) -> Option<(EntryId, u32)> {
    let Record { block, .. } = records.iter().find(|record| record.block.last_index().0 >= index)?;
    block.entries().find(|entry| entry.id.index.0 == index).map(|entry| (entry.id, entry.crc))
}

impl Position {
    /// Continues one of the cluster's `chains`, or starts a new one. The journal must have every entry that was
    /// committed when they were listed.
    pub(super) fn find(
        target: &dyn Target,
        cluster: &str,
        chains: &[Chain],
        journal: &Journal,
    ) -> io::Result<Self> {
        let end = |chain: &Chain| chain.entries.iter().max_by_key(|object| object.end).cloned();
        let ends =
            chains.iter().filter_map(|chain| Some(Self { chain: chain.folder.clone(), last: end(chain)? }));
        let mut ends: Vec<_> = ends.collect();
        ends.sort_by_key(|position| position.last.end);
        let stored = ends.last().map(|position| position.last.end.revision);
        for position in ends.into_iter().rev() {
            if position.is_in(target, journal)? {
                return Ok(position);
            }
        }
        let segment = journal.segment(journal.last()).ok().flatten();
        let segment = segment.ok_or_else(|| io::Error::other("the node has applied no entry yet"))?;
        let chain = Chain::new_folder(cluster, journal::now_ms());
        let last = entries::store(target, &chain, &segment)?;
        if let Some(revision) = stored {
            tracing::warn!(
                "this node cannot continue the backup after revision {revision}, so it starts a new chain; the moments \
                 between the two chains cannot be restored"
            );
        }
        Ok(Self { chain, last })
    }

    /// Whether the journal has the last entry of the chain. The checksum covers the time in the entry, so it differs
    /// even if the cluster has used the index and the term again, after a return to an old copy of its disks.
    fn is_in(&self, target: &dyn Target, journal: &Journal) -> io::Result<bool> {
        let index = self.last.end.index;
        let Ok(Some(segment)) = journal.segment(index) else { return Ok(false) };
        let stored = match entries::load(target, &self.last) {
            Err(error) if matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::Unsupported) => {
                tracing::warn!("the object {} of the backup is unusable: {error}", self.last.key);
                return Ok(false);
            }
            stored => stored?,
        };
        let own = journal::decode(segment.records).map_err(io::Error::other)?;
        Ok(entry_at(&own, index) == entry_at(&stored.records, index))
    }

    /// The index of the first entry that the target lacks.
    pub(super) const fn next(&self) -> u64 {
        self.last.end.index + 1
    }

    /// Stores all entries through `index`, and returns their size. After an error, the position is invalid.
    pub(super) fn ship(&mut self, target: &dyn Target, journal: &Journal, index: u64) -> io::Result<u64> {
        // Without this check, an idle cluster would miss that its target is gone, and a busy one that it was emptied.
        if !target.exists(&self.last.key)? {
            return Err(io::Error::other(format!("the object {} has disappeared", self.last.key)));
        }
        let mut bytes = 0;
        while self.next() <= index {
            let dropped = |Dropped| io::Error::other("the target is slower than the writes of the clients");
            let Some(segment) = journal.segment(self.next()).map_err(dropped)? else { break };
            self.last = entries::store(target, &self.chain, &segment)?;
            bytes += self.last.bytes;
        }
        Ok(bytes)
    }
}
