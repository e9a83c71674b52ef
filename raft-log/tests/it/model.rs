//! Runs random steps on a log and compares it with a model, a plain list of entries.

use proptest::prelude::*;
use raft_core::fs::Fs;
use raft_core::fs::StdFs;
use raft_core::snapshot::SnapshotMeta;
use raft_core::storage::{LogStore, ReadRequest, Write};
use raft_core::testing::SimFs;
use raft_core::testing::sim_fs::PowerLoss;
use raft_core::{EntryId, LogIndex, Term, WriteId};
use raft_log::create;

use crate::support::{SMALL, node_id, open_log};
use crate::world::{CheckResult, Step, World, block, entries_of};

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        2 => Just(Step::Vote),
        6 => (1u64..8, 0usize..1500).prop_map(|(count, bytes)| Step::Append(count, bytes)),
        1 => Just(Step::Append(1, 30_000)),
        1 => Just(Step::Configure),
        2 => (0u64..6).prop_map(Step::Overwrite),
        1 => (0u64..6).prop_map(Step::Truncate),
        1 => (1u64..9).prop_map(Step::Reset),
        2 => (0u64..9).prop_map(Step::Compact),
        4 => Just(Step::Settle),
        1 => Just(Step::Mark),
        2 => (1u64..9).prop_map(Step::Fill),
        2 => Just(Step::Reopen),
        2 => (1u64..4).prop_map(Step::Prepare),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 256, failure_persistence: None, ..ProptestConfig::default() })]

    /// Each time the script reopens the log, the test compares the whole log with the model.
    #[test]
    fn the_log_matches_the_model(script in prop::collection::vec(step(), 1..60)) {
        let mut world = World::new(SimFs::new(1));
        world.run(&script).map_err(TestCaseError::fail)?;
        world.run_steps(&[Step::Reopen]).map_err(TestCaseError::fail)?;
    }

    /// After each crash, the test compares the recovered log with the states that the model allows.
    #[test]
    fn after_a_crash_the_log_matches_a_state_that_the_model_allows(
        script in prop::collection::vec(step(), 1..60),
        crashes in prop::collection::vec((0u64..200, any::<u64>()), 1..4),
    ) {
        crash_repeatedly(&script, &crashes).map_err(TestCaseError::fail)?;
    }
}

/// Runs `script` once per crash. A crash is a pair: the operation to crash in, and a seed that selects which unsynced
/// writes survive.
fn crash_repeatedly(script: &[Step], crashes: &[(u64, u64)]) -> CheckResult {
    let mut world = World::new(SimFs::new(1));
    for &(operation, seed) in crashes {
        world.fs.crash_during(world.fs.operations() + operation);
        world.run_or_continue(script)?;
        world.close();
        let crashed = match seed % 3 {
            0 => world.fs.kill(),
            1 => world.fs.power_loss(PowerLoss::Torn(seed)),
            _ => world.fs.power_loss(PowerLoss::Coin(seed)),
        };
        world = world.after_crash(crashed);
        world.recover()?;
    }
    Ok(())
}

/// The first crash leaves a segment without batches. The second crash tears the rewrite of that segment's header.
#[test]
fn a_second_crash_does_not_damage_a_segment_that_was_never_used() {
    let script = [Step::Append(1, 0), Step::Append(6, 1327), Step::Reopen, Step::Truncate(1)];
    for (first, second) in (36..48).flat_map(|first| (0..8).map(move |second| (first, second))) {
        let crashes = [(first, 3_490_537_926_049_690_267), (second, 6_177_663_748_368_160_864)];
        assert_eq!(crash_repeatedly(&script, &crashes), Ok(()), "{crashes:?}");
    }
}

/// Reads return bytes of the memory map. These bytes must stay valid after the files, the log and the directory
/// are removed.
#[test]
fn entries_stay_valid_after_compaction_and_after_the_log_is_closed() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("log");
    create(&path, StdFs, &SMALL, node_id()).unwrap();
    let mut opening = open_log(&StdFs, &path, &SMALL, &SnapshotMeta::NONE).unwrap();
    let (mut last, mut expected) = (EntryId::ZERO, Vec::new());
    for id in 1..=10 {
        let append = vec![block(last, Term(0), 3, 1000)];
        last = append[0].last_id();
        expected.extend(entries_of(&append));
        opening.log.submit(Write { id: WriteId(id), append: append.into(), ..Write::default() });
        opening.run();
    }
    let request = ReadRequest { id: 1, from: LogIndex(1), through: last.index, max_bytes: usize::MAX };
    let blocks = opening.log.reader().read(request).unwrap();
    opening.log.compact(last.index);
    opening.run();
    while opening.log.prepare() {}
    assert!(opening.log.stats().segments_removed.get() >= 4);
    assert!(StdFs.read_dir(&path).unwrap().len() <= 4);
    assert_eq!(opening.log.stats().segments_recycled.get(), 0, "readers still use the old segments");
    drop(opening);
    drop(dir);
    assert_eq!(entries_of(&blocks), expected);
}

#[test]
fn the_file_of_a_removed_segment_is_used_again_if_no_reader_needs_it() {
    let mut world = World::new(SimFs::new(1));
    let mut script = vec![Step::Vote];
    for _ in 0..6 {
        script.extend([Step::Append(2, 2000), Step::Settle]);
        script.extend([
            Step::Append(2, 2000),
            Step::Settle,
            Step::Compact(1),
            Step::Settle,
            Step::Prepare(9),
        ]);
    }
    world.run(&script).unwrap();
    assert!(world.recycled_segments() >= 5, "{} segments were recycled", world.recycled_segments());
    world.run_steps(&[Step::Reopen, Step::Append(2, 2000), Step::Settle, Step::Reopen]).unwrap();
}
