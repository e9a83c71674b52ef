//! Tests that `kvctl` parses input leniently and escapes user-supplied text in its output.

use std::fs;
use std::process::Command;

use crate::kvctl::{Run, TestBed, run};

/// Returns `text` in the encodings and line endings that different editors and shells produce.
fn encodings(text: &str) -> Vec<Vec<u8>> {
    let windows = text.replace('\n', "\r\n");
    let with_bom = format!("\u{feff}{windows}");
    let utf16 = |text: &str, bytes: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(bytes).collect();
    vec![
        text.trim_end().into(),
        windows.trim_end().into(),
        utf16(&with_bom, u16::to_le_bytes),
        utf16(&with_bom, u16::to_be_bytes),
        with_bom.into(),
    ]
}

/// Runs `kvctl` with the directory of the test as its home directory.
fn run_with_home(bed: &TestBed, arguments: &[&str], variables: &[(&str, &str)]) -> Run {
    fs::create_dir_all(bed.path("work")).unwrap();
    let mut kvctl = Command::new(env!("CARGO_BIN_EXE_kvctl"));
    kvctl
        .current_dir(bed.path("work"))
        .env("HOME", bed.path(""))
        .env("KV_ENDPOINTS", bed.addresses.join(","));
    run(kvctl.args(arguments).envs(variables.iter().copied()), b"")
}

#[test]
fn an_import_gives_the_same_keys_however_its_file_is_saved() {
    let (a, b) = (r#"{"key":"a","value":"上\r\n"}"#, r#"{"key":"b","value":"🦀"}"#);
    let joined = format!("\u{feff}{a}\u{feff}{b},").into_bytes();
    for file in encodings(&format!("{a}\n\n{b}\n")).into_iter().chain([joined]) {
        let bed = TestBed::new();
        bed.run_with(&["import", "-"], &file).exits_with(0);
        bed.run(&["export"]).prints(format!("{a}\n{b}\n"));
    }
}

#[test]
fn an_import_explains_an_unsupported_encoding_or_layout() {
    let bed = TestBed::new();
    for (file, reason) in [
        (&b"{\"key\":\"caf\xe9\",\"value\":\"\"}"[..], "line 1: the text is not UTF-8"),
        (b"\n\n\xff\xfe{\0}\0", "line 3: the text is not UTF-8 (it may be Latin-1 or partly UTF-16)"),
        (b"{\0}\0", "partly UTF-16"),
        (br#"[{"key":"a","value":"1"}]"#, "jq -c '.[]'"),
        (b"{\n  \"key\": \"a\",\n", "jq -c ."),
    ] {
        bed.run_with(&["import", "-"], file).exits_with(1).stderr_contains(reason);
    }
}

#[test]
fn an_import_reads_the_output_of_get() {
    let (from, to) = (TestBed::new(), TestBed::new());
    let pairs = "{\"key\":\"a\",\"value\":\"1\"}\n{\"key_b64\":\"Yv8=\",\"value_b64\":\"AP8=\"}\n";
    from.run_with(&["import", "-"], pairs.as_bytes()).exits_with(0);
    for get in [&["get", "a", "-o", "json"][..], &["get", "--prefix", "b", "-o", "json"]] {
        to.run_with(&["import", "-"], &from.run(get).stdout).exits_with(0);
    }
    to.run(&["export"]).prints(pairs);
}

#[test]
fn a_script_has_the_same_effect_however_it_is_saved() {
    for script in encodings("put a \\\n  é\nput b 'two\nlines'\n") {
        let bed = TestBed::new();
        bed.run_with(&["shell"], &script).exits_with(0);
        bed.run(&["get", "--prefix", ""]).prints("a\té\nb\ttwo\\nlines\n");
    }
}

#[test]
fn a_value_keeps_its_byte_order_mark_and_its_line_ends() {
    let bed = TestBed::new();
    for value in encodings("a\nb\n") {
        bed.run_with(&["put", "input", "-"], &value).exits_with(0);
        bed.run(&["put", "file", "--file", &bed.file("value", &value)]).exits_with(0);
        assert_eq!([bed.value(b"input").unwrap(), bed.value(b"file").unwrap()], [&value[..]; 2]);
    }
    bed.run_with(&["shell"], b"put script 'a\r\nb'\n").exits_with(0);
    assert_eq!(bed.value(b"script").unwrap(), b"a\r\nb");
}

#[test]
fn each_endpoint_of_a_list_with_spaces_is_used() {
    let bed = TestBed::new();
    let list = format!(" {} , ", bed.addresses[0]);
    run_with_home(&bed, &["-e", &list, "put", "a", "1"], &[]).exits_with(0);
    run_with_home(&bed, &["get", "a"], &[("KV_ENDPOINTS", &format!("{}\r", bed.addresses[0]))]).prints("1");
    bed.run(&["-e", &bed.addresses.join(" "), "get", "a"]).exits_with(2).stderr_contains("commas");
}

#[test]
fn a_boolean_variable_takes_the_usual_words() {
    let bed = TestBed::new();
    for word in ["1", "0", "TRUE", "False", "yes", "No", "ON", "off\r"] {
        run_with_home(&bed, &["get", "a"], &[("KV_ENDPOINTS_ONLY", word)]).exits_with(3);
    }
    run_with_home(&bed, &["get", "a"], &[("KV_ENDPOINTS_ONLY", "maybe")]).exits_with(2);
}

#[test]
fn a_tilde_means_the_home_directory() {
    let bed = TestBed::new();
    bed.file("value", "1");
    run_with_home(&bed, &["put", "a", "--file=~/value"], &[]).exits_with(0);
    run_with_home(&bed, &["export", "~/out"], &[]).exits_with(0);
    assert_eq!(fs::read_to_string(bed.path("out")).unwrap(), "{\"key\":\"a\",\"value\":\"1\"}\n");
    run_with_home(&bed, &["cert", "client", "c", "--dir=~/certs"], &[]).exits_with(0);
    assert!(bed.path("certs/c.pem").exists() && !bed.path("work/~").exists());
    run_with_home(&bed, &["cert", "client", "c", "--dir=~other/certs"], &[])
        .exits_with(2)
        .stderr_contains("full path");
}

#[test]
fn a_duration_with_an_unlikely_unit_gets_a_warning() {
    let bed = TestBed::new();
    for (line, warning) in [
        (
            "put a 1 --timeout 1M",
            "--timeout 1M uses the unit M, which means months: did you mean 1m (minutes)?",
        ),
        ("put a 1 --timeout 500m", "500 minutes, which is unusually long: did you mean 500ms"),
        ("lock a --ttl 10M --wait 0s", "--ttl 10M uses the unit M"),
        ("lease grant 10ms", "did you mean 10s (seconds)?"),
        ("member promote n9 --wait 5M", "--wait 5M uses the unit M"),
    ] {
        // The empty endpoint list makes the command exit after the warning, before it sends a request.
        bed.run(&line.split(' ').chain(["-e", ","]).collect::<Vec<_>>())
            .exits_with(2)
            .stderr_contains(warning);
    }
    bed.run_with(&["shell"], b"put a 1 --timeout 2M").exits_with(0).stderr_contains("did you mean 2m");
    for time in ["500ms", "1m", "2h"] {
        assert_eq!(bed.run(&["put", "a", "1", "--timeout", time]).exits_with(0).stderr, "");
    }
}

#[test]
fn messages_and_the_table_of_a_transaction_escape_control_characters() {
    let bed = TestBed::new();
    bed.run(&["export", "a\x1b\nb/c"]).exits_with(1).stderr_contains(r"error: a\u{1b}\nb/c: No such file");
    bed.run(&["compact", "1\n2"]).exits_with(2).stderr_contains(r"'1\n2'");
    bed.run(&["put", "k\u{202e}", "\"v\"\n"]).exits_with(0);
    let table = bed.run(&["-o", "table", "txn", "--then", "get k\u{202e}"]).exits_with(0).stdout;
    assert!(table.ends_with(b"\nk\\u{202e}\t\"v\"\\n\n"), "{}", table.escape_ascii());
}
