//! Tests that tidy finds a violation of each rule in a small workspace, and names the violated rule.

use std::collections::BTreeMap;
use std::fs;

use tempfile::TempDir;

use crate::xtask::{Outcome, xtask};

/// A workspace, as a map from path to text.
type Files = BTreeMap<String, String>;

/// The crates and their dependencies.
const CRATES: [(&str, &str); 10] = [
    ("raft-core", "bytes = \"1\"\ntokio = { version = \"1\", optional = true }"),
    ("raft-log", "raft-core.workspace = true"),
    ("raft-net", "raft-core.workspace = true"),
    ("raft-snapshot", "raft-core.workspace = true"),
    ("kv-client", "raft-net = { workspace = true, default-features = false }"),
    ("kv-service", "kv-client.workspace = true\nraft-log.workspace = true\nraft-net.workspace = true"),
    ("kv-service-node", "raft-log.workspace = true"),
    ("kv-service-replica", "kv-service-node.workspace = true"),
    ("kv-service-store", "kv-client.workspace = true"),
    ("xtask", "anyhow = \"1\""),
];

const FEATURES: &str = "[features]\nnode = [\"dep:tokio\"]\ntesting = []";

fn directory(name: &str) -> String {
    name.replace("kv-service-", "kv-service/")
}

fn manifest(name: &str, dependencies: &str, features: &str) -> String {
    format!(
        "[package]\nname = \"{name}\"\nversion = \"0.1.0\"\nedition = \"2024\"\n\n[dependencies]\n{dependencies}\n\n{features}\n"
    )
}

/// A small workspace without violations, in which every rule has something to check.
fn clean_workspace() -> Files {
    let mut files = Files::new();
    let mut put = |path: &str, text: &str| files.insert(path.to_owned(), text.to_owned());
    let names: Vec<_> = CRATES.iter().map(|(name, _)| format!("\"{}\"", directory(name))).collect();
    let paths = CRATES.iter().map(|(name, _)| match *name {
        "raft-net" => "raft-net = { path = \"raft-net\", default-features = false }\n".to_owned(),
        name => format!("{name} = {{ path = \"{}\" }}\n", directory(name)),
    });
    let root = format!(
        "[workspace]\nresolver = \"3\"\nmembers = [{}]\n\n[workspace.dependencies]\n{}",
        names.join(", "),
        paths.collect::<String>()
    );
    put("Cargo.toml", &root);
    put("Cargo.lock", "version = 4\n");
    let mut architecture = "# Map\n".to_owned();
    for (name, dependencies) in CRATES {
        let features = if name == "raft-core" { FEATURES } else { "" };
        put(&format!("{}/Cargo.toml", directory(name)), &manifest(name, dependencies, features));
        put(&format!("{}/src/lib.rs", directory(name)), "//! A crate.\n");
        architecture += &format!("## {name}\n");
        if name == "raft-core" {
            architecture += "| `types`, `raft`, `node`, `testing` |\n";
        }
    }
    put("raft-core/src/lib.rs", "//! The core.\npub mod types;\npub use types::Term;\n");
    put(
        "raft-core/src/types.rs",
        "//! Words.\nuse std::time::Duration;\n/// See tokio.\npub struct Term(pub u64);\n",
    );
    put("raft-core/src/raft.rs", "//! One node. Not a HashMap.\nuse crate::Term;\n");
    put(
        "raft-core/src/raft/tests.rs",
        "use std::collections::HashMap;\n#[ignore = \"slow\"] fn f() { println!() }\n",
    );
    put("raft-core/src/node/mod.rs", "//! The shell.\nuse std::thread;\nuse crate::raft::Raft;\n");
    put("raft-core/src/testing.rs", "//! The world.\nuse std::collections::HashMap;\n");
    put("raft-log/src/map.rs", "//! The map.\n#![allow(unsafe_code)]\n");
    put("raft-log/tests/it/main.rs", &"fn long() {}\n".repeat(599));
    put("kv-client/src/bin/kvctl.rs", "//! A program.\nfn main() { println!(\"#[ignore]\") }\n");
    put("ARCHITECTURE.md", &architecture.replace("## raft-log\n", "## raft-log\n| `map` |\n"));
    put("README.md", "# Read\n");
    put("CONTRIBUTING.md", "# Contribute\n");
    put("CHANGELOG.md", "# Changes\n\n## Unreleased\n");
    put("docs/adr/README.md", "* 0001-blocks.md\n");
    put("docs/adr/0001-blocks.md", "# Blocks\n");
    let architecture = files["ARCHITECTURE.md"].replace("## kv-client\n", "## kv-client\n| `kvctl` |\n");
    files.insert("ARCHITECTURE.md".to_owned(), architecture);
    files
}

/// A violation: the rule that must find it, the reported position, and the edit that creates it.
struct Violation {
    rule: &'static str,
    position: &'static str,
    edit: fn(&mut Files),
}

fn append(files: &mut Files, path: &str, text: &str) {
    files.entry(path.to_owned()).or_default().push_str(text);
}

fn add_dependency(files: &mut Files, package: &str, dependency: &str) {
    let path = format!("{package}/Cargo.toml");
    let text = files[&path].replace("[dependencies]\n", &format!("[dependencies]\n{dependency}\n"));
    files.insert(path, text);
}

fn replace(files: &mut Files, path: &str, old: &str, new: &str) {
    let text = files[path].replace(old, new);
    assert_ne!(text, files[path], "the edit changes nothing");
    files.insert(path.to_owned(), text);
}

const VIOLATIONS: &[Violation] = &[
    Violation {
        rule: "workspace-members",
        position: "Cargo.toml:1",
        edit: |files| {
            replace(files, "Cargo.toml", "\"xtask\"]", "\"xtask\", \"utils\"]");
            append(files, "utils/Cargo.toml", &manifest("utils", "", ""));
            append(files, "utils/src/lib.rs", "//! An eighth crate.\n");
            append(files, "ARCHITECTURE.md", "## utils\n");
        },
    },
    Violation {
        rule: "workspace-members",
        position: "Cargo.toml:1",
        edit: |files| replace(files, "Cargo.toml", ", \"xtask\"]", "]"),
    },
    Violation {
        rule: "crate-edges",
        position: "raft-log/Cargo.toml:7",
        edit: |files| add_dependency(files, "raft-log", "raft-net.workspace = true"),
    },
    Violation {
        rule: "crate-edges",
        position: "kv-client/Cargo.toml:7",
        edit: |files| add_dependency(files, "kv-client", "raft-core.workspace = true"),
    },
    Violation {
        rule: "crate-edges",
        position: "kv-client/Cargo.toml:7",
        edit: |files| {
            let path = "kv-client/Cargo.toml";
            replace(files, path, "default-features = false", "features = [\"transport\"]");
            append(files, "raft-net/Cargo.toml", "[features]\ntransport = []\n");
        },
    },
    Violation {
        rule: "crate-edges",
        position: "xtask/Cargo.toml:7",
        edit: |files| add_dependency(files, "xtask", "kv-client.workspace = true"),
    },
    Violation {
        rule: "core-dependencies",
        position: "raft-core/Cargo.toml:7",
        edit: |files| add_dependency(files, "raft-core", "rand = \"0.10\""),
    },
    Violation {
        rule: "core-features",
        position: "raft-core/Cargo.toml:1",
        edit: |files| replace(files, "raft-core/Cargo.toml", "testing = []", "testing = [\"node\"]"),
    },
    Violation {
        rule: "core-features",
        position: "raft-core/Cargo.toml:1",
        edit: |files| append(files, "raft-core/Cargo.toml", "default = [\"node\"]\n"),
    },
    Violation {
        rule: "core-purity",
        position: "raft-core/src/raft.rs:3",
        edit: |files| append(files, "raft-core/src/raft.rs", "use std::{io, fs};\n"),
    },
    Violation {
        rule: "core-purity",
        position: "raft-core/src/raft.rs:3",
        edit: |files| {
            append(files, "raft-core/src/raft.rs", "fn f() { let t = std::time::Instant::now(); }\n")
        },
    },
    Violation {
        rule: "core-purity",
        position: "raft-core/src/raft.rs:3",
        edit: |files| append(files, "raft-core/src/raft.rs", "async fn f() {}\n"),
    },
    Violation {
        rule: "core-purity",
        position: "raft-core/src/types.rs:5",
        edit: |files| {
            append(files, "raft-core/src/types.rs", "type Votes = std::collections::HashMap<u64, bool>;\n")
        },
    },
    Violation {
        rule: "import-circles",
        position: "raft-core/src/raft.rs:2",
        edit: |files| append(files, "raft-core/src/types.rs", "use crate::raft::Raft;\n"),
    },
    Violation {
        rule: "import-circles",
        position: "raft-core/src/raft.rs:2",
        edit: |files| {
            append(files, "raft-core/src/lib.rs", "pub use raft::Raft;\n");
            append(files, "raft-core/src/types.rs", "type Core = crate::Raft;\n");
        },
    },
    Violation {
        rule: "import-circles",
        position: "raft-log/src/one/inner.rs:2",
        edit: |files| {
            append(files, "raft-log/src/one/inner.rs", "//! Uses two.\nuse super::super::two::inner::X;\n");
            append(files, "raft-log/src/two/inner.rs", "//! Uses one.\nuse crate::one::inner::Y;\n");
            replace(files, "ARCHITECTURE.md", "`map`", "`map`, `one`, `two`");
        },
    },
    Violation {
        rule: "import-circles",
        position: "raft-log/src/map/one/inner.rs:2",
        edit: |files| {
            append(files, "raft-log/src/map/one/inner.rs", "//! Uses a file.\nuse crate::map::file::X;\n");
            append(files, "raft-log/src/map/file.rs", "//! Uses two.\nuse super::two::inner::Y;\n");
            append(files, "raft-log/src/map/two/inner.rs", "//! Uses one.\nuse crate::map::one::inner::Z;\n");
        },
    },
    Violation {
        rule: "import-circles",
        position: "raft-log/src/bin/tool/one/inner.rs:2",
        edit: |files| {
            append(files, "raft-log/src/bin/tool/main.rs", "//! A program.\n");
            append(files, "raft-log/src/bin/tool/one/inner.rs", "//! Uses two.\nuse crate::two::inner::X;\n");
            append(files, "raft-log/src/bin/tool/two/inner.rs", "//! Uses one.\nuse crate::one::inner::Y;\n");
            replace(files, "ARCHITECTURE.md", "`map`", "`map`, `tool`");
        },
    },
    Violation {
        rule: "import-circles",
        position: "raft-log/src/log.rs:2",
        edit: |files| {
            append(files, "raft-log/src/log.rs", "//! Uses a file.\nuse crate::map::X;\n");
            append(files, "raft-log/src/map.rs", "use crate::log::Y;\n");
            replace(files, "ARCHITECTURE.md", "`map`", "`map`, `log`");
        },
    },
    Violation {
        rule: "layer-order",
        position: "raft-log/src/map.rs:3",
        edit: |files| {
            append(files, "raft-log/src/log.rs", "//! A later layer.\n");
            append(files, "raft-log/src/map.rs", "use crate::log::Y;\n");
            replace(files, "ARCHITECTURE.md", "| `map` |", "| `map` |\n| `log` |");
        },
    },
    Violation {
        rule: "seeded-bugs",
        position: "raft-core/tests/seeded-bugs.txt:4",
        edit: |files| {
            let bug = "== no-term\nA term is lost.\n\n@@ types.rs\n- pub struct Vote\n+ x\n";
            append(files, "raft-core/tests/seeded-bugs.txt", bug);
        },
    },
    Violation {
        rule: "lexes",
        position: "raft-log/src/lib.rs:1",
        edit: |files| append(files, "raft-log/src/lib.rs", "fn f( {\n"),
    },
    Violation {
        rule: "file-length",
        position: "raft-log/src/lib.rs:601",
        edit: |files| append(files, "raft-log/src/lib.rs", &"\n".repeat(600)),
    },
    Violation {
        rule: "function-length",
        position: "raft-log/src/lib.rs:3",
        edit: |files| append(files, "raft-log/src/lib.rs", &format!("\nfn f() {{{}}}\n", "\n".repeat(70))),
    },
    Violation {
        rule: "module-doc",
        position: "raft-log/src/map.rs:1",
        edit: |files| replace(files, "raft-log/src/map.rs", "//! The map.\n", "// The map.\n"),
    },
    Violation {
        rule: "unsafe",
        position: "raft-log/src/lib.rs:2",
        edit: |files| append(files, "raft-log/src/lib.rs", "#[allow(unsafe_code)]\nunsafe fn f() {}\n"),
    },
    Violation {
        rule: "banned-code",
        position: "raft-log/tests/it/main.rs:600",
        edit: |files| append(files, "raft-log/tests/it/main.rs", "#[test] #[ignore] fn f() {}\n"),
    },
    Violation {
        rule: "banned-code",
        position: "raft-log/src/lib.rs:2",
        edit: |files| append(files, "raft-log/src/lib.rs", "fn f() { println!() }\n"),
    },
    Violation {
        rule: "lock-file",
        position: "Cargo.lock:2",
        edit: |files| append(files, "Cargo.lock", "source = \"git+https://example.com/a\"\n"),
    },
    Violation {
        rule: "changelog",
        position: "CHANGELOG.md:1",
        edit: |files| replace(files, "CHANGELOG.md", "Unreleased", "0.1.0"),
    },
    Violation {
        rule: "adr",
        position: "docs/adr/two.md:1",
        edit: |files| {
            append(files, "docs/adr/two.md", "# Two\n");
            append(files, "docs/adr/README.md", "* two.md\n");
        },
    },
    Violation {
        rule: "adr",
        position: "docs/adr/0002-two.md:1",
        edit: |files| append(files, "docs/adr/0002-two.md", "# Two\n"),
    },
    Violation {
        rule: "documents",
        position: "CONTRIBUTING.md:1",
        edit: |files| {
            files.remove("CONTRIBUTING.md");
        },
    },
    Violation {
        rule: "architecture",
        position: "raft-log/src/recovery.rs:1",
        edit: |files| append(files, "raft-log/src/recovery.rs", "//! After a crash.\n"),
    },
    Violation {
        rule: "architecture",
        position: "ARCHITECTURE.md:1",
        edit: |files| replace(files, "ARCHITECTURE.md", "## raft-snapshot\n", ""),
    },
    Violation {
        rule: "links",
        position: "docs/adr/README.md:1",
        edit: |files| replace(files, "docs/adr/README.md", "\n", " [gone](../gone.md)\n"),
    },
    Violation {
        rule: "links",
        position: "kv-service/deploy/alerts.yaml:1",
        edit: |files| append(files, "kv-service/deploy/alerts.yaml", "runbook: adr/README.md#gone\n"),
    },
    Violation {
        rule: "guide-links",
        position: "docs/library.md:1",
        edit: |files| append(files, "docs/library.md", "[decisions]: adr/README.md\n"),
    },
    Violation {
        rule: "shell-blocks",
        position: "README.md:3",
        edit: |files| append(files, "README.md", "```sh\nmv \"$WAL\"/* old\n```\n"),
    },
];

/// Runs tidy over a workspace with these files.
fn tidy(files: &Files) -> Outcome {
    let directory: TempDir = tempfile::tempdir().unwrap();
    for (path, text) in files {
        let path = directory.path().join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }
    xtask(["tidy", "--root", directory.path().to_str().unwrap()])
}

#[test]
fn a_workspace_without_violations_passes() {
    tidy(&clean_workspace()).exits_with(0).prints(&["no violations"]);
}

#[test]
#[ignore = "slow"]
fn only_its_own_rule_reports_each_violation_at_the_right_position() {
    for violation in VIOLATIONS {
        let mut files = clean_workspace();
        (violation.edit)(&mut files);
        let outcome = tidy(&files).exits_with(1);
        let expected = format!("{}: {}: ", violation.position, violation.rule);
        let lines: Vec<_> = outcome.stdout.lines().collect();
        assert!(
            lines.len() == 1 && lines[0].starts_with(&expected),
            "expected {expected:?} alone, found {outcome:#?}"
        );
    }
}

#[test]
fn a_directory_named_target_is_skipped_only_beside_a_manifest() {
    let too_long = format!("//! A file.\n{}", "fn long() {}\n".repeat(600));
    let mut files = clean_workspace();
    append(&mut files, "target/generated.rs", &too_long);
    append(&mut files, "raft-log/target/generated.rs", &too_long);
    tidy(&files).exits_with(0);

    append(&mut files, "raft-log/src/map/target/folder.rs", &too_long);
    let outcome = tidy(&files).exits_with(1);
    assert!(outcome.stdout.contains("raft-log/src/map/target/folder.rs:"), "{outcome:#?}");
}

#[test]
fn every_rule_has_a_test_violation() {
    let rules = include_str!("../../src/tidy.rs").lines().filter_map(|line| {
        let (_, rest) = line.trim().split_once("Rule { name: \"")?;
        rest.split('"').next()
    });
    let rules: Vec<_> = rules.collect();
    assert!(rules.len() > 10, "{rules:?}");
    for rule in rules {
        assert!(VIOLATIONS.iter().any(|violation| violation.rule == rule), "no test violation of {rule}");
    }
}
