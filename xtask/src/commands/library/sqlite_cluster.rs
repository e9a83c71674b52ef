//! Runs a three-node cluster of the guide's SQLite service over mutual TLS, and tests crashes, member replacement, a
//! rolling upgrade and a restore.
//!
//! Each command appends a unique number to one note, so the note shows every lost or repeated command.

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

pub(super) fn run(dir: &Path, first: &Path, second: &Path) -> Result<()> {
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
    cluster.start_all(first)?;
    for round in 0..KILLS {
        let victim = (cluster.leader()? + round % 2) % 3;
        cluster.restart_under_load(victim, first)?;
    }
    cluster.fill()?;
    cluster.replace_member(first).context("member replacement")?;
    cluster.upgrade(second).context("rolling upgrade")?;
    cluster.replace_member(second).context("member replacement from a snapshot")?;
    cluster.restore(second).context("restore")?;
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
    fn home(&self, at: usize) -> PathBuf {
        self.dir.join(format!("data/{at}"))
    }

    fn command(&self, binary: &Path, at: usize) -> Command {
        let mut command = Command::new(binary);
        command.arg(self.home(at)).args([&self.addresses[at], &self.addresses.join(",")]);
        command.env("CERTS", self.dir.join("certs"));
        command
    }

    fn start(&mut self, binary: &Path, at: usize) -> Result<()> {
        self.replicas.insert(at, Replica::spawn(self.command(binary, at))?);
        Ok(())
    }

    fn start_all(&mut self, binary: &Path) -> Result<()> {
        (0..3).try_for_each(|at| self.start(binary, at))
    }

    /// Kills a replica and returns its unread responses.
    fn kill(&mut self, at: usize) -> Vec<String> {
        let Replica { child, answers, peak_memory } = self.replicas.remove(at);
        drop(child);
        self.peak_memory = self.peak_memory.max(peak_memory.join().unwrap_or(u64::MAX));
        answers.into_iter().collect()
    }

    fn leader(&mut self) -> Result<usize> {
        for at in (0..3).cycle().take(9) {
            if self.replicas[at].ask("leads")? == "Ok(true)" {
                return Ok(at);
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
        let early = (0..COMMANDS_PER_KILL / 10).map(|_| self.replicas[victim].answer());
        let mut of_victim = early.collect::<Result<Vec<_>>>()?.into_iter().chain(self.kill(victim));
        self.start(binary, victim)?;
        for (at, numbers) in sent.into_iter().enumerate() {
            for number in numbers {
                let response =
                    if at == victim { of_victim.next() } else { Some(self.replicas[at].answer()?) };
                let Some(response) = response else {
                    // Only this command was in flight: the killed process ran them one at a time and never started the
                    // rest.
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
            let response = self.replicas[0].answer()?;
            ensure!(response == format!("Ok({ROW_BYTES})"), "row {row} returned {response}");
        }
        self.rows = ROWS;
        self.verify()
    }

    fn replace_member(&mut self, binary: &Path) -> Result<()> {
        self.kill(2);
        fs::remove_dir_all(self.home(2))?;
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
        for at in 0..3 {
            if at > 0 {
                self.replicas[0].expect("delete draft", "Err(TooNew { version: 1 })")?;
            }
            self.restart_under_load(at, binary)?;
        }
        self.replicas[0].expect("delete draft", "Ok(0)")?;
        self.verify()
    }

    /// Takes a backup, deletes a row, and checks that restoring over the existing database brings the row back.
    fn restore(&mut self, binary: &Path) -> Result<()> {
        let backup = self.dir.join("notes.backup");
        let saved = self.replicas[1].ask(&format!("backup {}", backup.display()))?;
        ensure!(saved.starts_with("Ok("), "cannot save the backup: {saved}");
        self.replicas[0].expect("delete row7", "Ok(0)")?;
        self.kill_all();
        [self.home(0).join("raft"), self.home(1), self.home(2)].iter().try_for_each(fs::remove_dir_all)?;
        command::run(self.command(binary, 0).env("RESTORE", &backup))?;
        self.start_all(binary)?;
        for at in 1..3 {
            self.change_members(&format!("add {}", self.addresses[at]))?;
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
            let response = replica.ask("select text from notes where name = 'numbers'")?;
            let note = response.strip_prefix("Ok(Ok(\"").and_then(|text| text.strip_suffix("\"))"));
            let mut applied = BTreeSet::new();
            for number in note.with_context(|| response.clone())?.split_terminator(',') {
                ensure!(applied.insert(number.parse::<u64>()?), "command {number} was applied twice");
            }
            let wrong = &(&applied - &self.uncertain) ^ &self.acknowledged;
            ensure!(
                wrong.is_empty(),
                "these commands were either acknowledged but lost, or applied but never proposed: {wrong:?}"
            );
            let size = format!("Ok(Ok(\"{}\"))", self.rows * ROW_BYTES);
            replica.expect("select ifnull(sum(length(text)), 0) from notes where name like 'row%'", &size)?;
        }
        self.replicas[0].expect("compared", "Ok(())")
    }
}
