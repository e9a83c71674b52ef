//! Rules about documents: which ones exist and what they contain.

use std::collections::{BTreeMap, BTreeSet};

use super::{Finding, Tree};

const DOCUMENTS: [&str; 3] = ["README.md", "ARCHITECTURE.md", "CONTRIBUTING.md"];
const ADR_DIRECTORY: &str = "docs/adr/";
const ADR_INDEX: &str = "docs/adr/README.md";

/// Checks that CHANGELOG.md has a section for unreleased changes.
pub(crate) fn changelog(tree: &Tree) -> Vec<Finding> {
    let path = "CHANGELOG.md";
    let Some(file) = tree.file(path) else {
        return vec![Finding::new(
            path,
            1,
            "is missing; create it with an Unreleased section, followed by the releases, newest first",
        )];
    };
    let unreleased = |line: &str| line.starts_with("## ") && line.contains("Unreleased");
    if file.text.lines().any(unreleased) {
        return Vec::new();
    }
    vec![Finding::new(path, 1, "has no Unreleased section; add one at the top")]
}

/// Checks that each architecture decision record (ADR) is named `NNNN-title.md` and is listed in the index.
pub(crate) fn adr(tree: &Tree) -> Vec<Finding> {
    let records = tree.files.iter().filter_map(|file| {
        file.path.strip_prefix(ADR_DIRECTORY).filter(|name| *name != "README.md").map(|name| (file, name))
    });
    let Some(index) = tree.file(ADR_INDEX) else {
        return vec![Finding::new(ADR_INDEX, 1, "is missing; list the decision records there")];
    };
    let mut findings = Vec::new();
    for (file, name) in records {
        if !is_adr_name(name) {
            findings.push(Finding::new(&file.path, 1, "is not named NNNN-title.md; rename it"));
        }
        if !index.text.contains(name) {
            findings.push(Finding::new(&file.path, 1, format!("is not listed; add it to {ADR_INDEX}")));
        }
    }
    findings
}

fn is_adr_name(name: &str) -> bool {
    let Some((number, title)) = name.strip_suffix(".md").and_then(|stem| stem.split_once('-')) else {
        return false;
    };
    let is_slug_byte = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    number.len() == 4
        && number.bytes().all(|byte| byte.is_ascii_digit())
        && !title.is_empty()
        && title.bytes().all(is_slug_byte)
}

/// Checks that the documents in [`DOCUMENTS`] exist and are not empty.
pub(crate) fn documents(tree: &Tree) -> Vec<Finding> {
    let missing =
        DOCUMENTS.iter().filter(|path| tree.file(path).is_none_or(|file| file.text.trim().is_empty()));
    missing
        .map(|path| {
            Finding::new(path, 1, "is missing or empty; write it, because new contributors start there")
        })
        .collect()
}

/// The directories of the crates that are one layer each. Their files extend one type, and so may use each other.
pub(super) const SINGLE_LAYERS: [&str; 2] = ["kv-service/replica", "kv-service/store"];

/// Checks that ARCHITECTURE.md has a section for each crate, with a table that assigns each of the crate's top-level
/// modules and binaries to a layer.
pub(crate) fn architecture(tree: &Tree) -> Vec<Finding> {
    let path = "ARCHITECTURE.md";
    let Some(file) = tree.file(path) else { return Vec::new() };
    let mut findings = Vec::new();
    for package in &tree.packages {
        let section = section(&file.text, &package.name);
        if section.is_empty() {
            findings.push(Finding::new(path, 1, format!("has no section for {}; add one", package.name)));
            continue;
        }
        if SINGLE_LAYERS.contains(&package.directory().as_str()) {
            continue;
        }
        for (module, source) in modules(tree, &package.directory()) {
            if !rows(&section).contains_key(&module) {
                let message = format!(
                    "ARCHITECTURE.md does not list the module `{module}` under {}; add the module to that \
                     crate's layer table",
                    package.name
                );
                findings.push(Finding::new(&source, 1, message));
            }
        }
    }
    findings
}

/// A crate's top-level modules and binaries, each paired with a source file to report findings against.
fn modules(tree: &Tree, directory: &str) -> BTreeSet<(String, String)> {
    let mut seen = BTreeSet::new();
    let mut modules = BTreeSet::new();
    for (file, rust) in tree.rust_files() {
        let Some(relative_path) = file.path.strip_prefix(&format!("{directory}/src/")) else { continue };
        let relative_path = relative_path.strip_prefix("bin/").unwrap_or(relative_path);
        let module = relative_path.split('/').next().unwrap_or(relative_path).trim_end_matches(".rs");
        if !rust.is_test && !["lib", "main"].contains(&module) && seen.insert(module) {
            modules.insert((module.to_owned(), file.path.clone()));
        }
    }
    modules
}

/// The lines under each heading that names `package`, up to the next heading of the same or a
/// higher level.
fn section(text: &str, package: &str) -> String {
    let mut section = String::new();
    let mut level = None;
    for line in text.lines() {
        if let Some(depth) = heading_level(line)
            && level.is_none_or(|level| depth <= level)
        {
            level = line.split([' ', '`']).any(|word| word == package).then_some(depth);
        }
        if level.is_some() {
            section.push_str(line);
            section.push('\n');
        }
    }
    section
}

fn heading_level(line: &str) -> Option<usize> {
    let depth = line.bytes().take_while(|byte| *byte == b'#').count();
    (depth > 0 && line[depth..].starts_with(' ')).then_some(depth)
}

/// Maps each module to its layer, which is its row number in the crate's table in ARCHITECTURE.md. The first cell of
/// each row lists the modules of that layer.
pub(super) fn layers(tree: &Tree, package: &str) -> BTreeMap<String, usize> {
    tree.file("ARCHITECTURE.md").map(|file| rows(&section(&file.text, package))).unwrap_or_default()
}

fn rows(section: &str) -> BTreeMap<String, usize> {
    let first_cells = section.lines().filter_map(|line| line.strip_prefix('|')?.split('|').next());
    let mut rows = BTreeMap::new();
    for (row, cell) in first_cells.enumerate() {
        rows.extend(cell.split('`').skip(1).step_by(2).map(|module| (module.to_owned(), row)));
    }
    rows
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn adr_names_have_four_digits_and_a_title() {
        assert!(is_adr_name("0001-blocks-not-entries.md"));
        for bad in ["1-a.md", "0001.md", "0001-.md", "0001-A.md", "0001-a.txt", "abcd-a.md"] {
            assert!(!is_adr_name(bad), "{bad}");
        }
    }

    #[test]
    fn a_section_ends_at_the_next_heading_of_the_same_or_a_higher_level() {
        let text = "# Map\na\n## raft-core\nb\n### raft\nc\n## raft-log\nd\n## More on raft-core\ne\n";
        assert_eq!(section(text, "raft-core"), "## raft-core\nb\n### raft\nc\n## More on raft-core\ne\n");
        assert_eq!(section(text, "xtask"), "");
    }

    #[test]
    fn only_the_first_cell_assigns_modules_to_a_layer() {
        let rows = rows("See `index`.\n| `page`, `map` | used by `log` |\n| `log` | the log |\n");
        assert_eq!(rows, [("page".into(), 0), ("map".into(), 0), ("log".into(), 1)].into());
    }
}
