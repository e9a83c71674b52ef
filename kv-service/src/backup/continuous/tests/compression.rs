//! Compressed objects: their size, chains with both formats, and bad frames behind correct checksums.

use std::assert_matches;
use std::io::Read;

use raft_core::configuration::{Configuration, Member, MemberRole};
use raft_core::types::NodeId;
use sha2::{Digest, Sha256};
use xxhash_rust::xxh3::xxh3_128;

use super::*;
use crate::backup::format::{self, ReadError};

const TEXT: &[u8] = &[b'x'; 10_000];

fn raise_version(node: &mut Node) {
    let member = Member {
        id: NodeId::new(1).unwrap(),
        role: MemberRole::Voter,
        newest_version: 6,
        name: "n1".to_owned(),
        peer_address: String::new(),
        client_address: String::new(),
    };
    let mut payload = Vec::new();
    Configuration::new(6, vec![member]).unwrap().encode(&mut payload);
    let mut builder = BlockBuilder::new();
    builder.push(EntryKind::Configuration, &[&payload]);
    node.apply_block(&builder.finish(node.store.stats().applied_index.next(), Term(1)).unwrap());
}

fn stored_bytes(fixture: &Fixture) -> u64 {
    fixture.catalog().objects().map(|object| object.bytes).sum()
}

#[test]
fn text_shrinks_and_random_values_barely_grow() {
    let size = |cluster_version, value: &dyn Fn() -> Vec<u8>| {
        let fixture = Fixture::new();
        let mut node = Node::leader(&fixture, cluster_version);
        for _ in 0..20 {
            node.put(1, &value());
        }
        node.ship(&fixture);
        node.full_backup(&fixture);
        stored_bytes(&fixture)
    };
    let text = || TEXT.to_vec();
    let random = || rand::random_iter().take(10_000).collect();
    assert!(size(6, &text) * 5 < size(5, &text));
    assert!(size(6, &random) * 100 < size(5, &random) * 102);
}

#[test]
fn a_chain_with_both_formats_restores_verifies_and_expires() {
    let fixture = Fixture::new();
    let mut node = Node::leader(&fixture, 5);
    let mut states = Vec::new();
    for round in 0..6 {
        if round == 2 {
            raise_version(&mut node);
        }
        node.put(1, TEXT);
        node.ship(&fixture);
        states.push((node.store.stats().revision, node.store.hash_at(0)));
        if round == 4 {
            let file = fixture.path(&node.full_backup(&fixture));
            assert!(fs::read(&file).unwrap().starts_with(b"\x01\x04zstd"));
            assert_eq!(Backup::read(&file).unwrap().store.checkpoint(), node.store.checkpoint());
        }
    }
    let format_of = |object: &Object| fs::read(fixture.path(object)).unwrap()[7];
    assert_eq!(fixture.entries().iter().map(format_of).collect::<Vec<_>>(), [2, 2, 2, 3, 3, 3, 3]);
    assert_eq!(fixture.ranges(), (vec![(2, 8)], Vec::new()));
    for (revision, hash) in states {
        assert_eq!(fixture.restore_revision(revision).unwrap().store.hash_at(0), hash);
    }
    fixture.apply_retention(7);
    assert_eq!(fixture.ranges(), (vec![(7, 8)], Vec::new()));
}

#[test]
fn entries_of_version_7_have_a_format_that_older_releases_refuse() {
    for (cluster_version, format) in [(6, 3), (7, 4)] {
        let fixture = Fixture::new();
        let mut node = Node::leader(&fixture, cluster_version);
        node.put(1, TEXT);
        node.ship(&fixture);
        let object = fs::read(fixture.path(fixture.entries().last().unwrap())).unwrap();
        assert_eq!(object[7], format);
        assert!(object.len() < TEXT.len());
        let restored = fixture.restore_revision(node.store.stats().revision).unwrap();
        assert_eq!(restored.store.hash_at(0), node.store.hash_at(0));
    }
}

#[test]
fn an_oversized_batch_keeps_the_format_of_its_cluster_version() {
    let fixture = Fixture::new();
    let mut node = Node::leader(&fixture, 7);
    node.journal.allow(u64::MAX);
    node.put(34, &vec![0; 1_000_000]);
    node.ship(&fixture);
    let formats: Vec<_> =
        fixture.entries().iter().map(|object| fs::read(fixture.path(object)).unwrap()[7]).collect();
    assert_eq!(formats, [4, 4, 4]);
    assert_eq!(fixture.restore_latest().unwrap().store.checkpoint(), node.store.checkpoint());
}

#[test]
fn the_replay_limit_counts_uncompressed_bytes_across_leaders() {
    let bytes_left = |is_upgraded| {
        let fixture = Fixture::new();
        let mut node = Node::leader(&fixture, 5);
        let mut left = Vec::new();
        for round in 0..6 {
            if is_upgraded && round == 1 {
                raise_version(&mut node);
            }
            if round == 4 {
                node.full_backup(&fixture);
            }
            // A new leader has only the target to go by.
            node.position.take_if(|_| round % 2 == 1);
            node.put(10, TEXT);
            node.ship(&fixture);
            let due = full::due(&*fixture.target, &mut IntegrityCache::default(), &fixture.chains()[0], None);
            let FullBackupDue::After(bytes) = due else { panic!("{due:?}") };
            left.push(bytes);
        }
        left
    };
    for (plain, compressed) in bytes_left(false).into_iter().zip(bytes_left(true)) {
        assert!(plain.abs_diff(compressed) < 1000, "{plain} {compressed}");
    }
}

#[test]
fn an_unreadable_object_blocks_neither_an_earlier_restore_nor_a_full_backup() {
    let fixture = Fixture::new();
    Node::leader(&fixture, 6).grow(&fixture, 3);
    let listed = ContinuousBackup::open(fixture.directory.path()).unwrap().unwrap();
    let last = fixture.path(&fixture.entries()[3]);
    fs::remove_file(&last).unwrap();
    fs::create_dir(&last).unwrap();
    let early =
        listed.read(&RestorePointArgs { to_revision: Some(5), ..RestorePointArgs::default() }, &|_| {});
    assert_eq!(early.unwrap().store.stats().revision, 5);
    let due = full::due(&*fixture.target, &mut IntegrityCache::default(), &listed.chains[0], Some(u64::MAX));
    assert_eq!(due, FullBackupDue::Stale);
}

/// A frame that expands to 8 GiB of zeros, in run-length blocks of 128 KiB. `window` is its window descriptor.
fn bomb(window: u8) -> Vec<u8> {
    [vec![0x28, 0xb5, 0x2f, 0xfd, 0, window], [2, 0, 0x10, 0].repeat(1 << 16)].concat()
}

/// Returns stated lengths with frames. Only the first pair is valid.
fn frames(stored: &[u8]) -> [(u64, Vec<u8>); 9] {
    let frame = stored[..zstd::zstd_safe::find_frame_compressed_size(stored).unwrap()].to_vec();
    let plain = zstd::decode_all(&frame[..]).unwrap();
    let length = plain.len() as u64;
    let longer = zstd::bulk::compress(&[&plain, TEXT].concat(), 1).unwrap();
    [
        (length, frame.clone()),
        (length, frame[..frame.len() / 2].to_vec()),
        (length, frame[1..].to_vec()),
        (length, longer),
        (length + 512, frame.clone()),
        (u64::MAX, frame),
        (length, bomb(0x58)),
        (length, bomb(0xa0)),
        (length, Vec::new()),
    ]
}

#[test]
fn entries_with_a_bad_frame_are_corrupt() {
    let fixture = Fixture::new();
    let mut node = Node::leader(&fixture, 6);
    node.grow(&fixture, 1);
    let path = fixture.path(&fixture.entries()[1]);
    let good = fs::read(&path).unwrap();
    let state_hash = &good[good.len() - 32..][..16];
    for (case, (length, frame)) in frames(&good[56..]).into_iter().enumerate() {
        let mut bytes = [&good[..40], &length.to_le_bytes(), &good[48..56], &frame, state_hash].concat();
        bytes.extend(xxh3_128(&bytes).to_le_bytes());
        fs::write(&path, bytes).unwrap();
        match fixture.restore_latest() {
            Ok(_) => assert_eq!(case, 0),
            Err(error) => assert!(case > 0 && error.to_string().contains("is damaged"), "{case}: {error}"),
        }
    }
}

#[test]
fn a_full_backup_with_a_bad_frame_is_corrupt() {
    let fixture = Fixture::new();
    let mut node = Node::leader(&fixture, 6);
    node.grow(&fixture, 1);
    let path = fixture.path(&node.full_backup(&fixture));
    let good = fs::read(&path).unwrap();
    let honest_bomb = ((8 << 30) + 32, bomb(0x58));
    for (case, (length, frame)) in frames(&good[14..]).into_iter().chain([honest_bomb]).enumerate() {
        let mut bytes = [&good[..6], &length.to_le_bytes(), &frame].concat();
        bytes.resize(bytes.len().next_multiple_of(512), 0);
        bytes.extend(Sha256::digest(&bytes));
        fs::write(&path, &bytes).unwrap();
        let read = Backup::read(&path).map(drop);
        assert_eq!(matches!(read, Err(BackupError::Damaged { .. })), case > 0, "{case}: {read:?}");
        let restored = fixture.restore_latest().expect("the older full backup is intact");
        assert_eq!(restored.store.checkpoint(), node.store.checkpoint());
        assert_eq!(restored.warnings.len(), usize::from(case > 0), "{case}");
    }
}

#[test]
fn an_interrupted_download_is_not_corruption() {
    struct Outage;

    impl Read for Outage {
        fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
            Err(io::Error::other("connection reset"))
        }
    }

    let fixture = Fixture::new();
    let bytes = fs::read(fixture.path(&Node::leader(&fixture, 6).full_backup(&fixture))).unwrap();
    for received in 0..bytes.len() {
        let checked = format::check(bytes[..received].chain(Outage), bytes.len() as u64);
        assert_matches!(checked, Err(ReadError::Io(_)), "{received}: {checked:?}");
    }
}
