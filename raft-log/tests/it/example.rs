//! Tests that the example `wal` runs and prints the right results.

use std::env;
use std::process::Command;

#[test]
fn the_example_of_a_write_ahead_log_replays_its_records() {
    // `cargo test` builds the examples too, unless an option such as `--test` selects a single target.
    let test = env::current_exe().unwrap();
    let example = test.ancestors().map(|dir| dir.join("examples").join("wal")).find(|path| path.is_file());
    let example = example.expect("build it first: cargo test -p raft-log --no-run");
    let result = Command::new(example).output().unwrap();
    let output = String::from_utf8_lossy(&result.stdout);
    assert!(result.status.success(), "{output}{}", String::from_utf8_lossy(&result.stderr));
    let expected = ["3 records are durable", "replayed 2: set b 2", "replayed 3: delete a"];
    assert_eq!(output.lines().collect::<Vec<_>>(), expected);
}
