//! Checks that the revision of a node's gRPC reads never falls, even if they are serializable and the node restarts.
//!
//! Only a restore or a recovery may lower the revision, and no fault does either. The check therefore has no exception: it
//! also holds for a node that has lost its data, or that was removed and added again.

use std::collections::BTreeMap;

use crate::record::{NodeRead, Record};

/// Returns one violation for each fall, however many reads have seen it.
pub(super) fn judge(record: &Record) -> Vec<String> {
    let mut reads: Vec<_> = record.node_reads.iter().collect();
    reads.sort_by_key(|read| read.time.end);
    // For each node, the reads that have raised its revision.
    let mut rises: BTreeMap<usize, Vec<&NodeRead>> = BTreeMap::new();
    let mut falls = Vec::new();
    for read in reads {
        let rises = rises.entry(read.node).or_default();
        let floor = rises.iter().rfind(|earlier| earlier.time.end < read.time.start);
        falls.extend(floor.filter(|floor| floor.revision > read.revision).map(|floor| (*floor, read)));
        if rises.last().is_none_or(|highest| highest.revision < read.revision) {
            rises.push(read);
        }
    }
    falls.sort_by_key(|(floor, _)| (floor.time.end, floor.node));
    falls.dedup_by_key(|(floor, _)| (floor.time.end, floor.node));
    falls.iter().map(|(floor, read)| format!("a node went back in time:\n{floor}\n{read}")).collect()
}
