//! Tests that the examples run and print the right results.

use std::path::{Path, PathBuf};
use std::process::Command;

#[test]
fn the_example_of_a_replicated_state_machine_has_at_most_60_lines_and_works() {
    let source = include_str!("../../examples/replicated_counter.rs");
    assert!(source.lines().count() <= 60);
    let output = run_example("replicated_counter");
    assert_eq!(output.matches("5050").count(), 4, "{output}");
}

#[test]
fn the_example_of_the_four_crates_runs_three_processes_and_survives_a_killed_leader() {
    let expected = "3 processes read {1, 2, 3}\nthe leader is killed\n2 processes read {1, 2, 3, 4}\n";
    assert_eq!(run_example("four_crates"), expected);
}

#[test]
fn the_example_of_a_shared_port_survives_a_restart_with_a_snapshot() {
    let output = run_example("shared_port");
    assert!(output.contains("a second group counts on its own: 100\n"), "{output}");
    assert!(output.ends_with("reads from a snapshot: 5\nits clients write again: 7\n"), "{output}");
}

#[test]
fn the_example_of_an_embedded_node_works() {
    let output = run_example("embedded");
    assert!(output.ends_with("after a restart: good morning\n"), "{output}");
}

pub(crate) fn binary_path(name: &str) -> PathBuf {
    // `cargo test` builds the examples too, unless an option such as `--test` selects a single target.
    let kvd = Path::new(env!("CARGO_BIN_EXE_kvd"));
    let example = kvd.parent().expect("a program is in a directory").join("examples").join(name);
    assert!(example.is_file(), "build it first: cargo test -p kv-service --no-run");
    example
}

/// Runs an example, which must succeed, and returns its stdout.
fn run_example(name: &str) -> String {
    let result = Command::new(binary_path(name)).output().expect("the tests build the examples");
    let output = String::from_utf8_lossy(&result.stdout).into_owned();
    assert!(result.status.success(), "{output}{}", String::from_utf8_lossy(&result.stderr));
    output
}
