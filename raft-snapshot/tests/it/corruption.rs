//! Corrupts each part of a snapshot file. The store must report the corruption, either when it opens or when the
//! snapshot is read. The store must never return wrong data.

use std::io::{ErrorKind, Read};

use raft_core::storage::SnapshotStore;
use raft_core::testing::SimFs;

use crate::support::*;

/// A disk with snapshots at the log indexes 10 and 20, and the path of snapshot 20.
fn two_snapshots() -> (SimFs, String) {
    two_snapshots_by(Store::open)
}

fn two_compressed_snapshots() -> (SimFs, String) {
    two_snapshots_by(|fs| Store::open(fs).compressing())
}

fn two_snapshots_by(open: fn(&SimFs) -> Store<SimFs>) -> (SimFs, String) {
    let fs = disk();
    let mut store = open(&fs);
    store.create(10);
    store.create(20);
    (fs, format!("{DIR}/{}", file_name(20)))
}

/// Replaces snapshot 20 with `corrupt`. Opening must report the corruption and fall back to snapshot 10. A reader
/// created before the corruption must return only correct bytes, and then an error.
fn assert_detected(fs: &SimFs, path: &str, corrupt: Vec<u8>, what: &str) {
    let intact = fs.contents(path).unwrap();
    assert_ne!(intact, corrupt, "{what}");
    let mut store = Store::open(&fs.kill());
    let (_, mut other_disk_reader) = store.files.reader().unwrap();
    drop(store);

    let fs = fs.kill();
    store = Store::open(&fs);
    let (_, mut early_reader) = store.files.reader().unwrap();
    fs.set_contents(path, corrupt).unwrap();
    let mut body = Vec::new();
    let error = early_reader.read_to_end(&mut body).expect_err(what);
    assert_eq!(error.kind(), ErrorKind::InvalidData, "{what}: {error}");
    assert!(error.to_string().contains(&file_name(20)), "{what}: {error}");
    assert!(state_at(20).starts_with(&body), "{what}: the reader returned wrong data");
    assert!(early_reader.read(&mut [0; 64]).is_err(), "{what}: the next read must fail too");
    drop((store, early_reader));

    let store = Store::open(&fs.kill());
    let reported = store.report.damaged.first().expect(what);
    assert!(reported.to_string().contains(&file_name(20)), "{what}: {reported}");
    assert!(reported.set_aside.is_some(), "{what}");
    assert_eq!((store.latest_index(), store.read().unwrap()), (10, state_at(10)), "{what}");

    let mut untouched = Vec::new();
    other_disk_reader.read_to_end(&mut untouched).unwrap();
    assert_eq!(untouched, state_at(20), "damage to one copy of the disk must not change another copy");
}

#[test]
fn every_flipped_bit_is_detected() {
    for (fs, path) in [two_snapshots(), two_compressed_snapshots()] {
        let intact = fs.contents(&path).unwrap();
        assert!(intact.len() / SMALL.page_bytes as usize >= 4, "several pages");
        for bit in 0..intact.len() * 8 {
            let mut corrupt = intact.clone();
            corrupt[bit / 8] ^= 1 << (bit % 8);
            assert_detected(&fs, &path, corrupt, &format!("bit {bit}"));
        }
    }
}

#[test]
fn a_load_never_sees_a_corrupt_page() {
    for (fs, path) in [two_snapshots(), two_compressed_snapshots()] {
        let intact = fs.contents(&path).unwrap();
        let read = |contents: Vec<u8>| {
            fs.set_contents(&path, contents).unwrap();
            let mut body = Vec::new();
            raft_snapshot::internal::load_newest(DIR.as_ref(), &fs, SMALL, |reader| {
                reader.read_to_end(&mut body).ok()
            });
            body
        };
        assert_eq!(read(intact.clone()), state_at(20));
        for offset in 0..intact.len() {
            let mut corrupt = intact.clone();
            corrupt[offset] ^= 1;
            assert!(state_at(20).starts_with(&read(corrupt)), "offset {offset}");
        }
    }
}

#[test]
fn a_load_verifies_the_whole_file_so_that_opening_need_not() {
    let (fs, path) = two_snapshots();
    let intact = fs.contents(&path).unwrap();
    // The load reads nothing itself, and the verification must still reach the end.
    let load = || raft_snapshot::internal::load_newest(DIR.as_ref(), &fs, SMALL, |_| Some(()));
    let look = |verification| {
        raft_snapshot::SnapshotFiles::look_verified(DIR.as_ref(), fs.clone(), SMALL, verification)
    };
    let expected = look(None).unwrap().latest().cloned();
    let ((), verification) = load().unwrap();
    for offset in 0..intact.len() {
        let mut corrupt = intact.clone();
        corrupt[offset] ^= 1;
        fs.set_contents(&path, corrupt).unwrap();
        assert!(load().is_none(), "offset {offset}");
    }
    assert_eq!(look(Some(verification)).unwrap().latest().cloned(), expected, "the file is not read again");
}

#[test]
fn a_truncated_or_extended_file_is_detected() {
    let (fs, path) = two_snapshots();
    let intact = fs.contents(&path).unwrap();
    for length in 0..intact.len() {
        assert_detected(&fs, &path, intact[..length].to_vec(), &format!("truncated to {length} bytes"));
    }
    for more in 1..=2 * SMALL.page_bytes as usize {
        assert_detected(
            &fs,
            &path,
            [&intact[..], &vec![0; more]].concat(),
            &format!("{more} additional zeros"),
        );
        assert_detected(
            &fs,
            &path,
            [&intact[..], &intact[..more]].concat(),
            &format!("{more} additional bytes"),
        );
    }
    assert_detected(&fs, &path, [&intact[..], &intact[..]].concat(), "twice the file");
}

#[test]
fn zeroed_missing_repeated_and_swapped_ranges_are_detected() {
    let (fs, path) = two_snapshots();
    let intact = fs.contents(&path).unwrap();
    let older = fs.contents(format!("{DIR}/{}", file_name(10))).unwrap();
    let page = SMALL.page_bytes as usize;
    for piece in [16, 64, page] {
        for start in (0..intact.len() - piece).step_by(piece) {
            let (before, rest) = intact.split_at(start);
            let (this, after) = rest.split_at(piece);
            let corrupt = |middle: &[u8]| [before, middle, after].concat();
            let at = format!("{piece} bytes at {start}");
            assert_detected(&fs, &path, corrupt(&vec![0; piece]), &format!("{at} zeroed"));
            assert_detected(&fs, &path, corrupt(&vec![0xff; piece]), &format!("{at} set"));
            assert_detected(&fs, &path, corrupt(&[]), &format!("{at} lost"));
            assert_detected(&fs, &path, corrupt(&[this, this].concat()), &format!("{at} repeated"));
            if let Some(other) = older.get(start..start + piece)
                && other != this
            {
                assert_detected(&fs, &path, corrupt(other), &format!("{at} of an older file"));
            }
            if after.len() >= piece && &after[..piece] != this {
                let exchanged = [before, &after[..piece], this, &after[piece..]].concat();
                assert_detected(&fs, &path, exchanged, &format!("{at} swapped with the next"));
            }
        }
    }
}

#[test]
fn an_error_of_the_reader_names_file_offset_and_both_checksums() {
    for (fs, path) in [two_snapshots(), two_compressed_snapshots()] {
        let store = Store::open(&fs);
        fs.flip_bit(&path, 300 * 8).unwrap();
        let error = store.read().unwrap_err().to_string();
        let start = format!("{path}: offset 256: checksum of page 2 is 0x");
        assert!(
            error.starts_with(&start) && error.contains("(expected 0x") && error.ends_with("check the disk"),
            "{error}"
        );
    }
}

#[test]
fn truncation_during_a_read_is_detected() {
    // The file must be longer than one read.
    let state = state_at(20).repeat(4000);
    let fs = disk();
    let mut store = Store::open(&fs);
    store.files.create(meta_at(20), Box::new(State(state.clone())));
    store.run();
    let path = format!("{DIR}/{}", file_name(20));
    let intact = fs.contents(&path).unwrap();
    for length in (0..intact.len()).step_by(99_999).chain(intact.len() - 200..intact.len()) {
        fs.set_contents(&path, intact.clone()).unwrap();
        let (_, mut reader) = store.files.reader().unwrap();
        let mut body = vec![0; 1];
        reader.read_exact(&mut body).unwrap();
        fs.set_contents(&path, intact[..length].to_vec()).unwrap();
        match reader.read_to_end(&mut body) {
            // The reader has already read the trailer, so a truncation inside the trailer removes nothing
            // that the reader still needs.
            Ok(_) => assert!(length >= intact.len() - 60 && body == state, "{length}"),
            Err(error) => {
                assert_eq!(error.kind(), ErrorKind::InvalidData, "{length}: {error}");
                assert!(state.starts_with(&body), "{length}");
            }
        }
    }
}

#[test]
fn an_intact_file_under_the_name_of_another_snapshot_is_refused() {
    let (fs, path) = two_snapshots();
    let store = Store::open(&fs);
    fs.set_contents(&path, fs.contents(format!("{DIR}/{}", file_name(10))).unwrap()).unwrap();
    assert!(store.read().unwrap_err().to_string().contains("BLAKE3"));
    drop(store);
    let store = Store::open(&fs);
    let corrupt = store.report.damaged[0].to_string();
    assert!(
        corrupt
            .contains("found a snapshot of entry 10@1 with 3 members as of log index 1 (expected entry 20@2"),
        "{corrupt}"
    );
}

/// Replaces the bytes from `at` on, and updates all checksums except the digest.
fn forge(intact: &[u8], at: usize, bytes: &[u8]) -> Vec<u8> {
    let mut forged = intact.to_vec();
    forged[at..at + bytes.len()].copy_from_slice(bytes);
    let trailer = intact.len() - 60;
    let checksum = crc32fast::hash(&forged[trailer..trailer + 48]);
    forged[trailer + 48..trailer + 52].copy_from_slice(&checksum.to_le_bytes());
    let page_bytes = SMALL.page_bytes as usize;
    for (number, page) in (0u64..).zip(forged[..trailer].chunks_mut(page_bytes)) {
        let (content, stored) = page.split_at_mut(page.len() - 4);
        let salt = [20, 2, number].map(u64::to_le_bytes).concat();
        stored.copy_from_slice(&crc32fast::hash(&[&salt, &*content].concat()).to_le_bytes());
    }
    forged
}

#[test]
fn changed_bytes_with_matching_checksums_are_detected() {
    let (fs, path) = two_snapshots();
    let intact = fs.contents(&path).unwrap();
    let trailer = intact.len() - 60;
    assert_eq!(forge(&intact, 0, &[]), intact);
    let last_page = trailer / SMALL.page_bytes as usize * SMALL.page_bytes as usize;
    for (at, bytes, expected) in [
        (last_page, &[1, 2, 3][..], "BLAKE3"),
        (48, &[9], "BLAKE3"),
        (trailer, &[1, 0], "body length is 1"),
        (trailer + 8, &[7], "page count is 7"),
        (trailer + 16, &[0; 32], "BLAKE3"),
    ] {
        let fs = fs.kill();
        fs.set_contents(&path, forge(&intact, at, bytes)).unwrap();
        let store = Store::open(&fs);
        let corrupt = store.report.damaged.first().expect(expected).to_string();
        assert!(corrupt.contains(expected), "{corrupt}");
        assert_eq!(store.latest_index(), 10);
    }
}
