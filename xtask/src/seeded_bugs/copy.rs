//! Builds a copy of the crates that contains all seeded bugs. An environment variable enables one of these
//! bugs when a program starts.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, anyhow};

use super::{Bug, CRATES, Edit, Fault, catalogue, parse, plant};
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
        let mut bugs = Vec::new();
        for home in CRATES {
            let text = read(&root.join(catalogue(home)))?;
            let found = parse(&text).map_err(|fault| wrong(home, &fault))?;
            bugs.extend(found.into_iter().map(|bug| Planted { home, bug }));
        }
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
            command::cargo(["build", "--profile", "test", "-p", "raft-core", "--features", "testing"]);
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
