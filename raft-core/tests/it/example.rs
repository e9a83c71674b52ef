//! Tests that the examples run and print the right results.

use std::process::Command;
use std::{env, fs};

fn run_example(name: &str, arguments: &[&str]) -> String {
    // `cargo test` builds the examples too, unless an option such as `--test` selects a single target.
    let test = env::current_exe().unwrap();
    let example = test.ancestors().map(|dir| dir.join("examples").join(name)).find(|path| path.is_file());
    let example = example.expect("build it first: cargo test -p raft-core --no-run");
    let result = Command::new(example).args(arguments).output().unwrap();
    let output = String::from_utf8_lossy(&result.stdout);
    assert!(result.status.success(), "{output}{}", String::from_utf8_lossy(&result.stderr));
    output.into_owned()
}

#[test]
fn the_own_log_example_replicates_to_three_nodes() {
    let output = run_example("own_log", &[]);
    let expected = [
        r#"node 1 has applied "one two three""#,
        r#"node 2 has applied "one two three""#,
        r#"node 3 has applied "one two three""#,
    ];
    assert_eq!(output.lines().collect::<Vec<_>>(), expected);
}

#[test]
fn the_sim_and_explore_help_texts_in_xtask_are_current() {
    for name in ["sim", "explore"] {
        let copy = format!("xtask/help/{name}.txt");
        let saved_help = fs::read_to_string(format!("{}/../{copy}", env!("CARGO_MANIFEST_DIR"))).unwrap();
        assert_eq!(
            saved_help,
            run_example(name, &["--help"]),
            "run target/debug/examples/{name} --help > {copy}"
        );
    }
}
