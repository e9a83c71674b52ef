//! Tests the input that `kvctl import` refuses before its first write, and the nearest input that it accepts.

use std::process::Command;

use crate::kvctl::{Run, TestBed, run};

fn import(bed: &TestBed, flags: &[&str], input: &str) -> Run {
    bed.run(&[&["import", &bed.file("input", input)], flags].concat())
}

#[test]
fn a_file_that_is_cut_off_imports_nothing() {
    let bed = TestBed::new();
    let lines = r#"{"key":"a","value":"1"}
{"key":"b","va"#;
    import(&bed, &[], lines).exits_with(1).stderr_contains("nothing was imported: line 2");
    let response = r#"{"header":{},"kvs":[{"key":"YQ==","value":"MQ=="},{"key":"#;
    import(&bed, &["--format=etcdctl"], response).exits_with(1).stderr_contains("nothing was imported");
    assert_eq!(bed.key_count(), 0);
}

#[test]
fn a_pipe_is_imported_without_a_temporary_directory() {
    let bed = TestBed::new();
    let value = "v".repeat(700_000);
    let lines = ["a", "b", "c"].map(|key| format!("{{\"key\":\"{key}\",\"value\":\"{value}\"}}\n")).concat();
    let mut kvctl = Command::new(env!("CARGO_BIN_EXE_kvctl"));
    kvctl.args(["-e", &bed.addresses[0], "import", "/dev/stdin"]).env("TMPDIR", bed.path("missing"));
    run(&mut kvctl, lines.as_bytes()).exits_with(0);
    assert_eq!(bed.key_count(), 3);
    assert!(bed.value(b"c").unwrap() == value.as_bytes());
}

#[test]
fn a_limited_dump_needs_all_its_pages() {
    let bed = TestBed::new();
    let first = r#"{"header":{},"kvs":[{"key":"YQ==","value":"MQ=="}],"more":true,"count":3}"#;
    let second = r#"{"header":{},"kvs":[{"key":"Yg==","value":"MQ=="}],"more":true,"count":2}"#;
    let third = r#"{"header":{},"kvs":[{"key":"Yw==","value":"MQ=="}],"count":1}"#;
    for pages in [&[first][..], &[first, second], &[first, third]] {
        import(&bed, &["--format=etcdctl"], &pages.join("\n")).exits_with(1).stderr_contains("--limit");
    }
    assert_eq!(bed.key_count(), 0);
    import(&bed, &["--format=etcdctl"], &[first, second, third].join("\n")).exits_with(0);
    assert_eq!(bed.key_count(), 3);
}

#[test]
fn the_fields_of_a_line_decide_whether_it_is_text() {
    let bed = TestBed::new();
    let ordinary = r#"{"key":"a","value":"1"}"#;
    let of_etcdctl = r#"{"key":"YS9i","create_revision":2,"mod_revision":2,"version":1,"value":"MQ=="}"#;
    let sorted = r#"{"create_revision":2,"key":"YS9i","mod_revision":2,"value":"MQ==","version":1}"#;
    let with_lease =
        r#"{"key":"YS9i","create_revision":2,"mod_revision":2,"version":1,"value":"MQ==","lease":0}"#;
    for line in [of_etcdctl, sorted, with_lease] {
        import(&bed, &[], &format!("{ordinary}\n{line}"))
            .exits_with(1)
            .stderr_contains("line 2: the pair has");
    }
    assert_eq!(bed.key_count(), 0);
    import(&bed, &["--literal"], of_etcdctl).exits_with(0);

    let mut listed: serde_json::Value =
        serde_json::from_slice(&bed.run(&["get", "YS9i", "-o", "json"]).stdout).unwrap();
    listed.as_object_mut().unwrap().remove("lease").unwrap();
    let unmarked = r#"{"key":"YS9i","value":"MQ==","create_revision":2,"mod_revision":2,"version":1}"#;
    for line in [r#"{"key":"YS9i","value":"MQ=="}"#, &listed.to_string(), unmarked] {
        bed.run(&["del", "YS9i"]).exits_with(0);
        import(&bed, &[], line).exits_with(0);
        assert_eq!(bed.value(b"YS9i").unwrap(), b"MQ==");
    }
}

#[test]
fn leased_keys_are_marked_by_export_and_skipped_by_import() {
    let from = TestBed::new();
    from.run(&["lease", "grant", "10m", "--id", "7"]).exits_with(0);
    from.run(&["put", "a", "1"]).exits_with(0);
    from.run(&["put", "b", "", "--lease", "7"]).exits_with(0);
    let exported = "{\"key\":\"a\",\"value\":\"1\"}\n{\"key\":\"b\",\"value\":\"\",\"lease\":7}\n";
    from.run(&["export"]).prints(exported);
    let listed = from.run(&["get", "--prefix", "", "-o", "json"]).stdout;
    let dumped = br#"{"kvs":[{"key":"YQ==","value":"MQ=="}]} {"kvs":[{"key":"Yg==","lease":-7}]}"#;
    for (format, input) in [("jsonl", exported.as_bytes()), ("jsonl", &listed), ("etcdctl", dumped)] {
        let to = TestBed::new();
        for source in ["-", &to.file("input", input)] {
            let piped = if source == "-" { input } else { b"" };
            to.run_with(&["import", "--format", format, source], piped).stderr_contains("skipped 1 keys");
            to.run(&["get", "--prefix", ""]).prints("a\t1\n");
        }
    }
}
