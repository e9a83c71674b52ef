//! Fuzzes the replay of an `.entries` object. The harness supplies a valid name, state hash and checksum.
//!
//! The input starts with two bytes: `form` selects the encoding, and `goal` selects the restore point. If `form` is
//! odd, the rest of the input is raw journal records. If it is even, the rest is entry payloads, which the harness
//! wraps in records.

use std::io::{self, Read};

use raft_core::block::Block;
use raft_core::state_machine::StateMachine;
use xxhash_rust::xxh3::xxh3_128;

use super::catalog::Catalog;
use super::names::{Kind, Object};
use super::replay::{Goal, Reader};
use super::target::Contents;
use super::target::Target;
use super::timeline::Timeline;
use crate::backup::format;
use crate::config::Location;
use crate::fuzz::{self, SEPARATOR, parts};
use crate::store::fuzz::{block, check_snapshot, empty_store, sample_logs};
use crate::store::journal::{self, HistoryPoint};

const IN_MEMORY: &str = "the target is in memory";

impl fuzz::Target {
    /// The fuzz target for the continuous backup's `.entries` objects.
    pub const ENTRIES: Self = Self { check, seeds };
}

fn check(input: &[u8]) -> bool {
    // Bit 0 of `form` selects raw records, bits 1-2 the cluster version, and bit 3 the object format.
    let &[form, goal, ref rest @ ..] = input else { return false };
    let records = if form % 2 == 0 { encode_records(&parts(rest)) } else { rest.to_vec() };
    let (mut store, mut full) = (empty_store(u32::from(form / 2 % 4) + 1), Vec::new());
    format::Contents::measure(store.freeze())
        .and_then(|all| format::write(&all, &mut full))
        .expect("writing to memory cannot fail");
    let start = HistoryPoint::from_store(&store, 0);
    let is_valid = journal::decode(records.clone().into()).is_ok_and(|decoded| {
        let reencoded = decoded
            .iter()
            .map(|item| encode_record(item.time_ms | (u64::from(item.is_late) << 63), &item.block));
        assert_eq!(reencoded.collect::<Vec<_>>().concat(), records, "a record has only one encoding");
        !decoded.is_empty()
            && decoded.into_iter().all(|item| store.apply(&[item.block], &mut Vec::new()).is_ok())
    });
    let end =
        HistoryPoint { index: store.stats().applied_index.0 + u64::from(!is_valid), time_ms: 63, ..start };
    let head = match form / 8 % 2 {
        0 => b"kvd log\x01".to_vec(),
        _ => [&b"kvd log\x02"[..], [1, u64::MAX, u64::from(goal), 0].map(u64::to_le_bytes).as_flattened()]
            .concat(),
    };
    let mut object = [&head[..], &records[..], &store.checkpoint().hash.to_le_bytes()].concat();
    object.extend(xxh3_128(&object).to_le_bytes());
    let key = |kind, end| Object::new("c", kind, end, 0).key;
    let target =
        MemoryTarget([(key(Kind::Full, start), full), (key(Kind::Entries { first: 1 }, end), object)]);
    let reader = Reader {
        location: &Location::Directory("memory".into()),
        target: &target,
        progress: &|_, _| {},
        allowance: crate::memory::Allowance::new(0),
    };
    let chain = Catalog::list(&target, "").expect(IN_MEMORY).chain("c").expect("it has a full backup");
    let number = u64::from(goal / 4);
    let cut = Timeline { target: &target, chain: &chain, now_ms: 64 }.find_cut(number).expect(IN_MEMORY);
    let goals = [end.index, number].map(Goal::Index);
    let goals =
        [goals[0], goals[1], Goal::Revision(number), cut.map_or(goals[1], |cut| Goal::Index(cut.index))];
    let goal = goals[usize::from(goal % 4)];
    match reader.restore(&chain, goal).expect(IN_MEMORY) {
        Ok(replayed) => {
            assert!(is_valid || replayed.point == start, "a corrupt object must not be partly applied");
            assert!(goal.compare(replayed.point).is_le());
            assert_eq!(replayed.point, HistoryPoint::from_store(&replayed.store, replayed.point.time_ms));
            assert!(goal != goals[0] || replayed.store.checkpoint() == store.checkpoint());
            check_snapshot(&replayed.store);
        }
        Err(stopped) => {
            assert!(!is_valid || (goal != goals[0] && stopped.problems.is_empty()), "{stopped:?}")
        }
    }
    is_valid
}

fn encode_records(payloads: &[impl AsRef<[u8]>]) -> Vec<u8> {
    payloads
        .chunks(3)
        .zip(0..)
        .map(|(chunk, n)| encode_record(n, &block(3 * n + 1, chunk)))
        .collect::<Vec<_>>()
        .concat()
}

fn encode_record(time: u64, block: &Block) -> Vec<u8> {
    let mut head = time.to_le_bytes().to_vec();
    block.header().encode(&mut head);
    [&head[..], block.table(), block.payload()].concat()
}

struct MemoryTarget([(String, Vec<u8>); 2]);

impl Target for MemoryTarget {
    fn list(&self, _directory: &str, _after: &str) -> io::Result<Vec<(String, u64)>> {
        Ok(self.0.iter().map(|(key, bytes)| (key.clone(), bytes.len() as u64)).collect())
    }

    fn exists(&self, key: &str) -> io::Result<bool> {
        Ok(self.open(key).is_ok())
    }

    fn open(&self, key: &str) -> io::Result<Box<dyn Read + '_>> {
        Ok(Box::new(&self.0.iter().find(|(name, _)| name == key).ok_or(io::ErrorKind::NotFound)?.1[..]))
    }

    fn create(&self, _key: &str, _bytes: u64, _contents: Contents<'_>) -> io::Result<()> {
        unreachable!("a restore only reads")
    }

    fn remove(&self, _keys: &[&str]) -> io::Result<()> {
        unreachable!("a restore only reads")
    }

    fn now_ms(&self) -> io::Result<Option<u64>> {
        Ok(None)
    }
}

fn seeds() -> Vec<Vec<u8>> {
    let forms = |log: &Vec<Vec<u8>>| {
        [[vec![6, 0], log.join(SEPARATOR)].concat(), [vec![15, 0], encode_records(log)].concat()]
    };
    sample_logs(b"1").iter().flat_map(forms).collect()
}
