//! Golden files: the store must read the files of every format version, and must reproduce version 1's file
//! byte for byte. The bytes of version 2 may change with zstd.
//!
//! A golden file never changes. A new format version adds a file.

use raft_core::fs::Fs;
use raft_core::storage::SnapshotStore;

use crate::support::*;

const VERSION_1: &[u8] = include_bytes!("golden/version_1.snap");
const VERSION_2: &[u8] = include_bytes!("golden/version_2.snap");

/// A fixed state, so that changes of the test helpers do not affect the expected bytes.
fn state() -> Vec<u8> {
    (0..400u32).map(|at| (at % 251) as u8).collect()
}

#[test]
fn version_1_is_written_with_the_same_bytes() {
    let fs = disk();
    let mut store = Store::open(&fs);
    store.files.create(meta_at(10), Box::new(State(state())));
    store.run();
    let written = fs.contents(format!("{DIR}/{}", file_name(10))).unwrap();
    assert!(written == VERSION_1, "written: {}", written.escape_ascii());
}

#[test]
fn every_version_is_read() {
    for (file, state) in [(VERSION_1, state()), (VERSION_2, state().repeat(5000))] {
        let fs = disk();
        fs.create_dir_all(DIR.as_ref()).unwrap();
        let path = format!("{DIR}/{}", file_name(10));
        fs.create_new(path.as_ref()).unwrap();
        fs.set_contents(path, file.to_vec()).unwrap();
        let store = Store::open(&fs);
        let info = store.files.latest().unwrap();
        assert_eq!((info.meta, info.length), (meta_at(10), file.len() as u64));
        assert_eq!(info.digest, *blake3::hash(file).as_bytes());
        assert_eq!(store.files.uncompressed_bytes(), state.len() as u64);
        assert!(store.read().unwrap() == state);
    }
}

#[test]
fn version_1_has_the_documented_layout() {
    let read_le = |at: usize, bytes: usize| {
        let mut number = [0; 8];
        number[..bytes].copy_from_slice(&VERSION_1[at..at + bytes]);
        u64::from_le_bytes(number)
    };
    let checksum = |pieces: &[&[u8]]| u64::from(crc32fast::hash(&pieces.concat()));
    let page_bytes = SMALL.page_bytes as usize;
    let (pages, trailer) = VERSION_1.split_at(VERSION_1.len() - 60);
    let mut content = Vec::new();
    for (number, page) in (0u64..).zip(pages.chunks(page_bytes)) {
        let (piece, stored) = page.split_at(page.len() - 4);
        let salt = [10, 1, number].map(u64::to_le_bytes).concat();
        assert_eq!(crc32fast::hash(&[&salt, piece].concat()).to_le_bytes(), stored);
        content.extend_from_slice(piece);
    }
    assert_eq!(&VERSION_1[..8], b"RAFTSNAP");
    assert_eq!([read_le(8, 4), read_le(12, 4), read_le(16, 4), read_le(40, 4)], [1, 0, page_bytes as u64, 1]);
    assert_eq!(read_le(44, 4), checksum(&[&VERSION_1[..44]]));
    assert_eq!([read_le(24, 8), read_le(32, 8), read_le(48, 8)], [10, 1, 1]);
    let mut configuration = Vec::new();
    meta_at(10).configuration.unwrap().encode(&mut configuration);
    let header_bytes = 56 + configuration.len();
    assert_eq!(read_le(20, 4), header_bytes as u64);
    assert_eq!(content[56..header_bytes], configuration);
    assert_eq!(content[header_bytes..], state());

    let at = VERSION_1.len() - 60;
    assert_eq!(
        [read_le(at, 8), read_le(at + 8, 8)],
        [state().len() as u64, pages.chunks(page_bytes).len() as u64]
    );
    assert_eq!(trailer[16..48], *blake3::hash(pages).as_bytes());
    assert_eq!(read_le(at + 48, 4), checksum(&[&trailer[..48]]));
    assert_eq!(&trailer[52..], b"SNAPEND\n");
}
