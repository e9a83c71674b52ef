//! Scripts for `kvctl shell`, run against a fake cluster on loopback.

use std::collections::BTreeSet;

use kv_client::protocol::{Body, Consistency};

use crate::kvctl::{Run, TestBed};

/// Runs a script with these options of the shell.
fn shell(bed: &TestBed, options: &[&str], script: &str) -> Run {
    bed.run_with(&[&["shell"], options].concat(), script.as_bytes())
}

#[test]
fn a_script_runs_all_its_commands_in_one_session() {
    let bed = TestBed::new();
    let script = r#"
# Each line is a command.
put a 1
kvctl incr n 2    # The name of the program is optional.
put text 'two
lines'
get text
txn --if 'value a = 1' --then "put b 'x y'" --then 'get b'
get --prefix a
get n"#;
    shell(&bed, &[], script).prints("2\ntwo\nlines\nb\tx y\na\t1\n2\n");
    let sessions: BTreeSet<_> = bed.fake.tags().iter().map(|tag| tag.session).collect();
    assert_eq!(sessions.len(), 1);
    assert!(bed.fake.state().store.sessions.is_empty(), "the session is closed at the end");
}

#[test]
fn the_options_of_the_shell_apply_to_its_lines() {
    let bed = TestBed::new();
    let script = "incr n\n-o raw incr n\nget n -o raw\nget n -o raw --consistency linearizable";
    let run = shell(&bed, &["-o", "json", "--consistency", "serializable"], script).exits_with(0);
    let output = String::from_utf8(run.stdout).unwrap();
    assert!(output.starts_with("{\"index\"") && output.ends_with("}\n2\n2\n2\n"), "{output}");
    let reads = bed.fake.seen().into_iter().filter_map(|seen| match seen.request.body {
        Body::Read { consistency, .. } => Some(consistency),
        _ => None,
    });
    assert_eq!(reads.collect::<Vec<_>>(), [Consistency::Serializable, Consistency::Linearizable]);
}

#[test]
fn a_script_stops_at_the_first_failure_without_keep_going() {
    let bed = TestBed::new();
    let script = "put a 1\nget missing\nput a 2\nnonsense\nput a 3";
    let run = shell(&bed, &[], script).exits_with(3);
    run.stderr_contains("error: key \"missing\" does not exist\nerror: line 2 failed with exit code 3\n");
    assert_eq!(bed.value(b"a").unwrap(), b"1");
    let run = shell(&bed, &["--keep-going"], script).exits_with(2);
    run.stderr_contains("line 2 failed with exit code 3").stderr_contains("line 4 failed with exit code 2");
    assert_eq!(bed.value(b"a").unwrap(), b"3");
    shell(&bed, &[], "put a 4\nexit\nput a 5").exits_with(0);
    assert_eq!(bed.value(b"a").unwrap(), b"4");
    shell(&bed, &[], "put a 5\nput a 'six\n").exits_with(2).stderr_contains("the last command is incomplete");
    assert_eq!(bed.value(b"a").unwrap(), b"5");
}

#[test]
fn no_command_of_a_script_reads_standard_input() {
    let bed = TestBed::new();
    for command in ["put a -", "append a -", "import -", "cas a - b"] {
        let run = shell(&bed, &[], &format!("{command}\nput b 1")).exits_with(2);
        run.stderr_contains("standard input, because the shell reads its commands from there");
    }
    assert_eq!(bed.value(b"b"), None);
}
