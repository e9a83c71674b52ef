//! Tests a trial upgrade, which holds back the cluster version so that a rollback stays possible. Under load, the test
//! upgrades the cluster, rolls it back, upgrades it again and finishes the trial.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};

use super::data::{self, Data};
use super::nodes::{Binary, CliMode, Nodes};
use super::release::Release;
use super::writers::{Writers, Writes};
use super::{
    BASE_PORT, BinDirs, RESTORED_PORT, check_cluster, check_newest_version, gateway, retry_until,
    rolling_restart,
};
use crate::cluster::{NodeStatus, STATUS_TIMEOUT};

/// Users added during the trial: the first with `kvctl`, the second through the etcd API.
const USERS: [&str; 2] = ["bob", "carol"];

pub(super) fn test(dir: &Path, bin_dirs: BinDirs<'_>, cli_mode: CliMode) -> Result<()> {
    let BinDirs { old, new } = bin_dirs;
    let (released, trial) = (Binary::plain(old), Binary::trial(new));
    let mut nodes = Nodes::plan(&dir.join("cluster"), 3, BASE_PORT, cli_mode)?;
    nodes.start(released)?;
    let mut data = Data::load(&nodes.kvctl(old))?;
    let old_version = statuses(&nodes, new)?[0].cluster_version;
    let writers = Writers::start("trial", bin_dirs, &nodes.addresses());

    rolling_restart(&mut nodes, &writers, trial)?;
    // The guard is a regular file at a path where etcd needs a directory, so etcd cannot start on kvd's data.
    let has_guard = nodes.data_dir(0).join("member/snap").is_file();
    ensure!(
        has_guard == (cli_mode == CliMode::Etcd),
        "`kvd etcd` must create the guard file that keeps etcd out of the data directory, and `kvd run` must not \
         create it"
    );
    add_users(&nodes, new)?;
    data.refresh(&nodes.kvctl(old))?;
    take_snapshots(&nodes, new)?;
    let (before_backups, backups) = (writers.writes_so_far(), save_backups(&nodes, new, dir)?);
    for node in statuses(&nodes, new)? {
        let found = node.cluster_version;
        ensure!(
            found == old_version,
            "{} has cluster version {found}, expected {old_version}",
            node.client_address
        );
    }
    let status = nodes.kvctl(new).run(&["status"])?;
    // If the new binary supports no higher cluster version than the old one, the trial has nothing to hold back, and a
    // rollback is always possible.
    let raises_version = statuses(&nodes, new)?[0].newest_version > old_version;
    let shows_trial = status.contains("kvctl upgrade finish");
    ensure!(
        shows_trial == raises_version,
        "kvctl status misreports whether a trial upgrade is in progress at cluster version {old_version}:\n{status}"
    );

    rolling_restart(&mut nodes, &writers, released).context("cannot roll back to the old release")?;
    check_cluster(&nodes, bin_dirs, &data, &writers.stop()?).context("after the rollback")?;

    let writers = Writers::start("again", bin_dirs, &nodes.addresses());
    rolling_restart(&mut nodes, &writers, trial).context("second upgrade")?;
    nodes.kvctl(new).run(&["upgrade", "finish"])?;
    retry_until("the cluster version is the newest one", || check_newest_version(&nodes, new))?;
    writers.wait_for_progress()?;
    let written = writers.stop()?;
    check_cluster(&nodes, bin_dirs, &data, &written).context("after the trial")?;
    nodes.stop(0)?;
    if raises_version {
        nodes.expect_refusal(0, released, "has version")?;
    } else {
        nodes.start(released)?;
        check_cluster(&nodes, bin_dirs, &data, &written).context("rollback after `kvctl upgrade finish`")?;
    }
    drop(nodes);

    backups.iter().try_for_each(|backup| {
        check_backup(backup, old, &data, &before_backups)
            .with_context(|| format!("restoring {} with the old release", backup.display()))
    })
}

/// Starts the old release on data directories created by the new `kvd etcd`. During a trial upgrade, kvd stores its
/// files directly in the data directory, and every release must be able to open them. Outside a trial, kvd stores
/// them under `member/`. A release that predates the layout or the cluster version must refuse to start.
pub(super) fn test_new_directories(
    dir: &Path,
    release: Release,
    BinDirs { old, new }: BinDirs<'_>,
) -> Result<()> {
    for binary in [Binary::trial(new), Binary::plain(new)] {
        let mut nodes = Nodes::plan(&dir.join("cluster"), 1, BASE_PORT, CliMode::Etcd)?;
        nodes.start(binary)?;
        nodes.kvctl(new).run(&["put", "key", "kept"])?;
        let version = statuses(&nodes, new)?[0].cluster_version;
        nodes.stop(0)?;
        let member = nodes.data_dir(0).join("member");
        if binary.is_trial {
            ensure!(
                member.is_file(),
                "the guard file {} is missing or is not a regular file, so nothing stops etcd from starting in \
                 this data directory",
                member.display()
            );
            ensure!(
                version <= release.cluster_version(),
                "a new cluster on trial has cluster version {version}, which the old release does not support"
            );
        } else {
            ensure!(member.join("wal").is_dir(), "{} has no wal directory", member.display());
        }
        if version > release.cluster_version() {
            nodes.expect_refusal(0, Binary::plain(old), "has version")?;
            nodes.start(binary)?;
        } else {
            nodes.start(Binary::plain(old))?;
        }
        let value = nodes.kvctl(old).run(&["get", "key"])?;
        ensure!(value.trim() == "kept", "the test key has the value {value:?}, expected \"kept\"");
    }
    Ok(())
}

fn statuses(nodes: &Nodes, new: &Path) -> Result<Vec<NodeStatus>> {
    retry_until("all nodes respond", || {
        let status = nodes.kvctl(new).status(STATUS_TIMEOUT)?;
        let node_status = |address: &String| status.node(address).filter(|node| node.reachable).cloned();
        nodes.addresses().iter().map(node_status).collect::<Option<_>>().context("a node is not responding")
    })
}

fn add_users(nodes: &Nodes, new: &Path) -> Result<()> {
    let ([kvctl_user, etcd_user], kvctl) = (USERS, nodes.kvctl(new));
    kvctl.run_with_input(
        &["user", "add", kvctl_user, "--role", "reader", "--timeout", "1m"],
        data::PASSWORD,
    )?;
    gateway::add_user(&nodes.addresses()[0], etcd_user, data::PASSWORD, "reader")
}

/// Forces a snapshot on every node, so that its latest snapshot is written by the new binary.
fn take_snapshots(nodes: &Nodes, new: &Path) -> Result<()> {
    let before = statuses(nodes, new)?.iter().filter_map(|node| node.commit_index).max();
    data::fill(&nodes.kvctl(new), "on-trial")?;
    retry_until("each node has taken a snapshot", || {
        let oldest = statuses(nodes, new)?.iter().map(|node| node.snapshot_index).min().flatten();
        ensure!(
            oldest > before,
            "a node's latest snapshot is at log index {oldest:?}, but should be past index {before:?}"
        );
        Ok(())
    })
}

/// Saves three backups: with `kvctl`, over HTTP from n2, and through the etcd API from n3.
fn save_backups(nodes: &Nodes, new: &Path, dir: &Path) -> Result<[PathBuf; 3]> {
    let (files, addresses) = (
        ["kvctl", "http", "etcd"].map(|method| dir.join(format!("trial-{method}.backup"))),
        nodes.addresses(),
    );
    // The file may be left from another cluster's trial.
    nodes.kvctl(new).run(&["snapshot", "save", "--force", &files[0].to_string_lossy()])?;
    fs::write(&files[1], gateway::get(&addresses[1], "/snapshot")?)?;
    fs::write(&files[2], gateway::snapshot(&addresses[2])?)?;
    Ok(files)
}

/// Restores a backup with the old release, and checks its keys, history, lease, users and passwords.
fn check_backup(backup: &Path, old: &Path, data: &Data, written: &[Writes]) -> Result<()> {
    let mut restored = Nodes::plan(&backup.with_file_name("restored"), 1, RESTORED_PORT, CliMode::Kvd)?;
    restored.restore(old, backup, true)?;
    let (kvctl, pairs) = (restored.kvctl(old), data::read_from_all_nodes(old, &restored.addresses())?);
    written.iter().try_for_each(|writes| writes.check_puts(&pairs))?;
    data.check(&kvctl)?;
    data.check_history(&kvctl)?;
    kvctl.run(&["auth", "enable"])?;
    USERS.iter().try_for_each(|user| data::check_login(&kvctl, user))
}
