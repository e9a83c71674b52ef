//! Checks that raft-core stays pure: it does no I/O, and takes time and randomness as parameters.

use super::tokens::NamePath;
use super::{Finding, Tree};

/// The modules of raft-core that may do I/O and use a runtime.
const SHELLS: [&str; 3] = ["node", "fs", "testing"];

/// Names that no Rust path (`a::b`) in raft-core may contain, and what to do instead.
const NAMES: [(&str, &str); 9] = [
    ("tokio", "use it only in the node module"),
    ("async", "take inputs and return effects; only the node module may wait"),
    ("await", "take inputs and return effects; only the node module may wait"),
    ("Instant", "take crate::time::Time as a parameter"),
    ("SystemTime", "take crate::time::Time as a parameter"),
    ("rand", "use crate::rng::Rng, which is seeded"),
    ("HashMap", "use BTreeMap or a sorted vector, which have the same order in every run"),
    ("HashSet", "use BTreeSet or a sorted vector, which have the same order in every run"),
    ("RandomState", "use an ordered collection, which has the same order in every run"),
];

/// Modules of std that do I/O or start threads.
const STD_MODULES: [&str; 5] = ["fs", "net", "thread", "process", "env"];

/// Outside of [`SHELLS`], raft-core uses no async runtime, I/O, threads, clock, external randomness
/// or unordered collection.
pub(crate) fn core_purity(tree: &Tree) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (file, rust) in tree.rust() {
        let Some(inside) = file.path.strip_prefix("raft-core/src/") else { continue };
        if SHELLS.iter().any(|shell| belongs(inside, shell)) {
            continue;
        }
        for path in &rust.shipped.paths {
            if let Some((name, instead)) = impurity(path) {
                findings.push(Finding::new(&file.path, path.line, format!("{name} in raft-core; {instead}")));
            }
        }
    }
    findings
}

/// Whether a file (relative to src/) belongs to the module.
fn belongs(file: &str, module: &str) -> bool {
    file.strip_prefix(module).is_some_and(|rest| rest == ".rs" || rest.starts_with('/'))
}

fn impurity(path: &NamePath) -> Option<(String, &'static str)> {
    let segments: Vec<_> = path.segments.iter().map(String::as_str).collect();
    if let ["std", module, ..] = segments.as_slice()
        && STD_MODULES.contains(module)
    {
        return Some((
            format!("std::{module}"),
            "use raft-core's fs module, the Transport trait, or the node module",
        ));
    }
    let named = |(name, _): &&(&str, _)| segments.contains(name);
    NAMES.iter().find(named).map(|(name, instead)| ((*name).to_owned(), *instead))
}
