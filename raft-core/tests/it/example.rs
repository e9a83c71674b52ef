//! Tests that the examples run and print the right results.

use std::process::Command;
use std::{env, fs};

fn output(name: &str, arguments: &[&str]) -> String {
    // `cargo test` builds the examples too, unless an option such as `--test` selects a single target.
    let example = env::current_exe().unwrap().parent().unwrap().with_file_name("examples").join(name);
    assert!(example.is_file(), "build it first: cargo test -p raft-core --all-features --no-run");
    let ran = Command::new(example).args(arguments).output().unwrap();
    let output = String::from_utf8_lossy(&ran.stdout);
    assert!(ran.status.success(), "{output}{}", String::from_utf8_lossy(&ran.stderr));
    output.into_owned()
}

#[test]
fn the_example_of_an_own_log_and_transport_replicates_to_three_nodes() {
    let output = output("own_log", &[]);
    let expected = [
        r#"node 1 has applied "one two three""#,
        r#"node 2 has applied "one two three""#,
        r#"node 3 has applied "one two three""#,
    ];
    assert_eq!(output.lines().collect::<Vec<_>>(), expected);
}

#[test]
fn xtask_has_the_current_help_of_the_simulator_and_of_the_exploration() {
    for name in ["sim", "explore"] {
        let copy = format!("xtask/help/{name}.txt");
        let found = fs::read_to_string(format!("{}/../{copy}", env!("CARGO_MANIFEST_DIR"))).unwrap();
        assert_eq!(found, output(name, &["--help"]), "run target/debug/examples/{name} --help > {copy}");
    }
}
