//! Rules about the crates of the workspace and their dependencies.

use std::collections::BTreeSet;

use super::{Finding, Tree};
use crate::workspace::Package;

/// Each crate of the workspace, with the other workspace crates that it may depend on. Dev-dependencies are
/// not restricted.
const ALLOWED_DEPENDENCIES: [(&str, &[&str]); 10] = [
    ("raft-core", &[]),
    ("raft-log", &["raft-core"]),
    ("raft-net", &["raft-core"]),
    ("raft-snapshot", &["raft-core"]),
    ("kv-client", &["raft-net"]),
    ("kv-service-node", &["raft-core", "raft-log", "raft-net", "raft-snapshot"]),
    ("kv-service-replica", &["raft-core", "raft-log", "raft-net", "kv-service-node"]),
    ("kv-service-store", &["raft-core", "kv-client"]),
    (
        "kv-service",
        &[
            "raft-core",
            "raft-log",
            "raft-net",
            "raft-snapshot",
            "kv-client",
            "kv-service-node",
            "kv-service-replica",
            "kv-service-store",
        ],
    ),
    ("xtask", &[]),
];

/// The only non-optional dependencies that raft-core may have.
const CORE_DEPENDENCIES: [&str; 4] = ["bytes", "crc32fast", "smallvec", "thiserror"];

/// Checks that the workspace has exactly the crates in [`ALLOWED_DEPENDENCIES`].
pub(crate) fn workspace_members(tree: &Tree) -> Vec<Finding> {
    let expected: BTreeSet<_> = ALLOWED_DEPENDENCIES.iter().map(|(name, _)| *name).collect();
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
        let message =
            format!("{name} is not on the list of allowed crates; make it a module of an existing crate");
        findings.push(Finding::new("Cargo.toml", 1, message));
    }
    for package in &tree.packages {
        let directory = package.directory();
        if tree.manifest(package) != format!("{directory}/Cargo.toml") {
            let message =
                format!("crate {} is in the wrong directory; move it to {directory}/", package.name);
            findings.push(Finding::new(&tree.manifest(package), 1, message));
        }
    }
    findings
}

/// Checks that each crate depends only on the crates that [`ALLOWED_DEPENDENCIES`] allows. kv-client uses only the message framing of
/// raft-net, not its transport.
pub(crate) fn crate_edges(tree: &Tree) -> Vec<Finding> {
    let ours = |name: &str| ALLOWED_DEPENDENCIES.iter().any(|(ours, _)| *ours == name);
    let mut findings = Vec::new();
    for package in &tree.packages {
        let Some((_, allowed)) = ALLOWED_DEPENDENCIES.iter().find(|(name, _)| *name == package.name) else {
            continue;
        };
        for dependency in package.dependencies.iter().filter(|dependency| !dependency.is_dev()) {
            let name = dependency.name.as_str();
            let uses_transport =
                dependency.uses_default_features || dependency.features.iter().any(|f| f == "transport");
            if ours(name) && !allowed.contains(&name) {
                let message =
                    format!("{} must not depend on {name}; move the shared code to raft-core", package.name);
                findings.push(dependency_finding(tree, package, name, message));
            } else if package.name == "kv-client" && name == "raft-net" && uses_transport {
                let message = "kv-client may use only raft-net's framing code; disable raft-net's default features and its \
                     `transport` feature";
                findings.push(dependency_finding(tree, package, name, message));
            }
        }
    }
    findings
}

/// Checks that all non-optional dependencies of raft-core are in [`CORE_DEPENDENCIES`].
pub(crate) fn core_dependencies(tree: &Tree) -> Vec<Finding> {
    let Some(core) = tree.package("raft-core") else { return Vec::new() };
    let required = core.dependencies.iter().filter(|dependency| !dependency.is_dev() && !dependency.optional);
    let disallowed = required.filter(|dependency| !CORE_DEPENDENCIES.contains(&dependency.name.as_str()));
    let finding = |name: &str| {
        let message = format!("raft-core depends on {name} unconditionally; make the dependency optional");
        dependency_finding(tree, core, name, message)
    };
    disallowed.map(|dependency| finding(&dependency.name)).collect()
}

/// Checks that raft-core has no default features, and that its `testing` feature does not enable an async runtime.
pub(crate) fn core_features(tree: &Tree) -> Vec<Finding> {
    let Some(core) = tree.package("raft-core") else { return Vec::new() };
    let manifest = tree.manifest(core);
    let mut findings = Vec::new();
    if !enabled_by(core, "default").is_empty() {
        findings.push(Finding::new(
            &manifest,
            1,
            "raft-core has default features; remove them, so that users choose features themselves",
        ));
    }
    let testing = enabled_by(core, "testing");
    if let Some(runtime) = ["node", "tokio", "dep:tokio"].iter().find(|runtime| testing.contains(*runtime)) {
        let message = format!(
            "the `testing` feature enables {runtime}, but the simulator must work without an async runtime"
        );
        findings.push(Finding::new(&manifest, 1, message));
    }
    findings
}

/// Everything that a feature enables, directly or indirectly.
fn enabled_by<'a>(package: &'a Package, feature: &'a str) -> BTreeSet<&'a str> {
    let mut enabled = BTreeSet::new();
    let mut pending = vec![feature];
    while let Some(next) = pending.pop() {
        for name in package.features.get(next).into_iter().flatten() {
            if enabled.insert(name.as_str()) {
                pending.push(name);
            }
        }
    }
    enabled
}

fn dependency_finding(
    tree: &Tree,
    package: &Package,
    dependency: &str,
    message: impl Into<String>,
) -> Finding {
    let path = tree.manifest(package);
    let declares_dependency =
        |line: &str| line.strip_prefix(dependency).is_some_and(|rest| rest.starts_with(['.', ' ', '=']));
    let line = tree
        .file(&path)
        .and_then(|file| file.text.lines().position(declares_dependency))
        .map_or(1, |at| at + 1);
    Finding::new(&path, line, message)
}
