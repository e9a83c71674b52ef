//! Tests that `kvctl` does what was typed, and refuses a command line that may mean something else.

use std::process::{Command, Stdio};

use crate::kvctl::TestBed;

#[test]
fn a_value_with_an_at_sign_never_reads_a_file() {
    let bed = TestBed::new();
    let file = bed.file("notes", "private");
    let reference = format!("@{file}");
    for command in [&["put", "k"][..], &["append", "k"], &["cas", "k", "--absent"], &["elect", "k"]] {
        for value in [&[reference.as_str()][..], &["@handle"]] {
            bed.run(&[command, value].concat()).exits_with(2).stderr_contains("--file");
        }
    }
    bed.run(&["cas", "k", "@old", "--", "new"]).exits_with(2).stderr_contains("--file");
    assert_eq!(bed.key_count(), 0);

    bed.run(&["put", "--", "k", &reference]).exits_with(0);
    assert_eq!(bed.value(b"k").unwrap(), reference.as_bytes());
    bed.run(&["put", "--", "k", "@handle"]).exits_with(0);
    bed.run(&["cas", "--", "k", "@handle", "@other"]).exits_with(0);
    bed.run(&["append", "k", "--file", &file]).exits_with(0);
    assert_eq!(bed.value(b"k").unwrap(), b"@otherprivate");
    bed.run_with(&["cas", "k", "-", "--file", &file], b"@otherprivate").exits_with(0);
    assert_eq!(bed.value(b"k").unwrap(), b"private");
}

#[test]
fn a_hyphen_after_the_options_is_text() {
    let bed = TestBed::new();
    let mut kvctl = Command::new(env!("CARGO_BIN_EXE_kvctl"));
    kvctl.args(["-e", &bed.addresses[0], "put", "--", "k", "-"]);
    assert!(kvctl.stdin(Stdio::null()).status().unwrap().success());
    bed.run_with(&["shell"], b"append k -- -\n").exits_with(0);
    bed.run(&["append", "--", "k", "-"]).exits_with(0);
    assert_eq!(bed.value(b"k").unwrap(), b"---");
    bed.run_with(&["put", "--file", "/dev/stdin", "--", "-k"], b"piped").exits_with(0);
    assert_eq!(bed.value(b"-k").unwrap(), b"piped");
}

#[test]
fn a_piped_list_has_one_line_per_key() {
    let bed = TestBed::new();
    bed.run(&["put", "a/1", "one\nb"]).exits_with(0);
    bed.run(&["put", "a/2\tx", "two\rb\u{2028}c"]).exits_with(0);
    bed.run(&["put", "b\\n", "\"\\n\"\t\x1b"]).exits_with(0);
    for list in [&["get", "--prefix", "a/"][..], &["txn", "--then", "get --prefix a/"]] {
        bed.run(list).prints("a/1\tone\\nb\na/2\\tx\ttwo\\rb\\u{2028}c\n").stderr_contains("-o json");
    }
    bed.run(&["get", "a/1"]).prints("one\nb");
    assert_eq!(bed.run(&["get", "--prefix", "b"]).prints("b\\n\t\"\\n\"\t\x1b\n").stderr, "");
}

#[test]
fn two_lists_of_endpoints_must_be_the_same() {
    let bed = TestBed::new();
    let [one, two, _] = &bed.addresses[..] else { panic!("there are three nodes") };
    let run = |line: String| bed.run(&line.split(' ').collect::<Vec<_>>());
    for line in [
        format!("-e {one} -e {two} put k v"),
        format!("-e {one} put k v --endpoints {two}"),
        format!("--endpoints={one},{two} put -e{two} k v"),
        format!("import --from-etcd {one} --from-etcd={two}"),
    ] {
        run(line).exits_with(2).stderr_contains("is given twice");
    }
    assert_eq!(bed.key_count(), 0);
    run(format!("-e {one},{two} --endpoints-only put --endpoints=http://{two},{one}, -- k -e")).exits_with(0);
}

#[test]
fn an_empty_prefix_changes_nothing() {
    let bed = TestBed::new();
    bed.run(&["put", "a", "1"]).exits_with(0);
    for command in [
        &["del", "", "--prefix"][..],
        &["del", "a", "--all"],
        &["txn", "--then", "del --prefix ''"],
        &["txn", "--if", "absent a", "--else", "del --prefix ''"],
        &["role", "allow", "app", "read-write", "", "--prefix"],
        &["role", "forbid", "app", "", "--prefix"],
        &["undo", "", "--prefix", "--rev", "1", "--yes"],
    ] {
        bed.run(command).exits_with(2).stderr_contains("--all");
    }
    for operation in [r#"del "" --prefix"#, r#"del "" --from-key"#, r#"del "" z"#] {
        bed.run_with(&["txn"], format!("\n{operation}\n").as_bytes()).exits_with(2).stderr_contains("--all");
    }
    bed.run(&["get", "", "--prefix"]).prints("a\t1\n");
    bed.run(&["del", "--all"]).prints("1\n");
    bed.run(&["put", "a", "1"]).exits_with(0);
    bed.run_with(&["txn"], b"\ndel \"\\x00\" --from-key\n").prints("1\n");
}

#[test]
fn a_password_in_an_address_or_after_a_name_is_refused_and_not_printed() {
    let bed = TestBed::new();
    for (line, advice) in [
        ("status -e ann:hunter2@127.0.0.1:1", "--user"),
        ("status -e https://ann:hunter2@127.0.0.1:1", "https://…@127.0.0.1:1"),
        ("import --from-etcd http://ann:hunter2@127.0.0.1:1", "--from-user"),
        ("member add n4 --peer ann:hunter2@127.0.0.1:1 --client 127.0.0.1:2", "cannot contain a login"),
        ("member add ann:hunter2@127.0.0.1", "cannot contain a login"),
        ("user add ann hunter2", "standard input"),
        ("user passwd ann hunter2", "standard input"),
    ] {
        let run = bed.run(&line.split(' ').collect::<Vec<_>>()).exits_with(2).stderr_contains(advice);
        assert!(!run.stderr.contains("hunter2"), "{run:?}");
    }
}

#[test]
fn a_secret_in_the_place_of_a_path_is_not_printed() {
    let bed = TestBed::new();
    let pem = "-----BEGIN PRIVATE KEY-----\nhunter2\n-----END PRIVATE KEY-----";
    for secret in ["hunter2", "/hunter2/x", "~hunter2/x", pem] {
        for command in [
            &["status", "--context"][..],
            &["status", "--context", "other", "--context"],
            &["status", "--tls-ca"],
            &["status", "--user", "ann", "--password-file"],
            &["put", "k", "--file"],
            &["import"],
        ] {
            let run = bed.run(&[command, &[secret]].concat());
            assert!(run.stderr.starts_with("error") && !run.stderr.contains("hunter2"), "{run:?}");
        }
    }
    let mut help = Command::new(env!("CARGO_BIN_EXE_kvctl"));
    help.arg("--help")
        .envs(["KV_CONTEXT", "KV_TLS_CA", "KV_USER", "KV_PASSWORD_FILE"].map(|name| (name, "hunter2")));
    let help = String::from_utf8(help.output().unwrap().stdout).unwrap();
    assert!(help.contains("KV_PASSWORD_FILE") && !help.contains("hunter2"), "{help}");

    // Without --user, the password file is not read, so the command gets as far as a suggestion.
    let run = bed.run(&["user", "list", "--password-file", "hunter2"]).stderr_contains("kvctl auth enable");
    assert!(!run.stderr.contains("hunter2"), "{run:?}");
}

#[test]
fn an_endless_file_fails_with_its_limit() {
    let bed = TestBed::new();
    for (options, limit) in [
        (&["--context"][..], "16 MiB"),
        (&["--tls-ca"], "16 MiB"),
        (&["--user", "ann", "--password-file"], "64 KiB"),
    ] {
        bed.run(&[options, &["/dev/zero", "status"]].concat()).exits_with(1).stderr_contains(limit);
    }
}
