use std::collections::BTreeSet;
use std::fs;

use proptest::prelude::*;

use super::table::Treatment;
use super::*;
use crate::config::{Command, CommandLine, Settings, SnapshotCommand};

/// Returns the output of `kvd config etcd` with its warnings. Arguments that start with `ETCD_` are passed as
/// environment variables.
fn config(line: &str) -> Result<String, String> {
    let (variables, flags): (Vec<_>, Vec<_>) =
        line.split(' ').filter(|word| !word.is_empty()).partition(|word| word.starts_with("ETCD_"));
    let variables = variables.iter().filter_map(|word| word.split_once('='));
    let variables: Vec<_> = variables.map(|(name, value)| (name.into(), value.into())).collect();
    let flags: Vec<_> = flags.into_iter().map(Into::into).collect();
    let parsed =
        translate(&flags, &variables).and_then(|settings| CommandLine::from_translation("config", settings));
    let CommandLine { command, sources } = parsed.map_err(|error| error.to_string())?;
    let Command::Config(node) = command else { panic!("another command") };
    let config = node.resolve(&sources)?;
    let text = node.render_effective(&sources, Some(&config)) + &node.warnings(&sources).join("\n");
    Ok(text.replace('"', "").split(' ').filter(|word| !word.is_empty()).collect::<Vec<_>>().join(" "))
}

#[track_caller]
fn assert_config(line: &str, parts: &[&str]) {
    let text = config(line).unwrap();
    for part in parts {
        assert!(text.contains(part), "{line}: {part:?} is missing in: {text}");
    }
}

#[track_caller]
fn assert_rejected(line: &str, part: &str) {
    let text = config(line).expect_err(line);
    assert!(text.contains(part), "{line}: {part:?} is missing in: {text}");
}

#[test]
fn peer_tls_only_requires_cert_auth_and_no_plaintext_listener() {
    let files = "--peer-cert-file=c --peer-key-file=k --peer-trusted-ca-file=ca";
    let strict = format!("{files} --peer-client-cert-auth --listen-peer-urls=https://[::1]:1");
    assert_config(&strict, &["peer-tls-only = true"]);
    assert_config(&format!("{strict},http://[::1]:2"), &["peer-tls-only = false"]);
    assert_config(&format!("{files} --listen-peer-urls=https://[::1]:1"), &["peer-tls-only = false"]);
    let mixed = "--initial-cluster=default=http://localhost:2380,a=https://a:1";
    assert_config(&format!("{files} {mixed}"), &["join-urls = [https://a:1]"]);
    assert_rejected(
        &format!("{strict} --initial-advertise-peer-urls=https://a:1 --name=a {mixed}"),
        "needs TLS",
    );
}

#[test]
fn defaults_match_etcd() {
    assert_config(
        "",
        &[
            "name = default # etcd's default of --name",
            "dir = default.etcd",
            "join = [localhost:2380]",
            "listen-client = [http://localhost:2379]",
            "election-timeout = 1000ms",
            "quota = 2147483648",
            "history-size = 2147483648",
            "history-age = unlimited",
            "max-txn-ops = 128",
            "max-request-bytes = 1572864",
            "token-ttl = 5m",
            "watch-progress-interval = 10m",
            "log-format = json",
            "max-learners = 1",
        ],
    );
}

#[test]
fn flags_use_go_syntax() {
    for line in
        ["-name a", "--name a", "-name=a", "--name=b --name=a --", "--pre-vote --name a", "-v=2 -name a"]
    {
        assert_config(line, &["name = a # flag --name", "dir = a.etcd"]);
    }
    assert_config("--name --help", &["name = --help"]);
    assert_config(
        "--auto-tls=T --peer-auto-tls=0",
        &["client-self-signed = true", "peer-self-signed = false"],
    );
    assert_rejected("--auto-tls false", "\"false\" is not a flag");
    assert_rejected("--auto-tls=yes", "expected true or false");
    assert_rejected("--name", "needs a value");
    assert_rejected("---name=a", "no flag");
    assert_rejected("--snapshot-count=many", "--snapshot-count is \"many\"");
}

#[test]
fn an_env_var_conflicts_with_its_flag() {
    assert_config(
        "ETCD_NAME=a\r ETCD_DATA_DIR= ETCD_VERSION=3",
        &["name = a # environment variable ETCD_NAME", "a.etcd"],
    );
    assert_rejected("ETCD_NAME=a --name=a", "ETCD_NAME conflicts with the flag --name");
    let text = config("ETCD_ROOT_PASSWORD=hidden ETCD_DISCOVERY_PASSWORD=hidden").unwrap();
    assert!(text.contains("ETCD_ROOT_PASSWORD") && !text.contains("hidden"), "{text}");
}

#[test]
fn values_keep_the_meaning_that_they_have_in_etcd() {
    for (line, setting) in [
        ("--auto-compaction-retention=8", "history-age = 8h"),
        ("--auto-compaction-retention=1.5m", "history-age = 1m 30s"),
        ("--auto-compaction-retention=0", "history-age = unlimited"),
        ("--auto-compaction-retention=9 --auto-compaction-mode=revision", "history-revisions = 9"),
        ("--quota-backend-bytes=0", "quota = 2147483648"),
        ("--quota-backend-bytes -1", "quota = 9223372036854775807"),
        ("--experimental-watch-progress-notify-interval=5s", "watch-progress-interval = 5s"),
        ("--auth-token=jwt,priv-key=k,ttl=10m --auth-token-ttl=1", "token-ttl = 10m"),
        ("--auth-token=jwt,priv-key=k", "token-ttl-from-login = true"),
        ("--auth-token-ttl=7", "token-ttl = 7s"),
        ("", "etcd-snapshots = true"),
        ("", "bcrypt-cost = 10"),
        ("--bcrypt-cost=4", "bcrypt-cost = 4"),
        ("--bcrypt-cost=20", "is 20 (expected 4 to 16): using 16"),
        ("--bcrypt-cost=0", "bcrypt-cost = 10"),
        ("--debug --log-level=warn", "log = debug"),
        ("--debug=false", "log = info"),
        ("--log-output=stdout", "log-to = [stdout]"),
        ("--log-package-levels=etcdmain=DEBUG", "ignoring flag --log-package-levels"),
        ("--experimental-backend-bbolt-freelist-type=map", "tunes etcd's database"),
        ("--feature-gates=InitialCorruptCheck=true,SetMemberLocalAddr=true", "ignoring flag --feature-gates"),
        ("--feature-gates=SetMemberLocalAddr=true", "set --peer-skip-client-san-verification"),
        ("--log-level=fatal", "log = error"),
        ("--log-outputs=default,stdout,/a.log", "log-to = [stderr, stdout, /a.log]"),
        ("--log-outputs=/a.log --enable-log-rotation", "log-to = [/a.log]"),
        ("--warning-unary-request-duration=2s --experimental-warning-apply-duration=1s", "slow-request = 1s"),
        ("--feature-gates=FastLeaseKeepAlive=true", "etcd-folder = true"),
        ("--advertise-client-urls=http://0.0.0.0:1", "advertise-client = 127.0.0.1:1"),
        ("--advertise-client-urls=unix:/s,http://[::1]:1,http://a:1", "advertise-client = a:1"),
        ("--initial-cluster=default=http://127.0.0.1:2380", "advertise-peer = 127.0.0.1:2380"),
        ("--listen-client-http-urls=http://a:1 --enable-grpc-gateway=0", "listen-metrics = [http://a:1]"),
        ("--client-cert-auth", "does not protect http://localhost:2379"),
        ("ETCD_ENABLE_V2=true", "kvd serves only the v3 API"),
        ("--experimental-enable-v2v3=/v2", "ignoring flag --experimental-enable-v2v3"),
        ("--proxy=off --enable-v2=false --max-wals=1", "ignoring flag --max-wals"),
    ] {
        assert_config(line, &[setting]);
    }
    let members = "default=http://localhost:2380,a=http://a:2,a=http://a:1,=http://b:1,=http://c:1";
    assert_config(
        &format!("--initial-cluster={members} --initial-cluster-state=existing"),
        &["join = [a:2, b:1, c:1, localhost:2380]", "join-existing = true"],
    );
}

#[test]
fn kvd_run_flags_are_accepted_and_take_precedence() {
    for setting in Settings::definitions().get_arguments().filter_map(clap::Arg::get_long) {
        let parsed = FlagValues::from_arguments(&[format!("--{setting}=1").into()]);
        assert!(
            table::find(setting).is_some() || parsed.unwrap().kvd_flags.contains_key(setting),
            "{setting}"
        );
    }
    for (line, parts) in [
        ("--quota 3GiB --quota-backend-bytes=1000", &["quota = 3GiB # flag --quota"][..]),
        ("--dir d --data-dir other", &["dir = d #"]),
        ("--client 127.0.0.1:1", &["client = 127.0.0.1:1", "# listen-client is not set"]),
        ("--advertise-peer a:1", &["advertise-peer = a:1", "join = [a:1]"]),
        ("--etcd-snapshots=false --log-page-cache", &["etcd-snapshots = false", "log-page-cache = true"]),
    ] {
        assert_config(line, parts);
    }
    assert_rejected("--quotas=1", "has no flag");
}

#[test]
fn a_limit_above_the_supported_one_is_lowered_with_a_warning() {
    assert_config(
        "--max-request-bytes=33554432",
        &["max-request-bytes = 10485760", "supports at most 10485760"],
    );
    assert_config("--max-txn-ops=10000000000", &["max-txn-ops = 65535", "supports at most 65535"]);
}

#[test]
fn a_setting_that_cannot_take_effect_is_refused_with_the_reason() {
    for (line, reason) in [
        ("ETCD_PROXY=on", "ETCD_PROXY is refused"),
        ("--initial-advertise-peer-urls=http://a:0 --initial-cluster=default=http://a:0,b=http://b:1", "a:0"),
        ("--proxy=readonly", "v2"),
        ("--listen-client-urls=http://127.0.0.1:1", "--advertise-client-urls has no value"),
        ("--listen-peer-urls=127.0.0.1:1", "flag --listen-peer-urls"),
        ("--heartbeat-interval=201", "5 times the heartbeat interval"),
        ("--election-timeout=1s", "whole number"),
        ("--auto-compaction-retention=-1h", "whole number"),
        ("--feature-gates=Other=true", "InitialCorruptCheck"),
        ("--auth-token=jwt,pub-key=k", "priv-key"),
        ("--auth-token=", "simple"),
        ("--peer-cert-allowed-cn=a", "TLS"),
        ("--host-whitelist=,", "is empty"),
        (
            "--listen-peer-urls=https://[::1]:1 --peer-auto-tls --peer-client-cert-auth",
            "--peer-trusted-ca-file",
        ),
        ("--initial-cluster=default=http://localhost:2380,a=https://a:1", "needs a certificate"),
        ("--max-learners=1 --experimental-max-learners=2", "conflicts"),
    ] {
        assert_rejected(line, reason);
    }
}

#[test]
fn a_member_that_ignores_discovery_warns_that_new_members_cannot_use_it() {
    let restored = tempfile::tempdir().unwrap();
    fs::create_dir_all(restored.path().join("snap/1")).unwrap();
    for flag in ["--discovery-srv=etcd.test", "ETCD_DISCOVERY_SRV=etcd.test", "--discovery=http://etcd.test"]
    {
        let line = format!("{flag} --data-dir={}", restored.path().display());
        assert_config(&line, &["New members cannot use it", "--initial-cluster"]);
    }
}

#[test]
fn initial_flags_apply_only_to_an_empty_directory() {
    let (empty, restored) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    fs::create_dir_all(restored.path().join("snap/1")).unwrap();
    for (line, reason) in [
        ("--initial-cluster=other=http://localhost:2380", "default=http://localhost:2380 for this node"),
        ("--initial-cluster=a=http://a:1,b=http://a:1", "only once"),
        ("--initial-cluster-state=existing", "members of the existing cluster"),
        ("--discovery-srv=etcd.test", "no discovery"),
    ] {
        assert_rejected(&format!("{line} --data-dir={}", empty.path().display()), reason);
        assert_config(
            &format!("{line} --data-dir={}", restored.path().display()),
            &["join = [localhost:2380]"],
        );
    }
}

const FILE: &str = "
shared: &shared {cert-file: /dev/null, key-file: k, trusted-ca-file: /dev}
data-dir:
Name: 'm1' # a comment
listen-client-urls: https://127.0.0.1:1
listen-peer-urls: https://127.0.0.1:2
quota-backend-bytes: 8.589934592e+09
watch-progress-notify-interval: 5000000000
proxy: 'off'
log-outputs: [stderr]
client-transport-security:
  <<: *shared
  client-cert-auth: yes
  allowed-cn: []
peer-transport-security:
  cert-file: /dev/zero
  <<: *shared
  allowed-cn:
    - a
    - b
client-cert-auth: false
peer-trusted-ca-file: ''
peer-skip-client-san-verification: true
";

#[test]
fn a_file_replaces_all_flags_and_variables() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let path = file.path().display();
    fs::write(&file, FILE).unwrap();
    for source in ["--config-file", "ETCD_CONFIG_FILE"] {
        assert_config(
            &format!("{source}={path} --data-dir=other ETCD_MAX_TXN_OPS=1"),
            &[
                &format!("name = m1 # {path}: name"),
                "dir = m1.etcd",
                "max-txn-ops = 128",
                "quota = 8589934592",
                "watch-progress-interval = 5s",
                "client-cert = /dev/null",
                "client-key = … #",
                "client-cert-users = true",
                "peer-cert = /dev/zero",
                "peer-ca = /dev #",
                "peer-any-address = false",
                "peer-allowed-cn = [a, b]",
                "shared: etcd has no such setting",
                "replaces them: --data-dir, ETCD_MAX_TXN_OPS",
            ],
        );
    }
    for (text, reason) in [
        ("name: a\nb: [", "line"),
        ("ETCD_NAME=a", "NAME: VALUE"),
        ("name: {a: b}", "name is a section"),
        ("client-transport-security: {allowed-cn: [a]}", "allowed-cn is refused"),
    ] {
        fs::write(&file, text).unwrap();
        assert_rejected(&format!("--config-file={path}"), reason);
    }
}

#[test]
fn config_file_syntax_matches_etcd() {
    for (text, flag, value) in [
        ("name: a\nname: b", "name", Some("b")),
        ("name: a\nname:", "name", None),
        ("name:\ta", "name", Some("a")),
        ("name: |\n  a", "name", Some("a\n")),
        ("cors: [\na,\nb\n]", "cors", Some("a,b")),
        ("cors: [!b, 'c!,%']", "cors", Some("!b,c!,%")),
        ("name: !!str 5", "name", Some("5")),
        ("max-txn-ops: 0x1e", "max-txn-ops", Some("30")),
        ("name: a\n---\nname: [", "name", Some("a")),
        ("peer-transport-security: {cert-file: c}\npeer-transport-security: {}", "peer-cert-file", None),
    ] {
        assert_eq!(yaml::parse("file", text).unwrap().text(flag), value, "{text}");
    }
}

#[test]
fn a_file_cannot_exhaust_the_stack_or_the_memory() {
    let aliases = |copies| {
        let line = |n| format!("a{n}: &a{n} [{}]\n", format!("*a{},", n - 1).repeat(copies));
        (1..40).map(line).fold("a0: &a0 x\n".to_owned(), |text, line| text + &line)
    };
    for (text, reason) in [
        ("- ".repeat(100_000), "line 1 is nested 33 levels deep"),
        (aliases(1), "line 33 is nested 33 levels deep"),
        (aliases(9), "use fewer aliases"),
        (format!("a: &a {}\nb: [{}]", "x".repeat(2000), "*a,".repeat(2000)), "use fewer aliases"),
    ] {
        let error = yaml::parse("file", &text).unwrap_err();
        assert!(error.contains(reason), "{error}");
    }
}

#[test]
fn exactly_the_variables_that_would_protect_a_port_are_refused() {
    for name in Settings::definitions().get_arguments().filter_map(clap::Arg::get_long) {
        let is_for_a_port = name.starts_with("client-") || name.starts_with("peer-");
        let restricts = ["-ca", "-crl", "-tls-only"].iter().any(|end| name.ends_with(end));
        let protects = (is_for_a_port && restricts) || name.contains("allowed-");
        let variable = format!("KV_{}", name.to_uppercase().replace('-', "_"));
        assert_eq!(translate(&[], &[(variable.into(), "1".into())]).is_err(), protects, "{name}");
    }
}

#[test]
fn flags_map_to_real_settings_and_security_flags_are_never_ignored() {
    let definitions = Settings::definitions();
    let settings: BTreeSet<_> = definitions.get_arguments().filter_map(clap::Arg::get_long).collect();
    let mut names = BTreeSet::new();
    for flag in table::flags() {
        assert!(names.insert(flag.name), "{flag:?}");
        let restricts =
            ["allowed", "crl", "auth", "cipher", "tls-m", "whitelist", "cors", "trusted", "listen"];
        match flag.treatment {
            Treatment::MapsTo(setting) => assert!(settings.contains(setting), "{flag:?}"),
            Treatment::Ignored(_) | Treatment::Unneeded(_) => {
                assert!(!restricts.iter().any(|part| flag.name.contains(part)), "{flag:?}")
            }
            _ => {}
        }
    }
}

#[test]
fn a_restore_takes_the_flags_and_the_defaults_of_etcdutl() {
    let restore = |flags: &str| {
        let argv = format!("kvd snapshot restore f {flags}");
        let CommandLine { command, sources } = CommandLine::parse(argv.split(' ').map(Into::into)).ok()?;
        let Command::Snapshot(SnapshotCommand::Restore { node, args, .. }) = &command else { return None };
        let config = node.resolve(&sources).unwrap();
        Some(format!("{} {} {:?}", config.name, config.dir.display(), args.members).replace('"', ""))
    };
    assert_eq!(restore("--dir d --skip-hash-check").unwrap(), "n1 d []");
    assert_eq!(
        restore("--data-dir d --skip-hash-check=true").unwrap(),
        "default d [(default, localhost:2380)]"
    );
    let cluster = "--initial-cluster a=https://a:1,b=https://b:1";
    for peer_flag in ["--initial-advertise-peer-urls https://b:1", "--peer b:1"] {
        assert_eq!(
            restore(&format!("--name b {cluster} {peer_flag}")).unwrap(),
            "b b.etcd [(a, a:1), (b, b:1)]"
        );
    }
    assert_eq!((restore(cluster), restore("--bump-revision 5")), (None, None));
}

proptest! {
    #[test]
    #[ignore = "slow"]
    fn arbitrary_config_files_do_not_panic(
        texts in prop::collection::vec(
            r#"(a|: |- |\? |[\[\]{},!&*|>'"\\#%<\t\r\n ]|---|\.\.\.|%ED%A0%80|%YAML|\\[xuU]|[0-9+-]|é|\u{85}|\u{feff}){0,12}"#,
            100,
        ),
    ) {
        for error in texts.iter().filter_map(|text| yaml::parse("file", text).err()) {
            prop_assert!(error.starts_with("file: "), "{}", error);
        }
    }

    #[test]
    fn arbitrary_flag_values_do_not_panic(
        flag in prop::sample::select(table::flags().filter(|flag| flag.name != "config-file").collect::<Vec<_>>()),
        value in "(-|,|=|0x|9|18446744073709551615|h|\\.|é|jwt|unix:){0,4}",
    ) {
        if let Err(text) = config(&format!("--{}={value}", flag.name)) {
            prop_assert!(text.contains("--") || text.contains("TLS"), "{}", text);
        }
    }
}

#[test]
fn kubeadm_tuning_flags_cause_no_warning() {
    for check in ["--experimental-initial-corrupt-check=true", "--feature-gates=InitialCorruptCheck=true"] {
        let flags = [check.into(), "--snapshot-count=10000".into()];
        let warnings = translate(&flags, &[]).unwrap().warnings;
        assert!(warnings.is_empty(), "{warnings:?}");
    }
}

#[test]
fn an_ignored_env_var_causes_a_warning() {
    let variables = ["KV_QUOTA", "KV_TLS_CA", "KV_DIR", "KV_LOG"].map(|name| (name.into(), "1".into()));
    assert_eq!(
        translate(&[], &variables).unwrap().warnings,
        ["KV_QUOTA has no effect with the kvd etcd command: use the corresponding flag instead"]
    );
}

#[test]
fn a_backup_setting_among_the_keys_of_etcd_takes_effect() {
    let values = yaml::parse("file", "backup_to: /backups\nbackup-dir: /other\n").unwrap();
    assert_eq!(values.kvd_flag("backup-to"), Some("/backups"));
    assert_eq!(values.warnings, ["ignoring file: backup-dir: etcd has no such setting"]);
}

#[test]
fn a_variable_that_would_restrict_access_is_refused_unless_kvctl_reads_it() {
    let outcome = |name: &str| translate(&[], &[(name.into(), "file".into())]).map(drop);
    assert!(outcome("KV_CLIENT_CA").unwrap_err().to_string().contains("--client-ca"));
    assert!(outcome("KV_TLS_CA").is_ok() && outcome("KV_NAME").is_ok());
}
