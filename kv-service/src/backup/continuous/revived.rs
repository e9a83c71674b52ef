//! Warns of the logins and permissions that a point-in-time restore brings back, such as a leaked password that was
//! changed after the restore point.

use std::io::{self, BufReader};

use super::catalog::Chain;
use super::replay::{PARALLEL_READS, Reader};
use super::selection;
use crate::backup::format;
use crate::memory::Allowance;
use crate::store::{Access, Keep, Store};

/// Compares the restored users and roles with the latest ones in the backup. `all` lists every chain in ascending order.
/// Later objects that cannot be read only add a warning, because the restore does not need them.
pub(super) fn warnings(reader: &Reader<'_>, all: &[Chain], chain: &Chain, restored: &Store) -> Vec<String> {
    let mut latest = Latest { access: restored.access().clone(), index: restored.stats().applied_index.0 };
    let mut warnings = Vec::new();
    let lineage: Vec<_> = all.iter().filter(|other| selection::is_in_lineage(chain, other)).collect();
    let first = lineage.iter().rposition(|other| other.full_backups().next().is_some()).unwrap_or(0);
    if let Err(error) = lineage[first..].iter().try_for_each(|later| latest.follow(reader, later)) {
        warnings.push(format!(
            "cannot check all later changes to users and roles ({error}), so deleted users and old passwords may \
             work again: review them before clients connect"
        ));
    }
    let revoked = restored.access().revoked_in(&latest.access);
    if !revoked.is_empty() {
        warnings.push(format!(
            "users or roles changed after this restore point, so it brings back {}. Repeat those changes before \
             clients connect",
            revoked.join(", ")
        ));
    }
    warnings
}

/// The users and roles after the log entry `index`.
struct Latest {
    access: Access,
    index: u64,
}

impl Latest {
    /// Advances to the end of the chain. Starts from its latest full backup if that is later, without loading any values.
    fn follow(&mut self, reader: &Reader<'_>, chain: &Chain) -> io::Result<()> {
        if let Some(full) = chain.full_backups().next_back().filter(|full| full.end.index > self.index) {
            let load = || {
                let file = BufReader::with_capacity(256 << 10, reader.target.open(&full.key)?);
                io::Result::Ok(format::read(file, full.bytes, Keep::Summary, &Allowance::new(0))?)
            };
            self.access = load().map_err(|error| full.name_in(&error))?.store.access().clone();
            self.index = full.end.index;
        }
        let objects: Vec<_> = chain.entries_between(self.index + 1, u64::MAX).collect();
        for batch in objects.chunks(PARALLEL_READS) {
            reader.allowance.reserve(batch.iter().map(|object| object.bytes).sum())?;
            for (object, downloaded) in batch.iter().zip(reader.fetch(batch)) {
                if object.first_index() > Some(self.index + 1) {
                    return Err(io::Error::other(reader.describe_gap(object, self.index + 1).text));
                }
                let stored = downloaded.and_then(|downloaded| downloaded.decode(object));
                let stored = stored.map_err(|error| object.name_in(&error))?;
                let entries = stored.records.iter().flat_map(|record| record.block.entries());
                entries
                    .filter(|entry| entry.id.index.0 > self.index)
                    .for_each(|entry| self.access.replay(&entry));
                self.index = self.index.max(object.end.index);
            }
        }
        Ok(())
    }
}
