//! Compressed snapshots: when they are written, that they are canonical, and what a forged file can do.

use std::io::{self, Read, Write};

use raft_core::fs::Fs;
use raft_core::snapshot::{SnapshotInfo, SnapshotView};
use raft_core::storage::{SnapshotEvent, SnapshotStore};
use raft_core::testing::SimFs;
use raft_core::testing::dice::draw;
use raft_snapshot::Options;
use raft_snapshot::internal::{arriving_body, newest_uncompressed_bytes};

use crate::support::*;

/// About 2.5 MB, which is several zstd blocks and several reads.
fn text() -> Vec<u8> {
    (0..60_000)
        .flat_map(|at| {
            format!("/registry/pods/{at:08}: node-{:03} Running\n", draw(3, at, 0) % 500).into_bytes()
        })
        .collect()
}

fn noise() -> Vec<u8> {
    (0..300_000).flat_map(|at| draw(4, at, 0).to_le_bytes()).collect()
}

fn open(fs: &SimFs) -> Store<SimFs> {
    Store::try_open(DIR, fs.clone(), Options::default()).unwrap().compressing()
}

fn create(store: &mut Store<SimFs>, view: impl SnapshotView + 'static) -> SnapshotInfo {
    store.files.create(meta_at(20), Box::new(view));
    match only(store.run()) {
        SnapshotEvent::Created(info) => info,
        other => panic!("{other:?}"),
    }
}

fn contents(fs: &SimFs) -> Vec<u8> {
    fs.contents(format!("{DIR}/{}", file_name(20))).unwrap()
}

#[test]
fn a_snapshot_is_compressed_only_from_the_chosen_cluster_version() {
    // The snapshot has cluster version 1.
    for (first, format) in [(None, 1), (Some(2), 1), (Some(1), 2)] {
        let fs = disk();
        let mut store = Store::open(&fs);
        if let Some(first) = first {
            store.files.compress_from(first);
        }
        store.create(20);
        assert_eq!(contents(&fs)[8], format, "{first:?}");
    }
}

#[test]
fn text_shrinks_and_noise_does_not_grow() {
    for (state, max_percent) in [(text(), 25.0), (noise(), 100.1)] {
        let fs = disk();
        let info = create(&mut open(&fs), State(state.clone()));
        assert!(info.length as f64 <= state.len() as f64 * max_percent / 100.0, "{}", info.length);
        assert_eq!(newest_uncompressed_bytes(DIR.as_ref(), &fs), Some(state.len() as u64));
        let reopened = Store::open(&fs.kill());
        assert_eq!(reopened.files.uncompressed_bytes(), state.len() as u64);
        assert!(reopened.read().unwrap() == state);
    }
}

#[test]
fn states_that_end_at_the_edge_of_a_buffer_are_read_back() {
    for length in [0, 1, 128 << 10, (1 << 20) - 1, 1 << 20, (1 << 20) + 1, 2 << 20] {
        let mut store = open(&disk());
        create(&mut store, State(text()[..length].to_vec()));
        assert!(store.read().unwrap() == text()[..length], "{length}");
    }
}

/// Writes pieces of one length, and flushes after each.
struct Flushing(Vec<u8>, usize);

impl SnapshotView for Flushing {
    fn write_to(&self, out: &mut dyn Write) -> io::Result<()> {
        self.0.chunks(self.1).try_for_each(|piece| out.write_all(piece).and_then(|()| out.flush()))
    }
}

#[test]
fn the_file_does_not_depend_on_how_the_view_writes() {
    let state = [text(), noise(), text()].concat();
    let expected = create(&mut open(&disk()), State(state.clone()));
    for piece in [61, 65_536, 200_001, usize::MAX] {
        assert_eq!(create(&mut open(&disk()), Flushing(state.clone(), piece)), expected, "{piece}");
    }
}

#[test]
fn a_compressed_file_is_transferred_and_can_be_loaded_while_it_arrives() {
    let fs = disk();
    let mut sender = open(&fs);
    create(&mut sender, State(text()));
    let (info, mut source) = sender.files.source().unwrap();
    let mut receiver = Store::open(&disk());
    transfer(&info, &mut *source, &mut *receiver.sink(&info)).unwrap();
    assert!(matches!(receiver.publish(&info), SnapshotEvent::Published(_)));
    assert_eq!(receiver.files.uncompressed_bytes(), text().len() as u64);
    assert!(receiver.read().unwrap() == text());

    let mut body = Vec::new();
    arriving_body(&contents(&fs)[..], info.length, Options::default())
        .unwrap()
        .read_to_end(&mut body)
        .unwrap();
    assert!(body == text());
}

/// Builds a one-page file of format 2 from the documented layout, with valid checksums and a valid digest.
fn forge(body: &[u8], claimed_bytes: u64) -> Vec<u8> {
    let fs = disk();
    create(&mut open(&fs), State(Vec::new()));
    let empty = contents(&fs);
    let header_bytes = u32::from_le_bytes(empty[20..24].try_into().unwrap()) as usize;
    let mut file = [&empty[..header_bytes], body].concat();
    let salt = [20, 2, 0].map(u64::to_le_bytes).concat();
    file.extend(crc32fast::hash(&[&salt[..], &file].concat()).to_le_bytes());
    let mut trailer = [claimed_bytes, 1].map(u64::to_le_bytes).concat();
    trailer.extend(blake3::hash(&file).as_bytes());
    trailer.extend(crc32fast::hash(&trailer).to_le_bytes());
    [&file[..], &trailer, b"SNAPEND\n"].concat()
}

/// A zstd frame of `blocks` times 128 KiB of zeros, whose window has `2^window_log` bytes. `[RFC 8878 §3.1.1]`
fn frame_of_zeros(window_log: u8, blocks: usize) -> Vec<u8> {
    let mut frame = vec![0x28, 0xb5, 0x2f, 0xfd, 0, (window_log - 10) << 3];
    for number in 1..=blocks {
        frame.extend([2 | u8::from(number == blocks), 0, 0x10, 0]);
    }
    frame
}

#[test]
fn a_forged_size_or_frame_is_corruption() {
    const BLOCK: u64 = 128 << 10;
    let frame = frame_of_zeros(19, 2);
    for (body, claimed_bytes, expected) in [
        (frame.clone(), 2 * BLOCK, None),
        (frame.clone(), 1 << 60, Some("uncompressed body length is 1152921504606846976 (expected 262144)")),
        (frame.clone(), 2 * BLOCK - 1, Some("uncompressed body length is 262143")),
        // 2 GB, of which only the first megabyte is decoded.
        (frame_of_zeros(19, 16_000), 10, Some("uncompressed body length is 10 (expected 1048576)")),
        (frame_of_zeros(20, 2), 2 * BLOCK, Some("too much memory")),
        (frame_of_zeros(31, 2), 2 * BLOCK, Some("too much memory")),
        (frame[..frame.len() - 4].to_vec(), BLOCK, Some("truncated")),
        (Vec::new(), 0, Some("truncated")),
        ([&frame[..], &[0]].concat(), 2 * BLOCK, Some("other bytes follow")),
        (b"not a frame".to_vec(), 11, Some("cannot decompress")),
    ] {
        let fs = disk();
        Store::open(&fs).create(10);
        let path = format!("{DIR}/{}", file_name(20));
        fs.create_new(path.as_ref()).unwrap();
        fs.set_contents(&path, forge(&body, claimed_bytes)).unwrap();
        let store = Store::open(&fs);
        let Some(expected) = expected else {
            assert!(store.read().unwrap() == vec![0; claimed_bytes as usize]);
            continue;
        };
        let damage = store.report.damaged.first().expect(expected).to_string();
        assert!(damage.contains(expected) && damage.contains(&path), "{damage}");
        assert_eq!(store.read().unwrap(), state_at(10));
    }
}
