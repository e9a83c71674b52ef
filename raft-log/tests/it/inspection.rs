//! Reads logs without opening them.

use std::assert_matches;
use std::path::Path;

use raft_core::EntryId;
use raft_core::fs::{File, Fs};
use raft_core::testing::SimFs;
use raft_log::internal::salvage;
use raft_log::{OpenError, inspect, inspect_metadata};

use crate::support::{DIR, node_id};
use crate::world::{Step, World, entries_of};

/// A log with several segments and terms. The third entry was overwritten, and 12 entries follow it.
fn world() -> World {
    use Step::*;
    let mut world = World::new(SimFs::new(9));
    let script = [
        Vote,
        Append(3, 30),
        Settle,
        Overwrite(1),
        Settle,
        Configure,
        Append(9, 300),
        Settle,
        Append(2, 300),
        Mark,
    ];
    world.run(&script).unwrap();
    world
}

#[test]
fn inspect_reads_both_open_and_closed_logs() {
    let mut world = world();
    for is_open in [true, false] {
        if !is_open {
            world.close();
        }
        let before = world.fs.image(DIR).unwrap();
        let log = inspect(Path::new(DIR), world.fs.clone()).unwrap();
        let state = world.recovered();
        let actual: Vec<_> = log.entries().flat_map(|blocks| entries_of(&blocks.unwrap())).collect();
        assert_eq!(actual, state.entries);
        assert_eq!(log.node_id, node_id());
        assert!(log.damage.is_empty() && log.refusals.is_empty() && log.torn_tail.is_none());
        let mut ranges: Vec<_> = log.segments.iter().flat_map(|segment| &segment.ranges).collect();
        assert!(ranges.len() > 1, "several segments contain entries: {ranges:?}");
        assert!(ranges.windows(2).all(|pair| pair[0].1.index.next() == pair[1].0.index), "{ranges:?}");
        assert_eq!(ranges.pop().unwrap().1, state.last());
        assert!(log.configuration.is_some());
        let metadata = inspect_metadata(Path::new(DIR), world.fs.clone()).unwrap();
        assert_eq!(metadata.newest.unwrap(), (node_id(), state.hard_state));
        assert_eq!(world.fs.image(DIR).unwrap(), before);
    }
}

#[test]
fn inspect_continues_past_corruption_that_prevents_opening() {
    let mut world = world();
    // Without the header of this batch, recovery cannot determine which entries the batch has overwritten.
    world.run_steps(&[Step::CorruptBatch(12, false)]).unwrap();
    let log = inspect(Path::new(DIR), world.fs.clone()).unwrap();
    assert_matches!(&log.refusals[..], [OpenError::Damaged(_)], "{:?}", log.refusals);
    let actual: Vec<_> = log.entries().flat_map(|blocks| entries_of(&blocks.unwrap())).collect();
    let entries = &world.recovered().entries;
    assert_eq!(actual[..2], entries[..2]);
    assert_eq!(actual[actual.len() - 12..], entries[3..]);
}

#[test]
fn inspect_reports_corrupt_entries() {
    let mut world = world();
    world.run_steps(&[Step::CorruptPayload(1)]).unwrap();
    let last = world.recovered().last().index;
    let log = inspect(Path::new(DIR), world.fs.clone()).unwrap();
    let [damage] = &log.damage[..] else { panic!("{:?}", log.damage) };
    assert_eq!((damage.first, damage.last), (last.prev(), last.prev()));
    assert!(damage.reason.to_string().contains(".seg, offset "), "{}", damage.reason);
    let results: Vec<_> = log.entries().map(|result| result.is_ok()).collect();
    assert_eq!(results.iter().filter(|is_ok| !**is_ok).count(), 1);
}

#[test]
fn inspect_reports_a_corrupt_metadata_slot_and_uses_its_copy() {
    let mut world = world();
    world.close();
    world.fs.flip_bit(Path::new(DIR).join("meta"), 40 * 8).unwrap();
    let metadata = inspect_metadata(Path::new(DIR), world.fs.clone()).unwrap();
    assert_eq!(metadata.newest.unwrap().1, world.recovered().hard_state);
    assert_eq!(metadata.slots.iter().map(Result::is_ok).collect::<Vec<_>>(), [false, true, true, true]);
}

#[test]
fn a_directory_without_a_log_is_an_error() {
    let fs = SimFs::new(9);
    assert_matches!(inspect(Path::new(DIR), fs).err(), Some(OpenError::NotInitialised { .. }));
}

#[test]
fn a_salvage_after_a_flipped_bit_in_any_page_keeps_a_prefix_and_reports_the_rest() {
    let mut world = world();
    world.close();
    let dir = Path::new(DIR);
    let written = world.recovered().entries.clone();
    let last = world.recovered().last();
    for name in world.fs.read_dir(dir).unwrap() {
        let path = dir.join(&name);
        let pages = world.fs.open(&path, false).unwrap().len().unwrap() as usize / 4096;
        for offset in (0..pages).flat_map(|page| [0, 24, 40, 80, 200].map(|byte| page * 4096 + byte)) {
            let flip = || world.fs.flip_bit(&path, offset * 8).unwrap();
            flip();
            let log = salvage(dir, world.fs.clone()).unwrap();
            let salvaged = entries_of(&log.continuation(EntryId::ZERO).collect::<Vec<_>>());
            assert!(written.starts_with(&salvaged), "{name}, offset {offset}");
            assert!(log.last() == last || log.has_lost_end, "{name}, offset {offset}");
            if salvaged != written {
                assert!(offset >= 4096, "the header of {name} has cost entries");
                assert!(!log.problems.is_empty(), "{name}, offset {offset}");
            }
            flip();
        }
    }
}
