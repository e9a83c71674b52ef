//! Builds a copy of the crates that contains all seeded bugs, which are deliberate bugs that the simulators must
//! detect. An environment variable enables one of these bugs when a program starts.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::ops::Range;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, anyhow, ensure};

use super::{
    Bug, CatalogueError, Edit, RAFT_CRATES, REPLICA_CRATE, SERVICE_CRATES, catalogue_path, parse, plant,
};
use crate::workspace::{self, Package};
use crate::{build, command};

/// The environment variable with the name of the enabled bug.
const BUG_ENV_VAR: &str = "SEEDED_BUG";

/// Appended to each copied crate's version, so that cargo does not confuse its artifacts with the original's.
const VERSION_SUFFIX: &str = "+seeded";

/// The test target that must detect the bugs in the replica library.
const REPLICA_TEST: &str = "replica_faults";

/// Limits the search for such a bug, because the seeds of that test run in real time.
const MAX_REPLICA_SEEDS: u64 = 100;

/// The unit tests of kv-service that must detect the bugs in its module `rollback`. They count states, not seeds.
const ROLLBACK_TESTS: &str = "rollback::plan::enumeration";

/// The built copy of the crates.
#[derive(Debug)]
pub(crate) struct SeededBuild {
    pub(crate) bugs: Vec<PlantedBug>,
    bin_dir: PathBuf,
}

/// A bug and the crate it belongs to.
#[derive(Debug)]
pub(crate) struct PlantedBug {
    crate_name: &'static str,
    pub(crate) bug: Bug,
}

impl SeededBuild {
    /// Copies the crates to the target directory, inserts all bugs, and builds the examples `sim` and `explore`.
    ///
    /// # Errors
    /// A catalogue edit does not match the source, or the copy cannot be written or built.
    pub(crate) fn build() -> Result<Self> {
        Self::build_crates(
            &RAFT_CRATES,
            "seeded-raft",
            "build",
            &["--example", "sim", "--example", "explore"],
        )
    }

    /// Like [`build`](Self::build), for the unit tests of kv-service and the fault test of `Replica`.
    ///
    /// # Errors
    /// The errors of [`build`](Self::build).
    pub(crate) fn build_service() -> Result<Self> {
        Self::build_crates(
            &SERVICE_CRATES,
            "seeded-service",
            "test",
            &["--lib", "--test", REPLICA_TEST, "--no-run"],
        )
    }

    fn build_crates(
        crates: &[&'static str],
        directory: &str,
        subcommand: &str,
        targets: &[&str],
    ) -> Result<Self> {
        let (bugs, target) = (read_catalogues(crates)?, workspace::target()?);
        let directory = target.join(directory);
        copy_workspace(crates, &bugs, &directory)?;
        let mut build = build::TestBuild::Optimised.cargo(subcommand);
        build.args(targets).arg("--message-format=json-render-diagnostics");
        build.arg("--manifest-path").arg(directory.join("Cargo.toml")).env("CARGO_TARGET_DIR", &target);
        command::echo(&build);
        let output = build.stderr(Stdio::inherit()).output().context("cannot start cargo")?;
        ensure!(output.status.success(), "cannot build {}: see the errors above", directory.display());
        // Copy the executables out, because the next regular build would overwrite them.
        for message in
            serde_json::Deserializer::from_slice(&output.stdout).into_iter::<serde_json::Value>().flatten()
        {
            if let (Some(name), Some(program)) =
                (message["target"]["name"].as_str(), message["executable"].as_str())
                && message["package_id"].to_string().contains(VERSION_SUFFIX)
            {
                fs::copy(program, directory.join(name)).with_context(|| format!("cannot copy {program}"))?;
            }
        }
        Ok(Self { bugs, bin_dir: directory })
    }

    /// Returns the command that simulates a range of seeds with the given bug enabled. The simulator prints `RULE after
    /// COUNT seeds` if a check fails.
    pub(crate) fn simulator(&self, planted: &PlantedBug, Range { start, end }: Range<u64>) -> Command {
        if planted.crate_name == REPLICA_CRATE {
            let mut command = self.program(REPLICA_TEST, planted);
            command.env("KV_SEEDS", format!("{start}..{}", end.min(start + MAX_REPLICA_SEEDS)));
            return command;
        }
        if planted.bug.is_in_rollback() {
            let mut command = self.program("kv_service", planted);
            command.arg(ROLLBACK_TESTS);
            return command;
        }
        let is_service = SERVICE_CRATES.contains(&planted.crate_name);
        let mut command = self.program(if is_service { "kv_service" } else { "sim" }, planted);
        match is_service {
            true => command
                .args([planted.bug.test.as_deref().unwrap_or("whole_nodes_keep"), "--include-ignored"])
                .env("KV_SEEDS", format!("{start}..{end}"))
                .env("KV_SCENARIO", &planted.bug.scenario),
            false => command.args(["--seeds", &format!("{start}..{end}"), "--first-failure"]),
        };
        command
    }

    /// The bug called `name`.
    ///
    /// # Errors
    /// No bug has this name. The message lists all names.
    pub(crate) fn bug(&self, name: &str) -> Result<&PlantedBug> {
        self.bugs.iter().find(|planted| planted.bug.name == name).with_context(|| {
            let names: Vec<_> = self.bugs.iter().map(|planted| planted.bug.name.as_str()).collect();
            format!("unknown seeded bug {name:?}; choose from {}", names.join(", "))
        })
    }

    /// Returns the command that runs `program` with the given bug enabled. For a bug in raft-log or raft-snapshot, the
    /// simulator uses these two crates instead of simulated storage.
    pub(crate) fn program(&self, program: &str, PlantedBug { crate_name, bug }: &PlantedBug) -> Command {
        let mut command = Command::new(self.bin_dir.join(program));
        command.env(BUG_ENV_VAR, &bug.name);
        if program == "sim" && *crate_name != "raft-core" {
            command.arg("--real-log");
        }
        command
    }
}

/// Type-checks all bugs in one copy of the crates. It has the features of clippy's build, and so shares its dependencies.
///
/// # Errors
/// A catalogue edit does not match the source, or the copy cannot be written or does not compile.
pub(crate) fn check() -> Result<()> {
    let crates = [&RAFT_CRATES[..], &SERVICE_CRATES].concat();
    let target = workspace::target()?;
    let directory = target.join("seeded-check");
    copy_workspace(&crates, &read_catalogues(&crates)?, &directory)?;
    let mut check = workspace::cargo(["check", "--workspace", "--all-features", "--lib"]);
    check.args(build::DEV_FEATURES).arg("--manifest-path").arg(directory.join("Cargo.toml"));
    command::run(check.env("CARGO_TARGET_DIR", &target))
        .context("a seeded bug does not compile: update its entry in the crate's tests/seeded-bugs.txt")
}

/// Creates a workspace with copies of `crates` that contain the bugs. The other crates are included as symlinks to the
/// originals, so that cargo resolves the same features and can reuse the dependencies compiled for the tests.
fn copy_workspace(crates: &[&str], bugs: &[PlantedBug], directory: &Path) -> Result<()> {
    let root = workspace::root();
    let mut links = vec!["README.md".to_owned(), "docs".to_owned()];
    // In sorted order, a crate precedes those inside its directory, which its link then covers.
    let names: BTreeSet<_> = workspace::metadata(root)?.packages.iter().map(Package::directory).collect();
    for name in names {
        if crates.contains(&name.as_str()) {
            // Remove any symlink left by an earlier run, or the bugs would be written into the original sources.
            if directory.join(&name).is_symlink() {
                fs::remove_file(directory.join(&name))
                    .with_context(|| format!("cannot unlink {name} in {}", directory.display()))?;
            }
            copy_crate(&name, &root.join(&name), &directory.join(&name), &edits_by_file(&name, bugs))?;
            write(&directory.join(&name).join("src/seeded.rs"), &seeded_module_source(bugs))?;
            links.push(format!("{name}/tests"));
        } else {
            links.push(name);
        }
    }
    for name in links.iter().filter(|name| !directory.join(name).exists()) {
        symlink(root.join(name), directory.join(name))
            .with_context(|| format!("cannot link {name} in {}", directory.display()))?;
    }
    ["Cargo.toml", "Cargo.lock"]
        .into_iter()
        .try_for_each(|name| write(&directory.join(name), &read(&root.join(name))?))
}

fn read_catalogues(crates: &[&'static str]) -> Result<Vec<PlantedBug>> {
    let mut bugs = Vec::new();
    for &crate_name in crates {
        let text = read(&workspace::root().join(catalogue_path(crate_name)))?;
        let parsed = parse(&text).map_err(|error| located_error(crate_name, &error))?;
        bugs.extend(parsed.into_iter().map(|bug| PlantedBug { crate_name, bug }));
    }
    Ok(bugs)
}

fn located_error(crate_name: &str, error: &CatalogueError) -> anyhow::Error {
    anyhow!("{}:{}: {}", catalogue_path(crate_name), error.line, error.message)
}

/// Returns the edits for the crate `crate_name`, grouped by file. Each edit is paired with its bug's number, which is
/// the bug's position in `bugs`, counted from 1.
fn edits_by_file<'a>(crate_name: &str, bugs: &'a [PlantedBug]) -> BTreeMap<PathBuf, Vec<(usize, &'a Edit)>> {
    let mut files: BTreeMap<PathBuf, Vec<(usize, &Edit)>> = BTreeMap::new();
    for (planted, number) in bugs.iter().zip(1..).filter(|(planted, _)| planted.crate_name == crate_name) {
        for edit in &planted.bug.edits {
            files.entry(Path::new("src").join(&edit.file)).or_default().push((number, edit));
        }
    }
    files
}

/// Returns the source of the module `seeded`. Its function `planted` returns the number of the
/// enabled bug.
fn seeded_module_source(bugs: &[PlantedBug]) -> String {
    let arms =
        bugs.iter().zip(1..).map(|(planted, number)| format!("Ok({:?}) => {number},\n", planted.bug.name));
    format!(
        "//! Which seeded bug this process has.\n\
         static PLANTED: std::sync::LazyLock<u32> = std::sync::LazyLock::new(|| match std::env::var({BUG_ENV_VAR:?}).as_deref() {{\n\
         {} _ => 0,\n}});\n\
         pub(crate) fn planted() -> u32 {{ *PLANTED }}\n",
        arms.collect::<String>()
    )
}

/// Copies the crate `crate_name` without its tests and the crates inside it. Writes only files that have changed, so that
/// cargo rebuilds only what is necessary.
fn copy_crate(
    crate_name: &str,
    from: &Path,
    to: &Path,
    edits: &BTreeMap<PathBuf, Vec<(usize, &Edit)>>,
) -> Result<()> {
    let mut directories = vec![PathBuf::new()];
    while let Some(directory) = directories.pop() {
        let path = from.join(&directory);
        for entry in fs::read_dir(&path).with_context(|| format!("cannot read {}", path.display()))? {
            let entry = entry.with_context(|| format!("cannot read {}", path.display()))?;
            let relative_path = directory.join(entry.file_name());
            if relative_path == Path::new("tests") || entry.path().join("Cargo.toml").exists() {
                continue;
            }
            if entry.path().is_dir() {
                directories.push(relative_path);
                continue;
            }
            let mut text = read(&entry.path())?;
            if let Some(edits) = edits.get(&relative_path) {
                text = plant(&text, edits).map_err(|error| located_error(crate_name, &error))?;
            }
            if relative_path == Path::new("src/lib.rs") {
                text = format!("#![allow(warnings)]\n{text}\nmod seeded;\n");
            }
            if relative_path == Path::new("Cargo.toml") {
                let version = format!("\nversion = \"{}{VERSION_SUFFIX}\"", env!("CARGO_PKG_VERSION"));
                text = text.replace("\nversion.workspace = true", &version);
            }
            write(&to.join(relative_path), &text)?;
        }
    }
    Ok(())
}

fn read(path: &Path) -> Result<String> {
    fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))
}

fn write(path: &Path, text: &str) -> Result<()> {
    if fs::read_to_string(path).is_ok_and(|existing| existing == text) {
        return Ok(());
    }
    let written = path.parent().map_or(Ok(()), fs::create_dir_all).and_then(|()| fs::write(path, text));
    written.with_context(|| format!("cannot write {}", path.display()))
}
