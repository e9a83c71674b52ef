//! Tests that the example `echo` runs and prints the right results.

use std::env;
use std::process::Command;

#[test]
fn the_example_of_two_transports_delivers_a_message_and_an_echo() {
    // `cargo test` builds the examples too, unless an option such as `--test` selects a single target.
    let test = env::current_exe().unwrap();
    let example = test.ancestors().map(|dir| dir.join("examples").join("echo")).find(|path| path.is_file());
    let example = example.expect("build it first: cargo test -p raft-net --no-run");
    let result = Command::new(example).output().unwrap();
    let output = String::from_utf8_lossy(&result.stdout);
    assert!(result.status.success(), "{output}{}", String::from_utf8_lossy(&result.stderr));
    let expected = ["bob has received the vote of ann", r#"ann has received the echo "hello""#];
    assert_eq!(output.lines().collect::<Vec<_>>(), expected);
}
