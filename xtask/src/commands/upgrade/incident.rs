//! In the upgraded cluster, a team applies its configuration, finds another user's bad change, and undoes it.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use super::data::PASSWORD;
use crate::cluster::Kvctl;

/// Enables authentication. Temporary files go to `dir`.
pub(super) fn play(kvctl: &Kvctl, dir: &Path) -> Result<()> {
    kvctl.run_with_input(&["shell"], "role add pay\nrole allow pay read-write pay/ --prefix\n")?;
    kvctl.run_with_input(&["user", "add", "pay", "--role", "pay", "--timeout", "1m"], PASSWORD)?;
    kvctl.run(&["auth", "enable"])?;
    let run = |user: &str, arguments: &[&str]| {
        let login = ["--user", user, "--password-file", "/dev/stdin", "--timeout", "1m", "-o", "json"];
        kvctl.run_with_input(&[&login, arguments].concat(), PASSWORD)
    };
    let read = |user: &str, arguments: &[&str]| -> Result<Vec<Value>> {
        Ok(run(user, arguments)?.lines().map(serde_json::from_str).collect::<Result<_, _>>()?)
    };

    let old = &read("alice", &["get", "data/history"])?[0];
    ensure!(
        old["trigger"] == "unknown" && old["time"].is_null(),
        "a key of the old release has a stamp: {old}"
    );
    ensure!(
        run("alice", &["get", "data/history", "--at", "1h ago"]).is_err(),
        "a time before the upgrade found a revision"
    );

    let config = dir.join("config");
    fs::create_dir_all(&config)?;
    fs::write(config.join("limit"), "100")?;
    run("pay", &["apply", &config.to_string_lossy(), "--prefix", "pay/", "--yes"])?;
    run("root", &["put", "pay/limit", "0"])?;
    let history = read("pay", &["history", "pay/limit"])?;
    let users = Vec::from_iter(history.iter().map(|change| &change["user"]));
    ensure!(users == ["root", "pay"], "wrong users in {history:?}");
    let good = history[1]["time"].as_str().context("the change has no time")?;
    ensure!(read("pay", &["get", "pay/limit", "--at", good])?[0]["value"] == "100", "wrong value at {good}");
    let plans = dir.to_string_lossy();
    run("pay", &["undo", "pay/limit", "--to-time", good, "--as-of", "now", "--plan-dir", &plans, "--yes"])?;
    let undone = &read("pay", &["get", "pay/limit"])?[0];
    ensure!(undone["value"] == "100" && undone["user"] == "pay", "the undo left {undone}");
    Ok(())
}
