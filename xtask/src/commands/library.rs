//! `test library`: builds the library guides' example programs outside the repository, and runs them as documented.
//!
//! The examples depend on this repository through a git URL, so they use the last commit, not the working tree.

mod database;
mod recipes;
pub(super) mod released;
mod sqlite_cluster;

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;
use std::{fs, thread};

use anyhow::{Context, Result, ensure};

use crate::scratch::{KillOnDrop, TemporaryDirectory, free_addresses};
use crate::{command, workspace};

const MAX_EXAMPLE_LINES: usize = 50;
const MAX_EXAMPLE_CRATES: usize = 60;
/// Number of payments sent to the guide's example, a replicated bank. The leader is killed after a tenth of them.
const PAYMENTS: u64 = 900;
/// Timeout for each response from the example program.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) fn run() -> Result<ExitCode> {
    database::run()?;
    let root = workspace::root();
    let guide = fs::read_to_string(root.join("docs/library.md")).context("cannot read docs/library.md")?;
    let dependencies = code_blocks(&guide, "toml Cargo.toml").concat();
    let code = code_blocks(&guide, "rust src/main.rs");
    let source = code.first().context("docs/library.md has no `rust src/main.rs` code block")?;
    let lines = source.lines().count();
    ensure!(
        lines <= MAX_EXAMPLE_LINES,
        "the example in docs/library.md has {lines} lines, but the limit is {MAX_EXAMPLE_LINES}"
    );

    let bank =
        Crate::new("bank", &dependencies.replace("REPOSITORY", &format!("file://{}", root.display())))?;
    fs::write(bank.dir.join("src/main.rs"), source)?;
    command::run(&mut bank.cargo(["build"]))?;
    let crates = bank.count_dependencies()?;
    ensure!(
        crates <= MAX_EXAMPLE_CRATES,
        "the example in docs/library.md builds {crates} crates, but the limit is {MAX_EXAMPLE_CRATES}"
    );
    test_failover(&bank)?;
    test_shared_port(&dependencies)?;
    test_readme()?;
    recipes::test_seats(&bank, &guide)?;

    released::test_library_upgrade(&bank, &with_production_snippets(source, &guide)?)?;
    recipes::run(&bank)?;
    test_disaster_recovery(&bank)?;

    let v2_blocks = code_blocks(&guide, "rust src/main.rs of version 2");
    test_upgrade_under_load(
        &bank,
        v2_blocks.first().context("docs/library.md has no code block for version 2 of the example")?,
    )?;
    ensure!(
        v2_blocks.iter().any(|block| block.contains("#[test]")),
        "docs/library.md has no simulation test for the upgrade"
    );
    fs::write(bank.dir.join("src/main.rs"), v2_blocks.join("\n"))?;
    command::run(bank.cargo(["test"]).env("RUST_BACKTRACE", "0"))?;

    ensure!(code.iter().any(|block| block.contains("#[test]")), "docs/library.md has no simulation test");
    fs::write(bank.dir.join("src/main.rs"), code.join("\n"))?;
    command::run(bank.cargo(["test"]).env("RUST_BACKTRACE", "0"))?;
    println!(
        "library: the example has {lines} lines and builds {crates} crates. {PAYMENTS} payments were each \
         applied exactly once across a leader failover and across an upgrade. The state survived an upgrade \
         from the last release under load, a backup restore and disaster recovery. That release's programs compile without a \
         warning. Three replicas shared their application's port, and the recipes work."
    );
    Ok(ExitCode::SUCCESS)
}

/// Extracts the Markdown code blocks whose info string is `label`.
pub(super) fn code_blocks<'a>(text: &'a str, label: &str) -> Vec<&'a str> {
    let blocks = text.split("```").skip(1).step_by(2);
    blocks.filter_map(|block| block.strip_prefix(label)?.strip_prefix('\n')).collect()
}

/// A temporary crate, placed outside the repository to avoid inheriting its cargo config. Removed on drop.
struct Crate {
    dir: TemporaryDirectory,
    target: PathBuf,
}

impl Crate {
    fn new(name: &str, dependencies: &str) -> Result<Self> {
        let dir = TemporaryDirectory::new(&format!("library-{name}"), "src")?;
        let new = Self { dir, target: workspace::target()?.join("library") };
        let package = format!("[package]\nname = \"{name}\"\nversion = \"0.1.0\"\nedition = \"2024\"\n");
        fs::write(new.dir.join("Cargo.toml"), format!("{package}\n{dependencies}"))?;
        // Copy the lock file so that new dependency releases cannot change the result.
        fs::copy(workspace::root().join("Cargo.lock"), new.dir.join("Cargo.lock"))?;
        Ok(new)
    }

    fn cargo<'a>(&self, arguments: impl IntoIterator<Item = &'a str>) -> Command {
        let mut cargo = workspace::cargo(arguments);
        cargo.current_dir(&*self.dir).env("CARGO_TARGET_DIR", &self.target);
        cargo
    }

    /// Counts the crates that `cargo build` compiles, including this one.
    fn count_dependencies(&self) -> Result<usize> {
        let tree = command::output(&mut self.cargo(["tree", "--edges", "normal,build", "--prefix", "none"]))?;
        Ok(tree.lines().map(|line| line.trim_end_matches(" (*)")).collect::<BTreeSet<_>>().len())
    }
}

/// Runs the `shared_port` example as a standalone crate. Its replicas share a port with the application.
fn test_shared_port(dependencies: &str) -> Result<()> {
    let root = workspace::root();
    let dependencies = dependencies.replace("REPOSITORY", &format!("file://{}", root.display()));
    let extra_dependencies = "[dependencies]\nasync-trait = \"0.1\"\ntempfile = \"3\"\n";
    let example =
        Crate::new("shared-port", &dependencies.replacen("[dependencies]\n", extra_dependencies, 1))?;
    fs::copy(root.join("kv-service/examples/shared_port.rs"), example.dir.join("src/main.rs"))?;
    let output = command::output(&mut example.cargo(["run"]))?;
    let is_expected = output.contains("from a snapshot: 5") && output.contains("write again: 7");
    ensure!(is_expected, "the example shared_port printed unexpected output: {output}");
    Ok(())
}

/// Runs the README's example as pasted. It asserts its own results.
fn test_readme() -> Result<()> {
    let root = workspace::root();
    let readme = fs::read_to_string(root.join("README.md")).context("cannot read README.md")?;
    let dependencies = code_blocks(&readme, "toml Cargo.toml").concat();
    let example =
        Crate::new("counter", &dependencies.replace("REPOSITORY", &format!("file://{}", root.display())))?;
    fs::write(example.dir.join("src/main.rs"), code_blocks(&readme, "rust src/main.rs").concat())?;
    command::run(&mut example.cargo(["run"]))
}

fn test_failover(bank: &Crate) -> Result<()> {
    let addresses = free_addresses(4)?;
    let (binary, initial_members) = (bank.target.join("debug/bank"), addresses[..3].join(","));
    let start = |at: usize| {
        Replica::start(&binary, &bank.dir.join(format!("data/{at}")), &addresses[at], &initial_members)
    };
    let mut replicas = (0..3).map(start).collect::<Result<Vec<_>>>()?;
    replicas[0].expect("pay bob 7", "Ok(Some(7))")?;
    let leads = replicas.iter_mut().map(|replica| replica.request("leads")).collect::<Result<Vec<_>>>()?;
    let leader_index =
        leads.iter().position(|leads| leads == "Ok(true)").context("no replica is the leader")?;
    let mut leader = Some(replicas.remove(leader_index));
    // The leader is killed during the first half of the payments. The second half is sent only afterwards.
    let half = "pay ann 1\n".repeat(PAYMENTS as usize / 2);
    replicas[0].send(&half)?;
    for balance in 1..=PAYMENTS {
        let response = replicas[0].read_response()?;
        ensure!(
            response == format!("Ok(Some({balance}))"),
            "payment {balance} returned an unexpected result: {response}"
        );
        if balance == PAYMENTS / 10 {
            drop(leader.take());
            replicas[0].send(&half)?;
        }
    }
    replicas.push(start(3)?);
    replicas[1].expect(&format!("add {}", addresses[3]), "Ok(())")?;
    replicas[0].expect(&format!("remove {}", addresses[leader_index]), "Ok(())")?;
    // Kill one of the three members, so that a quorum has to include the new member.
    drop(replicas.remove(0));
    replicas[1].expect("show", &format!("Ok(Bank({{\"ann\": {PAYMENTS}, \"bob\": 7}}))"))
}

/// Inserts the guide's additional code blocks (recipes, backup and disaster recovery) into the example `program`.
pub(super) fn with_production_snippets(program: &str, guide: &str) -> Result<String> {
    let mut program = program.to_owned();
    // Each block goes before the first line that contains its anchor.
    for (label, anchor) in [("rust in the match", " _ => "), ("rust before the start", "Bank::default()")] {
        let at = program.find(anchor).and_then(|at| program[..at].rfind('\n')).with_context(|| {
            format!(
                "cannot find where to insert the code block `{label}` into the example in docs/library.md"
            )
        })?;
        program.insert_str(at + 1, &code_blocks(guide, label).concat());
    }
    Ok(program)
}

/// Tests disaster recovery: restoring a backup after losing all three replicas, then recovering from a sole survivor.
fn test_disaster_recovery(bank: &Crate) -> Result<()> {
    let addresses = free_addresses(3)?;
    let (binary, initial_members) = (bank.target.join("debug/bank"), addresses.join(","));
    let dir = |at: usize| bank.dir.join(format!("disasters/{at}"));
    let start = |at: usize| Replica::start(&binary, &dir(at), &addresses[at], &initial_members);
    let start_all = || (0..3).map(start).collect::<Result<Vec<_>>>();
    let backup = bank.dir.join("bank.backup");
    let mut replicas = start_all()?;
    replicas[0].expect("pay ann 7", "Ok(Some(7))")?;
    let saved = replicas[1].request(&format!("backup {}", backup.display()))?;
    ensure!(saved.starts_with("Ok("), "cannot save the backup: {saved}");
    let (restore, recover) = (("RESTORE", backup.as_path()), ("RECOVER", Path::new("yes")));
    for (variable, survivors, balance) in [(restore, 0, 8), (recover, 1, 9)] {
        replicas.clear();
        (survivors..3).try_for_each(|at| fs::remove_dir_all(dir(at)))?;
        let mut recovery = Command::new(&binary);
        command::run(recovery.arg(dir(0)).args([&addresses[0], &initial_members]).envs([variable]))?;
        replicas = start_all()?;
        for address in &addresses[1..] {
            replicas[0].expect(&format!("add {address}"), "Ok(())")?;
        }
        replicas[2].expect("pay ann 1", &format!("Ok(Some({balance}))"))?;
        replicas[0].expect("compared", "Ok(())")?;
    }
    Ok(())
}

/// Tests a rolling upgrade of the application under load. The old binary is the latest build of `bank`, and the new
/// binary is built from `source`.
fn test_upgrade_under_load(bank: &Crate, source: &str) -> Result<()> {
    let (old, new) = (bank.dir.join("bank-1"), bank.target.join("debug/bank"));
    fs::copy(&new, &old)?;
    fs::write(bank.dir.join("src/main.rs"), source)?;
    command::run(&mut bank.cargo(["build"]))?;
    let addresses = free_addresses(3)?;
    let (dir, initial_members) = (|at: usize| bank.dir.join(format!("upgrade/{at}")), addresses.join(","));
    let start = |binary: &Path, at: usize| Replica::start(binary, &dir(at), &addresses[at], &initial_members);
    let mut replicas = (0..3).map(|at| start(&old, at)).collect::<Result<Vec<_>>>()?;
    let mut balance = 0;
    for at in 0..3 {
        let payer = (at + 1) % 3;
        replicas[payer].expect("pay bob 5000", &format!("Ok(Some({}))", 5000 * (at + 1)))?;
        if at > 0 {
            for line in ["freeze bob", "pay eve -5 10"] {
                replicas[0].expect(line, "Err(TooNew { version: 1 })")?;
            }
        }
        restart_under_load(&mut replicas, at, &mut balance, || start(&new, at))?;
        replicas[at].request("show")?;
    }
    replicas[0].expect("freeze bob", "Ok(Some(15000))")?;
    replicas[1].expect("pay ann 5000", "Ok(None)")?;
    replicas[2].expect("pay eve -5 10", "Ok(Some(-5))")?;
    let state = format!(
        r#"Ok(Bank {{ balances: {{"ann": {PAYMENTS}, "bob": 15000, "eve": -5}}, frozen: {{"bob"}} }})"#
    );
    for replica in &mut replicas {
        replica.expect("version", "Ok(2)")?;
        replica.expect("show", &state)?;
    }
    drop(replicas.pop());
    let refusal = Command::new(&old)
        .arg(dir(2))
        .args([&addresses[2], &initial_members])
        .stdin(Stdio::null())
        .output()?;
    let refusal = String::from_utf8_lossy(&refusal.stderr);
    ensure!(
        refusal.contains("this binary is at version 1"),
        "the old binary should have refused to start with a version error, but printed: {refusal}"
    );
    Ok(())
}

/// Kills replica `at` and starts its successor, while the next replica executes a third of the payments to Ann. Each must
/// be applied exactly once.
fn restart_under_load(
    replicas: &mut Vec<Replica>,
    at: usize,
    balance: &mut u64,
    start: impl Fn() -> Result<Replica>,
) -> Result<()> {
    let payer = (at + 1) % replicas.len();
    let payments = PAYMENTS / 3;
    // The second half is sent only after the restart, so the load lasts while the successor catches up.
    let half = "pay ann 1\n".repeat(payments as usize / 2);
    replicas[payer].send(&half)?;
    for count in 0..payments {
        *balance += 1;
        let response = replicas[payer].read_response()?;
        ensure!(
            response == format!("Ok(Some({balance}))"),
            "payment {balance} returned an unexpected result: {response}"
        );
        if count == payments / 10 {
            drop(replicas.remove(at));
            replicas.insert(at, start()?);
            replicas[payer].send(&half)?;
        }
    }
    Ok(())
}

/// A running instance of the example program. Killed on drop.
struct Replica {
    child: KillOnDrop,
    responses: Receiver<String>,
    /// The memory sampling thread, which returns the peak in bytes when the process exits.
    peak_memory: thread::JoinHandle<u64>,
}

impl Replica {
    fn start(binary: &Path, dir: &Path, address: &str, initial_members: &str) -> Result<Self> {
        let mut command = Command::new(binary);
        command.arg(dir).args([address, initial_members]);
        Self::spawn(command)
    }

    fn spawn(mut command: Command) -> Result<Self> {
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().with_context(|| format!("cannot start {command:?}"))?;
        let pid = child.id();
        let peak_memory = thread::spawn(move || sample_peak_memory(pid));
        let (output, (sender, responses)) =
            (child.stdout.take().context("the program's stdout is not piped")?, channel());
        thread::spawn(move || {
            BufReader::new(output).lines().map_while(Result::ok).try_for_each(|line| sender.send(line))
        });
        Ok(Self { child: KillOnDrop(child), responses, peak_memory })
    }

    fn send(&mut self, lines: &str) -> Result<()> {
        Ok(self
            .child
            .0
            .stdin
            .as_mut()
            .context("the program's stdin is not piped")?
            .write_all(lines.as_bytes())?)
    }

    fn read_response(&self) -> Result<String> {
        self.responses.recv_timeout(RESPONSE_TIMEOUT).context("the example program did not respond")
    }

    fn request(&mut self, line: &str) -> Result<String> {
        self.send(&format!("{line}\n"))?;
        self.read_response().with_context(|| line.to_owned())
    }

    fn expect(&mut self, line: &str, expected: &str) -> Result<()> {
        let found = self.request(line)?;
        ensure!(found == expected, "{line}: found {found}, expected {expected}");
        Ok(())
    }
}

/// Polls a process until it exits, and returns its peak anonymous RSS in bytes. The kernel's high-water mark is
/// unsuitable because it includes the memory-mapped log.
fn sample_peak_memory(pid: u32) -> u64 {
    let sample = || {
        thread::sleep(Duration::from_millis(10));
        let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
        status.split_once("RssAnon:")?.1.split_whitespace().next()?.parse::<u64>().ok()
    };
    std::iter::from_fn(sample).max().unwrap_or(0) << 10
}
