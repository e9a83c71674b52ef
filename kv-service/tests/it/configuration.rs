//! Tests where `kvd` gets its settings: flags, environment variables, the config file and defaults.

use std::fs;
use std::path::Path;
use std::process::Command;

use crate::cluster::{Cluster, client, eventually, kvd};

/// Runs `kvd config` with a config file. Returns its exit code and its output.
fn config(file: &Path, flags: &[&str], variables: &[(&str, &str)]) -> (Option<i32>, String) {
    let mut command = kvd();
    command.args(["config", "--config"]).arg(file).args(flags).envs(variables.iter().copied());
    output(command)
}

fn output(mut command: Command) -> (Option<i32>, String) {
    let output = command.output().expect("kvd starts");
    let text = [output.stdout, output.stderr].concat();
    (output.status.code(), String::from_utf8(text).expect("kvd prints UTF-8"))
}

/// Checks the value and the origin of a setting in the output of `kvd config`.
#[track_caller]
fn assert_setting(text: &str, setting: &str, origin: &str) {
    let line = text.lines().find(|line| line.starts_with(setting));
    let line = line.unwrap_or_else(|| panic!("{setting} is missing in: {text}"));
    assert!(line.ends_with(&format!("  # {origin}")), "{line}");
}

#[test]
fn a_flag_has_priority_over_the_environment_the_file_and_the_default() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("kvd.toml");
    fs::write(&file, "# a comment\nquota = \"1GiB\"\nheartbeat = \"50ms\"\nmax-clients = 7\njoin-existing = true\njoin = [\"a:1\", \"b:2\"]\n")
        .unwrap();
    let variables = [("KV_QUOTA", "2GiB"), ("KV_HEARTBEAT", "60ms"), ("KV_PEER", "c:3")];
    let (code, text) = config(&file, &["--quota", "3GiB"], &variables);
    assert_eq!(code, Some(0), "{text}");
    let in_file = |line: usize| format!("{}:{line}", file.display());
    assert_setting(&text, "quota = \"3GiB\"", "flag --quota");
    assert_setting(&text, "heartbeat = \"60ms\"", "environment variable KV_HEARTBEAT");
    assert_setting(&text, "max-clients = 7 ", &in_file(4));
    assert_setting(&text, "join-existing = true", &in_file(5));
    assert_setting(&text, "join = [\"a:1\", \"b:2\"]", &in_file(6));
    assert_setting(&text, "snapshot-every = 1024", "default");
    assert_setting(&text, "# advertise-peer = \"c:3\"", "derived from other settings");
    assert!(text.contains("# lease-drift is not set\n"), "{text}");
    let (_, by_variable) = config(&file, &["--join", "a:1,d:4"], &[("KV_JOIN_EXISTING", "false")]);
    assert_setting(&by_variable, "join = [\"a:1\", \"d:4\"]", "flag --join");
    assert_setting(&by_variable, "join-existing = false", "environment variable KV_JOIN_EXISTING");
}

#[test]
fn the_output_of_kvd_config_is_a_valid_config_file() {
    let dir = tempfile::tempdir().unwrap();
    let (first, second) = (dir.path().join("1.toml"), dir.path().join("2.toml"));
    fs::write(&first, "name = \"with \\\"quotes\\\"\"\nlease-drift = 10\nlog-segment = 1048576\n").unwrap();
    let (code, text) = config(&first, &["--log", "warn"], &[("KV_JOIN", "127.0.0.1:7201,127.0.0.1:7202")]);
    assert_eq!(code, Some(0), "{text}");
    fs::write(&second, &text).unwrap();
    let (code, again) = config(&second, &[], &[]);
    assert_eq!(code, Some(0), "{again}");
    let settings = |text: &str| -> Vec<String> {
        text.lines()
            .map(|line| line.rsplit_once("  # ").map_or(line, |(setting, _)| setting).to_owned())
            .collect()
    };
    assert_eq!(settings(&text), settings(&again));
}

#[test]
fn invalid_settings_are_reported_with_file_and_line() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("kvd.toml");
    fs::write(&file, "name = \"n1\"\nelection-timout = \"1s\"\n").unwrap();
    let mut run = kvd();
    run.arg("run").env("KV_CONFIG", &file);
    let (code, text) = output(run);
    assert_eq!(code, Some(2), "{text}");
    assert!(
        text.contains("kvd.toml:2: there is no setting election-timout: did you mean election-timeout?"),
        "{text}"
    );
    // The heartbeat interval is valid by itself, but conflicts with the election timeout. Despite the error,
    // the output must show where each setting came from.
    fs::write(&file, "heartbeat = \"1h\"\n").unwrap();
    let (code, text) = config(&file, &[], &[]);
    assert_eq!(code, Some(2), "{text}");
    assert_setting(&text, "heartbeat = \"1h\"", &format!("{}:1", file.display()));
    assert!(text.contains("error: ") && text.contains("election_timeout"), "{text}");
    let (code, text) = config(&dir.path().join("missing.toml"), &[], &[]);
    assert_eq!(code, Some(2), "{text}");
    assert!(text.contains("…: cannot read the config file"), "{text}");
}

#[tokio::test]
async fn without_flags_a_node_serves_alone_and_says_where_its_data_is() {
    let home = tempfile::tempdir().unwrap();
    // Other programs may use the default ports, so the test sets free ports with environment
    // variables.
    let node = &mut Cluster::plan(1, &[]).nodes[0];
    let mut command = kvd();
    command.arg("run").env("HOME", home.path()).env_remove("XDG_DATA_HOME");
    command.env("KV_CLIENT", &node.client).env("KV_PEER", &node.peer);
    node.spawn(&mut command).unwrap();
    let client = client([node.client.as_str()]);
    eventually("an acknowledged write", async || client.put(b"hello", b"world").await.ok()).await;
    assert_eq!(client.get(b"hello").await.unwrap().value.unwrap().bytes, "world");
    let data = home.path().join(".local/share/kvd");
    assert!(data.join("log/meta").is_file());
    let log = node.log();
    assert!(log.contains(&format!("with its data in {}", data.display())), "{log}");
}

#[test]
fn lists_of_urls_and_names_can_have_spaces_and_a_final_comma() {
    let empty_file = Path::new("/dev/null");
    let (code, text) =
        config(empty_file, &["--listen-client= http://a:1 ,"], &[("KV_ALLOWED_HOSTS", "a, b,\r")]);
    assert_eq!(code, Some(0), "{text}");
    assert_setting(&text, "listen-client = [\"http://a:1\"]", "flag --listen-client");
    assert_setting(&text, "allowed-hosts = [\"a\", \"b\"]", "environment variable KV_ALLOWED_HOSTS");
    let (code, text) = config(empty_file, &["--allowed-hosts= ,"], &[]);
    assert!(code == Some(2) && text.contains("--allowed-hosts is empty"), "{text}");
}

#[test]
fn a_misspelt_log_level_is_refused() {
    for (filter, expected) in [("warning", 2), ("a=b=c", 2), ("warn,raft_net=debug", 0)] {
        let (code, text) = config(Path::new("/dev/null"), &["--log", filter], &[]);
        assert_eq!(code, Some(expected), "{text}");
    }
}

/// A limit by age would cancel idle watches and waiting locks when their clients reconnect.
#[test]
fn by_default_history_is_limited_by_size_but_not_age() {
    let mut command = kvd();
    command.arg("config");
    let (code, text) = output(command);
    assert_eq!(code, Some(0), "{text}");
    assert_setting(&text, "history-age = \"unlimited\"", "default");
    assert_setting(&text, "history-size = \"256MiB\"", "default");
}

#[test]
fn an_unset_setting_shows_its_default_in_a_line_that_can_be_uncommented() {
    let defaults = [
        "backup-retention = \"3days\"",
        "log-to = [\"stderr\"]",
        "max-concurrent-streams = 16384",
        "max-txn-ops = 1024",
        "slow-request = \"500ms\"",
        "tls-max-version = \"TLS1.3\"",
        "tls-min-version = \"TLS1.2\"",
        "watch-progress-interval = \"1m\"",
    ];
    let file = tempfile::NamedTempFile::new().unwrap();
    let (_, text) = config(file.path(), &[], &[]);
    for setting in defaults {
        assert_setting(&text, &format!("# {setting}"), "default");
    }
    fs::write(&file, defaults.join("\n")).unwrap();
    let (code, text) = config(file.path(), &[], &[]);
    assert_eq!(code, Some(0), "{text}");
}

#[test]
fn a_secret_in_the_place_of_a_path_is_not_printed() {
    let dir = tempfile::tempdir().unwrap();
    let tls = ["KV_TLS_CA", "KV_TLS_CA_KEY", "KV_TLS_CERT", "KV_TLS_KEY"];
    for (arguments, variables) in [
        (&["config"][..], &tls[..]),
        (&["run", "--help"], &tls),
        (&["config"], &["KV_CONFIG"]),
        (&["config", "etcd"], &["ETCD_CONFIG_FILE"]),
        (&["config", "etcd", "--listen-client-urls=https://ann:hunter2@127.0.0.1:1"], &[]),
        (&["config", "etcd", "--initial-cluster=https://ann:hunter2@127.0.0.1:1"], &[]),
        (&["config", "--join=ann:hunter2@127.0.0.1:1"], &[]),
        (&["init", "files", "https://ann:hunter2@127.0.0.1"], &[]),
        (&["config", "etcd"], &["ETCD_CERT_FILE", "ETCD_KEY_FILE", "ETCD_TRUSTED_CA_FILE"]),
    ] {
        let mut command = kvd();
        command.current_dir(&dir).args(arguments).envs(variables.iter().map(|name| (name, "hunter2")));
        let (_, text) = output(command);
        assert!(!text.is_empty() && !text.contains("hunter2"), "{text}");
    }
    let mut run = kvd();
    run.current_dir(&dir).args(["run", "--dir=data", "--client=127.0.0.1:0", "--peer=127.0.0.1:0"]);
    run.envs(tls.map(|name| (name, "hunter2")));
    let (_, text) = output(run);
    assert!(
        text.contains("(environment variable KV_TLS_CA_KEY) names no file") && !text.contains("hunter2"),
        "{text}"
    );
    let (code, text) = config(Path::new("/dev/zero"), &[], &[]);
    assert!(code == Some(2) && text.contains("limit of 16 MiB"), "{text}");
}
