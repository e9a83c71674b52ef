//! Turns the programs that the last release documented into doctests, which must still pass against the working tree.
//!
//! Each crate gets one Markdown file, which `test-programs.sh` hands to rustdoc with the options of the crate's own doctests.
//! Nothing is therefore built twice. `test library` covers the programs that need other dependencies or several processes.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};

use crate::commands::library::released::read;
use crate::commands::library::{code_blocks, with_production_snippets};
use crate::commands::upgrade::last_release;
use crate::{command, workspace};

const LIBRARIES: [&str; 6] =
    ["raft-core", "raft-log", "raft-snapshot", "raft-net", "kv-service", "kv-client"];

/// An example that mentions one of these needs arguments, input or a running cluster, so it is only compiled.
const NEEDS_SETUP: [&str; 3] = ["env::args", "stdin()", "127.0.0.1:7101"];

/// Whether the git history has the last release. A source archive does not.
pub(super) fn are_available() -> bool {
    read("Cargo.toml").is_ok()
}

/// Writes `CRATE.md` to `dir` for each library crate.
pub(super) fn write(dir: &Path) -> Result<()> {
    for name in LIBRARIES {
        let mut doctests = fenced_programs("README.md", &read(&format!("{name}/README.md"))?);
        for path in files_with(r"^ *//[/!] ```", &format!("{name}/**/src/**/*.rs"))? {
            doctests += &fenced_programs(&path, &doc_comments(&read(&path)?));
        }
        for path in files_with("fn main", &format!("{name}/examples/*.rs"))? {
            let source = read(&path)?;
            let is_runnable = !NEEDS_SETUP.iter().any(|sign| source.contains(sign));
            doctests += &doctest(&path, &source, is_runnable);
        }
        if name == "kv-service" {
            doctests += &guide_programs()?;
        }
        let file = dir.join(format!("{name}.md"));
        fs::write(&file, doctests).with_context(|| format!("cannot write {}", file.display()))?;
    }
    Ok(())
}

/// The release's files that match `glob`, and have a line that matches `pattern`.
fn files_with(pattern: &str, glob: &str) -> Result<Vec<String>> {
    let mut grep = workspace::command("git");
    grep.args(["grep", "--files-with-matches", pattern, last_release(), "--", &format!(":(glob){glob}")]);
    let output = command::output(&mut grep)?;
    Ok(output.lines().filter_map(|line| Some(line.split_once(':')?.1.to_owned())).collect())
}

fn doc_comments(source: &str) -> String {
    let comments = source.lines().filter_map(|line| {
        let line = line.trim_start();
        line.strip_prefix("///").or_else(|| line.strip_prefix("//!"))
    });
    comments.flat_map(|text| [text.strip_prefix(' ').unwrap_or(text), "\n"]).collect()
}

fn fenced_programs(title: &str, markdown: &str) -> String {
    let labels = [("", true), ("rust", true), ("no_run", false), ("rust,no_run", false)];
    let mut doctests = String::new();
    for (label, is_runnable) in labels {
        for source in code_blocks(markdown, label) {
            doctests += &doctest(title, source, is_runnable);
        }
    }
    doctests
}

fn guide_programs() -> Result<String> {
    let guide = read("docs/library.md")?;
    // A doctest omits test functions, but checks ordinary ones.
    let joined =
        |label| code_blocks(&guide, label).concat().replace("#[test]\n", "").replace("#[cfg(test)]\n", "");
    let bank = with_production_snippets(&joined("rust src/main.rs"), &guide)?;
    let seats = format!("mod seats {{\n{}}}\nfn main() {{}}\n", joined("rust src/seats.rs"));
    let counter = code_blocks(&read("README.md")?, "rust src/main.rs").concat();
    Ok([
        doctest("README.md", &counter, true),
        doctest("docs/library.md", &bank, false),
        doctest("docs/library.md, version 2", &joined("rust src/main.rs of version 2"), false),
        doctest("docs/library.md, sessions", &seats, false),
    ]
    .concat())
}

fn doctest(title: &str, source: &str, is_runnable: bool) -> String {
    let label = if is_runnable { "rust" } else { "no_run" };
    // Crate documentation and attributes would keep rustdoc from merging the doctests into one binary.
    let lines = source.lines().filter(|line| !line.starts_with("//!") && !line.starts_with("#!["));
    format!("# {title}\n\n````{label}\n{}\n````\n\n", lines.collect::<Vec<_>>().join("\n"))
}
