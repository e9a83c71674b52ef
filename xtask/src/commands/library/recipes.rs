//! Follows the guide's recipes for a leadership transfer, an unreachable member, a moved replica, sessions and expiry.

use std::time::Instant;
use std::{fs, thread};

use anyhow::{Context, Result, ensure};

use super::released::DENY_WARNINGS;
use super::{Crate, RESPONSE_TIMEOUT, Replica, code_blocks};
use crate::process::POLL_INTERVAL;
use crate::scratch::free_addresses;
use crate::{command, workspace};

/// `bank` must have been built with the guide's additional commands.
pub(super) fn run(bank: &Crate) -> Result<()> {
    let addresses = free_addresses(4)?;
    let binary = bank.target.join("debug/bank");
    let initial_members = addresses[..3].join(",");
    let start = |at: usize, address: &str| {
        Replica::start(&binary, &bank.dir.join(format!("recipes/{at}")), address, &initial_members)
    };
    let mut replicas = (0..3).map(|at| start(at, &addresses[at])).collect::<Result<Vec<_>>>()?;
    let leads = replicas.iter_mut().map(|replica| replica.request("leads")).collect::<Result<Vec<_>>>()?;
    let former = leads.iter().position(|leads| leads == "Ok(true)").context("no replica is the leader")?;
    let successor = (former + 1) % 3;
    let transferred = replicas[former].request(&format!("transfer {}", addresses[successor]))?;
    ensure!(transferred.starts_with("Ok("), "cannot transfer leadership: {transferred}");
    let mut leader = replicas.remove(successor);
    leader.expect("leads", "Ok(true)")?;

    // Kill the former leader, which has moved down one place if its successor came before it.
    drop(replicas.remove(former.min(1)));
    wait_for_silent_members(&mut leader, |silent| silent != "[]").context("a killed member")?;
    let mut moved = start(former, &addresses[3])?;
    moved.expect("pay ann 1", "Ok(Some(1))")?;
    wait_for_silent_members(&mut leader, |silent| silent == "[]").context("a moved member")
}

/// Runs the guide's `seats` module under a program that asserts its own results, and its simulation.
/// Overwrites the program in `bank`.
pub(super) fn test_seats(bank: &Crate, guide: &str) -> Result<()> {
    let checks = fs::read_to_string(workspace::root().join("xtask/library/seats_check.rs"))?;
    fs::write(bank.dir.join("src/seats.rs"), code_blocks(guide, "rust src/seats.rs").concat())?;
    fs::write(bank.dir.join("src/main.rs"), format!("{DENY_WARNINGS}{checks}"))?;
    command::run(&mut bank.cargo(["run"]))?;
    command::run(&mut bank.cargo(["test"]))
}

fn wait_for_silent_members(leader: &mut Replica, is_expected: impl Fn(&str) -> bool) -> Result<()> {
    let deadline = Instant::now() + RESPONSE_TIMEOUT;
    loop {
        let silent = leader.request("silent")?;
        if is_expected(&silent) {
            return Ok(());
        }
        ensure!(Instant::now() < deadline, "the leader still lists these members as silent: {silent}");
        thread::sleep(POLL_INTERVAL);
    }
}
