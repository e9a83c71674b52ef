//! Corrupts the files of a log in many ways: flipped bits, zeros, truncation, misplaced pages, missing files.
//! The log must either report the corruption or still have all durable data. It must never return corrupt data.

use std::assert_matches;
use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use raft_core::block::{BlockBuilder, EntryKind};
use raft_core::fs::{Fs, StdFs};
use raft_core::snapshot::SnapshotMeta;
use raft_core::storage::{LogStore, ReadFailure, ReadRequest, Write};
use raft_core::testing::SimFs;
use raft_core::{EntryId, HardState, LogIndex, Term, WriteId};
use raft_log::{LogOptions, OpenError, Verify, create, inspect};

use crate::hook_fs::{Call, HookFs};
use crate::support::{DIR, SMALL, TestLog, node_id, open_log, open_or_create};
use crate::world::{Entry, State, Step, World, block, entries_of, snapshot};

type Image = BTreeMap<String, Vec<u8>>;

/// A closed log with three segments. It may end with a mark, an empty batch that records all earlier batches
/// as durable.
struct Fixture {
    fs: SimFs,
    image: Image,
    state: State,
    /// The last entry whose batch is recorded as durable by a later batch. Recovery must never discard this
    /// entry as an incomplete write.
    durable_through: LogIndex,
}

fn fixture(marked: bool) -> Fixture {
    use Step::*;
    let mut script =
        vec![Vote, Append(3, 30), Settle, Configure, Overwrite(1), Settle, Append(9, 300), Settle];
    script.extend([Append(2, 300), Settle]);
    let mut world = World::new(SimFs::new(3));
    world.run(&script).unwrap();
    let durable_through = world.recovered().last().index;
    world.run_steps(&[Append(2, 100), Settle]).unwrap();
    if marked {
        world.run_steps(&[Mark]).unwrap();
    }
    let state = world.recovered().clone();
    world.close();
    let durable_through = if marked { state.last().index } else { durable_through };
    let image = world.fs.image(DIR).unwrap();
    assert_eq!(image.keys().filter(|name| name.ends_with(".seg")).count(), 3, "{:?}", image.keys());
    Fixture { fs: world.fs, image, state, durable_through }
}

/// The result of opening a corrupt directory.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Outcome {
    Refused,
    Harmless,
    ReadsReportCorruption,
    TailTruncated,
}

impl Fixture {
    /// Opens the log in a directory whose files the test has changed. If opening fails, the directory must be
    /// unchanged. If it succeeds, every entry through `durable_through` must be in the log, and reads must return only
    /// what was written.
    fn open(&self, changed: &Image, options: &LogOptions, case: &str) -> (Outcome, String) {
        let fs = self.disk(changed);
        // An inspection always verifies everything. So compare its result with that of `open` only if `open`
        // also verifies everything (`Verify::All`).
        let predicts_refusal = (options.verify == Verify::All).then(|| inspect_corrupt(&fs, case));
        let opening = match open_log(&fs, Path::new(DIR), options, &snapshot(EntryId::ZERO)) {
            Ok(opening) => {
                assert_ne!(
                    predicts_refusal,
                    Some(true),
                    "{case}: an inspection reports a refusal, but the log opens"
                );
                opening
            }
            Err(error) => {
                let meta_intact = changed.get("meta") == self.image.get("meta");
                assert!(
                    predicts_refusal != Some(false) || !meta_intact,
                    "{case}: an inspection misses: {error}"
                );
                assert_eq!(
                    fs.image(DIR).unwrap(),
                    *changed,
                    "{case}: opening failed ({error}) but changed the directory"
                );
                return (Outcome::Refused, error.to_string());
            }
        };
        let recovered = &opening.opened.recovered;
        assert_eq!(recovered.hard_state, self.state.hard_state, "{case}");
        assert!(
            recovered.last.index >= self.durable_through,
            "{case}: entries below the watermark were cut off: the log ends at {}",
            recovered.last
        );
        let truncated = recovered.last != self.state.last();
        let mut outcome = if truncated { Outcome::TailTruncated } else { Outcome::Harmless };
        for (index, entry) in (1..=recovered.last.index.0).zip(&self.state.entries) {
            let (from, through) = (LogIndex(index), LogIndex(index));
            match opening.log.reader().read(ReadRequest { id: 0, from, through, max_bytes: 0 }) {
                Ok(blocks) => assert_eq!(entries_of(&blocks), [Entry::clone(entry)], "{case}"),
                Err(ReadFailure::Damaged { index: reported_index, reason }) => {
                    assert_eq!(reported_index, from, "{case}: {reason}");
                    outcome = Outcome::ReadsReportCorruption;
                }
                Err(failure) => panic!("{case}: {failure:?}"),
            }
        }
        (outcome, String::new())
    }

    fn disk(&self, changed: &Image) -> SimFs {
        let fs = self.fs.kill();
        for (name, bytes) in changed {
            let path = Path::new(DIR).join(name);
            if self.image.get(name) != Some(bytes) {
                if !self.image.contains_key(name) {
                    Fs::create_new(&fs, &path).unwrap();
                }
                fs.set_contents(path, bytes.clone()).unwrap();
            }
        }
        for name in self.image.keys().filter(|name| !changed.contains_key(*name)) {
            Fs::remove_file(&fs, &Path::new(DIR).join(name)).unwrap();
        }
        fs
    }

    /// Opens the directory with one changed file. An error must name that file.
    fn open_modified(
        &self,
        name: &str,
        options: &LogOptions,
        case: &str,
        change: impl FnOnce(&mut Vec<u8>),
    ) -> Outcome {
        let mut changed = self.image.clone();
        change(changed.get_mut(name).unwrap());
        let case = format!("{name}: {case}");
        let (outcome, error) = self.open(&changed, options, &case);
        assert!(outcome != Outcome::Refused || error.contains(name), "{case}: {error}");
        outcome
    }

    fn files(&self) -> impl Iterator<Item = (&String, &Vec<u8>)> {
        self.image.iter().filter(|(name, _)| *name != "lock")
    }
}

/// Inspects a directory. The inspection must not change the directory, and may return only entries that were
/// written. Returns whether the inspection predicts that opening fails.
fn inspect_corrupt(fs: &SimFs, case: &str) -> bool {
    let before = fs.image(DIR).unwrap();
    let Ok(log) = inspect(Path::new(DIR), fs.clone()) else { return true };
    let written = |entry: &Entry| {
        let name = format!("<{}@{}>", entry.id.index, entry.id.term);
        entry.kind != EntryKind::Normal || entry.payload.starts_with(name.as_bytes())
    };
    for blocks in log.entries().flatten() {
        assert!(entries_of(&blocks).iter().all(written), "{case}: {blocks:?}");
    }
    assert_eq!(fs.image(DIR).unwrap(), before, "{case}: an inspection has changed the directory");
    !log.refusals.is_empty()
}

const VERIFY_ALL: LogOptions = LogOptions { verify: Verify::All, ..SMALL };

/// Flips one bit at a time. Covers each of the first 112 bytes of every page, which hold headers and tables,
/// and every 13th byte elsewhere.
#[test]
#[ignore = "slow"]
fn a_flipped_bit_is_reported_or_harmless() {
    for marked in [true, false] {
        let fixture = fixture(marked);
        let mut outcomes = BTreeMap::<Outcome, usize>::new();
        for (name, bytes) in fixture.files() {
            for at in (0..bytes.len()).filter(|at| at % 4096 < 112 || at % 13 == 0) {
                let (bit, options) = (1 << (at % 8), if at % 2 == 0 { SMALL } else { VERIFY_ALL });
                let outcome =
                    fixture.open_modified(name, &options, &format!("bit {bit} of byte {at}"), |bytes| {
                        bytes[at] ^= bit
                    });
                *outcomes.entry(outcome).or_default() += 1;
            }
        }
        let count = |outcome| outcomes.get(&outcome).copied().unwrap_or(0);
        assert!(count(Outcome::Refused) > 500 && count(Outcome::Harmless) > 100, "{outcomes:?}");
        assert!(
            count(Outcome::ReadsReportCorruption) > 0,
            "corruption of old payloads is found at the first read: {outcomes:?}"
        );
        assert_eq!(
            count(Outcome::TailTruncated) > 0,
            !marked,
            "only a log without a mark can lose entries: {outcomes:?}"
        );
    }
}

#[test]
fn a_sector_of_zeros_or_ones_is_reported_or_harmless() {
    for marked in [true, false] {
        let fixture = fixture(marked);
        for (name, bytes) in fixture.files() {
            for start in (0..bytes.len()).step_by(512) {
                // Corrupting two batches at once may destroy the only record that the first batch was durable.
                // So change at most one page.
                let lengths = if start % 4096 == 0 { &[512, 4096][..] } else { &[512] };
                for (&length, value) in lengths.iter().flat_map(|length| [(length, 0), (length, 0xFF)]) {
                    let end = start + length;
                    let case = format!("bytes {start}..{end} are {value:#x}");
                    fixture.open_modified(name, &VERIFY_ALL, &case, |bytes| bytes[start..end].fill(value));
                }
            }
        }
    }
}

#[test]
fn a_truncated_or_extended_file_is_refused() {
    let fixture = fixture(false);
    for (name, bytes) in fixture.files() {
        for length in (0..bytes.len()).step_by(509) {
            let outcome = fixture
                .open_modified(name, &SMALL, &format!("{length} bytes"), |bytes| bytes.truncate(length));
            assert_eq!(outcome, Outcome::Refused);
        }
        let outcome =
            fixture.open_modified(name, &SMALL, "an additional page", |bytes| bytes.extend([0; 4096]));
        assert_eq!(outcome, Outcome::Refused);
    }
}

/// Overwrites one page of the log with another page, like a misdirected write.
#[test]
fn a_misplaced_page_is_reported_or_harmless() {
    for marked in [true, false] {
        let fixture = fixture(marked);
        let pages =
            |name: &str| fixture.image[name].as_chunks::<4096>().0.iter().map(Vec::from).collect::<Vec<_>>();
        let all: Vec<_> = fixture.files().flat_map(|(name, _)| pages(name)).collect();
        for (name, bytes) in fixture.files() {
            for start in (0..bytes.len()).step_by(4096) {
                for (number, page) in all.iter().enumerate() {
                    let case = format!("page {number} at {start}");
                    fixture.open_modified(name, &VERIFY_ALL, &case, |bytes| {
                        bytes[start..start + 4096].copy_from_slice(page)
                    });
                }
            }
        }
    }
}

#[test]
fn a_missing_or_copied_file_is_refused() {
    let fixture = fixture(true);
    let names: Vec<_> = fixture.files().map(|(name, _)| name.clone()).collect();
    for name in &names {
        let mut changed = fixture.image.clone();
        changed.remove(name);
        let (outcome, error) = fixture.open(&changed, &SMALL, &format!("without {name}"));
        assert_eq!(outcome, Outcome::Refused, "without {name}");
        // If the oldest segment is removed, the error reports missing entries, and names the directory instead
        // of the file.
        assert!(error.contains(name) || name.starts_with("0000000000000001"), "without {name}: {error}");
    }
    for (from, to) in names.iter().flat_map(|from| names.iter().map(move |to| (from, to))) {
        if from != to {
            let copy = fixture.image[from].clone();
            let outcome =
                fixture.open_modified(to, &SMALL, &format!("a copy of {from}"), |bytes| *bytes = copy);
            assert_eq!(outcome, Outcome::Refused);
        }
    }
    let mut changed = fixture.image.clone();
    changed.insert("0000000000000004.seg".into(), fixture.image["0000000000000003.seg"].clone());
    assert_eq!(fixture.open(&changed, &SMALL, "a copy after the last segment").0, Outcome::Refused);
}

#[test]
fn files_of_other_programs_are_ignored() {
    let fixture = fixture(true);
    let mut changed = fixture.image.clone();
    for name in ["notes.txt", "1.seg", "00000000000000FF.seg", "meta.bak"] {
        changed.insert(name.into(), b"mine".to_vec());
    }
    let fs = fixture.disk(&changed);
    let opening = open_log(&fs, Path::new(DIR), &SMALL, &snapshot(EntryId::ZERO)).unwrap();
    assert_eq!(opening.opened.recovered.last, fixture.state.last());
    assert_eq!(fs.contents(Path::new(DIR).join("notes.txt")).unwrap(), b"mine");
}

#[test]
fn a_corruption_error_names_segment_offset_index_and_both_checksums() {
    let fixture = fixture(true);
    let mut changed = fixture.image.clone();
    let name = "0000000000000001.seg";
    changed.get_mut(name).unwrap()[4096 + 9] ^= 1;
    let fs = fixture.disk(&changed);
    let opening = open_log(&fs, Path::new(DIR), &SMALL, &snapshot(EntryId::ZERO)).unwrap();
    assert_eq!(opening.opened.recovered.damaged, [LogIndex(1), LogIndex(2), LogIndex(3)]);
    let request = ReadRequest { id: 0, from: LogIndex(1), through: LogIndex(9), max_bytes: usize::MAX };
    let Err(ReadFailure::Damaged { index: LogIndex(1), reason: error }) = opening.log.reader().read(request)
    else {
        panic!("a lost entry was read")
    };
    let text = error.to_string();
    for part in [name, "offset 4096", "entry 1", "checksum is 0x", "expected 0x"] {
        assert!(text.contains(part), "{text}");
    }
}

/// Writes the entries 1 and 2 in term 1, and then one batch that starts at `first` and has the given `terms`.
/// Corrupts the header of this batch, and opens the log with a snapshot through `snapshot_last`. Returns the last entry.
fn after_a_lost_batch(first: u64, terms: &[u64], snapshot_last: EntryId) -> Result<EntryId, OpenError> {
    let (fs, dir) = (SimFs::new(1), Path::new(DIR));
    let options = LogOptions { segment_bytes: 16 * 4096, ..SMALL };
    fs.create_dir_all(Path::new("/data")).unwrap();
    create(dir, fs.clone(), &options, node_id()).unwrap();
    let mut opening = open_log(&fs, dir, &options, &SnapshotMeta::NONE).unwrap();
    for (id, first, terms, payload) in [(1, 1, &[1, 1][..], b"kept"), (2, first, terms, b"lost")] {
        let append = (first..).zip(terms).map(|(index, term)| {
            let mut builder = BlockBuilder::new();
            builder.push(EntryKind::Normal, &[payload]);
            builder.finish(LogIndex(index), Term(*term)).unwrap()
        });
        let hard_state = Some(HardState { current_term: Term(3), ..HardState::default() });
        let (id, truncate_from, append) = (WriteId(id), Some(LogIndex(first)), append.collect());
        opening.log.submit(Write { id, hard_state, truncate_from, append, ..Write::default() });
        opening.run();
    }
    opening.log.mark();
    drop(opening);
    let segment = dir.join("0000000000000001.seg");
    let mut bytes = fs.contents(&segment).unwrap();
    let batch = bytes.windows(4).position(|part| part == b"lost").unwrap() / 4096 * 4096;
    bytes[batch + 8] ^= 1;
    fs.set_contents(&segment, bytes).unwrap();
    Ok(open_log(&fs, dir, &options, &SnapshotMeta { last: snapshot_last, ..SnapshotMeta::NONE })?
        .opened
        .recovered
        .last)
}

/// Opens two logs whose last batch of entries is unreadable. In both, term 3 starts at index 3. In the second
/// log, the unreadable batch has also replaced entry 2. If the log returned the old entry 2, its node would
/// apply a different command from the other nodes.
#[test]
fn a_lost_batch_does_not_bring_back_an_entry_that_it_has_replaced() {
    assert_eq!(after_a_lost_batch(3, &[3], EntryId::ZERO).unwrap(), EntryId::new(Term(3), LogIndex(3)));
    let replaced = after_a_lost_batch(2, &[2, 3], EntryId::ZERO);
    assert_matches!(replaced, Err(OpenError::Damaged(_)));
}

#[test]
fn a_lost_batch_with_several_terms_is_harmless_if_a_snapshot_covers_all_of_it() {
    let last = EntryId::new(Term(3), LogIndex(4));
    assert_eq!(after_a_lost_batch(3, &[2, 3], last).unwrap(), last);
    let partly_covered = after_a_lost_batch(3, &[2, 3], EntryId::new(Term(2), LogIndex(3)));
    assert_matches!(partly_covered, Err(OpenError::Damaged(_)));
}

/// Each of the entries 1 to 4 takes two pages. No mark follows them, so zeros in entry 4 would look like an
/// incomplete write.
#[test]
fn an_unreadable_page_is_never_treated_as_an_incomplete_write() {
    let (dir, options) = (Path::new(DIR), LogOptions { segment_bytes: 16 * 4096, ..SMALL });
    // The hook affects all files, so the test skips the offsets that the metadata file has too.
    for page in 4..=8 {
        let fs = SimFs::new(1);
        fs.create_dir_all(Path::new("/data")).unwrap();
        create(dir, fs.clone(), &options, node_id()).unwrap();
        let mut opening = open_log(&fs, dir, &options, &SnapshotMeta::NONE).unwrap();
        for id in 1..=4 {
            let append = vec![block(EntryId::new(Term(0), LogIndex(id - 1)), Term(0), 1, 6000)].into();
            opening.log.submit(Write { id: WriteId(id), append, ..Write::default() });
            opening.run();
        }
        drop(opening);
        let before = fs.image(DIR).unwrap();
        let failing = HookFs::new(fs.clone(), move |call| match call {
            Call::Read { start, end } if start < (page + 1) * 4096 && page * 4096 < end => {
                Err(io::Error::from_raw_os_error(5))
            }
            _ => Ok(()),
        });
        let recovered =
            open_log(&failing, dir, &options, &SnapshotMeta::NONE).map(|log| log.opened.recovered);
        match (page.div_ceil(2), recovered) {
            (4, Err(OpenError::Io(_))) => assert_eq!(fs.image(DIR).unwrap(), before),
            (entry @ ..4, Ok(recovered)) => {
                assert_eq!((recovered.damaged, recovered.last.index.0), (vec![LogIndex(entry)], 4))
            }
            (_, recovered) => panic!("page {page}: {recovered:?}"),
        }
    }
}

/// Writes each of `entries` (index and term) in its own batch. A segment holds two batches.
fn log_with_entries(entries: impl IntoIterator<Item = (u64, u64)>) -> (SimFs, TestLog<SimFs>) {
    let (fs, dir) = (SimFs::new(1), Path::new(DIR));
    fs.create_dir_all(Path::new("/data")).unwrap();
    let mut opening = open_or_create(&fs, dir, &SMALL, &SnapshotMeta::NONE).unwrap();
    for (id, (index, term)) in (1..).zip(entries) {
        let (term, truncate_from) = (Term(term), Some(LogIndex(index)));
        let hard_state = Some(HardState { current_term: term, ..HardState::default() });
        let append = vec![block(EntryId::new(term, LogIndex(index - 1)), term, 1, 50)].into();
        opening.log.submit(Write { id: WriteId(id), hard_state, truncate_from, append, ..Write::default() });
        opening.run();
    }
    (fs, opening)
}

/// Removes the first segment, and corrupts the header of the next batch.
fn lose_the_oldest_batch(fs: &SimFs) {
    fs.remove_file(&Path::new(DIR).join("0000000000000001.seg")).unwrap();
    fs.flip_bit(Path::new(DIR).join("0000000000000002.seg"), (4096 + 8) * 8).unwrap();
}

/// Opens the corrupt log with a snapshot through `snapshot_last`. An inspection must report the corruption.
fn after_losing_the_oldest_batch(
    entries: impl IntoIterator<Item = (u64, u64)>,
    snapshot_last: EntryId,
) -> Result<TestLog<SimFs>, OpenError> {
    let (fs, dir) = (log_with_entries(entries).0, Path::new(DIR));
    lose_the_oldest_batch(&fs);
    let log = inspect(dir, fs.clone()).unwrap();
    assert!(!log.refusals.is_empty() || !log.damage.is_empty());
    open_log(&fs, dir, &SMALL, &SnapshotMeta { last: snapshot_last, ..SnapshotMeta::NONE })
}

/// Lost entries must not count as compacted: the node would treat them as committed, and its leader would then commit
/// them without a quorum.
#[test]
fn the_entries_of_a_lost_oldest_batch_do_not_count_as_compacted() {
    let entry = |term, index| EntryId::new(Term(term), LogIndex(index));
    for (terms, snapshot_last, corrupt) in [
        ([1, 1, 1, 1], entry(1, 2), &[3][..]),
        ([1, 1, 2, 3], entry(1, 2), &[3]),
        ([1, 1, 1, 1], entry(1, 3), &[]),
        // The newest snapshot is lost too.
        ([1, 1, 1, 1], entry(1, 1), &[2, 3]),
    ] {
        let recovered =
            after_losing_the_oldest_batch((1..).zip(terms), snapshot_last).unwrap().opened.recovered;
        assert_eq!((recovered.base, recovered.last), (snapshot_last, entry(terms[3], 4)));
        assert_eq!(recovered.damaged.iter().map(|index| index.0).collect::<Vec<_>>(), corrupt);
    }
    let unknown_terms = after_losing_the_oldest_batch((1..).zip([1, 2, 3, 3]), entry(1, 1)).err();
    assert_matches!(unknown_terms, Some(OpenError::Damaged(_)));
}

#[test]
fn a_lost_oldest_batch_is_harmless_if_its_entries_were_replaced() {
    let snapshot_last = EntryId::new(Term(2), LogIndex(2));
    let entries = [(1, 1), (2, 1), (3, 1), (4, 1), (2, 2), (3, 2)];
    let recovered = after_losing_the_oldest_batch(entries, snapshot_last).unwrap().opened.recovered;
    assert_eq!((recovered.last, recovered.damaged), (EntryId::new(Term(2), LogIndex(3)), Vec::new()));
}

/// The log was reset to a snapshot that is now missing. A leader can replace that snapshot, because the base of a reset
/// is committed.
#[test]
fn a_lost_oldest_batch_is_harmless_before_a_reset() {
    let ((fs, mut opening), dir) = (log_with_entries((1..).zip([1, 2, 3, 3])), Path::new(DIR));
    let reset = EntryId::new(Term(3), LogIndex(9));
    opening.log.submit(Write { id: WriteId(5), reset: Some(reset), ..Write::default() });
    opening.run();
    drop(opening);
    lose_the_oldest_batch(&fs);
    let error = open_log(&fs, dir, &SMALL, &SnapshotMeta::NONE).err();
    assert_matches!(error, Some(OpenError::EntriesLost { base, .. }) if base == reset);
}

/// The newest batch replaces entry 2, so the first segment can be removed. If recovery took that batch for an
/// incomplete write, the log would start after the old entry 2, which is not committed.
#[test]
fn corruption_does_not_undo_the_truncation_that_allowed_a_compaction() {
    let (fs, mut opening) = log_with_entries([(1, 1), (2, 1), (3, 1), (2, 2)]);
    opening.log.compact(LogIndex(1));
    opening.run();
    while opening.log.prepare() {}
    drop(opening);
    let path = Path::new(DIR).join("0000000000000002.seg");
    let payload = fs.contents(&path).unwrap().windows(5).position(|bytes| bytes == b"<2@2>").unwrap();
    fs.flip_bit(path, payload * 8).unwrap();
    let snapshot = SnapshotMeta { last: EntryId::new(Term(1), LogIndex(1)), ..SnapshotMeta::NONE };
    let recovered = open_log(&fs, Path::new(DIR), &SMALL, &snapshot).unwrap().opened.recovered;
    assert_eq!(
        (recovered.base, recovered.last.term, recovered.damaged),
        (snapshot.last, Term(2), vec![LogIndex(2)])
    );
}

/// A client knows the node id and the format. So it can run its own log, and put that log's pages into a value.
#[test]
fn a_payload_cannot_imitate_a_batch_header() {
    let options = LogOptions { segment_bytes: 16 * 4096, ..SMALL };
    let write = |payloads: &[&[u8]]| {
        let dir = tempfile::tempdir().unwrap();
        let mut opening = open_or_create(&StdFs, dir.path(), &options, &SnapshotMeta::NONE).unwrap();
        for (id, payload) in (1..).zip(payloads) {
            let mut builder = BlockBuilder::new();
            builder.push(EntryKind::Normal, &[payload]);
            let append = vec![builder.finish(LogIndex(id), Term(0)).unwrap()].into();
            opening.log.submit(Write { id: WriteId(id), append, ..Write::default() });
            opening.run();
        }
        (std::fs::read(dir.path().join("0000000000000001.seg")).unwrap(), dir)
    };
    let (imitated, _) = write(&[&b"payload"[..]; 8]);
    let range = imitated.windows(7).position(|part| part == b"payload").unwrap()..9 * 4096;
    let (attacked, dir) = write(&[&imitated[range.clone()]]);
    assert!(attacked[range.clone()] == imitated[range], "each imitated header is at its own offset");
    let recovered = open_log(&StdFs, dir.path(), &options, &SnapshotMeta::NONE).unwrap().opened.recovered;
    assert_eq!((recovered.last.index, recovered.damaged), (LogIndex(1), Vec::new()));
}
