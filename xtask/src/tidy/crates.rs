//! Rules about the crates of the workspace and their dependencies.

use std::collections::BTreeSet;

use super::{Finding, Tree};
use crate::workspace::Package;

/// Each crate of the workspace, with the other workspace crates that it may depend on. Dev-dependencies are
/// not restricted.
const EDGES: [(&str, &[&str]); 7] = [
    ("raft-core", &[]),
    ("raft-log", &["raft-core"]),
    ("raft-net", &["raft-core"]),
    ("raft-snapshot", &["raft-core"]),
    ("kv-client", &["raft-net"]),
    ("kv-service", &["raft-core", "raft-log", "raft-net", "raft-snapshot", "kv-client"]),
    ("xtask", &[]),
];

/// The dependencies that raft-core may have without any feature.
const CORE_DEPENDENCIES: [&str; 4] = ["bytes", "crc32fast", "smallvec", "thiserror"];

/// The workspace has exactly the crates in [`EDGES`].
pub(crate) fn workspace_members(tree: &Tree) -> Vec<Finding> {
    let expected: BTreeSet<_> = EDGES.iter().map(|(name, _)| *name).collect();
    let found: BTreeSet<_> = tree.packages.iter().map(|package| package.name.as_str()).collect();
    let mut findings = Vec::new();
    for name in expected.difference(&found) {
        findings.push(Finding::new(
            "Cargo.toml",
            1,
            format!("crate {name} is missing; removing a crate needs an ADR"),
        ));
    }
    for name in found.difference(&expected) {
        let what =
            format!("{name} is not on the list of allowed crates; make it a module of an existing crate");
        findings.push(Finding::new("Cargo.toml", 1, what));
    }
    for package in &tree.packages {
        if tree.manifest(package) != format!("{}/Cargo.toml", package.name) {
            let what = format!("crate {0} is in the wrong directory; move it to {0}/", package.name);
            findings.push(Finding::new(&tree.manifest(package), 1, what));
        }
    }
    findings
}

/// A crate depends only on the crates that [`EDGES`] allows. kv-client uses only the message framing of
/// raft-net, not its transport.
pub(crate) fn crate_edges(tree: &Tree) -> Vec<Finding> {
    let ours = |name: &str| EDGES.iter().any(|(ours, _)| *ours == name);
    let mut findings = Vec::new();
    for package in &tree.packages {
        let Some((_, allowed)) = EDGES.iter().find(|(name, _)| *name == package.name) else { continue };
        for dependency in package.dependencies.iter().filter(|dependency| !dependency.is_dev()) {
            let name = dependency.name.as_str();
            let whole_net =
                dependency.uses_default_features || dependency.features.iter().any(|f| f == "transport");
            if ours(name) && !allowed.contains(&name) {
                let what =
                    format!("{} must not depend on {name}; move the shared code to raft-core", package.name);
                findings.push(at_dependency(tree, package, name, what));
            } else if package.name == "kv-client" && name == "raft-net" && whole_net {
                let what = "kv-client may use only raft-net's framing code; disable raft-net's default features and its \
                     `transport` feature";
                findings.push(at_dependency(tree, package, name, what));
            }
        }
    }
    findings
}

/// Without features, raft-core has only the dependencies in [`CORE_DEPENDENCIES`].
pub(crate) fn core_dependencies(tree: &Tree) -> Vec<Finding> {
    let Some(core) = tree.package("raft-core") else { return Vec::new() };
    let always = core.dependencies.iter().filter(|dependency| !dependency.is_dev() && !dependency.optional);
    let foreign = always.filter(|dependency| !CORE_DEPENDENCIES.contains(&dependency.name.as_str()));
    let finding = |name: &str| {
        let what = format!("raft-core depends on {name} unconditionally; make the dependency optional");
        at_dependency(tree, core, name, what)
    };
    foreign.map(|dependency| finding(&dependency.name)).collect()
}

/// raft-core has no default features, and its feature `testing` does not enable an async runtime.
pub(crate) fn core_features(tree: &Tree) -> Vec<Finding> {
    let Some(core) = tree.package("raft-core") else { return Vec::new() };
    let manifest = tree.manifest(core);
    let mut findings = Vec::new();
    if !enabled(core, "default").is_empty() {
        findings.push(Finding::new(
            &manifest,
            1,
            "raft-core has default features; remove them, so that users choose features themselves",
        ));
    }
    let testing = enabled(core, "testing");
    if let Some(runtime) = ["node", "tokio", "dep:tokio"].iter().find(|runtime| testing.contains(*runtime)) {
        let what = format!(
            "the `testing` feature enables {runtime}, but the simulator must work without an async runtime"
        );
        findings.push(Finding::new(&manifest, 1, what));
    }
    findings
}

/// Everything that a feature enables, directly or indirectly.
fn enabled<'a>(package: &'a Package, feature: &'a str) -> BTreeSet<&'a str> {
    let mut enabled = BTreeSet::new();
    let mut open = vec![feature];
    while let Some(next) = open.pop() {
        for name in package.features.get(next).into_iter().flatten() {
            if enabled.insert(name.as_str()) {
                open.push(name);
            }
        }
    }
    enabled
}

fn at_dependency(tree: &Tree, package: &Package, dependency: &str, what: impl Into<String>) -> Finding {
    let path = tree.manifest(package);
    let names =
        |line: &str| line.strip_prefix(dependency).is_some_and(|rest| rest.starts_with(['.', ' ', '=']));
    let line = tree.file(&path).and_then(|file| file.text.lines().position(names)).map_or(1, |at| at + 1);
    Finding::new(&path, line, what)
}
