//! Crashes the log at every operation of several scripts, with many possible states of the disk after each
//! crash. Another test shows that each fsync in the code is necessary.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use raft_core::fs::Fs;
use raft_core::testing::SimFs;
use raft_core::testing::sim_fs::{OperationKind, PowerLoss, SyncSite};
use raft_log::OpenError;

use crate::support::{DIR, open_log};
use crate::world::{CheckResult, Step, Violation, World, contents, find, snapshot};

/// Together, these scripts use all features of the log, most of them more than once. A segment has space for
/// two small batches.
#[rustfmt::skip]
const SCRIPTS: [(&str, &[Step]); 18] = {
    use Step::*;
    [
        ("compaction", &[
            Vote, Append(2, 2000), Settle, Append(2, 2000), Settle, Append(2, 2000), Settle, Append(2, 2000),
            Settle, Compact(1), Settle, Prepare(9), Append(1, 10),
        ]),
        ("segments that opening skips", &[
            Vote, Append(2, 2000), Settle, Append(2, 2000), Settle, Append(2, 2000), Settle, Overwrite(3), Append(1, 30),
            Cover(0), Append(1, 30), Settle, Reopen, Append(1, 30), Compact(0), Settle, Prepare(2),
        ]),
        ("votes", &[Vote, Settle, Vote, Vote, Settle, Reopen, Vote]),
        ("appends over segments", &[
            Vote, Append(3, 30), Settle, Append(2, 700), Append(1, 30), Settle, Append(4, 1500), Settle,
            Append(1, 9),
        ]),
        ("truncations", &[
            Vote, Append(5, 30), Settle, Overwrite(3), Append(2, 50), Settle, Configure, Overwrite(1), Truncate(2),
        ]),
        ("resets", &[
            Vote, Append(3, 30), Configure, Settle, Reset(5), Append(1, 30), Settle, Reset(1), Settle,
            Append(1, 20),
        ]),
        ("two batches in one group, in two segments", &[
            Vote, Append(1, 30), Settle, Append(3, 1000), Truncate(1), Append(2, 40), Settle,
        ]),
        ("an oversized batch, and logs that are closed", &[
            Vote, Append(2, 9000), Mark, Append(1, 10), Reopen, Append(1, 10),
        ]),
        ("a mark whenever the log is idle", &[
            Vote, Mark, Append(1, 30), Mark, Append(2, 900), Mark, Append(1, 30), Append(1, 2000), Mark, Mark,
            Overwrite(2), Mark, Truncate(1), Mark, Reset(3), Mark,
        ]),
        ("segments created in advance, partly and completely", &[
            Vote, Append(2, 9000), Settle, Prepare(1), Append(1, 30), Settle, Prepare(2), Reopen, Append(1, 2500),
            Settle, Append(1, 30), Settle, Prepare(9), Append(1, 2500), Prepare(9), Settle,
        ]),
        ("compaction while the next segment is created, and one that is too small", &[
            Vote, Append(2, 2000), Settle, Append(2, 2000), Settle, Prepare(1), Compact(1), Append(1, 30), Settle,
            Append(1, 30), Settle, Prepare(9), Append(2, 9000), Settle,
        ]),
        ("damaged payloads that are filled", &[
            Vote, Append(3, 30), Settle, Append(2, 50), Settle, CorruptPayload(3), Repair, Append(1, 30), Settle, CorruptPayload(1),
            CorruptPayload(5), Reopen, Vote, Append(1, 30),
        ]),
        ("damaged batches that are filled", &[
            Vote, Append(1, 30), Settle, Append(3, 30), Settle, Append(1, 30), Settle, CorruptBatch(3, false), Reopen,
            Append(1, 30), Settle, CorruptBatch(1, true), Reopen, Append(1, 30),
        ]),
        ("fills, then truncations, compaction and a reset", &[
            Vote, Append(2, 2000), Settle, Append(2, 2000), Fill(3), Settle, Overwrite(2), Fill(2), Settle, Append(2, 2000),
            Settle, Compact(2), Fill(4), Settle, Prepare(9), Reset(1), Fill(1), Settle, Prepare(9),
        ]),
        ("segments that are used again", &[
            Vote, Append(2, 2000), Settle, Append(2, 2000), Settle, Append(2, 2000), Settle, Append(2, 2000), Settle,
            Compact(1), Settle, Prepare(9), Append(2, 2000), Settle, Append(1, 30), Truncate(1), Settle, Append(1, 30),
        ]),
        ("a full disk without a spare", &[
            Vote, Append(2, 30), Settle, FillDisk, Prepare(2), Append(1, 30), Settle, Vote, Append(1, 30), Vote,
            Append(1, 9000), Settle, FreeDisk, Settle, Append(1, 30),
        ]),
        ("a full disk with a spare, and a large batch", &[
            Vote, Append(2, 30), Prepare(9), FillDisk, Append(1, 3000), Settle, Append(1, 9000), Vote, Settle, Prepare(9),
            FreeDisk, Prepare(1), Settle,
        ]),
        ("a full disk, compaction, and an opening", &[
            Vote, Append(2, 2000), Settle, Append(2, 2000), Settle, FillDisk, Append(2, 2000), Settle, Compact(1),
            Prepare(9), Settle, Reopen, Append(1, 30), Settle, Prepare(9), Append(1, 3000),
        ]),
    ]
};

struct CrashState {
    name: String,
    fs: SimFs,
    /// The metadata slots to corrupt, each on its own copy of the disk. A process kill gets all four, because the page
    /// cache can make an unsynced slot look durable. A power cut has many outcomes, so each gets only one slot, to save
    /// time.
    slots: BTreeSet<usize>,
}

/// Returns the possible disk states after a power cut or a process kill. Most sectors hold only padding, so many power
/// cuts leave identical, fully durable files. These are merged into one state with the union of their slots.
fn crash_states(fs: &SimFs) -> Vec<CrashState> {
    let mut cuts = BTreeMap::new();
    for (number, choice) in fs.power_losses().into_iter().enumerate() {
        let fs = fs.power_loss(choice);
        // Without the directory of the log, the cuts can still differ in its parent.
        let files = fs.image(DIR).map_err(|_| number);
        let cut = || CrashState { name: format!("{choice:?}"), fs, slots: BTreeSet::new() };
        cuts.entry(files).or_insert_with(cut).slots.insert(number % 4);
    }
    let killed = CrashState { name: "a kill".into(), fs: fs.kill(), slots: (0..4).collect() };
    cuts.into_values().chain([killed]).collect()
}

/// Runs `run` once for each operation of a script, each time with that operation's number and a new disk.
fn at_every_operation(
    script: &[Step],
    omitted: Option<SyncSite>,
    mut run: impl FnMut(u64, World) -> CheckResult,
) -> CheckResult {
    let fresh = || {
        let fs = SimFs::new(11);
        if let Some(site) = omitted {
            fs.suppress_sync(site);
        }
        World::new(fs)
    };
    let mut dry_run = fresh();
    let first = dry_run.fs.operations();
    dry_run.run(script)?;
    (first..dry_run.fs.operations()).try_for_each(|operation| run(operation, fresh()))
}

/// Runs the script many times, each time with a crash at a different point: before each file system
/// operation, and in the middle of each write. Returns the code locations that have called a sync.
fn crash_everywhere(script: &[Step], omitted: Option<SyncSite>) -> Result<BTreeSet<SyncSite>, Violation> {
    let mut sites = BTreeSet::new();
    at_every_operation(script, omitted, |operation, mut world| {
        world.fs.crash_during(operation);
        world.run(script)?;
        world.close();
        crash_states(&world.fs).into_iter().try_for_each(|crashed| {
            let name = crashed.name.clone();
            check(&world, crashed)
                .map_err(|violation| format!("crash at operation {operation}, then {name}: {violation}"))
        })?;
        sites.extend(world.fs.sync_sites());
        Ok(())
    })?;
    Ok(sites)
}

type ScriptsBySyncSite = BTreeMap<SyncSite, Vec<&'static [Step]>>;

/// The result of `crash_everywhere` for all scripts, with every sync enabled. On success, lists the call
/// sites of all syncs, each with the scripts that reach it.
fn crash_with_every_sync() -> Result<ScriptsBySyncSite, Violation> {
    let mut sites = ScriptsBySyncSite::new();
    for (name, script) in SCRIPTS {
        for site in crash_everywhere(script, None).map_err(|violation| format!("{name}: {violation}"))? {
            sites.entry(site).or_default().push(script);
        }
    }
    Ok(sites)
}

/// Checks recovery after a crash, and all properties that a recovered log must have.
fn check(world: &World, crashed: CrashState) -> CheckResult {
    let CrashState { fs, slots, .. } = crashed;
    slots.iter().try_for_each(|&slot| check_corrupt_metadata_slot(world, &fs, slot))?;
    let mut first = world.after_crash(fs);
    first.recover()?;
    let recovered = first.recovered().clone();
    first.close();

    // After opening, the contents of the log are durable, even if they were only in the page cache before.
    let crashed = first.fs.power_loss(PowerLoss::NothingUnsynced);
    slots.into_iter().try_for_each(|slot| check_corrupt_metadata_slot(&first, &crashed, slot))?;
    check_corrupt_last_entry(&first, &crashed)?;
    if last_segment(&crashed) != last_segment(&first.fs) {
        return Err("a power cut brings back an unused segment, whose file the log may have changed".into());
    }
    let mut second = first.after_crash(crashed);
    second.recover().map_err(|violation| format!("power cut after recovery: {violation}"))?;
    if *second.recovered() != recovered {
        return Err("the second opening finds another state".into());
    }
    let report = second.report();
    if report.torn_tail.is_some() || report.metadata_repaired {
        return Err(format!("the second opening repairs something again: {report:?}"));
    }

    // The log accepts new writes, and these survive the next crash.
    second.write_more()?;
    second.close();
    let mut third = second.after_crash(second.fs.power_loss(PowerLoss::NothingUnsynced));
    third.recover().map_err(|violation| format!("power cut after new writes: {violation}"))
}

fn last_segment(fs: &SimFs) -> Option<String> {
    fs.read_dir(Path::new(DIR)).ok()?.into_iter().filter(|name| name.ends_with(".seg")).max()
}

/// Checks that a durable term and vote survive a corrupt slot. If a crash also interrupted the next
/// update of term and vote, the log may refuse to open.
fn check_corrupt_metadata_slot(world: &World, crashed: &SimFs, slot: usize) -> CheckResult {
    let fs = crashed.kill();
    if fs.flip_bit(Path::new(DIR).join("meta"), (slot * 4096 + 33) * 8).is_err() {
        return Ok(()); // The file does not exist yet.
    }
    match open_log(&fs, Path::new(DIR), &world.options, &snapshot(world.floor)) {
        Err(OpenError::MetadataDamaged { .. }) if world.has_pending_writes() => Ok(()),
        Err(error) => Err(format!("slot {slot} is damaged: {error}")),
        Ok(mut opening) => {
            world.repair(&mut opening)?;
            let state = contents(&opening.log, &opening.opened.recovered)?;
            world.check_state(state).map(drop).map_err(|found| format!("slot {slot} is damaged: {found}"))
        }
    }
}

/// Checks that once the log has been opened, a later recovery does not mistake a corrupt last entry for
/// an incomplete write.
fn check_corrupt_last_entry(world: &World, crashed: &SimFs) -> CheckResult {
    let Some(last) = world.recovered().entries.last() else { return Ok(()) };
    let fs = crashed.kill();
    for (name, bytes) in fs.image(DIR).unwrap_or_default() {
        if let Some(at) = find(&bytes, &last.payload) {
            fs.flip_bit(Path::new(DIR).join(name), at * 8).map_err(|error| error.to_string())?;
        }
    }
    match open_log(&fs, Path::new(DIR), &world.options, &snapshot(world.floor)) {
        Ok(opening) if opening.opened.recovered.last < last.id => {
            Err("damage to the last entry is mistaken for a torn tail".into())
        }
        _ => Ok(()),
    }
}

#[test]
#[ignore = "slow"]
fn a_crash_loses_nothing_durable_and_leaves_a_prefix_of_the_writes_only_with_every_sync() {
    let reached = crash_with_every_sync().unwrap_or_else(|violation| panic!("{violation}"));
    let sites = reached.iter().filter(|(site, _)| site.file().contains("raft-log/src"));
    let mut needed = 0;
    for (site, scripts) in sites {
        let violation = scripts.iter().find_map(|script| crash_everywhere(script, Some(site)).err());
        let violation = violation.unwrap_or_else(|| panic!("no crash does harm without the sync at {site}"));
        eprintln!("without the sync at {site}: {violation}");
        needed += 1;
    }
    assert!(needed >= 11, "only {needed} syncs were reached");
}

/// Simulates a crash at each operation of a script. For each of these crashes, also simulates a second crash
/// at each operation of the recovery.
fn crash_recovery_everywhere(script: &[Step]) -> CheckResult {
    at_every_operation(script, None, |operation, mut world| {
        world.fs.crash_during(operation);
        world.run(script)?;
        world.close();
        let images = [
            ("a torn write", world.fs.power_loss(PowerLoss::Torn(operation))),
            ("half of the unsynced writes", world.fs.power_loss(PowerLoss::Coin(operation))),
            ("a kill", world.fs.kill()),
        ];
        images.iter().try_for_each(|(name, crashed)| {
            crash_recovery(&world, crashed)
                .map_err(|violation| format!("crash at operation {operation}, then {name}, then {violation}"))
        })
    })
}

fn crash_recovery(world: &World, crashed: &SimFs) -> CheckResult {
    let mut dry_run = world.after_crash(crashed.kill());
    dry_run.recover()?;
    for operation in 0..dry_run.fs.operations() {
        let mut recovering = world.after_crash(crashed.kill());
        recovering.fs.crash_during(operation);
        recovering.recover()?;
        recovering.close();
        let images = [
            recovering.fs.power_loss(PowerLoss::NothingUnsynced),
            recovering.fs.power_loss(PowerLoss::EverythingUnsynced),
            recovering.fs.power_loss(PowerLoss::Torn(operation)),
            recovering.fs.kill(),
        ];
        for (number, image) in images.into_iter().enumerate() {
            let mut again = recovering.after_crash(image);
            again.recover().and_then(|()| again.write_more()).map_err(|violation| {
                format!("crash of recovery at operation {operation}, disk state {number}: {violation}")
            })?;
        }
    }
    Ok(())
}

#[test]
#[ignore = "slow"]
fn a_crash_during_recovery_does_no_harm() {
    for (name, script) in SCRIPTS {
        crash_recovery_everywhere(script).unwrap_or_else(|violation| panic!("{name}: {violation}"));
    }
}

/// The power fails before two batches are synced, and only the second batch survives. Opening discards that
/// batch as a torn tail. Then the log writes the same first batch again, byte for byte, and the power fails
/// again. Recovery must not accept the old second batch as the successor of the new first batch.
#[test]
fn a_batch_that_was_removed_as_a_torn_tail_never_returns() {
    use Step::{Append, Reopen, Truncate, Vote};
    let mut first = World::new(SimFs::new(14));
    first.options.segment_bytes = 10 * 4096;
    // `Reopen` writes a mark, which records the earlier batches as durable. So the log needs no new mark
    // after the crash, and writes the repeated batch at its original offset.
    first.run(&[Vote, Append(2, 30), Reopen]).unwrap();
    let sync = first.fs.operations() + 1;
    first.fs.crash_at(sync);
    first.run_or_continue(&[Append(1, 30), Truncate(1), Append(2, 50), Step::Settle]).unwrap();
    assert_eq!(first.fs.crashed().map(|crashed| crashed.operation), Some(sync));
    first.close();
    let mut torn_tails = 0;
    for choice in first.fs.power_losses() {
        let mut second = first.after_crash(first.fs.power_loss(choice));
        second.recover().unwrap();
        if second.recovered().entries.len() > 2 {
            continue; // The first batch has survived too.
        }
        torn_tails += usize::from(second.report().torn_tail.is_some());
        second.fs.crash_at(second.fs.operations() + 1);
        second.run_or_continue(&[Append(1, 30), Step::Settle]).unwrap();
        assert!(second.fs.crashed().is_some());
        second.close();
        for second_choice in second.fs.power_losses() {
            let mut third = second.after_crash(second.fs.power_loss(second_choice));
            third
                .recover()
                .unwrap_or_else(|violation| panic!("{choice:?}, then {second_choice:?}: {violation}"));
        }
    }
    assert!(torn_tails > 0, "no power cut left only the second batch");
}

/// The log reuses the files of removed segments, so a segment can contain stale batches. Recovery must ignore
/// all bytes after the end of the log.
#[test]
fn bytes_after_the_end_of_the_log_are_ignored() {
    let mut first = World::new(SimFs::new(15));
    first.run(&[Step::Vote, Step::Append(2, 30), Step::Mark]).unwrap();
    first.close();
    let path = Path::new(DIR).join("0000000000000001.seg");
    let mut bytes = first.fs.contents(&path).unwrap();
    bytes[3 * 4096..].fill(7);
    // Put a copy of the first batch at a wrong offset.
    bytes.copy_within(4096..2 * 4096, 4 * 4096);
    first.fs.set_contents(&path, bytes).unwrap();
    let mut second = first.after_crash(first.fs.kill());
    second.recover().unwrap();
    assert_eq!(second.report().torn_tail, None);
    second.write_more().unwrap();
}

/// Runs a script once for each of its operations, and makes this operation fail. The log must report the
/// failure once and stop. Everything that it reported durable must survive.
fn fail_everywhere(script: &[Step]) -> CheckResult {
    at_every_operation(script, None, |operation, mut world| {
        world.fs.fail_at(operation);
        match world.try_run(script) {
            Ok(()) if world.preallocation_failed() => {}
            Ok(()) => return Err(format!("operation {operation} fails, but the log reports no failure")),
            Err(failure) => {
                let after = world.events_after_failure();
                if !after.is_empty() {
                    return Err(format!(
                        "operation {operation} fails ({failure}), but the log goes on: {after:?}"
                    ));
                }
            }
        }
        world.close();
        let failed = world.fs.operation_log()[operation as usize].kind;
        // After a failed sync of a directory, the page cache still contains the new file name. If the process is
        // then killed, the next process cannot detect that the name is not durable. Skip this case.
        let undetectable =
            |crashed: &CrashState| crashed.name == "a kill" && failed == OperationKind::SyncDir;
        crash_states(&world.fs).into_iter().filter(|crashed| !undetectable(crashed)).try_for_each(|crashed| {
            let name = crashed.name.clone();
            check(&world, crashed)
                .map_err(|violation| format!("failure of operation {operation}, then {name}: {violation}"))
        })
    })
}

#[test]
#[ignore = "slow"]
fn a_disk_error_stops_the_log_permanently_and_loses_nothing_durable() {
    for (name, script) in SCRIPTS {
        fail_everywhere(script).unwrap_or_else(|violation| panic!("{name}: {violation}"));
    }
}

/// Like [`fail_everywhere`], but each operation fails because the disk is full. The log must resume writing
/// without being reopened. The error may stop the log only during `open`, the removal of a file, or the sync
/// of a directory. Everything that the log reported durable must survive.
fn disk_full_everywhere(script: &[Step]) -> CheckResult {
    at_every_operation(script, None, |operation, mut world| {
        world.fs.full_at(operation);
        let outcome = world.try_run(script);
        let failed = world.fs.operation_log()[operation as usize].clone();
        if let Err(failure) = outcome
            && world.is_open()
            && !matches!(failed.kind, OperationKind::SyncDir | OperationKind::RemoveFile)
        {
            return Err(format!("no room for operation {operation}, {failed:?}: {failure}"));
        }
        world.close();
        let undetectable =
            |crashed: &CrashState| crashed.name == "a kill" && failed.kind == OperationKind::SyncDir;
        crash_states(&world.fs).into_iter().filter(|crashed| !undetectable(crashed)).try_for_each(|crashed| {
            let name = crashed.name.clone();
            check(&world, crashed)
                .map_err(|violation| format!("no room for operation {operation}, then {name}: {violation}"))
        })
    })
}

#[test]
#[ignore = "slow"]
fn a_disk_without_room_for_any_operation_stops_no_log_and_loses_nothing_durable() {
    for (name, script) in SCRIPTS {
        disk_full_everywhere(script).unwrap_or_else(|violation| panic!("{name}: {violation}"));
    }
}
