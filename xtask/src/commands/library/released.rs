//! Checks that the programs in the last release's guides compile against the last commit without a warning, and share a
//! cluster with the current programs.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};

use super::{Crate, Replica, code_blocks, restart_under_load, with_production_snippets};
use crate::commands::upgrade::last_release;
use crate::scratch::free_addresses;
use crate::{command, workspace};

pub(super) const DENY_WARNINGS: &str = "#![deny(warnings)]\n";

/// Returns a file of the last release.
pub(crate) fn read(path: &str) -> Result<String> {
    command::output(workspace::command("git").args(["show", &format!("{}:{path}", last_release())]))
}

/// Tests a rolling upgrade of the library and a rollback, under load, with three binaries: the released program with the
/// released library, the same program with the last commit, and `source` with the last commit. Leaves `source` built in `bank`.
pub(super) fn test_library_upgrade(bank: &Crate, source: &str) -> Result<()> {
    let guide = read("docs/library.md")?;
    let code = code_blocks(&guide, "rust src/main.rs");
    let program = code.first().context("the released guide has no `rust src/main.rs` code block")?;
    let program = with_production_snippets(program, &guide)?;
    // The guide's later blocks define functions that its `main` does not call.
    let all_blocks = format!("#![allow(dead_code)]\n{}", code.join("\n"));
    for other in [all_blocks, code_blocks(&guide, "rust src/main.rs of version 2").join("\n")] {
        fs::write(bank.dir.join("src/main.rs"), format!("{DENY_WARNINGS}{other}"))?;
        command::run(&mut bank.cargo(["build", "--all-targets"]))?;
    }

    let repository = format!("file://{}\", rev = \"{}", workspace::root().display(), last_release());
    let dependencies = code_blocks(&guide, "toml Cargo.toml").concat().replace("REPOSITORY", &repository);
    let released = Crate::new("released", &dependencies)?;
    fs::write(released.dir.join("src/main.rs"), &program)?;
    command::run(&mut released.cargo(["build"]))?;
    let old = bank.dir.join("bank-released");
    fs::copy(released.target.join("debug/released"), &old)?;

    let new = bank.target.join("debug/bank");
    let recompiled = bank.dir.join("bank-recompiled");
    fs::write(bank.dir.join("src/main.rs"), format!("{DENY_WARNINGS}{program}"))?;
    command::run(&mut bank.cargo(["build"]))?;
    fs::copy(&new, &recompiled)?;
    fs::write(bank.dir.join("src/main.rs"), format!("{DENY_WARNINGS}{source}"))?;
    command::run(&mut bank.cargo(["build"]))?;

    let addresses = free_addresses(3)?;
    let initial_members = addresses.join(",");
    let start = |binary: &Path, at: usize| {
        Replica::start(binary, &bank.dir.join(format!("releases/{at}")), &addresses[at], &initial_members)
    };
    let mut replicas = (0..3).map(|at| start(&old, at)).collect::<Result<Vec<_>>>()?;
    let mut balance = 0;
    // Upgrade each replica, then roll the first one back.
    for (at, binary) in [(0, &new), (1, &recompiled), (2, &new), (0, &old)] {
        for replica in &mut replicas {
            balance += 1;
            replica.expect("pay ann 1", &format!("Ok(Some({balance}))"))?;
        }
        restart_under_load(&mut replicas, at, &mut balance, || start(binary, at))?;
        replicas[at].expect("show", &format!("Ok(Bank({{\"ann\": {balance}}}))"))?;
        // `compared` checks that the replicas have the same state. It runs on the current library.
        replicas[if binary == &old { 1 } else { at }].expect("compared", "Ok(())")?;
    }
    Ok(())
}
