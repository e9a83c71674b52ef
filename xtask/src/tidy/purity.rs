//! Checks that raft-core stays pure: it does no I/O, and takes time and randomness as parameters.

use super::tokens::NamePath;
use super::{Finding, Tree};

/// The modules of raft-core that may do I/O and use a runtime.
const IO_MODULES: [&str; 3] = ["node", "fs", "testing"];

/// Names that no Rust path (`a::b`) in raft-core may contain, and what to do instead.
const BANNED_NAMES: [(&str, &str); 9] = [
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
const BANNED_STD_MODULES: [&str; 5] = ["fs", "net", "thread", "process", "env"];

/// Outside of [`IO_MODULES`], raft-core uses no async runtime, I/O, threads, clock, external randomness
/// or unordered collection.
pub(crate) fn core_purity(tree: &Tree) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (file, rust) in tree.rust_files() {
        let Some(relative_path) = file.path.strip_prefix("raft-core/src/") else { continue };
        if IO_MODULES.iter().any(|module| is_in_module(relative_path, module)) {
            continue;
        }
        for path in &rust.non_test.paths {
            if let Some((name, advice)) = find_banned_name(path) {
                findings.push(Finding::new(&file.path, path.line, format!("{name} in raft-core; {advice}")));
            }
        }
    }
    findings
}

/// Whether a file (relative to src/) belongs to the module.
fn is_in_module(file: &str, module: &str) -> bool {
    file.strip_prefix(module).is_some_and(|rest| rest == ".rs" || rest.starts_with('/'))
}

fn find_banned_name(path: &NamePath) -> Option<(String, &'static str)> {
    let segments: Vec<_> = path.segments.iter().map(String::as_str).collect();
    if let ["std", module, ..] = segments.as_slice()
        && BANNED_STD_MODULES.contains(module)
    {
        return Some((
            format!("std::{module}"),
            "use raft-core's fs module, the Transport trait, or the node module",
        ));
    }
    let is_used = |(name, _): &&(&str, _)| segments.contains(name);
    BANNED_NAMES.iter().find(is_used).map(|(name, advice)| ((*name).to_owned(), *advice))
}
