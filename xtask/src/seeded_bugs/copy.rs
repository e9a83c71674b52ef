//! Builds a copy of the crates that contains all seeded bugs. An environment variable enables one of these
//! bugs when a program starts.

use std::collections::BTreeMap;
use std::fs;
use std::ops::Range;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, anyhow};

use super::{Bug, CRATES, Edit, Fault, SERVICE, catalogue, parse, plant};
use crate::{command, workspace};

/// The environment variable with the name of the enabled bug.
const CHOICE: &str = "SEEDED_BUG";

/// The built copy of the crates.
#[derive(Debug)]
pub(crate) struct Copy {
    pub(crate) bugs: Vec<Planted>,
    programs: PathBuf,
}

/// A bug, and the crate that has it.
#[derive(Debug)]
pub(crate) struct Planted {
    home: &'static str,
    pub(crate) bug: Bug,
}

impl Copy {
    /// Copies the crates to the target folder, inserts all bugs, and builds the examples `sim` and `explore`.
    ///
    /// # Errors
    /// An edit of a catalogue does not match the source, or the copy cannot be written or built.
    pub(crate) fn build() -> Result<Self> {
        let root = workspace::root();
        let bugs = read_catalogues(&CRATES)?;
        let target = workspace::metadata(root)?.target_directory;
        let folder = target.join("seeded-bugs");

        let manifest = read(&root.join("Cargo.toml"))?;
        // The copy needs its own package version. Otherwise cargo would reuse the build results of the copy
        // for the original crates.
        let manifest = manifest.lines().map(|line| match line.split_once(" = ") {
            Some(("members", _)) => format!("members = {CRATES:?}"),
            Some(("version", version)) => format!("version = {}+seeded\"", version.trim_end_matches('"')),
            _ => line.to_owned(),
        });
        write(&folder.join("Cargo.toml"), &manifest.collect::<Vec<_>>().join("\n"))?;
        write(&folder.join("Cargo.lock"), &read(&root.join("Cargo.lock"))?)?;
        for home in CRATES {
            copy_crate(home, &root.join(home), &folder.join(home), &edits_by_file(home, &bugs))?;
            write(&folder.join(home).join("src/seeded.rs"), &chooser(&bugs))?;
        }

        // The test profile takes much less time to build than the release profile, and the programs run
        // equally fast.
        let mut build =
            workspace::cargo(["build", "--profile", "test", "-p", "raft-core", "--features", "testing"]);
        build.args(["--example", "sim", "--example", "explore"]).current_dir(&folder);
        // The build uses the target folder of the workspace, which already contains most dependencies. The
        // next build of raft-core overwrites the programs in the target folder, so the loop below copies them
        // to `folder`.
        command::run(build.env("CARGO_TARGET_DIR", &target))?;
        for program in ["sim", "explore"] {
            let built = target.join("debug/examples").join(program);
            fs::copy(&built, folder.join(program))
                .with_context(|| format!("cannot copy {}", built.display()))?;
        }
        Ok(Self { bugs, programs: folder })
    }

    /// Copies kv-service to the target folder, inserts its bugs, and builds its unit tests. The other crates are
    /// links to the originals, so cargo reuses their builds.
    ///
    /// # Errors
    /// The errors of [`build`](Self::build).
    pub(crate) fn build_service() -> Result<Self> {
        let (root, bugs) = (workspace::root(), read_catalogues(&[SERVICE])?);
        let metadata = workspace::metadata(root)?;
        let folder = metadata.target_directory.join("seeded-service");
        let (original, copy) = (root.join(SERVICE), folder.join(SERVICE));
        copy_crate(SERVICE, &original, &copy, &edits_by_file(SERVICE, &bugs))?;
        write(&copy.join("src/seeded.rs"), &chooser(&bugs))?;
        let manifest = read(&original.join("Cargo.toml"))?;
        write(
            &copy.join("Cargo.toml"),
            &manifest.replace("\nversion.workspace = true", "\nversion = \"0.0.0+seeded\""),
        )?;
        write(&folder.join("Cargo.lock"), &read(&root.join("Cargo.lock"))?)?;
        // The workspace must not require the version of the original.
        let manifest = read(&root.join("Cargo.toml"))?;
        write(
            &folder.join("Cargo.toml"),
            &manifest.lines().filter(|line| !line.starts_with(SERVICE)).collect::<Vec<_>>().join("\n"),
        )?;
        let others =
            metadata.packages.iter().map(|package| package.name.as_str()).filter(|name| *name != SERVICE);
        for name in
            others.chain(["kv-service/tests", "README.md", "docs"]).filter(|name| !folder.join(name).exists())
        {
            symlink(root.join(name), folder.join(name))
                .with_context(|| format!("cannot link {name} in {}", folder.display()))?;
        }

        let mut build = workspace::cargo([
            "test",
            "--no-run",
            "--workspace",
            "--all-features",
            "--lib",
            "--message-format=json-render-diagnostics",
        ]);
        build
            .arg("--manifest-path")
            .arg(folder.join("Cargo.toml"))
            .env("CARGO_TARGET_DIR", &metadata.target_directory);
        let messages = build.stderr(Stdio::inherit()).output().context("cannot start cargo")?.stdout;
        let mut messages =
            serde_json::Deserializer::from_slice(&messages).into_iter::<serde_json::Value>().flatten();
        let tests = messages
            .find(|message| message["target"]["name"] == "kv_service" && message["executable"].is_string());
        let tests =
            tests.with_context(|| format!("cannot build {}: see the errors above", copy.display()))?;
        fs::copy(tests["executable"].as_str().unwrap_or_default(), folder.join("tests"))
            .context("cannot copy the tests")?;
        Ok(Self { bugs, programs: folder })
    }

    /// The command that simulates `seeds` with a bug. It prints `RULE after COUNT seeds` if a check fails.
    pub(crate) fn simulator(&self, planted: &Planted, Range { start, end }: Range<u64>) -> Command {
        let is_service = planted.home == SERVICE;
        let mut command = self.program(if is_service { "tests" } else { "sim" }, planted);
        match is_service {
            true => command.arg("whole_nodes_keep").env("KV_SEEDS", format!("{start}..{end}")),
            false => command.args(["--seeds", &format!("{start}..{end}"), "--first-failure"]),
        };
        command
    }

    /// The bug called `name`.
    ///
    /// # Errors
    /// No bug has this name. The message lists all names.
    pub(crate) fn bug(&self, name: &str) -> Result<&Planted> {
        self.bugs.iter().find(|planted| planted.bug.name == name).with_context(|| {
            let names: Vec<_> = self.bugs.iter().map(|planted| planted.bug.name.as_str()).collect();
            format!("no seeded bug is called {name:?}; there are {}", names.join(", "))
        })
    }

    /// The command that runs the example `program` with a bug. For a bug in raft-log or raft-snapshot, the
    /// simulator uses these two crates instead of simulated storage.
    pub(crate) fn program(&self, program: &str, Planted { home, bug }: &Planted) -> Command {
        let mut command = Command::new(self.programs.join(program));
        command.env(CHOICE, &bug.name);
        if program == "sim" && *home != "raft-core" {
            command.arg("--real-log");
        }
        command
    }
}

fn read_catalogues(crates: &[&'static str]) -> Result<Vec<Planted>> {
    let mut bugs = Vec::new();
    for &home in crates {
        let text = read(&workspace::root().join(catalogue(home)))?;
        let found = parse(&text).map_err(|fault| wrong(home, &fault))?;
        bugs.extend(found.into_iter().map(|bug| Planted { home, bug }));
    }
    Ok(bugs)
}

fn wrong(home: &str, fault: &Fault) -> anyhow::Error {
    anyhow!("{}:{}: {}", catalogue(home), fault.line, fault.what)
}

/// Returns the edits for the crate `home`, grouped by file. Each edit comes with the number of its bug.
fn edits_by_file<'a>(home: &str, bugs: &'a [Planted]) -> BTreeMap<PathBuf, Vec<(usize, &'a Edit)>> {
    let mut files: BTreeMap<PathBuf, Vec<(usize, &Edit)>> = BTreeMap::new();
    for (planted, number) in bugs.iter().zip(1..).filter(|(planted, _)| planted.home == home) {
        for edit in &planted.bug.edits {
            files.entry(Path::new("src").join(&edit.file)).or_default().push((number, edit));
        }
    }
    files
}

/// Returns the source of the module `seeded`. Its function `planted` returns the number of the
/// enabled bug.
fn chooser(bugs: &[Planted]) -> String {
    let arms =
        bugs.iter().zip(1..).map(|(planted, number)| format!("Ok({:?}) => {number},\n", planted.bug.name));
    format!(
        "//! Which seeded bug this process has.\n\
         static PLANTED: std::sync::LazyLock<u32> = std::sync::LazyLock::new(|| match std::env::var({CHOICE:?}).as_deref() {{\n\
         {} _ => 0,\n}});\n\
         pub(crate) fn planted() -> u32 {{ *PLANTED }}\n",
        arms.collect::<String>()
    )
}

/// Copies the crate `home` without its tests. Writes only files that have changed, so that cargo
/// rebuilds only what is necessary.
fn copy_crate(
    home: &str,
    from: &Path,
    to: &Path,
    edits: &BTreeMap<PathBuf, Vec<(usize, &Edit)>>,
) -> Result<()> {
    let mut folders = vec![PathBuf::new()];
    while let Some(folder) = folders.pop() {
        let path = from.join(&folder);
        for entry in fs::read_dir(&path).with_context(|| format!("cannot read {}", path.display()))? {
            let entry = entry.with_context(|| format!("cannot read {}", path.display()))?;
            let inside = folder.join(entry.file_name());
            if inside == Path::new("tests") {
                continue;
            }
            if entry.path().is_dir() {
                folders.push(inside);
                continue;
            }
            let mut text = read(&entry.path())?;
            if let Some(edits) = edits.get(&inside) {
                text = plant(&text, edits).map_err(|fault| wrong(home, &fault))?;
            }
            if inside == Path::new("src/lib.rs") {
                text = format!("#![allow(warnings)]\n{text}\nmod seeded;\n");
            }
            write(&to.join(inside), &text)?;
        }
    }
    Ok(())
}

fn read(path: &Path) -> Result<String> {
    fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))
}

fn write(path: &Path, text: &str) -> Result<()> {
    if fs::read_to_string(path).is_ok_and(|present| present == text) {
        return Ok(());
    }
    let written = path.parent().map_or(Ok(()), fs::create_dir_all).and_then(|()| fs::write(path, text));
    written.with_context(|| format!("cannot write {}", path.display()))
}
