//! Tests the `kvctl` binary against a fake cluster on loopback.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs;
use std::io::Write;
use std::net::TcpListener;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use kv_client::protocol::Refusal;
use serde_json::Value;
use tempfile::TempDir;
use tokio::runtime::Runtime;

use crate::fake::{Action, Fake};

/// Three fake nodes on loopback, and a temporary directory.
pub(crate) struct TestBed {
    pub(crate) fake: Fake,
    pub(crate) addresses: Vec<String>,
    directory: TempDir,
    // Fields are dropped in order. The runtime comes last, so that the fake nodes run until the end.
    runtime: Runtime,
}

/// The result of one `kvctl` process.
#[derive(Debug)]
pub(crate) struct Run {
    code: i32,
    pub(crate) stdout: Vec<u8>,
    pub(crate) stderr: String,
}

impl TestBed {
    pub(crate) fn new() -> Self {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let listeners: Vec<_> = (0..3).map(|_| TcpListener::bind("127.0.0.1:0").unwrap()).collect();
        let addresses: Vec<_> =
            listeners.iter().map(|listener| listener.local_addr().unwrap().to_string()).collect();
        let fake = Fake::new(&addresses);
        for (node, listener) in listeners.into_iter().enumerate() {
            let fake = fake.clone();
            runtime.spawn(async move {
                listener.set_nonblocking(true).unwrap();
                let listener = tokio::net::TcpListener::from_std(listener).unwrap();
                loop {
                    let (stream, _) = listener.accept().await.unwrap();
                    tokio::spawn(fake.clone().serve(node, stream));
                }
            });
        }
        Self { fake, addresses, directory: TempDir::new().unwrap(), runtime }
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    pub(crate) fn file(&self, name: &str, content: impl AsRef<[u8]>) -> String {
        fs::write(self.path(name), content).unwrap();
        self.path(name).to_str().unwrap().to_owned()
    }

    /// Runs `kvctl` with all nodes as its endpoints.
    pub(crate) fn run(&self, arguments: &[&str]) -> Run {
        self.run_with(arguments, b"")
    }

    pub(crate) fn run_with(&self, arguments: &[&str], stdin: &[u8]) -> Run {
        let endpoints = self.addresses.join(",");
        run(Command::new(env!("CARGO_BIN_EXE_kvctl")).args(arguments).env("KV_ENDPOINTS", endpoints), stdin)
    }

    pub(crate) fn key_count(&self) -> usize {
        let store = &self.fake.state().store;
        store.pairs(store.revision).count()
    }

    pub(crate) fn value(&self, key: &[u8]) -> Option<Vec<u8>> {
        self.fake.state().store.value(key).map(<[u8]>::to_vec)
    }
}

pub(crate) fn run(command: &mut Command, stdin: &[u8]) -> Run {
    let command = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    child.stdin.take().unwrap().write_all(stdin).unwrap();
    let output = child.wait_with_output().unwrap();
    let stderr = String::from_utf8(output.stderr).unwrap();
    Run { code: output.status.code().unwrap(), stdout: output.stdout, stderr }
}

impl Run {
    #[track_caller]
    pub(crate) fn exits_with(self, code: i32) -> Self {
        assert_eq!(self.code, code, "{self:?}");
        self
    }

    #[track_caller]
    pub(crate) fn prints(self, expected: impl AsRef<[u8]>) -> Self {
        assert_eq!(self.stdout, expected.as_ref(), "{self:?}");
        self.exits_with(0)
    }

    #[track_caller]
    pub(crate) fn stderr_contains(self, text: &str) -> Self {
        assert!(self.stderr.contains(text), "{self:?}");
        self
    }

    #[track_caller]
    fn json(self) -> Value {
        serde_json::from_slice(&self.stdout).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }
}

/// Returns an address that refuses connections. The socket is leaked, so that the port stays reserved.
fn refusing_address() -> String {
    let socket = tokio::net::TcpSocket::new_v4().expect("a socket");
    socket.bind(([127, 0, 0, 1], 0).into()).expect("a free port");
    let address = socket.local_addr().expect("the socket is bound");
    std::mem::forget(socket);
    address.to_string()
}

#[test]
fn a_value_is_read_back_unchanged_and_the_session_is_closed() {
    let bed = TestBed::new();
    bed.run(&["put", "hello", "world"]).prints("");
    bed.run(&["get", "hello"]).prints("world");
    let binary: Vec<u8> = (0..=255).collect();
    bed.run_with(&["put", "binary", "-"], &binary).exits_with(0);
    bed.run(&["get", "binary"]).prints(&binary);
    let file = bed.file("value", &binary[100..]);
    bed.run(&["put", "file", "--file", &file]).exits_with(0);
    bed.run(&["get", "file"]).prints(&binary[100..]);
    let key = OsStr::from_bytes(b"\xff");
    let mut kvctl = Command::new(env!("CARGO_BIN_EXE_kvctl"));
    run(kvctl.arg("put").arg(key).arg("v").args(["-e", &bed.addresses[1]]), b"").exits_with(0);
    assert_eq!(bed.value(b"\xff").unwrap(), b"v");
    assert!(bed.fake.state().store.sessions.is_empty());
}

#[test]
fn writes_print_their_result() {
    let bed = TestBed::new();
    bed.run(&["incr", "n"]).prints("1\n");
    bed.run(&["incr", "n", "41"]).prints("42\n");
    bed.run(&["incr", "n", "-2"]).prints("40\n");
    bed.run(&["append", "n", "00"]).prints("4\n");
    bed.run(&["cas", "n", "4000", "x"]).prints("");
    bed.run(&["cas", "--absent", "m", "y"]).prints("");
    bed.run(&["-o", "table", "put", "n", "z"]).prints("revision 8\n");
    let json = bed.run(&["-o", "json", "incr", "i", "5"]).exits_with(0).json();
    assert_eq!((&json["value"], &json["revision"], &json["term"]), (&5.into(), &9.into(), &1.into()));
    assert!(json["index"].is_u64());
    bed.run(&["del", "n"]).prints("");
    assert_eq!(bed.value(b"n"), None);
}

#[test]
fn an_increment_that_was_sent_twice_counts_once() {
    let bed = TestBed::new();
    let mut first = Some(Action::ServeAndClose);
    bed.fake.script(move |seen| match seen.is_tagged() {
        true => first.take().unwrap_or(Action::Serve),
        false => Action::Serve,
    });
    bed.run(&["incr", "visits"]).prints("1\n");
    assert!(bed.fake.tags().len() > 1, "the request was sent again");
    assert_eq!(bed.value(b"visits").unwrap(), b"1");
}

#[test]
fn the_exit_code_shows_why_a_command_failed() {
    let bed = TestBed::new();
    bed.run(&["put", "k", "v"]).exits_with(0);
    bed.run(&["incr", "k"])
        .exits_with(1)
        .stderr_contains("error: cannot increment: the value is not a signed 64-bit decimal integer");
    bed.run(&["put", "", "v"])
        .exits_with(1)
        .stderr_contains("error: not applied: key is 0 bytes (expected 1 to 4096)");
    bed.run(&["put", "k"]).exits_with(2);
    bed.run(&["get", "--nonsense"]).exits_with(2);
    bed.run(&["cas", "k", "v"]).exits_with(2);
    bed.run(&["cas", "--absent", "k", "v", "w"]).exits_with(2);
    bed.run(&["get", "missing"]).exits_with(3).stderr_contains("error: key \"missing\" does not exist");
    bed.run(&["del", "missing"]).exits_with(3);
    let failed = ["error: condition failed: the key was last changed at revision 2", "hint: "];
    for arguments in [
        &["put", "k", "w", "--if-absent"][..],
        &["put", "k", "w", "--if-revision", "7"],
        &["del", "k", "--if-revision", "7"],
        &["cas", "k", "other", "w"],
    ] {
        failed.iter().fold(bed.run(arguments).exits_with(4), |run, text| run.stderr_contains(text));
    }
    bed.run(&["put", "k", "w", "--if-revision", "2"]).exits_with(0);
    bed.fake.script(|_| Action::Refuse(Refusal::NoLeader));
    bed.run(&["--timeout", "300ms", "get", "k"]).exits_with(5);
    bed.fake.script(|seen| if seen.is_write() { Action::ServeSilently } else { Action::Serve });
    bed.run(&["--timeout", "1s", "put", "k", "v"])
        .exits_with(6)
        .stderr_contains("error: outcome unknown: no answer within 1s: ")
        .stderr_contains("hint: n0 is the leader: try again")
        .stderr_contains("hint: before you repeat the command, check with kvctl get");
    let help = bed.run(&["--help"]).exits_with(0);
    assert!(String::from_utf8(help.stdout).unwrap().contains("6    outcome unknown"));
}

#[test]
fn a_command_that_no_node_serves_prints_the_reason_and_a_hint() {
    let bed = TestBed::new();
    bed.fake.state().leader = None;
    // Uses a get, because a put exits with 6 (outcome unknown) if it times out with a retry in flight. The `deadlines`
    // module tests puts on a simulated clock.
    let get = || bed.run(&["--timeout", "300ms", "get", "k"]).exits_with(5);
    let failed = get();
    let error = "error: not applied: no answer within 300ms: ";
    assert!(failed.stderr.starts_with(error) && failed.stderr.lines().count() == 2, "{failed:?}");
    failed
        .stderr_contains("this node knows of no leader")
        .stderr_contains("hint: a quorum of voters is running, but there is no leader");
    bed.fake.state().nodes[1].note = Some("its disk is full".to_owned());
    get().stderr_contains("hint: n1: its disk is full");
    for node in 1..3 {
        let dead_address = refusing_address();
        bed.fake.state().nodes[node].address = dead_address;
    }
    let majority_lost =
        "hint: a majority of the 3 voters must be running, but there is no response from n1, n2: ";
    for command in [&["get", "k"][..], &["member", "list"], &["member", "remove", "n1"], &["status"]] {
        let arguments = [&["--timeout", "300ms", "-e", &bed.addresses[0]], command].concat();
        bed.run(&arguments).exits_with(5).stderr_contains(majority_lost);
    }
    let dead_address = bed.fake.state().nodes[1].address.clone();
    let run = bed.run(&["--timeout", "300ms", "-e", &dead_address, "put", "k", "v"]).exits_with(5);
    run.stderr_contains(&format!("no answer within 300ms: {dead_address}: cannot connect: "))
        .stderr_contains("hint: check that kvd is running");
}

#[test]
fn a_flag_wins_over_the_environment() {
    let bed = TestBed::new();
    let mut kvctl = Command::new(env!("CARGO_BIN_EXE_kvctl"));
    kvctl.env("KV_ENDPOINTS", "127.0.0.1:1").args(["-e", &bed.addresses[2], "put", "k", "v"]);
    run(&mut kvctl, b"").exits_with(0);
}

#[test]
fn an_endpoint_can_be_a_url_but_only_without_encryption() {
    let bed = TestBed::new();
    let plain = format!("http://{}/", bed.addresses[2]);
    bed.run(&["-e", &plain, "put", "k", "v"]).exits_with(0);
    for refused in [&plain.replace("http", "https"), "127.0.0.1", "n1:port", ":7101", "127.0.0.1:0"] {
        bed.run(&["-e", refused, "get", "k"])
            .exits_with(2)
            .stderr_contains("expected HOST:PORT. To connect with TLS, use --tls-ca");
    }
}

#[test]
fn a_prefix_lists_its_keys_in_order_with_limit_and_after() {
    let bed = TestBed::new();
    for key in ["a/2", "a/1", "a/3", "b"] {
        bed.run(&["put", key, &key.to_uppercase()]).exits_with(0);
    }
    bed.run(&["get", "--prefix", "a/"]).prints("a/1\tA/1\na/2\tA/2\na/3\tA/3\n");
    bed.run(&["get", "--prefix", "a/", "--limit", "1", "--after", "a/1", "--keys-only"]).prints("a/2\n");
    let newest_first = ["get", "--prefix", "a/", "--keys-only", "--sort-by", "mod-revision", "--descending"];
    bed.run(&newest_first).prints("a/3\na/1\na/2\n");
    bed.run(&["get", "--prefix", "none"]).prints("");
    let table = "KEY  VALUE  REVISION  VERSION\nb    B      5         1\n";
    bed.run(&["-o", "table", "get", "--prefix", "b"]).prints(table);
    let json = r#"{"key":"b","value":"B","create_revision":5,"mod_revision":5,"version":1,"lease":0,"time":null,"user":null,"trigger":"unknown","format":"kvctl"}"#;
    bed.run(&["-o", "json", "get", "--prefix", "b"]).prints(format!("{json}\n"));
    bed.run(&["-o", "json", "get", "b"]).prints(format!("{json}\n"));
}

#[test]
fn status_shows_the_whole_cluster_from_one_endpoint() {
    let bed = TestBed::new();
    bed.run(&["put", "k", "v"]).exits_with(0);
    let [n0, n1, n2] = &bed.addresses[..] else { panic!() };
    let status = bed.run(&["-o", "json", "-e", n1, "status"]).exits_with(0).json();
    let nodes = status["nodes"].as_array().unwrap();
    assert_eq!(status["cluster_id"], format!("{:032x}", crate::fake::CLUSTER_ID));
    let addresses: Vec<_> = nodes.iter().map(|node| node["client_address"].as_str().unwrap()).collect();
    assert_eq!(addresses, [n0, n1, n2]);
    let leader = &nodes[0];
    assert_eq!(
        (&leader["role"], &leader["name"], &leader["reachable"]),
        (&"leader".into(), &"n0".into(), &true.into())
    );
    assert_eq!((&leader["log"]["syncs"], &leader["log"]["entries"]), (&5.into(), &7.into()));
    for number in ["term", "commit_index", "applied_index", "last_index", "snapshot_index"] {
        assert!(leader[number].is_u64(), "{number}: {leader}");
    }
    for text in ["node_id", "peer_address", "state_hash"] {
        assert!(leader[text].is_string(), "{text}: {leader}");
    }
    bed.fake.state().nodes[2].note = Some("what to do about it".to_owned());
    let table = bed.run(&["-e", n1, "status"]).exits_with(0).stdout;
    let table = String::from_utf8(table).unwrap();
    assert_eq!(table.lines().count(), 5, "{table}");
    assert_eq!(table.lines().last(), Some("n2: what to do about it"));
    assert!(table.starts_with("NODE  ROLE") && table.contains("LEADER"), "{table}");
}

#[test]
fn status_shows_why_a_node_does_not_answer_and_fails_if_none_does() {
    let bed = TestBed::new();
    let dead_address = refusing_address();
    bed.fake.state().nodes[2].address.clone_from(&dead_address);
    let status = bed.run(&["-o", "json", "-e", &bed.addresses[0], "status"]).exits_with(0).json();
    let down = &status["nodes"][2];
    assert_eq!(
        (&down["name"], &down["client_address"], &down["reachable"]),
        (&"n2".into(), &dead_address.as_str().into(), &false.into())
    );
    assert!(down["error"].as_str().unwrap().contains("cannot connect"), "{down}");
    let run =
        bed.run(&["-e", &dead_address, "status"]).exits_with(5).stderr_contains("error: no node answers");
    assert!(String::from_utf8(run.stdout).unwrap().contains("unreachable"));
}

#[test]
fn status_fails_without_a_leader_and_still_shows_the_nodes() {
    let bed = TestBed::new();
    bed.fake.state().leader = None;
    let run = bed.run(&["status"]).exits_with(5).stderr_contains("error: no leader");
    let table = String::from_utf8(run.stdout).unwrap();
    assert!(table.starts_with("NODE  ROLE") && table.lines().count() == 4, "{table}");
}

#[test]
fn status_reports_different_states_at_the_same_index() {
    let bed = TestBed::new();
    bed.fake.state().nodes[1].state_hash = "cd".repeat(16);
    let run = bed.run(&["status"]).exits_with(8);
    run.stderr_contains("ALARM: states differ at index 1")
        .stderr_contains("abab")
        .stderr_contains("cdcd")
        .stderr_contains(" on n1");
    let json = bed.run(&["-o", "json", "status"]).exits_with(8).json();
    assert_eq!(json["hash_mismatches"][0]["index"], 1);
}

#[test]
fn an_import_is_exported_unchanged_in_the_order_of_keys() {
    let bed = TestBed::new();
    let text = concat!(
        r#"{"key":"zebra","value":"line\nbreak \"quoted\" \u0000 é"}"#,
        "\n\n",
        r#"{"value_b64":"//8=","key":"apple"}"#,
        "\r\n",
        r#"{"key_b64":"/wA=","value":""}"#,
        "\n",
        r#"{"key_b64":"bWl4","value_b64":"ZWQ="}"#,
    );
    let file = bed.file("in.jsonl", text);
    let run = bed.run(&["import", &file]).exits_with(0);
    assert!(String::from_utf8(run.stdout).unwrap().starts_with("imported 4 keys"));
    assert_eq!(bed.value(b"apple").unwrap(), b"\xff\xff");
    assert_eq!(bed.value(b"\xff\x00").unwrap(), b"");
    let sorted = concat!(
        r#"{"key":"apple","value_b64":"//8="}"#,
        "\n",
        r#"{"key":"mix","value":"ed"}"#,
        "\n",
        r#"{"key":"zebra","value":"line\nbreak \"quoted\" \u0000 é"}"#,
        "\n",
        r#"{"key_b64":"/wA=","value":""}"#,
        "\n",
    );
    bed.run(&["export"]).prints(sorted);
    let out = bed.path("out.jsonl");
    bed.run(&["export", out.to_str().unwrap()]).prints("");
    assert_eq!(fs::read_to_string(&out).unwrap(), sorted);
    assert_eq!(fs::read_dir(bed.directory.path()).unwrap().count(), 2, "no temporary file is left");
    let pairs = bed.key_count();
    bed.fake.state().store.versions.clear();
    bed.run_with(&["import", "-"], &fs::read(&out).unwrap()).exits_with(0);
    assert_eq!(bed.key_count(), pairs);
    bed.run(&["export", "--prefix", "m"]).prints("{\"key\":\"mix\",\"value\":\"ed\"}\n");
    for address in &bed.addresses {
        bed.run(&["-e", address, "export", "--consistency", "serializable"]).prints(sorted);
    }
    assert!(bed.fake.state().store.sessions.is_empty());
}

#[test]
fn the_last_line_of_each_key_wins_in_a_large_import() {
    let bed = TestBed::new();
    let mut lines = String::new();
    for number in 0..5000 {
        lines += &format!("{{\"key\":\"k{:04}\",\"value\":\"{number}\"}}\n", number % 1700);
    }
    bed.run_with(&["import", "-"], lines.as_bytes()).exits_with(0);
    for key in 0..1700 {
        let last = (0..5000).rev().find(|number| number % 1700 == key).unwrap();
        assert_eq!(bed.value(format!("k{key:04}").as_bytes()).unwrap(), last.to_string().into_bytes());
    }
    assert_eq!(bed.run(&["export"]).exits_with(0).stdout.iter().filter(|&&byte| byte == b'\n').count(), 1700);
}

#[test]
fn a_line_waits_for_earlier_lines_of_the_same_key() {
    let bed = TestBed::new();
    let mut puts = 0;
    bed.fake.script(move |seen| {
        puts += u32::from(seen.is_tagged());
        if puts == 1 && seen.is_tagged() { Action::Refuse(Refusal::Busy) } else { Action::Serve }
    });
    let lines = br#"{"key":"k","value":"1"}
{"key":"k","value":"2"}"#;
    bed.run_with(&["import", "-"], lines).exits_with(0);
    assert_eq!(bed.value(b"k").unwrap(), b"2");
}

#[test]
fn a_line_that_cannot_be_imported_is_reported_with_its_number_and_the_reason() {
    let bed = TestBed::new();
    let good = r#"{"key":"k","value":"v"}"#;
    let long = format!(r#"{{"key":"k","value":"{}"}}"#, "x".repeat((10 << 20) + 1));
    for (bad, error) in [
        ("{\"key\":\"k\",\"value\"", "line 2: invalid key-value pair: EOF"),
        (r#"{"key":"k"}"#, "line 2: has neither value nor value_b64"),
        (r#"{"key":"k","key_b64":"aw==","value":""}"#, "line 2: has both key and key_b64"),
        (r#"{"key_b64":"!","value":""}"#, "line 2: key_b64 is not base64"),
        (r#"{"key":"k","value":"v","ttl":3}"#, "line 2: invalid key-value pair: unknown field `ttl`"),
        (r#"{"key":"","value":"v"}"#, "line 2: the key is 0 bytes"),
        (&long, "line 2: the value is 10485761 bytes (expected at most 10485760): shorten or remove it"),
    ] {
        let run = bed.run_with(&["import", "-"], format!("{good}\n{bad}\n{good}\n").as_bytes());
        assert!(!run.stderr.contains("run it again"), "{run:?}");
        run.exits_with(1).stderr_contains(error).stderr_contains("nothing was imported");
        assert_eq!(bed.key_count(), 0);
    }
    bed.run(&["import", "/nonexistent/file"]).exits_with(1).stderr_contains("/…: No such file");
}

#[test]
fn an_import_in_the_wrong_format_does_not_suggest_a_rerun() {
    let bed = TestBed::new();
    for (format, input) in [("jsonl", "k,v\n"), ("jsonl", "{\"header\":{}}\n"), ("etcdctl", "k,v\n")] {
        let run = bed.run(&["import", "--format", format, &bed.file("input", input)]);
        assert!(!run.stderr.contains("run it again"), "{run:?}");
        run.exits_with(1).stderr_contains("nothing was imported");
    }
}

#[test]
fn an_export_that_fails_does_not_change_the_older_file() {
    let bed = TestBed::new();
    bed.run(&["put", "k", "v"]).exits_with(0);
    let out = bed.file("out.jsonl", "older");
    bed.fake.script(|_| Action::Refuse(Refusal::NoLeader));
    bed.run(&["--timeout", "200ms", "export", &out]).exits_with(5);
    assert_eq!(fs::read_to_string(&out).unwrap(), "older");
    assert_eq!(fs::read_dir(bed.directory.path()).unwrap().count(), 1, "no temporary file is left");
}

#[test]
fn bench_reports_rates_and_latencies() {
    let bed = TestBed::new();
    for op in ["put", "get"] {
        let arguments = ["-o", "json", "bench", "--op", op, "--callers", "8", "--connections", "2"];
        let more = ["--seconds", "0.2", "--value-bytes", "16", "--keys", "10"];
        let report = bed.run(&[&arguments[..], &more].concat()).exits_with(0).json();
        assert_eq!(
            (&report["op"], &report["callers"], &report["connections"]),
            (&op.into(), &8.into(), &2.into())
        );
        assert_eq!(report["errors"], 0);
        let number = |name: &str| report[name].as_f64().unwrap();
        assert!(number("operations") > 0.0 && number("seconds") == 0.2);
        assert_eq!(number("ops_per_second"), number("operations") / 0.2);
        assert!(number("p50_us") <= number("p99_us") && number("p999_us") <= number("max_us"));
    }
    assert_eq!(bed.key_count(), 10);
    assert!(bed.fake.state().store.sessions.is_empty());
}

#[test]
fn a_signal_closes_the_session() {
    for (signal, code, message) in [("-INT", 130, "interrupted"), ("-TERM", 143, "terminated")] {
        let bed = TestBed::new();
        bed.fake.script(|seen| if seen.is_tagged() { Action::Refuse(Refusal::Busy) } else { Action::Serve });
        let file = bed.file("pairs", r#"{"key":"k","value":"v"}"#);
        let mut kvctl = Command::new(env!("CARGO_BIN_EXE_kvctl"));
        kvctl.args(["-e", &bed.addresses[0], "--timeout", "60s", "import", &file]);
        let child = kvctl.stderr(Stdio::piped()).spawn().unwrap();
        // The session is open once the put has arrived, and the import then keeps retrying.
        bed.runtime.block_on(bed.fake.wait_for(2));
        kill(&child, signal);
        let output = child.wait_with_output().unwrap();
        assert_eq!(output.status.code(), Some(code), "{output:?}");
        assert!(String::from_utf8_lossy(&output.stderr).contains(message), "{output:?}");
        assert!(bed.fake.state().store.sessions.is_empty());
    }
}

#[test]
fn a_signal_ends_a_put_that_waits_for_its_value() {
    let bed = TestBed::new();
    let mut kvctl = Command::new(env!("CARGO_BIN_EXE_kvctl"));
    let fifo = bed.path("fifo");
    assert!(Command::new("mkfifo").arg(&fifo).status().unwrap().success());
    kvctl.args(["-e", &bed.addresses[0], "put", "k", "--file"]).arg(&fifo);
    let child = kvctl.stderr(Stdio::piped()).spawn().unwrap();
    // Opening a named pipe for writing blocks until `kvctl` has opened it for reading.
    let writer = fs::File::create(&fifo).unwrap();
    kill(&child, "-INT");
    let output = child.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(130), "{output:?}");
    assert_eq!(bed.value(b"k"), None);
    drop(writer);
}

#[test]
fn a_signal_closes_every_session_of_a_benchmark() {
    let bed = TestBed::new();
    let mut kvctl = Command::new(env!("CARGO_BIN_EXE_kvctl"));
    kvctl.args([
        "-e",
        &bed.addresses[0],
        "bench",
        "--callers",
        "4",
        "--connections",
        "4",
        "--seconds",
        "600",
    ]);
    let child = kvctl.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    // Waits until the nodes have received a write from each of the four sessions, which proves that all four
    // are open.
    let sessions = || bed.fake.tags().iter().map(|tag| tag.session).collect::<BTreeSet<_>>().len();
    let mut count = 0;
    while sessions() < 4 {
        count += 20;
        bed.runtime.block_on(bed.fake.wait_for(count));
    }
    kill(&child, "-TERM");
    let output = child.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(143), "{output:?}");
    assert!(bed.fake.state().store.sessions.is_empty());
}

fn kill(child: &Child, signal: &str) {
    let killed = Command::new("kill").args([signal, &child.id().to_string()]).status();
    assert!(killed.expect("kill is installed").success());
}
