//! Builds and benchmarks the SQLite service from docs/library-database.md, and verifies that its conformance check
//! detects deliberately inserted bugs. `sqlite_cluster` runs the service under faults.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use super::{Crate, code_blocks, released, sqlite_cluster};
use crate::{command, workspace};

/// The bugs to insert into `notes.rs`. Each entry names the rule that the conformance check must report as violated,
/// and lists the `(old, new)` text replacements that introduce the bug.
const SEEDED_BUGS: [(&str, &[(&str, &str)]); 6] = [
    (
        "AtomicApply",
        &[(
            "rules::run(&tx, command)",
            "rules::run(&tx, command).inspect(|_| _ = tx.execute_batch(\"COMMIT; BEGIN\"))",
        )],
    ),
    (
        "AtomicApply",
        &[
            ("UPDATE applied SET term = ?1, idx = ?2 WHERE", "UPDATE applied SET idx = idx WHERE"),
            (
                "tx.commit()?;",
                "tx.commit()?; self.0.execute(\"UPDATE applied SET term = ?1, idx = ?2\", (ids.0, ids.1))?;",
            ),
        ],
    ),
    ("RepeatedBatch", &[("WHERE idx = ?3", "WHERE ?3 >= 0")]),
    ("SnapshotIsolation", &[("view.applied()?;", "")]),
    ("Restore", &[("tx.execute(\"DELETE FROM notes\", ())?;", ""), ("INSERT INTO", "REPLACE INTO")]),
    (
        "AtomicRestore",
        &[("execute(\"DELETE FROM notes\", ())", "execute_batch(\"DELETE FROM notes; COMMIT; BEGIN\")")],
    ),
];

pub(super) fn run() -> Result<()> {
    let root = workspace::root();
    let guide = fs::read_to_string(root.join("docs/library-database.md"))
        .context("cannot read docs/library-database.md")?;
    let block = |label: &str| code_blocks(&guide, label).concat();
    let dependencies = block("toml Cargo.toml").replace("REPOSITORY", &format!("file://{}", root.display()));
    let service = Crate::new("notes", &dependencies)?;
    let released_binary = build_released_program(&service)?;
    write_version_1(&service, &guide, "")?;
    let v1_binary = build(&service, "notes-1")?;
    check_conformance(&service)?;

    add_version_2(&service, &guide)?;
    let v2_binary = build(&service, "notes-2")?;
    create_certificates(&service.dir.join("certs"))?;
    sqlite_cluster::run(&service.dir, &released_binary, &v1_binary, &v2_binary)?;

    fs::copy(root.join("xtask/library/sqlite_bench.rs"), service.dir.join("src/main.rs"))?;
    command::run(&mut service.cargo(["run", "--release"]))?;
    let glue_lines = block("rust src/notes.rs").lines().filter(|line| !line.is_empty()).count();
    println!(
        "database: {glue_lines} lines of glue code; the conformance check detected {} seeded bugs",
        SEEDED_BUGS.len()
    );
    Ok(())
}

/// Writes the guide's program, with `attributes` at the top of its `main.rs`.
fn write_version_1(service: &Crate, guide: &str, attributes: &str) -> Result<()> {
    for (file, head) in [("src/rules.rs", ""), ("src/notes.rs", ""), ("src/main.rs", attributes)] {
        let source = code_blocks(guide, &format!("rust {file}")).concat();
        fs::write(service.dir.join(file), format!("{head}{source}"))?;
    }
    Ok(())
}

fn add_version_2(service: &Crate, guide: &str) -> Result<()> {
    let insert = |file, anchor: &str, label| {
        replace(service, file, anchor, &(anchor.to_owned() + &code_blocks(guide, label).concat()))
    };
    insert("rules.rs", "Append { name: String, text: String },\n", "rust variant of version 2")?;
    insert("rules.rs", "match command {\n", "rust rule of version 2")?;
    insert("main.rs", "collect::<Vec<_>>()[..] {\n", "rust input of version 2")?;
    insert("notes.rs", "type Reply = u64;\n", "rust conversion of version 2")
}

/// Builds both versions of the last release's program against the last commit, and returns the binary of version 1.
fn build_released_program(service: &Crate) -> Result<PathBuf> {
    let guide = released::read("docs/library-database.md")?;
    write_version_1(service, &guide, released::DENY_WARNINGS)?;
    let binary = build(service, "notes-released")?;
    add_version_2(service, &guide)?;
    command::run(&mut service.cargo(["build", "--all-targets"]))?;
    Ok(binary)
}

fn replace(service: &Crate, file: &str, old: &str, new: &str) -> Result<()> {
    let path = service.dir.join("src").join(file);
    let source = fs::read_to_string(&path)?;
    ensure!(
        source.matches(old).count() == 1,
        "{file} in docs/library-database.md must contain `{old}` exactly once"
    );
    Ok(fs::write(path, source.replace(old, new))?)
}

fn build(service: &Crate, name: &str) -> Result<PathBuf> {
    command::run(&mut service.cargo(["build", "--release"]))?;
    let binary = service.dir.join(name);
    fs::copy(service.target.join("release/notes"), &binary)?;
    Ok(binary)
}

fn check_conformance(service: &Crate) -> Result<()> {
    let test_output = command::output(&mut service.cargo(["test"]))?;
    ensure!(
        test_output.contains("1 passed"),
        "expected one passing conformance test in docs/library-database.md, but cargo test printed: {test_output}"
    );
    let path = service.dir.join("src/notes.rs");
    let original = fs::read(&path)?;
    for (rule, replacements) in SEEDED_BUGS {
        replacements.iter().try_for_each(|(old, new)| replace(service, "notes.rs", old, new))?;
        let output = service.cargo(["test"]).output()?;
        let output = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        ensure!(
            output.contains(&format!("value: {rule}: ")),
            "the conformance check did not detect the seeded violation of {rule}: {output}"
        );
        fs::write(&path, &original)?;
    }
    Ok(())
}

/// Creates the files that `kvctl cert node notes` would, without building `kvctl`.
fn create_certificates(dir: &Path) -> Result<()> {
    const NEW_KEY: &str = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes";
    fs::create_dir_all(dir)?;
    for arguments in [
        "-subj /CN=ca -keyout ca-key.pem -out ca.pem",
        "-subj /CN=notes -keyout notes-key.pem -out notes.pem -CA ca.pem -CAkey ca-key.pem \
         -addext basicConstraints=CA:FALSE -addext subjectAltName=DNS:node.kvd",
    ] {
        command::output(
            Command::new("openssl").args(NEW_KEY.split(' ')).args(arguments.split(' ')).current_dir(dir),
        )?;
    }
    Ok(())
}
