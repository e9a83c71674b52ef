use std::path::Path;
use std::time::Duration;

use clap::CommandFactory;

use super::file::ConfigFile;
use super::*;

fn parse(flags: &[&str]) -> Result<Config, String> {
    let argv = ["kvd", "run"].iter().chain(flags).map(Into::into);
    let CommandLine { command, sources } = CommandLine::parse(argv).map_err(|error| error.to_string())?;
    command.node().expect("kvd run takes settings").resolve(&sources)
}

fn parse_error(flags: &[&str]) -> String {
    parse(flags).expect_err("the options must be refused")
}

const ADDRESSES: [&str; 4] = ["--client", "127.0.0.1:7101", "--peer", "127.0.0.1:7201"];

fn with_addresses(flags: &[&'static str]) -> Vec<&'static str> {
    ADDRESSES.iter().chain(flags).copied().collect()
}

#[test]
fn the_command_line_is_consistent() {
    Cli::command().debug_assert();
}

#[test]
fn the_join_list_is_sorted_and_listen_addresses_are_advertised_by_default() {
    let config = parse(&with_addresses(&["--join", "127.0.0.1:7203,127.0.0.1:7201,127.0.0.1:7202"])).unwrap();
    let join: Vec<_> = config.network.join.iter().map(Address::as_str).collect();
    assert_eq!(join, ["127.0.0.1:7201", "127.0.0.1:7202", "127.0.0.1:7203"]);
    assert_eq!(config.network.client_address, config.network.client_listen);
    assert_eq!(config.network.peer_address, config.network.peer_listen);
    assert_eq!(config.raft.election_timeout, Duration::from_millis(500));
    assert_eq!(config.snapshots.every_bytes, 256 << 20);
}

#[test]
fn without_flags_a_node_forms_a_cluster_alone_on_this_machine() {
    let config = parse(&[]).unwrap();
    assert_eq!((&*config.name, config.network.client_listen.as_str()), ("n1", "127.0.0.1:7101"));
    assert_eq!(config.network.join, [config.network.peer_address]);
    assert!(config.dir.is_absolute() && config.dir.ends_with("kvd"), "{}", config.dir.display());
    let text = parse_error(&["--peer", "10.0.0.1:7201"]);
    assert!(text.contains("--join 10.0.0.1:7201"), "a non-loopback peer address requires --join: {text}");
}

#[test]
fn recover_reads_the_data_directory_from_the_config_file() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("kvd.toml");
    std::fs::write(&file, "dir = \"data of n1\"\nquota = \"1GiB\"\n").unwrap();
    let argv = ["kvd".as_ref(), "recover".as_ref(), "--config".as_ref(), file.as_os_str()];
    let Command::Recover(args) = CommandLine::parse(argv.map(Into::into)).unwrap().command else {
        panic!("another command")
    };
    assert_eq!(args.dir, Path::new("data of n1"));
}

#[test]
fn a_setting_that_does_not_exist_is_refused_with_its_line_and_a_suggestion() {
    for (text, expected) in [
        ("name = \"n1\"\n\nelection_timeout = \"1s\"", &["kvd.toml:3", "did you mean election-timeout?"][..]),
        ("hartbeat = \"1s\"", &["kvd.toml:1", "hartbeat", "did you mean heartbeat?"]),
        ("config = \"other.toml\"", &["kvd.toml:1", "no setting config"]),
        ("zzz = 1", &["no setting zzz: run kvd config to list all settings"]),
        ("name = \"n1\"\n[raft]\nheartbeat = \"1s\"", &["kvd.toml:2", "raft"]),
    ] {
        assert_file_rejected(text, expected);
    }
}

#[test]
fn a_wrong_type_or_value_in_the_file_is_refused_with_its_line() {
    for (text, expected) in [
        ("\nmax-clients = \"many\"", &["kvd.toml:2", "max-clients", "string", "expected integer"][..]),
        ("name = 1", &["kvd.toml:1", "name is of type integer", "expected string"]),
        ("join-existing = \"yes\"", &["kvd.toml:1", "expected boolean"]),
        ("join = \"a:1\"", &["expected array"]),
        ("join = [\"a:1\", 2]", &["expected array"]),
        ("join = [\"a:1\", \"b\"]", &["kvd.toml:1", "\"b\" is not an address"]),
        ("heartbeat = \"soon\"", &["kvd.toml:1", "heartbeat is \"soon\""]),
        ("quota = \"64 parsecs\"", &["kvd.toml:1", "64 parsecs", "64MiB"]),
        ("lease-drift = -1", &["kvd.toml:1", "lease-drift is \"-1\""]),
        ("log-format = \"xml\"", &["kvd.toml:1", "expected one of human, json"]),
        ("name = \"a\"\nname = \"b\"", &["kvd.toml:2", "duplicate"]),
        ("name = \"a\"\n= 3", &["kvd.toml:2"]),
        ("name =\u{a0}\"a\"", &["kvd.toml:1", "no-break space"]),
        ("name = “a”", &["kvd.toml:1", "typographic quotes"]),
    ] {
        assert_file_rejected(text, expected);
    }
}

#[track_caller]
fn assert_file_rejected(text: &str, expected: &[&str]) {
    let error = ConfigFile::parse(Path::new("kvd.toml"), text).expect_err(text).to_string();
    for fragment in expected {
        assert!(error.contains(fragment), "{fragment:?} is missing in: {error}");
    }
}

#[test]
fn a_join_list_must_include_this_node_and_have_no_duplicates() {
    let text = parse_error(&with_addresses(&["--join", "127.0.0.1:7202"]));
    assert!(text.contains("127.0.0.1:7202") && text.contains("127.0.0.1:7201"), "{text}");
    let text = parse_error(&with_addresses(&["--join", "127.0.0.1:7201,127.0.0.1:7202,127.0.0.1:7202"]));
    assert!(text.contains("127.0.0.1:7202 twice"), "{text}");
}

#[test]
fn join_existing_removes_this_node_from_the_join_list() {
    let (local, other) = ("127.0.0.1:7201", "127.0.0.1:7202");
    for list in [other.to_owned(), format!("{local},{other}")] {
        let base = [&ADDRESSES[..], &["--join", &list, "--join-existing"]].concat();
        let join: Vec<_> = parse(&base).unwrap().network.join;
        assert_eq!(join.iter().map(Address::as_str).collect::<Vec<_>>(), [other]);
    }
    let text = parse_error(&with_addresses(&["--join", local, "--join-existing"]));
    assert!(text.contains(local) && text.contains("only"), "{text}");
}

#[test]
fn an_unreachable_address_requires_an_advertised_one() {
    let wildcard = ["--client", "0.0.0.0:7101", "--peer", "127.0.0.1:7201", "--join", "127.0.0.1:7201"];
    let text = parse_error(&wildcard);
    assert!(text.contains("--advertise-client"), "{text}");
    let config = parse(&[&wildcard[..], &["--advertise-client", "node1:7101"]].concat()).unwrap();
    assert_eq!(config.network.client_address.as_str(), "node1:7101");
    assert_eq!(config.network.client_listen.as_str(), "0.0.0.0:7101");
}

#[test]
fn the_error_for_an_invalid_value_contains_its_option() {
    let join = ["--join", "127.0.0.1:7201"];
    for (flags, expected) in [
        (["--heartbeat", "400ms"], "heartbeat"),
        (["--snapshot-every", "0"], "--snapshot-every"),
        (["--snapshot-bytes", "64 parsecs"], "64 parsecs"),
        (["--election-timeout", "soon"], "--election-timeout"),
        (["--request-memory", "1MiB"], "--request-memory"),
        (["--advertise-client", "nowhere"], "nowhere"),
    ] {
        let text = parse_error(&with_addresses(&[&join[..], &flags].concat()));
        assert!(text.contains(expected), "{flags:?}: {text}");
    }
}

#[test]
fn addresses_are_host_and_port() {
    for good in ["127.0.0.1:0", "localhost:7101", "[::1]:65535", "n1.example:1"] {
        assert_eq!(good.parse::<Address>().unwrap().to_string(), good);
    }
    for bad in ["", "7101", "localhost", ":7101", "::1:7101", "a b:1", "h:65536", "h:-1", "h:+1", "h:"] {
        assert!(bad.parse::<Address>().is_err(), "{bad}");
    }
    for (address, unspecified) in [
        ("0.0.0.0:1", true),
        ("[::]:1", true),
        ("127.0.0.1:0", true),
        ("127.0.0.1:1", false),
        ("n1:1", false),
    ] {
        assert_eq!(address.parse::<Address>().unwrap().is_unspecified(), unspecified, "{address}");
    }
    for (address, loopback) in [
        ("localhost:1", true),
        ("127.1.2.3:1", true),
        ("[::1]:1", true),
        ("0.0.0.0:1", false),
        ("n1:1", false),
    ] {
        assert_eq!(address.parse::<Address>().unwrap().is_loopback(), loopback, "{address}");
    }
}

#[test]
fn sizes_have_units() {
    for (text, bytes) in [("0", 0), ("17", 17), ("64MiB", 64 << 20), ("1 GiB", 1 << 30), ("5kB", 5000)] {
        assert_eq!(text.parse::<ByteSize>().unwrap().bytes(), bytes, "{text}");
    }
    for bad in ["", "MiB", "-1", "1.5GiB", "64mib", "99999999999GiB"] {
        assert!(bad.parse::<ByteSize>().is_err(), "{bad}");
    }
}

#[test]
fn optional_settings_get_their_defaults() {
    let config = parse(&["--backup-to=/b"]).unwrap();
    assert_eq!(config.service.slow_request, Duration::from_millis(500));
    assert_eq!(config.backup.unwrap().retention, Duration::from_hours(72));
}

#[test]
fn the_help_lists_etcd_and_groups_the_settings() {
    assert!(Cli::command().render_help().to_string().contains("\n  etcd "));
    let definitions = Settings::definitions();
    let ungrouped = definitions.get_arguments().filter(|setting| setting.get_help_heading().is_none());
    assert_eq!(ungrouped.filter_map(clap::Arg::get_long).collect::<Vec<_>>(), ["name", "dir"]);
}
