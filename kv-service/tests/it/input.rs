//! Tests that `kvd` and `kvctl` accept input as people type it, and treat user-supplied text only as data.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use raft_net::tls::{Tls, TlsFiles};

use crate::cluster::{Cluster, eventually, kvctl, kvd};

const NAME: &str = "a\x1b[31m\n\u{202e}\"b";
const ESCAPED: &str = r#"a\u{1b}[31m\n\u{202e}"b"#;

/// Encodes `text` with CRLF line endings as UTF-16LE, UTF-16BE and UTF-8, each with a BOM.
fn windows_encodings(text: &str) -> [Vec<u8>; 3] {
    let windows = text.trim_end().replace('\n', "\r\n");
    let with_bom = format!("\u{feff}{windows}");
    [
        with_bom.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        with_bom.encode_utf16().flat_map(u16::to_be_bytes).collect(),
        with_bom.into(),
    ]
}

/// Runs `command`, asserts its exit code, and returns its stdout and stderr.
#[track_caller]
fn run(command: &mut Command, input: &[u8], code: i32) -> (String, String) {
    let command = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().expect("the program runs, and prints UTF-8");
    child
        .stdin
        .take()
        .expect("the program runs, and prints UTF-8")
        .write_all(input)
        .expect("the program runs, and prints UTF-8");
    let output = child.wait_with_output().expect("the program runs, and prints UTF-8");
    assert_eq!(output.status.code(), Some(code), "{command:?}: {output:?}");
    (
        String::from_utf8(output.stdout).expect("the program runs, and prints UTF-8"),
        String::from_utf8(output.stderr).expect("the program runs, and prints UTF-8"),
    )
}

fn config(home: &Path) -> Command {
    let mut command = kvd();
    command.arg("config").env("HOME", home).current_dir(home);
    command
}

fn kvctl_for(cluster: &Cluster, arguments: &[&str]) -> Command {
    let mut command = kvctl();
    command.args(["-e", &cluster.nodes[0].client, "--timeout", "1m"]).args(arguments);
    command
}

#[test]
fn a_config_file_gives_the_same_settings_in_any_encoding() {
    let home = tempfile::tempdir().unwrap();
    let read = |file: &[u8], code| {
        fs::write(home.path().join("kvd.toml"), file).unwrap();
        run(config(home.path()).arg("--config=~/kvd.toml"), b"", code)
    };
    let text = "name = \"é\"\nquota = \"1GiB\"\n";
    let clean = read(text.as_bytes(), 0);
    assert!(clean.0.starts_with("name = \"é\""), "{clean:?}");
    for file in windows_encodings(text) {
        assert_eq!(read(&file, 0), clean);
    }
    assert!(read(b"name = \"\xe9\"", 2).1.contains("save it as UTF-8"));
}

#[test]
fn variables_with_spaces_and_carriage_returns_give_the_clean_settings() {
    let home = tempfile::tempdir().unwrap();
    for (variable, written, clean) in [
        ("KV_JOIN", " 127.0.0.1:7201 , b:2,\r", "127.0.0.1:7201,b:2"),
        ("KV_LOG", "warn , raft_net=debug, ", "warn,raft_net=debug"),
        ("KV_LOG_FORMAT", "json\r", "json"),
        ("KV_CLIENT", "a:1\r", "a:1"),
        ("KV_NAME", "n2\r", "n2"),
        ("KV_DIR", "data\r", "data"),
        ("KV_MAX_CLIENTS", " 7\r", "7"),
        ("KV_HISTORY_AGE", "unlimited\r", "unlimited"),
        ("KV_QUOTA", " 1GiB\r", "1GiB"),
    ] {
        let with = |value| run(config(home.path()).env(variable, value), b"", 0);
        assert_eq!(with(written), with(clean));
    }
    assert!(run(config(home.path()).env("KV_JOIN", " ,"), b"", 2).1.contains("--join is empty"));
}

#[test]
fn each_boolean_variable_takes_the_usual_words() {
    let home = tempfile::tempdir().unwrap();
    let needed = ["--join=a:1,127.0.0.1:7201", "--tls-ca=a", "--tls-cert=b", "--tls-key=c"];
    let command = kv_service::internal::command_line();
    let settings = command.find_subcommand("run").unwrap().get_arguments();
    let switches = settings.filter(|setting| !setting.get_action().takes_values());
    let switches: Vec<_> = switches.filter_map(clap::Arg::get_env).collect();
    for (words, value) in [(["1", "True", "YES", "on"], true), (["0", "FALSE", "no", "Off"], false)] {
        for word in words {
            let variables = switches.iter().map(|name| (name, word));
            let (text, _) = run(config(home.path()).args(needed).envs(variables), b"", 0);
            assert_eq!(text.matches(&format!(" = {value} ")).count(), switches.len(), "{text}");
        }
    }
}

#[test]
fn a_tilde_means_the_home_directory_unless_the_path_exists() {
    let home = tempfile::tempdir().unwrap();
    fs::write(home.path().join("kvd.toml"), "dir = \"~/data\"").unwrap();
    for file in ["ca", "c", "k"] {
        // `kvd config` shows only names that exist, and accepts files that it cannot read.
        std::os::unix::fs::symlink("elsewhere", home.path().join(file)).unwrap();
    }
    let mut command = config(home.path());
    command.env("KV_CONFIG", "~/kvd.toml").env("KV_TLS_CA", "~/ca").args(["--tls-cert=~/c", "--tls-key=~/k"]);
    let (text, _) = run(&mut command, b"", 0);
    for (setting, file) in [("dir", "data"), ("tls-ca", "ca"), ("tls-cert", "c"), ("tls-key", "k")] {
        assert!(text.contains(&format!("{setting} = {:?}", home.path().join(file))), "{text}");
    }
    fs::create_dir_all(home.path().join("~/data")).unwrap();
    let (text, warning) = run(&mut command, b"", 0);
    assert!(
        text.contains("dir = \"~/data\"") && warning.contains("instead of in the home directory"),
        "{text}{warning}"
    );
    let (text, _) = run(config(home.path()).arg("--dir=~"), b"", 0);
    assert!(text.contains("dir = \"~\""), "a node can have its data in the directory itself: {text}");
}

#[test]
fn a_value_with_an_unlikely_unit_gets_a_warning_that_names_the_likely_one() {
    let home = tempfile::tempdir().unwrap();
    for (flag, suggestion, code) in [
        ("--quota=8", "8GiB", 2),
        ("--quota=512", "512MiB", 0),
        ("--request-memory=256", "256MiB", 2),
        ("--history-size=256", "256MiB", 0),
        ("--snapshot-bytes=1", "1GiB", 0),
        ("--log-segment=64GiB", "64MiB", 0),
        ("--election-timeout=1M", "1m", 0),
        ("--election-timeout=500m", "500ms", 0),
        ("--heartbeat=100s", "100ms", 2),
        ("--request-timeout=10ms", "10s", 0),
        ("--history-age=30M", "30m", 0),
    ] {
        let (_, warning) = run(config(home.path()).arg(flag), b"", code);
        assert!(warning.contains(&format!("did you mean {suggestion} (")), "{flag}: {warning}");
    }
    let plausible = ["--quota=8MiB", "--history-size=0", "--history-age=30d", "--election-timeout=5s"];
    assert_eq!(run(config(home.path()).args(plausible), b"", 0).1, "");
    let cluster = Cluster::plan(1, &["--quota", "8"]);
    assert!(run(&mut cluster.nodes[0].command(), b"", 2).1.contains("too small for one key"));
}

#[tokio::test]
async fn each_ca_in_a_bundle_is_trusted_in_any_encoding() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name).to_str().unwrap().to_owned();
    let read = |name| fs::read_to_string(path(name)).unwrap();
    let mut cluster = Cluster::plan(1, &[]);
    let hosts = format!("a.example, {},", cluster.nodes[0].client.rsplit_once(':').unwrap().0);
    let create = |name, directory| {
        run(kvctl().args(["cert", "node", name, "--host", &hosts, "--dir", &path(directory)]), b"", 0)
    };
    create("n", "old");
    create("first", "new");
    fs::write(path("new/ca-key.pem"), &windows_encodings(&read("new/ca-key.pem"))[0]).unwrap();
    create("n", "new");
    let ([utf16, ..], [.., with_bom]) =
        (windows_encodings(&read("old/ca.pem")), windows_encodings(&read("new/ca.pem")));
    fs::write(path("bundle.pem"), [utf16, with_bom].concat()).unwrap();
    for name in ["new/n.pem", "new/n-key.pem"] {
        fs::write(path(name), &windows_encodings(&read(name))[2]).unwrap();
    }
    let flags = |directory: &str| {
        let (certificate, key) =
            (path(&format!("{directory}/n.pem")), path(&format!("{directory}/n-key.pem")));
        [
            format!("--tls-ca={}", path("bundle.pem")),
            format!("--tls-cert={certificate}"),
            format!("--tls-key={key}"),
        ]
    };
    cluster.nodes[0].start_with(&flags("new").each_ref().map(String::as_str));
    for directory in ["old", "new"] {
        run(kvctl_for(&cluster, &["put", "a", "1"]).args(flags(directory)), b"", 0);
    }
    // An etcd client verifies the host name, so this checks that the space in `hosts` was trimmed.
    let identity = Some((path("old/n.pem").into(), path("old/n-key.pem").into()));
    let tls = Tls::load(TlsFiles { authority: path("bundle.pem").into(), identity }).unwrap();
    let connector = raft_net::tls::TlsConnector::for_http2(kv_client::TcpConnector, tls.into());
    kv_client::Connector::connect(&connector, &cluster.nodes[0].client).await.unwrap();
}

#[test]
fn a_password_is_the_same_in_any_encoding() {
    let cluster = Cluster::start(1);
    let [utf16, _, with_bom] = windows_encodings("pä ss\nnext line");
    run(&mut kvctl_for(&cluster, &["user", "add", "root", "--role", " root ,"]), &utf16, 0);
    run(&mut kvctl_for(&cluster, &["auth", "enable"]), b"", 0);
    let file = cluster.scratch().join("password");
    for password in [with_bom, "pä ss".into()] {
        fs::write(&file, password).unwrap();
        run(kvctl_for(&cluster, &["--user", "root", "put", "a", "1"]).env("KV_PASSWORD_FILE", &file), b"", 0);
    }
}

#[tokio::test]
async fn a_name_with_control_characters_is_escaped_in_each_output() {
    let mut cluster = Cluster::plan(2, &[]);
    cluster.nodes[0].name = NAME.to_owned();
    cluster.nodes[1].name = format!("{NAME}2");
    cluster.nodes[0].start();
    cluster.nodes[1].start_with(&["--log-format", "json"]);
    run(&mut kvctl_for(&cluster, &["role", "add", NAME]), b"", 0);
    run(&mut kvctl_for(&cluster, &["role", "add", " spaced"]), b"", 0);
    run(&mut kvctl_for(&cluster, &["user", "add", "bob", "--role", " spaced"]), b"secret", 0);
    run(&mut kvctl_for(&cluster, &["user", "add", NAME]), b"password", 0);
    let table = |arguments: &[&str]| run(kvctl_for(&cluster, arguments).args(["-o", "table"]), b"", 0).0;
    let inspect =
        |arguments: &[&str]| run(kvd().arg("inspect").args(arguments).arg(&cluster.nodes[0].dir), b"", 0).0;
    let is_clean = |text: &str| !text.contains(['\x1b', '\u{202e}']);
    for text in [
        table(&["user", "list"]),
        table(&["role", "list"]),
        table(&["member", "list"]),
        table(&["status"]),
        table(&["leader", "move"]),
        run(&mut kvctl_for(&cluster, &["member", "remove", "nobody"]), b"", 3).1,
        inspect(&["meta"]),
        inspect(&["log", "--entries"]),
    ] {
        assert!(is_clean(&text) && text.contains(ESCAPED), "{text:?}");
    }
    let (human, json) = (cluster.nodes[0].log(), cluster.nodes[1].log());
    assert!(is_clean(&human) && human.contains(r"[31m\n\u{202e}"), "{human:?}");
    assert!(is_clean(&json) && json.contains(r"a\u001b[31m\n\u202e"), "{json:?}");
    let (settings, _) = run(kvd().args(["config", "--name", NAME]), b"", 0);
    assert!(settings.starts_with(r#"name = "a\u001b[31m\n\u202e\"b" "#), "{settings:?}");
    let metrics = eventually("a label with the name of a peer", async || {
        let mut page = String::new();
        let mut stream = TcpStream::connect(&cluster.nodes[cluster.leader().await].client).ok()?;
        stream.write_all(b"GET /metrics HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n").ok()?;
        stream.read_to_string(&mut page).ok()?;
        page.contains("{peer=").then_some(page)
    })
    .await;
    assert!(is_clean(&metrics) && metrics.contains(r#"{peer="a\\u{1b}[31m\n\\u{202e}\"b"#), "{metrics}");
}

#[test]
fn a_command_gets_the_whole_key_even_if_it_has_a_0_byte() {
    let cluster = Cluster::start(1);
    run(&mut kvctl_for(&cluster, &["shell"]), b"put 'a\0b $c' 1", 0);
    let print = r#"printf '%s|%s\n' "$KV_KEY" "$KV_KEY_B64""#;
    let mut watch = kvctl_for(&cluster, &["watch", "--prefix", "a", "--rev", "1", "--exec", print]);
    let mut watch = KillOnDrop(watch.stdout(Stdio::piped()).spawn().unwrap());
    let line = BufReader::new(watch.0.stdout.take().unwrap()).lines().next().unwrap().unwrap();
    assert_eq!(line, r"a\0b $c|YQBiICRj");
    let (key, _) = run(&mut kvctl_for(&cluster, &["shell"]), b"lock 'l\0k' -- printenv KV_LOCK_KEY", 0);
    assert!(key.starts_with(r"l\0k"), "{key}");
}

struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        self.0.kill().expect("a child can be killed");
        self.0.wait().expect("a killed child ends");
    }
}
