//! Runs a three-node cluster of the SQLite service from docs/library-database.md over mutual TLS, and tests crashes,
//! member replacement, a rolling upgrade and a restore.
//!
//! The service stores text notes. Each test command appends a unique number to the same note, so a lost or repeated
//! command shows up as a missing or duplicate number.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};

use super::Replica;
use crate::command;
use crate::scratch::free_addresses;

const KILLS: usize = 12;
const COMMANDS_PER_KILL: u64 = 100;
const ROWS: u64 = 2000;
const ROW_BYTES: u64 = 100_000;
/// The limit for a process's memory, not counting the page cache.
const MAX_MEMORY_BYTES: u64 = ROWS * ROW_BYTES / 3;

struct Cluster<'a> {
    dir: &'a Path,
    addresses: Vec<String>,
    replicas: Vec<Replica>,
    next_number: u64,
    acknowledged: BTreeSet<u64>,
    /// The commands whose outcome is unknown.
    uncertain: BTreeSet<u64>,
    rows: u64,
    peak_memory: u64,
}

/// `released_binary` is version 1 as the last release's guide wrote it.
pub(super) fn run(dir: &Path, released_binary: &Path, v1_binary: &Path, v2_binary: &Path) -> Result<()> {
    let mut cluster = Cluster {
        dir,
        addresses: free_addresses(3)?,
        replicas: Vec::new(),
        next_number: 0,
        acknowledged: BTreeSet::new(),
        uncertain: BTreeSet::new(),
        rows: 0,
        peak_memory: 0,
    };
    cluster.start_all(released_binary)?;
    // The restarts replace the released program one replica at a time.
    for round in 0..KILLS {
        // Alternate between the leader and a follower.
        let victim = (cluster.leader()? + round % 2) % 3;
        cluster.restart_under_load(victim, v1_binary)?;
    }
    cluster.fill()?;
    cluster.replace_member(v1_binary).context("member replacement")?;
    cluster.upgrade(v2_binary).context("rolling upgrade")?;
    cluster.replace_member(v2_binary).context("member replacement from a snapshot")?;
    cluster.restore(v2_binary).context("restore")?;
    let peak = cluster.peak_memory;
    ensure!(
        peak <= MAX_MEMORY_BYTES,
        "a replica used {peak} bytes of memory, but the limit is {MAX_MEMORY_BYTES} bytes"
    );
    println!(
        "database: {} acknowledged commands were each applied exactly once; with {} MB of rows, peak memory use \
         was {} MB",
        cluster.acknowledged.len(),
        ROWS * ROW_BYTES / 1_000_000,
        peak / 1_000_000
    );
    Ok(())
}

impl Cluster<'_> {
    fn data_dir(&self, index: usize) -> PathBuf {
        self.dir.join(format!("data/{index}"))
    }

    fn command(&self, binary: &Path, index: usize) -> Command {
        let mut command = Command::new(binary);
        command.arg(self.data_dir(index)).args([&self.addresses[index], &self.addresses.join(",")]);
        command.env("CERTS", self.dir.join("certs"));
        command
    }

    fn start(&mut self, binary: &Path, index: usize) -> Result<()> {
        self.replicas.insert(index, Replica::spawn(self.command(binary, index))?);
        Ok(())
    }

    fn start_all(&mut self, binary: &Path) -> Result<()> {
        (0..3).try_for_each(|index| self.start(binary, index))
    }

    /// Kills a replica and returns its unread responses.
    fn kill(&mut self, index: usize) -> Vec<String> {
        let Replica { child, responses, peak_memory } = self.replicas.remove(index);
        drop(child);
        self.peak_memory = self.peak_memory.max(peak_memory.join().unwrap_or(u64::MAX));
        responses.into_iter().collect()
    }

    fn leader(&mut self) -> Result<usize> {
        for index in (0..3).cycle().take(9) {
            if self.replicas[index].request("leads")? == "Ok(true)" {
                return Ok(index);
            }
        }
        bail!("no replica is the leader")
    }

    /// Kills and restarts a replica while all three are executing commands.
    fn restart_under_load(&mut self, victim: usize, binary: &Path) -> Result<()> {
        let mut sent = Vec::new();
        for replica in &mut self.replicas {
            let numbers = self.next_number..self.next_number + COMMANDS_PER_KILL;
            self.next_number = numbers.end;
            replica.send(
                &numbers.clone().map(|number| format!("append numbers {number},\n")).collect::<String>(),
            )?;
            sent.push(numbers);
        }
        let before_kill = (0..COMMANDS_PER_KILL / 10).map(|_| self.replicas[victim].read_response());
        let mut victim_responses =
            before_kill.collect::<Result<Vec<_>>>()?.into_iter().chain(self.kill(victim));
        self.start(binary, victim)?;
        for (index, numbers) in sent.into_iter().enumerate() {
            for number in numbers {
                let response = if index == victim {
                    victim_responses.next()
                } else {
                    Some(self.replicas[index].read_response()?)
                };
                let Some(response) = response else {
                    // The killed process ran commands one at a time, so only this one can have been in flight. The
                    // later ones were never started.
                    self.uncertain.insert(number);
                    break;
                };
                ensure!(response.starts_with("Ok("), "command {number} returned {response}");
                self.acknowledged.insert(number);
            }
        }
        self.verify()
    }

    fn fill(&mut self) -> Result<()> {
        for row in 0..ROWS {
            let text = format!("{row:010}").repeat(ROW_BYTES as usize / 10);
            self.replicas[0].send(&format!("append row{row} {text}\n"))?;
            let response = self.replicas[0].read_response()?;
            ensure!(response == format!("Ok({ROW_BYTES})"), "row {row} returned {response}");
        }
        self.rows = ROWS;
        self.verify()
    }

    fn replace_member(&mut self, binary: &Path) -> Result<()> {
        self.kill(2);
        fs::remove_dir_all(self.data_dir(2))?;
        self.start(binary, 2)?;
        self.change_members(&format!("replace {0} {0}", self.addresses[2]))?;
        self.verify()?;
        // Restart another replica, so that a quorum has to include the new member.
        self.restart_under_load(0, binary)
    }

    fn change_members(&mut self, line: &str) -> Result<()> {
        self.replicas[0].expect(line, "Ok(())")
    }

    fn upgrade(&mut self, binary: &Path) -> Result<()> {
        self.replicas[0].expect("append draft text", "Ok(4)")?;
        for index in 0..3 {
            if index > 0 {
                self.replicas[0].expect("delete draft", "Err(TooNew { version: 1 })")?;
            }
            self.restart_under_load(index, binary)?;
        }
        self.replicas[0].expect("delete draft", "Ok(0)")?;
        self.verify()
    }

    /// Takes a backup, deletes a row, and checks that restoring over the existing database brings the row back.
    fn restore(&mut self, binary: &Path) -> Result<()> {
        let backup = self.dir.join("notes.backup");
        let saved = self.replicas[1].request(&format!("backup {}", backup.display()))?;
        ensure!(saved.starts_with("Ok("), "cannot save the backup: {saved}");
        self.replicas[0].expect("delete row7", "Ok(0)")?;
        self.kill_all();
        [self.data_dir(0).join("raft"), self.data_dir(1), self.data_dir(2)]
            .iter()
            .try_for_each(fs::remove_dir_all)?;
        command::run(self.command(binary, 0).env("RESTORE", &backup))?;
        self.start_all(binary)?;
        for index in 1..3 {
            self.change_members(&format!("add {}", self.addresses[index]))?;
        }
        self.verify()?;
        self.restart_under_load(0, binary)?;
        self.kill_all();
        Ok(())
    }

    fn kill_all(&mut self) {
        while !self.replicas.is_empty() {
            self.kill(0);
        }
    }

    fn verify(&mut self) -> Result<()> {
        for replica in &mut self.replicas {
            let response = replica.request("select text from notes where name = 'numbers'")?;
            let note = response.strip_prefix("Ok(Ok(\"").and_then(|text| text.strip_suffix("\"))"));
            let mut applied = BTreeSet::new();
            for number in note.with_context(|| response.clone())?.split_terminator(',') {
                ensure!(applied.insert(number.parse::<u64>()?), "command {number} was applied twice");
            }
            let mismatched = &(&applied - &self.uncertain) ^ &self.acknowledged;
            ensure!(
                mismatched.is_empty(),
                "these commands were either acknowledged but lost, or applied but never proposed: {mismatched:?}"
            );
            let size = format!("Ok(Ok(\"{}\"))", self.rows * ROW_BYTES);
            replica.expect("select ifnull(sum(length(text)), 0) from notes where name like 'row%'", &size)?;
        }
        // `compared` checks that the replicas have the same state.
        self.replicas[0].expect("compared", "Ok(())")
    }
}
