//! Tests that the example `transfer` runs and prints the right results.

use std::env;
use std::process::Command;

#[test]
fn the_example_of_a_transfer_resumes_and_restores_the_state() {
    // `cargo test` builds the examples too, unless an option such as `--test` selects a single target.
    let test = env::current_exe().unwrap();
    let example =
        test.ancestors().map(|dir| dir.join("examples").join("transfer")).find(|path| path.is_file());
    let example = example.expect("build it first: cargo test -p raft-snapshot --no-run");
    let result = Command::new(example).output().unwrap();
    let output = String::from_utf8_lossy(&result.stdout);
    assert!(result.status.success(), "{output}{}", String::from_utf8_lossy(&result.stderr));
    let expected = [
        "wrote and verified the snapshot of entry 812",
        "the first transfer has sent 2 of 5 chunks",
        "the second transfer has sent 3 of 5 chunks",
        "the follower has restored 300000 bytes",
    ];
    assert_eq!(output.lines().collect::<Vec<_>>(), expected);
}
