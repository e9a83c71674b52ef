//! Tests point-in-time restore from objects written by release 0.1.3, or by nodes with wrong clocks.

use xxhash_rust::xxh3::xxh3_128;

use super::*;

const START: u64 = 1_700_000_000;
const HOUR: u64 = 3600;

/// A log of puts, of which the n-th creates revision n + 1.
struct Log {
    fixture: Fixture,
    /// Each entry, and the store after it.
    entries: Vec<(Block, Store)>,
}

#[derive(Clone, Copy)]
enum ApplyTime {
    /// When the entry was applied, in seconds after `START`.
    Applied(u64),
    /// Only an upper bound, as when the entry is replayed after a restart.
    Late(u64),
}

use ApplyTime::{Applied, Late};

impl Log {
    /// Takes a full backup, then applies one put per `(cluster time, wall time)` pair, both in seconds.
    fn new(puts: &[(u64, Option<u64>)]) -> Self {
        let fixture = Fixture::new();
        let mut store = empty_store(4);
        full::upload_and_verify(
            &*fixture.target,
            &mut IntegrityCache::default(),
            "c1/a",
            store.clone(),
            START * 1000,
            fixture.directory.path(),
        )
        .unwrap();
        let put = [Command::Transaction(Transaction::of(Operation::put(b"k", b"")))];
        let mut entries = Vec::new();
        for (cluster_time, wall) in puts {
            let block = block(&store, &put, cluster_time * 1_000_000, wall.map(|wall| (START + wall) * 1000));
            store.apply(std::slice::from_ref(&block), &mut Vec::new()).unwrap();
            entries.push((block, store.clone()));
        }
        Self { fixture, entries }
    }

    fn every_second(count: u64) -> Self {
        Self::new(&(1..=count).map(|second| (second, None)).collect::<Vec<_>>())
    }

    /// Writes a format 1 object with one put per element of `times`, starting at the n-th put.
    fn upload(&self, n: usize, times: &[ApplyTime]) {
        let mut bytes = b"kvd log\x01".to_vec();
        let mut time_ms = 0;
        let entries = &self.entries[n - 1..][..times.len()];
        for ((block, _), at) in entries.iter().zip(times) {
            let (Applied(second) | Late(second)) = at;
            time_ms = (START + second) * 1000;
            bytes.extend((time_ms | u64::from(matches!(at, Late(_))) << 63).to_le_bytes());
            block.header().encode(&mut bytes);
            bytes.extend([&block.table()[..], block.payload()].concat());
        }
        let store = &entries[entries.len() - 1].1;
        bytes.extend(store.checkpoint().hash.to_le_bytes());
        bytes.extend(xxh3_128(&bytes).to_le_bytes());
        let kind = Kind::Entries { first: entries[0].0.first_index().0 };
        let object = Object::new("c1/a", kind, HistoryPoint::from_store(store, time_ms), 0);
        fs::write(self.fixture.path(&object), bytes).unwrap();
    }

    /// Restores to `second` + 0.5 s. Returns the number of puts restored, or 0 on error.
    fn puts_at(&self, second: u64) -> u64 {
        self.fixture.revision_at_time((START + second) * 1000 + 500).map_or(0, |revision| revision - 1)
    }
}

#[test]
fn reuploaded_entries_keep_their_original_timestamps() {
    let log = Log::every_second(6);
    log.upload(1, &[Applied(1), Applied(2)]);
    log.upload(3, &[Applied(3), Applied(4)]);
    // Re-uploads by a restarted node, and then by a former follower that lagged.
    log.upload(1, &[Late(60), Late(60), Late(60), Late(60), Applied(61)]);
    log.upload(2, &[Applied(50), Applied(50), Applied(50), Applied(61), Applied(62)]);
    assert_eq!([1, 2, 3, 4, 61].map(|second| log.puts_at(second)), [1, 2, 3, 4, 5]);
}

#[test]
fn restore_by_time_fails_where_entries_were_applied_late() {
    for delayed in [Late(60), Applied(60)] {
        let log = Log::every_second(5);
        log.upload(1, &[Applied(1), Applied(2)]);
        log.upload(3, &[delayed, delayed, Applied(61)]);
        assert_eq!([1, 3, 30, 60].map(|second| log.puts_at(second)), [1, 0, 0, 4]);
        let error = log.fixture.revision_at_time((START + 30) * 1000).unwrap_err();
        assert!(error.contains("choose a revision from 3 to 6"), "{error}");
    }
}

#[test]
fn a_clock_glitch_affects_only_adjacent_times() {
    for wrong in [2 * HOUR, 0, 365 * 24 * HOUR] {
        let seconds =
            [1, 2, 3, 4, 5, 6, 7, 8, 9].map(|second| if second == 4 { wrong + 4 } else { HOUR + second });
        // The wrong time is inside an object, or at its end.
        for length in [3, 4] {
            let log = Log::new(&(1..=9).map(|second| (HOUR + second, None)).collect::<Vec<_>>());
            for (at, chunk) in seconds.chunks(length).enumerate() {
                log.upload(at * length + 1, &chunk.iter().copied().map(Applied).collect::<Vec<_>>());
            }
            let found = [1, 2, 5, 6, 8].map(|second| log.puts_at(HOUR + second));
            assert_eq!(found, [1, 2, 5, 6, 8], "{wrong} {length}");
            assert!([0, 3].contains(&log.puts_at(HOUR + 3)) && [0, 4].contains(&log.puts_at(HOUR + 4)));
        }
    }
}

#[test]
fn a_time_repeated_by_a_clock_jump_is_rejected() {
    let log = Log::new(&[(10, Some(10)), (20, Some(20)), (30, Some(30)), (40, Some(12)), (45, Some(17))]);
    log.upload(1, &[Late(10), Late(20), Late(30)]);
    log.upload(4, &[Late(12)]);
    log.upload(5, &[Late(17)]);
    let error = log.fixture.revision_at_time((START + 15) * 1000).unwrap_err();
    assert!(error.contains("more than once"), "{error}");
    assert_eq!(log.puts_at(25), 2);
}
