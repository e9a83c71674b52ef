//! Checks that the seeded bugs, which are deliberate bugs that test the simulators, can still be inserted. Each edit in
//! a crate's catalogue (`seeded-bugs.txt`) must match the source exactly once.

use std::collections::BTreeMap;

use super::{Finding, Tree};
use crate::seeded_bugs::{CatalogueError, Edit, RAFT_CRATES, SERVICE_CRATES, catalogue_path, parse, plant};

/// Checks that the catalogues of seeded bugs can be parsed, and that all their edits apply to the source.
pub(crate) fn seeded_bugs(tree: &Tree) -> Vec<Finding> {
    RAFT_CRATES.iter().chain(&SERVICE_CRATES).flat_map(|name| check(tree, name)).collect()
}

fn check(tree: &Tree, name: &str) -> Vec<Finding> {
    let path = catalogue_path(name);
    let Some(catalogue) = tree.file(&path) else { return Vec::new() };
    let finding = |error: CatalogueError| Finding::new(&path, error.line, error.message);
    let bugs = match parse(&catalogue.text) {
        Ok(bugs) => bugs,
        Err(error) => return vec![finding(error)],
    };
    let mut edits: BTreeMap<&str, Vec<(usize, &Edit)>> = BTreeMap::new();
    for edit in bugs.iter().flat_map(|bug| &bug.edits) {
        edits.entry(&edit.file).or_default().push((0, edit));
    }
    let source = |file: &str| tree.file(&format!("{name}/src/{file}")).map_or("", |file| &file.text);
    edits.iter().filter_map(|(file, edits)| plant(source(file), edits).err().map(finding)).collect()
}
