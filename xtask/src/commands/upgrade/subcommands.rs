//! Runs the main subcommands of a given `kvctl` binary against the cluster, and checks their results.

use std::fs;
use std::path::Path;
use std::process::Stdio;

use anyhow::{Context, Result, ensure};

use super::retry_until;
use crate::cluster::Kvctl;

/// Exercises the subcommands on `key`, which must not exist yet. Temporary files go to `dir`.
pub(super) fn check(kvctl: &Kvctl, key: &str, dir: &Path) -> Result<()> {
    kvctl.run(&["put", key, "one"])?;
    kvctl.expect(&["get", key], "one")?;
    kvctl.run(&["txn", "--if", &format!("absent {key}/txn"), "--then", &format!("put {key} two")])?;
    kvctl.expect(&["get", key], "two")?;
    watch(kvctl, key, &dir.join("watch.out"))?;

    let lease = kvctl.run(&["lease", "grant", "10m"])?;
    let lease = lease.trim();
    kvctl.run(&["put", key, "leased", "--lease", lease])?;
    kvctl.run(&["lease", "renew", lease])?;
    kvctl.expect(&["lease", "keys", lease], key)?;
    kvctl.run(&["lease", "revoke", lease])?;
    kvctl.run(&["put", key, "again", "--if-absent"])?;

    kvctl.expect(&["lock", &format!("{key}/lock"), "--wait", "30s", "--", "echo", "held"], "held")?;
    for arguments in [&["status"][..], &["member", "list"]] {
        let output = kvctl.run(arguments)?;
        let is_complete = ["n1", "n2", "n3"].iter().all(|name| output.contains(name));
        ensure!(is_complete, "kvctl {}: expected three nodes, found\n{output}", arguments.join(" "));
    }
    let backup = dir.join(format!("{key}.backup"));
    // An earlier cluster's file would be kept.
    _ = fs::remove_file(&backup);
    kvctl.run(&["snapshot", "save", &backup.to_string_lossy()])?;
    ensure!(fs::metadata(&backup)?.len() > 0, "{} is empty", backup.display());
    Ok(())
}

/// Checks that a watch replays the key's history and then reports a new change.
fn watch(kvctl: &Kvctl, key: &str, output: &Path) -> Result<()> {
    let current: serde_json::Value = serde_json::from_str(&kvctl.run(&["get", key, "-o", "json"])?)?;
    let mut command = kvctl.command();
    command.args(["watch", key, "--rev", &current["create_revision"].to_string()]).stdin(Stdio::null());
    let mut child = command.stdout(fs::File::create(output)?).spawn().context("cannot start kvctl watch")?;
    let wait_for_events = |values: &[&str]| {
        let expected: String = values.iter().map(|value| format!("put\t{key}\t{value}\n")).collect();
        retry_until("the watch reports all changes", || {
            let found = fs::read_to_string(output)?;
            ensure!(found == expected, "found {found:?}, expected {expected:?}");
            Ok(())
        })
    };
    let result = wait_for_events(&["one", "two"])
        .and_then(|()| kvctl.run(&["put", key, "three"]))
        .and_then(|_| wait_for_events(&["one", "two", "three"]));
    child.kill()?;
    child.wait()?;
    result
}
