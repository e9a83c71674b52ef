//! Tests a trial upgrade, which holds back the cluster version so that a rollback stays possible. Under load, the test
//! upgrades the cluster, rolls it back, upgrades it again and finishes the trial.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};

use super::data::{self, Data};
use super::nodes::{Flags, Nodes, Program};
use super::release::Release;
use super::writers::{Writers, Writes};
use super::{
    BASE_PORT, Programs, RESTORED_PORT, check_cluster, gateway, has_newest_version, replace_nodes, until,
};
use crate::cluster::{NodeStatus, STATUS_TIMEOUT};

/// Users added during the trial: the first with `kvctl`, the second through the etcd API.
const USERS: [&str; 2] = ["bob", "carol"];

pub(super) fn test(dir: &Path, release: Release, programs: Programs<'_>, flags: Flags) -> Result<()> {
    let Programs { old, new } = programs;
    let (released, on_trial) = (Program::plain(old), Program::on_trial(new));
    let mut nodes = Nodes::plan(&dir.join("cluster"), 3, BASE_PORT, flags)?;
    nodes.start(released)?;
    let mut data = Data::load(&nodes.kvctl(old))?;
    let held = statuses(&nodes, new)?[0].cluster_version;
    let writers = Writers::start("trial", programs, &nodes.addresses());

    replace_nodes(&mut nodes, &writers, on_trial)?;
    let guard = if release.has_member_layout() { "member/snap" } else { "member" };
    let has_guard = nodes.data_dir(0).join(guard).is_file();
    ensure!(
        has_guard == (flags == Flags::Etcd),
        "`kvd etcd` must create the guard file that keeps etcd out of the data directory, and `kvd run` must not \
         create it"
    );
    add_users(&nodes, new)?;
    data.refresh(&nodes.kvctl(old))?;
    take_snapshots(&nodes, new)?;
    let (before_backups, backups) = (writers.so_far(), save_backups(&nodes, new, dir)?);
    for node in statuses(&nodes, new)? {
        let found = node.cluster_version;
        ensure!(found == held, "{} has cluster version {found}, expected {held}", node.client_address);
    }
    let status = nodes.kvctl(new).run(&["status"])?;
    // If both binaries have the same cluster version, a trial holds nothing back, and a rollback is always possible.
    let raises_version = statuses(&nodes, new)?[0].newest_version > held;
    let shows_trial = status.contains("kvctl upgrade finish");
    ensure!(
        shows_trial == raises_version,
        "kvctl status misreports whether a trial upgrade is in progress at cluster version {held}:\n{status}"
    );

    replace_nodes(&mut nodes, &writers, released).context("cannot roll back to the old release")?;
    check_cluster(&nodes, programs, &data, &writers.stop()?).context("after the rollback")?;

    let writers = Writers::start("again", programs, &nodes.addresses());
    replace_nodes(&mut nodes, &writers, on_trial).context("second upgrade")?;
    nodes.kvctl(new).run(&["upgrade", "finish"])?;
    until("the cluster version is the newest one", || has_newest_version(&nodes, new))?;
    writers.succeed_everywhere()?;
    let written = writers.stop()?;
    check_cluster(&nodes, programs, &data, &written).context("after the trial")?;
    nodes.stop(0)?;
    if raises_version {
        nodes.expect_refusal(0, released, "has version")?;
    } else {
        nodes.start(released)?;
        check_cluster(&nodes, programs, &data, &written).context("rollback after `kvctl upgrade finish`")?;
    }
    drop(nodes);

    backups.iter().try_for_each(|backup| {
        check_backup(backup, release, old, &data, &before_backups)
            .with_context(|| format!("restoring {} with the old release", backup.display()))
    })
}

/// Starts the old release on data directories created by the new `kvd etcd`. A trial upgrade uses the flat layout, which
/// every release must open. Otherwise the `member/` layout is used, which releases that predate it must reject.
pub(super) fn test_new_directories(
    dir: &Path,
    release: Release,
    Programs { old, new }: Programs<'_>,
) -> Result<()> {
    for program in [Program::on_trial(new), Program::plain(new)] {
        let mut nodes = Nodes::plan(&dir.join("cluster"), 1, BASE_PORT, Flags::Etcd)?;
        nodes.start(program)?;
        nodes.kvctl(new).run(&["put", "key", "kept"])?;
        nodes.stop(0)?;
        let member = nodes.data_dir(0).join("member");
        if program.is_on_trial {
            ensure!(
                member.is_file(),
                "the guard file {} is missing or is not a regular file, so nothing stops etcd from starting in \
                 this data directory",
                member.display()
            );
            nodes.start(Program::plain(old))?;
        } else {
            ensure!(member.join("wal").is_dir(), "{} has no wal directory", member.display());
            if release.has_member_layout() {
                nodes.start(Program::plain(old))?;
            } else {
                nodes.expect_refusal(0, Program::plain(old), "contains the data of etcd")?;
                nodes.start(program)?;
            }
        }
        let value = nodes.kvctl(old).run(&["get", "key"])?;
        ensure!(value.trim() == "kept", "the test key has the value {value:?}, expected \"kept\"");
    }
    Ok(())
}

fn statuses(nodes: &Nodes, new: &Path) -> Result<Vec<NodeStatus>> {
    until("all nodes respond", || {
        let status = nodes.kvctl(new).status(STATUS_TIMEOUT)?;
        let of = |address: &String| status.of(address).filter(|node| node.reachable).cloned();
        nodes.addresses().iter().map(of).collect::<Option<_>>().context("a node is not responding")
    })
}

fn add_users(nodes: &Nodes, new: &Path) -> Result<()> {
    let ([native, of_etcd], kvctl) = (USERS, nodes.kvctl(new));
    kvctl.run_with_input(&["user", "add", native, "--role", "reader", "--timeout", "1m"], data::PASSWORD)?;
    gateway::add_user(&nodes.addresses()[0], of_etcd, data::PASSWORD, "reader")
}

/// Forces a snapshot on every node, so that its latest snapshot is written by the new binary.
fn take_snapshots(nodes: &Nodes, new: &Path) -> Result<()> {
    let before = statuses(nodes, new)?.iter().filter_map(|node| node.commit_index).max();
    data::fill(&nodes.kvctl(new), "on-trial")?;
    until("each node has taken a snapshot", || {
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
    let (files, addresses) =
        (["kvctl", "http", "etcd"].map(|way| dir.join(format!("trial-{way}.backup"))), nodes.addresses());
    nodes.kvctl(new).run(&["snapshot", "save", &files[0].to_string_lossy()])?;
    fs::write(&files[1], gateway::get(&addresses[1], "/snapshot")?)?;
    fs::write(&files[2], gateway::snapshot(&addresses[2])?)?;
    Ok(files)
}

/// Restores a backup with the old release, and checks its keys, history, lease, users and passwords.
fn check_backup(backup: &Path, release: Release, old: &Path, data: &Data, written: &[Writes]) -> Result<()> {
    let mut restored = Nodes::plan(&backup.with_file_name("restored"), 1, RESTORED_PORT, Flags::Kvd)?;
    restored.restore(old, backup, release.has_flags_of_etcd())?;
    let (kvctl, pairs) = (restored.kvctl(old), data::of_all_nodes(old, &restored.addresses())?);
    written.iter().try_for_each(|writes| writes.check_puts(&pairs))?;
    data.check(&kvctl)?;
    if release.has_flags_of_etcd() {
        data.check_history(&kvctl)?;
    }
    kvctl.run(&["auth", "enable"])?;
    USERS.iter().try_for_each(|user| data::check_login(&kvctl, user))
}
