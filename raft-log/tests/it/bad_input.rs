//! Directories that cannot be opened or created. Each case has its own error, and the directory stays unchanged.

use std::assert_matches;
use std::ffi::OsStr;
use std::io::ErrorKind;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use raft_core::block::{BlockBuilder, EntryKind};
use raft_core::fs::{Fs, StdFs};
use raft_core::storage::{LogStore, Write};
use raft_core::testing::SimFs;
use raft_core::{EntryId, LogIndex, NodeId, Term, WriteId};
use raft_log::{Action, BatchKind, IoFailure, OpenError, create, identify};

use crate::hook_fs::{Call, HookFs};
use crate::support::{DIR, SMALL, node_id, open_log};
use crate::world::{Step, World, snapshot};

fn disk() -> SimFs {
    let fs = SimFs::new(5);
    fs.create_dir_all(Path::new("/data")).unwrap();
    fs
}

fn open_error<F: Fs>(fs: &F, dir: &Path, snapshot_last: EntryId) -> OpenError {
    open_log(fs, dir, &SMALL, &snapshot(snapshot_last)).map(drop).expect_err("opening must fail")
}

/// Checks that opening `DIR` fails and leaves the directory unchanged. Returns the error.
fn assert_refused(fs: &SimFs, snapshot_last: EntryId) -> OpenError {
    let before = fs.image("/data").unwrap();
    let error = open_error(fs, Path::new(DIR), snapshot_last);
    assert_eq!(fs.image("/data").unwrap(), before, "{error}");
    assert!(error.to_string().starts_with(DIR), "the text starts with the path: {error}");
    error
}

/// Checks that an error about lost data warns against old backups, and explains how to replace the node.
fn assert_advice(error: &OpenError) {
    let text = error.to_string();
    for part in [
        "restore this directory to its exact latest state. Never restore an older copy",
        "replace this node with a new node that has an empty directory",
    ] {
        assert!(text.contains(part), "{text}");
    }
}

fn closed_log_after(script: &[Step]) -> World {
    let mut world = World::new(SimFs::new(5));
    world.run(script).unwrap();
    world.close();
    world
}

#[test]
fn a_directory_without_a_log_is_not_initialised_and_gets_no_lock_file() {
    let fs = disk();
    assert_matches!(assert_refused(&fs, EntryId::ZERO), OpenError::NotInitialised { .. });
    fs.create_dir_all(Path::new(DIR)).unwrap();
    assert_matches!(assert_refused(&fs, EntryId::ZERO), OpenError::NotInitialised { .. });
}

#[test]
fn a_second_creation_in_the_same_directory_is_refused() {
    let fs = disk();
    create(Path::new(DIR), fs.clone(), &SMALL, node_id()).unwrap();
    let again = create(Path::new(DIR), fs.clone(), &SMALL, NodeId::new(2).unwrap());
    assert_matches!(again, Err(OpenError::AlreadyInitialised { .. }));
    let opening = open_log(&fs, Path::new(DIR), &SMALL, &snapshot(EntryId::ZERO)).unwrap();
    assert_eq!(opening.opened.node_id, node_id());
}

#[test]
fn a_log_can_be_identified_without_opening_it() {
    let fs = disk();
    assert_eq!(identify(Path::new(DIR), fs).unwrap(), None);
    let mut world = World::new(SimFs::new(5));
    world.run(&[Step::Vote]).unwrap();
    let identity = identify(Path::new(DIR), world.fs.clone()).unwrap();
    assert_eq!(identity, Some((node_id(), world.recovered().hard_state)), "this works while the log is open");
}

#[test]
fn an_open_log_cannot_be_opened_or_created_again() {
    let fs = disk();
    create(Path::new(DIR), fs.clone(), &SMALL, node_id()).unwrap();
    let opening = open_log(&fs, Path::new(DIR), &SMALL, &snapshot(EntryId::ZERO)).unwrap();
    assert_matches!(assert_refused(&fs, EntryId::ZERO), OpenError::InUse { .. });
    let created = create(Path::new(DIR), fs.clone(), &SMALL, node_id());
    assert_matches!(created, Err(OpenError::InUse { .. }));
    drop(opening);
    open_log(&fs, Path::new(DIR), &SMALL, &snapshot(EntryId::ZERO)).unwrap();
}

#[test]
fn a_log_on_a_real_disk_is_locked_too() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("log");
    create(&path, StdFs, &SMALL, node_id()).unwrap();
    let _open = open_log(&StdFs, &path, &SMALL, &snapshot(EntryId::ZERO)).unwrap();
    let error = open_error(&StdFs, &path, EntryId::ZERO);
    assert_matches!(error, OpenError::InUse { .. });
    assert!(error.to_string().contains(path.to_str().unwrap()), "{error}");
}

#[test]
fn a_directory_below_a_file_is_refused_with_its_path() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("file");
    std::fs::write(&file, b"mine").unwrap();
    let below = file.join("log");
    let open_failure = open_error(&StdFs, &below, EntryId::ZERO);
    let create_failure = create(&below, StdFs, &SMALL, node_id()).unwrap_err();
    for error in [open_failure, create_failure] {
        let text = error.to_string();
        let OpenError::Io(IoFailure { source, path, .. }) = error else { panic!("{text}") };
        assert_eq!((source.kind(), path.as_path()), (ErrorKind::NotADirectory, below.as_path()), "{text}");
    }
    assert_eq!(std::fs::read(&file).unwrap(), b"mine");
}

#[test]
fn a_directory_on_a_read_only_mount_is_refused() {
    let world = closed_log_after(&[Step::Vote, Step::Append(2, 30)]);
    let fs = HookFs::new(world.fs.clone(), |call| match call {
        Call::Change | Call::Write | Call::Direct => Err(ErrorKind::ReadOnlyFilesystem.into()),
        Call::Read { .. } | Call::Sync | Call::FreeSpace => Ok(()),
    });
    let before = world.fs.image(DIR).unwrap();
    let error = open_error(&fs, Path::new(DIR), EntryId::ZERO);
    let OpenError::Io(IoFailure { action: Action::Lock, source, path }) = &error else { panic!("{error}") };
    assert_eq!((source.kind(), path.as_path()), (ErrorKind::ReadOnlyFilesystem, Path::new("/data/log/lock")));
    let error = create(Path::new("/data/other"), fs, &SMALL, node_id()).unwrap_err();
    assert_matches!(error, OpenError::Io(IoFailure { action: Action::CreateFolder, .. }));
    assert_eq!(world.fs.image(DIR).unwrap(), before);
}

#[test]
fn segments_without_metadata_are_refused_as_a_lost_vote() {
    let world = closed_log_after(&[Step::Vote, Step::Append(2, 30)]);
    world.fs.remove_file(&Path::new(DIR).join("meta")).unwrap();
    let error = assert_refused(&world.fs, EntryId::ZERO);
    assert_matches!(error, OpenError::MetadataMissing { segments: 1, .. });
    assert_advice(&error);
    let created = create(Path::new(DIR), world.fs, &SMALL, node_id());
    assert_matches!(created, Err(OpenError::MetadataMissing { .. }));
}

#[test]
fn metadata_without_a_segment_is_refused_as_a_lost_log() {
    let fs = disk();
    create(Path::new(DIR), fs.clone(), &SMALL, node_id()).unwrap();
    fs.remove_file(Path::new("/data/log/0000000000000001.seg")).unwrap();
    let error = assert_refused(&fs, EntryId::ZERO);
    assert_matches!(error, OpenError::NoSegment { .. });
    assert_advice(&error);
}

#[test]
fn corruption_of_both_metadata_copies_is_refused_as_a_lost_vote() {
    let world = closed_log_after(&[Step::Vote, Step::Append(1, 30)]);
    for pair in [[0, 2], [1, 3]] {
        let fs = world.fs.kill();
        for slot in pair {
            fs.flip_bit("/data/log/meta", (slot * 4096 + 100) * 8).unwrap();
        }
        let error = assert_refused(&fs, EntryId::ZERO);
        assert_matches!(error, OpenError::MetadataDamaged { slots, .. } if slots == pair);
        assert_advice(&error);
    }
}

#[test]
fn metadata_older_than_the_log_is_refused_as_a_lost_vote() {
    let mut world = World::new(SimFs::new(5));
    world.run(&[Step::Vote, Step::Append(1, 30)]).unwrap();
    let old = world.fs.contents("/data/log/meta").unwrap();
    world.run_steps(&[Step::Vote, Step::Append(1, 30), Step::Settle]).unwrap();
    world.close();
    world.fs.set_contents("/data/log/meta", old).unwrap();
    let error = assert_refused(&world.fs, EntryId::ZERO);
    let last = EntryId::new(Term(2), LogIndex(2));
    assert_matches!(error, OpenError::LostMetadata { last: found, current_term: Term(1), .. } if found == last);
    assert!(error.to_string().starts_with("/data/log/meta: the stored term, 1, is lower than"), "{error}");
    assert_advice(&error);
}

#[test]
fn a_snapshot_of_a_later_term_than_the_stored_one_is_refused_as_a_lost_vote() {
    let world = closed_log_after(&[Step::Vote, Step::Append(1, 30)]);
    let error = assert_refused(&world.fs, EntryId::new(Term(9), LogIndex(4)));
    assert_matches!(error, OpenError::LostMetadata { current_term: Term(1), .. });
}

#[test]
fn a_gap_between_snapshot_and_log_is_refused() {
    use Step::*;
    let mut script = vec![Vote];
    script.extend([Append(2, 2000), Settle, Append(2, 2000), Settle].repeat(3));
    script.extend([Compact(1), Settle, Prepare(9), Append(1, 10)]);
    let world = closed_log_after(&script);
    let error = assert_refused(&world.fs, EntryId::new(Term(1), LogIndex(1)));
    let OpenError::EntriesLost { dir, floor, base } = &error else { panic!("{error}") };
    assert_eq!((dir.as_path(), floor.index), (Path::new(DIR), LogIndex(1)));
    assert!(base.index > floor.index);
    assert!(error.to_string().contains("Restore a snapshot that ends at entry"), "{error}");
    assert_advice(&error);
    let from_base = open_log(&world.fs, Path::new(DIR), &SMALL, &snapshot(*base)).unwrap().opened.recovered;
    let from_snapshot =
        open_log(&world.fs, Path::new(DIR), &SMALL, &snapshot(world.floor)).unwrap().opened.recovered;
    assert_eq!(from_base, from_snapshot, "with a snapshot through `base`, the log keeps its entries");
}

#[test]
fn a_segment_of_another_node_is_refused() {
    let world = closed_log_after(&[Step::Vote]);
    let fs = disk();
    create(Path::new(DIR), fs.clone(), &SMALL, NodeId::new(0xB0B).unwrap()).unwrap();
    let path = "/data/log/0000000000000001.seg";
    fs.set_contents(path, world.fs.contents(path).unwrap()).unwrap();
    let error = assert_refused(&fs, EntryId::ZERO);
    let text = "this segment belongs to node 00000000000a11ce, not to node 0000000000000b0b";
    assert!(error.to_string().contains(text), "{error}");
}

#[test]
fn metadata_of_two_nodes_in_one_file_is_refused() {
    let world = closed_log_after(&[Step::Vote]);
    let fs = disk();
    create(Path::new(DIR), fs.clone(), &SMALL, NodeId::new(0xB0B).unwrap()).unwrap();
    let mut mixed = world.fs.contents("/data/log/meta").unwrap();
    let other = fs.contents("/data/log/meta").unwrap();
    for slot in [0, 2] {
        mixed[slot * 4096..][..4096].copy_from_slice(&other[slot * 4096..][..4096]);
    }
    world.fs.set_contents("/data/log/meta", mixed).unwrap();
    let error = assert_refused(&world.fs, EntryId::ZERO);
    assert_matches!(error, OpenError::MetadataMixed { .. });
    assert_advice(&error);
}

#[test]
fn an_unreadable_configuration_is_reported_with_its_location() {
    let fs = disk();
    create(Path::new(DIR), fs.clone(), &SMALL, node_id()).unwrap();
    let mut opening = open_log(&fs, Path::new(DIR), &SMALL, &snapshot(EntryId::ZERO)).unwrap();
    let mut builder = BlockBuilder::new();
    builder.push(EntryKind::Normal, &[b"before"]);
    builder.push(EntryKind::Configuration, &[b"\xFF of a newer program"]);
    let append = vec![builder.finish(LogIndex(1), Term(0)).unwrap()];
    opening.log.submit(Write { id: WriteId(1), append: append.into(), ..Write::default() });
    opening.run();
    drop(opening);
    let error = assert_refused(&fs, EntryId::ZERO);
    assert_matches!(error, OpenError::Configuration { offset: 4096, index: LogIndex(2), .. });
    let text = error.to_string();
    assert!(
        text.contains("0000000000000001.seg, offset 4096: cannot decode configuration entry 2"),
        "{text}"
    );
    assert!(text.contains("If a newer release wrote this log, run that release"), "{text}");
}

#[test]
fn a_file_whose_name_is_not_utf_8_is_ignored() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("log");
    create(&path, StdFs, &SMALL, node_id()).unwrap();
    let foreign = path.join(OsStr::from_bytes(b"\xFF.seg"));
    std::fs::write(&foreign, b"mine").unwrap();
    open_log(&StdFs, &path, &SMALL, &snapshot(EntryId::ZERO)).unwrap();
    assert_eq!(std::fs::read(&foreign).unwrap(), b"mine");
}

/// Changes the format version in a segment header or metadata slot, and updates the page checksum.
fn bump_format_version(fs: &SimFs, path: &str, page: usize) {
    let mut bytes = fs.contents(path).unwrap();
    let page_bytes = &mut bytes[page * 4096..(page + 1) * 4096];
    page_bytes[8] = 2;
    let crc = crc32fast::hash(&page_bytes[..4092]);
    page_bytes[4092..].copy_from_slice(&crc.to_le_bytes());
    fs.set_contents(path, bytes).unwrap();
}

#[test]
fn the_error_of_a_newer_file_names_the_format_versions() {
    let world = closed_log_after(&[Step::Vote]);
    for (path, page) in [("/data/log/meta", 0), ("/data/log/meta", 3), ("/data/log/0000000000000001.seg", 0)]
    {
        let fs = world.fs.kill();
        bump_format_version(&fs, path, page);
        let error = assert_refused(&fs, EntryId::ZERO);
        assert_matches!(error, OpenError::NewerFormat { found: 2, newest: 1, .. }, "{path}: {error}");
    }
}

/// Changes one byte in the header of the batch at `offset` of the first segment, and updates the checksum of
/// this header.
fn patch_batch_header(fs: &SimFs, offset: usize, at: usize, byte: u8) {
    let path = "/data/log/0000000000000001.seg";
    let mut bytes = fs.contents(path).unwrap();
    bytes[offset + at] = byte;
    let mut crc = crc32fast::Hasher::new();
    [node_id().get(), 1, offset as u64].iter().for_each(|part| crc.update(&part.to_le_bytes()));
    crc.update(&bytes[offset + 8..offset + 72]);
    bytes[offset + 4..offset + 8].copy_from_slice(&(crc.finalize() ^ fs.salt()).to_le_bytes());
    fs.set_contents(path, bytes).unwrap();
}

#[test]
fn an_unknown_kind_of_batch_is_refused_even_at_the_end_of_the_log() {
    // `patch_batch_header` keeps the checksum of the last batch valid, so `open` must not discard the batch as an
    // incomplete write.
    let world = closed_log_after(&[Step::Vote, Step::Append(2, 30)]);
    patch_batch_header(&world.fs, 4096, 64, 77);
    let error = assert_refused(&world.fs, EntryId::ZERO);
    assert!(error.to_string().contains("does not support batch kind 77"), "{error}");
}

#[test]
fn a_fill_batch_for_entries_not_in_the_log_is_refused() {
    let world = closed_log_after(&[Step::Vote, Step::Append(2, 30)]);
    patch_batch_header(&world.fs, 4096, 64, BatchKind::Fill as u8);
    let error = assert_refused(&world.fs, EntryId::ZERO);
    assert!(error.to_string().contains("entry 1@1, which is inconsistent with entry 0@0"), "{error}");
}

#[test]
fn a_batch_that_does_not_follow_the_previous_one_is_refused_even_at_the_end_of_the_log() {
    let world = closed_log_after(&[Step::Vote, Step::Append(2, 30), Step::Settle, Step::Append(2, 30)]);
    let base_index_at = 32;
    patch_batch_header(&world.fs, 8192, base_index_at, 1);
    let error = assert_refused(&world.fs, EntryId::ZERO);
    assert!(error.to_string().contains("entry 1@1, which is inconsistent with entry 2@1"), "{error}");
}

#[test]
fn a_full_disk_prevents_creation_but_not_opening() {
    let world = closed_log_after(&[Step::Vote, Step::Append(2, 30)]);
    let used = world.fs.image("/").unwrap().values().map(Vec::len).sum();
    world.fs.set_capacity(Some(used));
    // Nothing records the last batch as durable yet, so `open` has to write that record (a mark) on the full
    // disk.
    let opening = open_log(&world.fs, Path::new(DIR), &SMALL, &snapshot(EntryId::ZERO)).unwrap();
    assert_eq!(opening.opened.recovered.last.index, LogIndex(2));
    let error = create(Path::new("/data/other"), world.fs.clone(), &SMALL, node_id()).unwrap_err();
    assert_matches!(error, OpenError::NoRoom { needed: 28672, .. });
    let text = "/data/other: not enough disk space for a log segment (needs 28672 bytes); free some space, then try again";
    assert_eq!(error.to_string(), text);
    world.fs.set_capacity(None);
    create(Path::new("/data/other"), world.fs, &SMALL, node_id()).unwrap();
}
