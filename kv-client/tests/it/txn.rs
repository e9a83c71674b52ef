//! Tests `kvctl txn` input, and that `kvctl` never silently ignores input.

use std::fs::File;
use std::io::Seek;
use std::process::Command;

use crate::kvctl::TestBed;

const ACQUIRE_LOCK: &str = "create(\"lock\") = \"0\"\n\nput lock \"worker 1\"\n\nget lock\n\n";

#[test]
fn a_transaction_on_standard_input_runs_however_it_is_saved() {
    let windows = format!("\u{feff}{}", ACQUIRE_LOCK.trim_end().replace('\n', "\r\n"));
    let utf16: Vec<u8> = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
    for input in [ACQUIRE_LOCK.as_bytes(), windows.as_bytes(), utf16.as_slice()] {
        let bed = TestBed::new();
        bed.run_with(&["txn"], input).prints("");
        bed.run_with(&["txn"], input).prints("lock\tworker 1\n");
        bed.run_with(&["txn"], b"value(\"lock\") = \"other\"\n\ndel lock\n").exits_with(4);
        assert_eq!(bed.value(b"lock").unwrap(), b"worker 1");
    }
}

#[test]
fn an_empty_or_invalid_transaction_changes_nothing() {
    let bed = TestBed::new();
    bed.run(&["txn"]).exits_with(2).stderr_contains("line 1 of standard input: there is no transaction");
    bed.run_with(&["txn"], b"\nput a 1\nput b\n").exits_with(2).stderr_contains("line 3 of standard input");
    bed.run_with(&["txn"], b"\nput a 1\nput b \xe9\n")
        .exits_with(2)
        .stderr_contains("line 3 of standard input");
    bed.run_with(&["shell"], b"txn\nput a 1\n").exits_with(2).stderr_contains("--then");
    assert_eq!(bed.value(b"a"), None);
}

#[test]
fn other_commands_do_not_consume_standard_input() {
    let bed = TestBed::new();
    let mut input = File::open(bed.file("input", ACQUIRE_LOCK)).unwrap();
    for line in ["txn,--then,put a 1", "txn,--if,exists a", "put,b,2", "get,b", "del,b", "export", "status"] {
        let mut kvctl = Command::new(env!("CARGO_BIN_EXE_kvctl"));
        kvctl.args(["-e", bed.addresses[0].as_str()]).args(line.split(','));
        let output = kvctl.stdin(input.try_clone().unwrap()).output().unwrap();
        assert!(output.status.success(), "{line}: {output:?}");
        assert_eq!(input.stream_position().unwrap(), 0, "{line}");
    }
}

#[test]
fn only_an_option_without_an_effect_gets_a_warning() {
    let bed = TestBed::new();
    // The empty endpoint list makes the command exit after the warning, before it sends a request.
    let stderr = |line: &str| {
        bed.run(&["-e", ","].into_iter().chain(line.split(' ')).collect::<Vec<_>>()).exits_with(2).stderr
    };
    for (option, unused, used) in [
        ("--password-file", "--password-file f get a", "--password-file f get a --user u"),
        ("--sort-by", "get a --prefix --count-only --sort-by value", "get a --prefix --count-only"),
        ("--descending", "get a --prefix --count-only --descending", "get a --prefix --descending"),
        ("--else", "txn --else x", "txn --if x --else x"),
        ("--output", "watch a --exec true -o json", "watch a -o json"),
        ("--ttl", "elect a --ttl 5s", "elect a b --ttl 5s"),
        ("--output json", "elect a b -o json", "elect a -o json"),
        ("--wait", "member add a --peer p --client c --learner --wait 5s", "member promote a --wait 5s"),
        ("--window", "import --from-etcd e --window 1", "import f --window 1"),
        ("--output json", "-o json snapshot save f", "-o json doctor"),
        ("--output table", "export -o table", "export -o json"),
    ] {
        let warned = stderr(unused);
        assert!(warned.contains(&format!("warning: {option} has no effect")), "{unused}: {warned}");
        let accepted = stderr(used);
        assert!(
            accepted.contains("--endpoints is empty") && !accepted.contains("warning"),
            "{used}: {accepted}"
        );
    }
    bed.run_with(&["shell"], b"txn --then 'put a 1' --else 'del a'")
        .exits_with(0)
        .stderr_contains("--else has no effect");
}
