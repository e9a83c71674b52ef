//! Checks that the seeded bugs still apply: each edit in a `seeded-bugs.txt` must match the source exactly once.

use std::collections::BTreeMap;

use super::{Finding, Tree};
use crate::seeded_bugs::{CRATES, Edit, Fault, SERVICE, catalogue, parse, plant};

/// Checks that the catalogues of seeded bugs can be parsed, and that all their edits apply to the source.
pub(crate) fn seeded_bugs(tree: &Tree) -> Vec<Finding> {
    CRATES.iter().chain(&SERVICE).flat_map(|name| check(tree, name)).collect()
}

fn check(tree: &Tree, name: &str) -> Vec<Finding> {
    let path = catalogue(name);
    let Some(catalogue) = tree.file(&path) else { return Vec::new() };
    let finding = |fault: Fault| Finding::new(&path, fault.line, fault.what);
    let bugs = match parse(&catalogue.text) {
        Ok(bugs) => bugs,
        Err(fault) => return vec![finding(fault)],
    };
    let mut edits: BTreeMap<&str, Vec<(usize, &Edit)>> = BTreeMap::new();
    for edit in bugs.iter().flat_map(|bug| &bug.edits) {
        edits.entry(&edit.file).or_default().push((0, edit));
    }
    let source = |file: &str| tree.file(&format!("{name}/src/{file}")).map_or("", |file| &file.text);
    edits.iter().filter_map(|(file, edits)| plant(source(file), edits).err().map(finding)).collect()
}
