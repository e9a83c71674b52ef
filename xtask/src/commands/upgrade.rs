//! `test upgrade`: tests a rolling upgrade under load, from the last release to the working tree.
//!
//! `release` builds the old binaries, `nodes` runs the cluster, and `data` fills it. During the upgrade, `writers`
//! keeps writing and reading, partly through the JSON `gateway`, and `subcommands` tests `kvctl` against nodes of the
//! other version. `incident` tests the times and users of revisions afterwards, and `trial` tests rolling back.
//!
//! All files are written to `upgrade/` under the target directory. The logs remain there after a failure.

mod data;
mod gateway;
mod incident;
mod nodes;
mod release;
mod subcommands;
mod trial;
mod writers;

use std::path::Path;
use std::process::ExitCode;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;

use self::data::Data;
use self::nodes::{Binary, CliMode, Nodes};
pub(crate) use self::release::Release;
use self::writers::{Writers, Writes};
use crate::cluster::STATUS_TIMEOUT;
use crate::process::POLL_INTERVAL;
use crate::{command, workspace};

/// The client ports of the first node, and of the node that is restored from a backup.
const BASE_PORT: u16 = 24301;
const RESTORED_PORT: u16 = 24311;
/// Timeout for each step that waits on the cluster.
const STEP_TIMEOUT: Duration = Duration::from_mins(1);

/// The directories that contain the old and the new `kvd` and `kvctl` binaries.
#[derive(Clone, Copy, Debug)]
struct BinDirs<'a> {
    old: &'a Path,
    new: &'a Path,
}

/// The commit of the last release.
pub(crate) fn last_release() -> &'static str {
    Release::default().commit()
}

/// The release versions that `--from` accepts.
pub(crate) fn releases() -> impl Iterator<Item = String> {
    let values = Release::value_variants().iter().filter_map(ValueEnum::to_possible_value);
    values.map(|value| value.get_name().to_owned())
}

/// Tests upgrading from the release `from` to the binaries in the directory `new`.
pub(crate) fn run(from: Release, new: &Path) -> Result<ExitCode> {
    let dir = workspace::target()?.join("upgrade");
    let bin_dirs = BinDirs { old: &release::build(from.commit(), &dir)?, new };
    let with_log_hint = |what: &str| format!("{what} (logs in {})", command::display_path(&dir));
    test(&dir, bin_dirs).with_context(|| with_log_hint("upgrade"))?;
    trial::test(&dir, bin_dirs, CliMode::Kvd)
        .with_context(|| with_log_hint("the --upgrade-trial test failed with `kvd run`"))?;
    trial::test(&dir, bin_dirs, CliMode::Etcd)
        .with_context(|| with_log_hint("the --upgrade-trial test failed with `kvd etcd`"))?;
    trial::test_new_directories(&dir, from, bin_dirs)
        .with_context(|| with_log_hint("the test of new data directories created by `kvd etcd` failed"))?;
    println!("tests passed: upgrade from {0}, and rollback to {0} during a trial upgrade", from.commit());
    Ok(ExitCode::SUCCESS)
}

/// Tests a regular upgrade, as opposed to a trial upgrade that can be rolled back.
fn test(dir: &Path, bin_dirs: BinDirs<'_>) -> Result<()> {
    let BinDirs { old, new } = bin_dirs;
    let mut nodes = Nodes::plan(&dir.join("cluster"), 3, BASE_PORT, CliMode::Kvd)?;
    nodes.start(Binary::plain(old))?;
    let data = Data::load(&nodes.kvctl(old))?;
    let backup = dir.join("old.backup");
    nodes.kvctl(old).run(&["snapshot", "save", &backup.to_string_lossy()])?;
    subcommands::check(&nodes.kvctl(new), "new-to-old", dir).context("new kvctl, old nodes")?;

    let writers = Writers::start("upgrade", bin_dirs, &nodes.addresses());
    rolling_restart(&mut nodes, &writers, Binary::plain(new))?;
    let written = writers.stop()?;

    retry_until("the cluster version is the newest one", || check_newest_version(&nodes, new))?;
    subcommands::check(&nodes.kvctl(old), "old-to-new", dir).context("old kvctl, new nodes")?;
    check_cluster(&nodes, bin_dirs, &data, &written).context("upgraded cluster")?;
    nodes.stop(2)?;
    nodes.expect_no_replacement(2, bin_dirs)?;
    nodes.start(Binary::plain(new))?;
    incident::play(&nodes.kvctl(new), dir).context("incident after the upgrade")?;
    drop(nodes);

    let mut restored = Nodes::plan(&dir.join("restored"), 1, RESTORED_PORT, CliMode::Kvd)?;
    restored.restore(new, &backup, false)?;
    data.check(&restored.kvctl(old)).context("restored backup")
}

/// Checks that each node has the data and all acknowledged writes.
fn check_cluster(nodes: &Nodes, bin_dirs: BinDirs<'_>, data: &Data, written: &[Writes]) -> Result<()> {
    let BinDirs { old, new } = bin_dirs;
    let pairs =
        retry_until("all nodes have the same keys", || data::read_from_all_nodes(new, &nodes.addresses()))?;
    written.iter().try_for_each(|writes| writes.check(&pairs))?;
    data.check_history(&nodes.kvctl(old))?;
    // `kvctl status` fails if the nodes' state hashes differ.
    nodes.kvctl(new).run(&["status"])?;
    data.check(&nodes.kvctl(old))
}

/// Restarts the nodes with `binary`, one at a time. Each node is made the leader before and after its restart, so that
/// every mix of versions runs under both an old and a new leader.
fn rolling_restart(nodes: &mut Nodes, writers: &Writers, binary: Binary<'_>) -> Result<()> {
    let write_with_leader = |nodes: &Nodes, leader: usize, when: &str| {
        let what =
            format!("all writers succeed on all nodes with n{} as leader ({when} its restart)", leader + 1);
        eprintln!("waiting until {what}");
        retry_until(&what, || {
            nodes.move_leader(leader)?;
            writers.wait_for_progress()?;
            ensure!(nodes.is_leader(leader)?, "another node unexpectedly became the leader");
            Ok(())
        })
    };
    for position in 0..nodes.addresses().len() {
        write_with_leader(nodes, position, "before")?;
        nodes.stop(position)?;
        // Write enough to make the other nodes compact their logs, so that this node must catch up from a snapshot.
        data::fill(&nodes.kvctl(binary.bin_dir), &format!("without-n{}", position + 1))?;
        nodes.start(binary)?;
        write_with_leader(nodes, position, "after")?;
    }
    Ok(())
}

fn check_newest_version(nodes: &Nodes, new: &Path) -> Result<()> {
    let status = nodes.kvctl(new).status(STATUS_TIMEOUT)?;
    for address in nodes.addresses() {
        let node = status.node(&address).filter(|node| node.reachable).context("a node is not responding")?;
        let (found, newest) = (node.cluster_version, node.newest_version);
        ensure!(found == newest && found > 0, "{address} has cluster version {found}, expected {newest}");
    }
    Ok(())
}

/// Repeats `attempt` until it succeeds. Returns its last error after [`STEP_TIMEOUT`].
fn retry_until<T>(what: &str, mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
    let deadline = Instant::now() + STEP_TIMEOUT;
    loop {
        match attempt() {
            Err(_) if Instant::now() < deadline => thread::sleep(POLL_INTERVAL),
            result => {
                return result.with_context(|| {
                    format!("timed out after {} s waiting until {what}", STEP_TIMEOUT.as_secs())
                });
            }
        }
    }
}
