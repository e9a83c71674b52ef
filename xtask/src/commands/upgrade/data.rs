//! Test data loaded into the old cluster before the upgrade: keys, history, a lease, users and roles.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use serde::Deserialize;
use serde_json::Value;

use crate::cluster::Kvctl;

/// The id of the lease. `kvctl` takes it in hexadecimal.
pub(super) const LEASE: u64 = 0xa1;
pub(super) const PASSWORD: &str = "password";
/// The `kvctl` commands whose output must be the same before and after the upgrade.
const QUERIES: [&str; 4] = ["get data/ --prefix", "lease keys a1", "user list", "role list"];

/// Keys with their values.
pub(super) type Pairs = BTreeMap<String, String>;

/// The old cluster's responses to [`QUERIES`], used as the baseline.
pub(super) struct Data {
    baseline: Vec<String>,
    /// The revision of the first value of `data/history`.
    revision: String,
}

impl Data {
    pub(super) fn load(kvctl: &Kvctl) -> Result<Self> {
        fill(kvctl, "data")?;
        kvctl.run(&["put", "data/history", "first"])?;
        let first: Value = serde_json::from_str(&kvctl.run(&["get", "data/history", "-o", "json"])?)?;
        let script = "put data/history second\ndel data/7\nlease grant --id a1 1h\n\
                      put data/leased yes --lease a1\nrole add reader\nrole allow reader read data/ --prefix\n";
        kvctl.run_with_input(&["shell"], script)?;
        kvctl.run_with_input(&["user", "add", "root", "--role", "root", "--timeout", "1m"], PASSWORD)?;
        kvctl.run_with_input(&["user", "add", "alice", "--role", "reader", "--timeout", "1m"], PASSWORD)?;
        Ok(Self { baseline: run_queries(kvctl)?, revision: first["mod_revision"].to_string() })
    }

    /// Makes the current responses the baseline.
    pub(super) fn refresh(&mut self, kvctl: &Kvctl) -> Result<()> {
        self.baseline = run_queries(kvctl)?;
        Ok(())
    }

    /// Checks that an old revision is readable. Separate from `check`, because a restored backup may have no history.
    pub(super) fn check_history(&self, kvctl: &Kvctl) -> Result<()> {
        kvctl.expect(&["get", "data/history", "--rev", &self.revision], "first")
    }

    /// Compares the current responses with the baseline.
    pub(super) fn check(&self, kvctl: &Kvctl) -> Result<()> {
        for ((query, old), new) in QUERIES.iter().zip(&self.baseline).zip(run_queries(kvctl)?) {
            ensure!(new == *old, "kvctl {query}: found\n{new}\nexpected\n{old}");
        }
        Ok(())
    }
}

/// Checks that `user` can authenticate with the test password and read a key.
pub(super) fn check_login(kvctl: &Kvctl, user: &str) -> Result<()> {
    // Use a long timeout, because an unoptimised build takes seconds to hash a password.
    let get = ["--user", user, "--password-file", "/dev/stdin", "--timeout", "1m", "get", "data/history"];
    let value = kvctl.run_with_input(&get, PASSWORD)?;
    ensure!(value.trim_end() == "second", "{user} read {value:?}, expected \"second\"");
    Ok(())
}

/// Writes enough keys under `prefix` to fill several log segments and trigger several snapshots.
pub(super) fn fill(kvctl: &Kvctl, prefix: &str) -> Result<()> {
    let script: String =
        (0..200).map(|number| format!("append {prefix}/{number} {number:01000}\n")).collect();
    kvctl.run_with_input(&["shell", "--timeout", "30s"], &script).map(drop)
}

/// Reads each node's local copy of the keys. Fails if the copies differ.
pub(super) fn read_from_all_nodes(bin_dir: &Path, addresses: &[String]) -> Result<Pairs> {
    #[derive(Deserialize)]
    struct Pair {
        key: String,
        value: String,
    }
    let export = |address: &String| {
        let kvctl = Kvctl::new(bin_dir.join("kvctl"), address.clone());
        kvctl.run(&["export", "--endpoints-only", "--consistency", "serializable"])
    };
    let first = export(&addresses[0])?;
    for address in &addresses[1..] {
        ensure!(export(address)? == first, "{address} and {} have different keys", addresses[0]);
    }
    let pairs = first.lines().map(|line| serde_json::from_str(line).map(|Pair { key, value }| (key, value)));
    pairs.collect::<Result<_, _>>().context("cannot parse the output of kvctl export")
}

fn run_queries(kvctl: &Kvctl) -> Result<Vec<String>> {
    let run_query = |query: &&str| kvctl.run(&query.split(' ').chain(["-o", "json"]).collect::<Vec<_>>());
    QUERIES.iter().map(run_query).collect()
}
