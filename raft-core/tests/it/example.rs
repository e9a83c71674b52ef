//! Tests that the example `own_log` runs and prints the right results.

use std::env;
use std::process::Command;

#[test]
fn the_example_of_an_own_log_and_transport_replicates_to_three_nodes() {
    // `cargo test` builds the examples too, unless an option such as `--test` selects a single target.
    let example = env::current_exe().unwrap().parent().unwrap().with_file_name("examples").join("own_log");
    assert!(example.is_file(), "build it first: cargo test -p raft-core --all-features --no-run");
    let ran = Command::new(example).output().unwrap();
    let output = String::from_utf8_lossy(&ran.stdout);
    assert!(ran.status.success(), "{output}{}", String::from_utf8_lossy(&ran.stderr));
    let expected = [
        r#"node 1 has applied "one two three""#,
        r#"node 2 has applied "one two three""#,
        r#"node 3 has applied "one two three""#,
    ];
    assert_eq!(output.lines().collect::<Vec<_>>(), expected);
}
