//! Every flag of etcd 3.4 to 3.7, and what `kvd` does with it. The help and the manual come from this table.
//!
//! Invariant (restrictions hold): a flag that restricts access is honoured or refused, and never ignored.

use Treatment::{Converted, Ignored, IgnoredIfOn, MapsTo, Refused, RefusedAtBootstrap, Unneeded};

use super::syntax::Kind::{self, Choice, Number, Obsolete, Signed, Switch, Text, Time};

#[derive(Clone, Copy, Debug)]
pub(super) enum Treatment {
    /// The value is passed unchanged to the named `kvd run` setting.
    MapsTo(&'static str),
    /// Handled by dedicated code in `translation`. The string describes the effect.
    Converted(&'static str),
    /// The node achieves the flag's purpose anyway, so there is nothing to warn about.
    Unneeded(&'static str),
    /// The flag has no effect, and the node logs this reason at startup.
    Ignored(&'static str),
    /// Like `Ignored`, for a flag that enables an unsupported feature. Nothing is logged if the value is `false`.
    IgnoredIfOn(&'static str),
    /// The node does not start, unless the value is `false` or `off`.
    Refused(&'static str),
    /// Refused if the data directory is empty. Ignored on later starts, as in etcd.
    RefusedAtBootstrap(&'static str),
}

impl Treatment {
    /// Returns a status label and an explanation, for the help text.
    fn describe(self) -> (&'static str, String) {
        match self {
            MapsTo(setting) => ("honoured", format!("sets `--{setting}`")),
            Converted(effect) => ("honoured", effect.into()),
            Unneeded(reason) => ("not needed", reason.into()),
            Ignored(reason) | IgnoredIfOn(reason) => ("ignored", reason.into()),
            Refused(reason) => ("refused", reason.into()),
            RefusedAtBootstrap(reason) => ("refused with an empty data directory", reason.into()),
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Flag {
    pub(super) name: &'static str,
    pub(super) kind: Kind,
    pub(super) treatment: Treatment,
}

impl Flag {
    pub(super) fn env_var(self) -> String {
        format!("ETCD_{}", self.name.to_ascii_uppercase().replace('-', "_"))
    }
}

pub(super) fn flags() -> impl Iterator<Item = Flag> {
    TABLE
        .iter()
        .flat_map(|&(flags, treatment)| flags.iter().map(move |&(name, kind)| Flag { name, kind, treatment }))
}

pub(super) fn find(name: &str) -> Option<Flag> {
    flags().find(|flag| flag.name == name)
}

pub(super) fn help() -> String {
    let mut text = "Run a kvd node with etcd's flags, environment variables and config file\n\n\
        Usage: kvd etcd [FLAGS], or etcd [FLAGS] if the binary is installed under that name\n\n\
        Every flag --some-name can also be set with the environment variable ETCD_SOME_NAME. The flags are\n\
        translated into kvd run settings; kvd config etcd [FLAGS] prints the result, and\n\
        kvd config etcd --preflight [FLAGS] makes a dry run of the migration.\n\n"
        .to_owned();
    for (flags, treatment) in TABLE {
        text.extend(flags.iter().map(|(name, _)| format!("  --{name}\n")));
        let (status, detail) = treatment.describe();
        text += &format!("      {status}: {detail}\n");
    }
    text += "\nAll other kvd run flags are accepted too, and take precedence. See kvd run --help.\n";
    text
}

const TLS_VERSION: Kind = Choice(&["TLS1.2", "TLS1.3"]);

/// Flags that have the same treatment.
type Group = (&'static [(&'static str, Kind)], Treatment);

const TABLE: &[Group] = &[
    (&[("help", Switch), ("version", Switch)], Converted("prints the help or version and exits")),
    (
        &[("config-file", Text)],
        Converted("reads a YAML config file, which replaces all flags and environment variables"),
    ),
    (&[("name", Text)], Converted("sets `--name`; default `default`")),
    (&[("data-dir", Text)], Converted("sets `--dir` and `--etcd-folder`; default `NAME.etcd`")),
    (&[("listen-client-urls", Text)], Converted("sets `--listen-client`; default `http://localhost:2379`")),
    (
        &[("listen-client-http-urls", Text)],
        Converted("adds to `--listen-client`, or to `--listen-metrics` if the JSON gateway is disabled"),
    ),
    (&[("listen-peer-urls", Text)], Converted("sets `--listen-peer`; default `http://localhost:2380`")),
    (&[("listen-metrics-urls", Text)], Converted("sets `--listen-metrics`")),
    (
        &[("advertise-client-urls", Text)],
        Converted("sets `--client-urls` and `--advertise-client`; `0.0.0.0` becomes `127.0.0.1`"),
    ),
    (&[("initial-advertise-peer-urls", Text)], Converted("sets `--peer-urls` and `--advertise-peer`")),
    (
        &[("initial-cluster", Text)],
        Converted(
            "sets `--join` to each member's first URL, and `--join-urls` to those whose scheme differs from this node's",
        ),
    ),
    (
        &[("initial-cluster-state", Choice(&["new", "existing"]))],
        Converted("`existing` sets `--join-existing`"),
    ),
    (&[("initial-cluster-token", Text)], MapsTo("cluster-token")),
    (&[("max-learners", Number), ("experimental-max-learners", Number)], MapsTo("max-learners")),
    (&[("heartbeat-interval", Number)], Converted("sets `--heartbeat`; default 100 ms")),
    (&[("election-timeout", Number)], Converted("sets `--election-timeout`; default 1000 ms")),
    (
        &[("quota-backend-bytes", Signed)],
        Converted(
            "sets `--quota` and `--history-size`, which measure memory rather than disk space; default 2 GiB",
        ),
    ),
    (
        &[("auto-compaction-mode", Choice(&["periodic", "revision"])), ("auto-compaction-retention", Text)],
        Converted("sets `--history-age` or `--history-revisions`; default unlimited"),
    ),
    (&[("max-request-bytes", Number)], MapsTo("max-request-bytes")),
    (&[("max-txn-ops", Number)], MapsTo("max-txn-ops")),
    (
        &[("watch-progress-notify-interval", Time), ("experimental-watch-progress-notify-interval", Time)],
        Converted("sets `--watch-progress-interval`; default 10 minutes"),
    ),
    (&[("cert-file", Text)], MapsTo("client-cert")),
    (&[("key-file", Text)], MapsTo("client-key")),
    (&[("trusted-ca-file", Text)], MapsTo("client-ca")),
    (&[("client-cert-auth", Switch)], MapsTo("client-cert-users")),
    (&[("client-crl-file", Text)], MapsTo("client-crl")),
    (&[("client-cert-allowed-hostname", Text)], MapsTo("client-allowed-host")),
    (&[("auto-tls", Switch)], MapsTo("client-self-signed")),
    (&[("peer-cert-file", Text)], MapsTo("peer-cert")),
    (&[("peer-key-file", Text)], MapsTo("peer-key")),
    (&[("peer-trusted-ca-file", Text)], MapsTo("peer-ca")),
    (
        &[("peer-client-cert-auth", Switch)],
        Converted(
            "requires `--peer-trusted-ca-file`, which enables mutual TLS; sets `--peer-tls-only` if all peer listeners use `https`",
        ),
    ),
    (&[("peer-client-cert-file", Text)], MapsTo("peer-dial-cert")),
    (&[("peer-client-key-file", Text)], MapsTo("peer-dial-key")),
    (&[("peer-crl-file", Text)], MapsTo("peer-crl")),
    (&[("peer-cert-allowed-cn", Text)], MapsTo("peer-allowed-cn")),
    (&[("peer-cert-allowed-hostname", Text)], MapsTo("peer-allowed-host")),
    (
        &[
            ("peer-skip-client-san-verification", Switch),
            ("experimental-peer-skip-client-san-verification", Switch),
        ],
        MapsTo("peer-any-address"),
    ),
    (&[("peer-auto-tls", Switch)], MapsTo("peer-self-signed")),
    (&[("tls-min-version", TLS_VERSION)], MapsTo("tls-min-version")),
    (&[("tls-max-version", TLS_VERSION)], MapsTo("tls-max-version")),
    (&[("cipher-suites", Text)], MapsTo("tls-ciphers")),
    (&[("host-whitelist", Text)], MapsTo("allowed-hosts")),
    (&[("cors", Text)], MapsTo("allowed-origins")),
    (&[("enable-grpc-gateway", Switch)], Converted("`false` sets `--no-json-gateway`")),
    (
        &[("auth-token", Text), ("auth-token-ttl", Number)],
        Converted(
            "sets `--token-ttl`; default 300 s. `jwt` sets `--token-ttl-from-login`, but the JWT signing keys are not used",
        ),
    ),
    (
        &[("log-level", Choice(&["debug", "info", "warn", "error", "dpanic", "panic", "fatal"]))],
        Converted("sets `--log`"),
    ),
    (&[("debug", Switch)], Converted("sets `--log` to `debug`, whatever `--log-level` says")),
    (
        &[("log-format", Choice(&["json", "console"]))],
        Converted(
            "sets `--log-format`; default `json`, with etcd's field names but mostly kvd's own messages",
        ),
    ),
    (&[("force-new-cluster", Switch)], MapsTo("force-new-cluster")),
    (
        &[("enable-v2", Switch), ("experimental-enable-v2v3", Text)],
        IgnoredIfOn("kvd serves only the v3 API, and answers requests to /v2 with an error"),
    ),
    (
        &[("proxy", Choice(&["off", "on", "readonly"]))],
        Refused("kvd has neither the v2 API nor its proxy; switch the setting off"),
    ),
    (
        &[("client-cert-allowed-cn", Text)],
        Refused("kvd has no allowed-cn for clients; use allowed-hostname, or users and roles"),
    ),
    (
        &[
            ("discovery", Text),
            ("discovery-srv", Text),
            ("discovery-endpoints", Text),
            ("discovery-token", Text),
        ],
        RefusedAtBootstrap(
            "kvd has no discovery; remove the flag, and list the members in --initial-cluster",
        ),
    ),
    (
        &[
            ("discovery-fallback", Text),
            ("discovery-proxy", Text),
            ("discovery-srv-name", Text),
            ("discovery-dial-timeout", Time),
            ("discovery-request-timeout", Time),
            ("discovery-keepalive-time", Time),
            ("discovery-keepalive-timeout", Time),
            ("discovery-insecure-transport", Switch),
            ("discovery-insecure-skip-tls-verify", Switch),
            ("discovery-cert", Text),
            ("discovery-key", Text),
            ("discovery-cacert", Text),
            ("discovery-user", Text),
            ("discovery-password", Text),
        ],
        Ignored("kvd has no discovery"),
    ),
    (
        &[
            ("v2-deprecation", Text),
            ("proxy-failure-wait", Number),
            ("proxy-refresh-interval", Number),
            ("proxy-dial-timeout", Number),
            ("proxy-write-timeout", Number),
            ("proxy-read-timeout", Number),
        ],
        Ignored("kvd has neither the v2 API nor its proxy"),
    ),
    (
        &[("wal-dir", Text)],
        Converted(
            "sets `--etcd-wal-dir`, which is used only for a takeover; kvd keeps its own log in the data directory",
        ),
    ),
    (&[("snapshot-count", Number)], Unneeded("kvd takes snapshots based on log size")),
    (
        &[
            ("max-snapshots", Number),
            ("max-wals", Number),
            ("snapshot-catchup-entries", Number),
            ("experimental-snapshot-catchup-entries", Number),
        ],
        Ignored("kvd takes snapshots based on log size, and removes old files itself"),
    ),
    (
        &[
            ("backend-batch-interval", Time),
            ("backend-batch-limit", Signed),
            ("backend-bbolt-freelist-type", Text),
            ("experimental-backend-bbolt-freelist-type", Text),
            ("bootstrap-defrag-threshold-megabytes", Number),
            ("experimental-bootstrap-defrag-threshold-megabytes", Number),
            ("compaction-batch-limit", Signed),
            ("experimental-compaction-batch-limit", Signed),
            ("compaction-sleep-interval", Time),
            ("experimental-compaction-sleep-interval", Time),
            ("memory-mlock", Switch),
            ("experimental-memory-mlock", Switch),
            ("experimental-stop-grpc-service-on-defrag", Switch),
            ("experimental-txn-mode-write-with-shared-buffer", Switch),
        ],
        Ignored("it tunes etcd's database, and kvd's store is in memory"),
    ),
    (&[("unsafe-no-fsync", Switch)], Ignored("kvd always makes writes durable")),
    (
        &[
            ("experimental-initial-corrupt-check", Switch),
            ("corrupt-check-time", Time),
            ("experimental-corrupt-check-time", Time),
            ("experimental-compact-hash-check-enabled", Switch),
            ("compact-hash-check-time", Time),
            ("experimental-compact-hash-check-time", Time),
        ],
        Unneeded("kvd always verifies its files, and compares the states of the members"),
    ),
    (
        &[
            ("experimental-enable-lease-checkpoint", Switch),
            ("experimental-enable-lease-checkpoint-persist", Switch),
        ],
        Ignored("leases always keep their remaining time when the leader changes"),
    ),
    (&[("feature-gates", Text)], Ignored("etcd's feature gates do not apply to kvd")),
    (
        &[("pre-vote", Switch), ("initial-election-tick-advance", Switch)],
        Ignored("kvd has its own election timer, and always uses pre-votes"),
    ),
    (&[("strict-reconfig-check", Switch)], Ignored("kvd applies its own checks to each membership change")),
    (
        &[("downgrade-check-time", Time), ("experimental-downgrade-check-time", Time)],
        Ignored("kvd has no downgrades"),
    ),
    (&[("max-concurrent-streams", Number)], MapsTo("max-concurrent-streams")),
    (
        &[
            ("grpc-keepalive-min-time", Time),
            ("grpc-keepalive-interval", Time),
            ("grpc-keepalive-timeout", Time),
            ("raft-read-timeout", Time),
            ("raft-write-timeout", Time),
            ("socket-reuse-address", Switch),
            ("socket-reuse-port", Switch),
        ],
        Ignored("kvd chooses its own timeouts and socket options"),
    ),
    (
        &[("client-cert-file", Text), ("client-key-file", Text)],
        Ignored("kvd does not connect to its own client port"),
    ),
    (&[("self-signed-cert-validity", Number)], Ignored("a certificate that kvd generates does not expire")),
    (&[("bcrypt-cost", Number)], Converted("sets `--bcrypt-cost`; default 10, at most 16")),
    (
        &[("log-outputs", Text), ("log-output", Text)],
        Converted("sets `--log-to`; `default` and `systemd/journal` mean standard error"),
    ),
    (
        &[("enable-log-rotation", Switch), ("log-rotation-config-json", Text)],
        Converted("sets `--log-rotation`"),
    ),
    (&[("logger", Text), ("log-package-levels", Text)], Ignored("kvd has one logger")),
    (
        &[
            ("warning-unary-request-duration", Time),
            ("experimental-warning-unary-request-duration", Time),
            ("warning-apply-duration", Time),
            ("experimental-warning-apply-duration", Time),
        ],
        Converted("sets `--slow-request` to the shortest of these durations"),
    ),
    (&[("metrics", Text)], Ignored("kvd always serves all its metrics, including request durations")),
    (
        &[
            ("enable-pprof", Switch),
            ("enable-distributed-tracing", Switch),
            ("experimental-enable-distributed-tracing", Switch),
            ("distributed-tracing-address", Text),
            ("experimental-distributed-tracing-address", Text),
            ("distributed-tracing-instance-id", Text),
            ("experimental-distributed-tracing-instance-id", Text),
            ("distributed-tracing-sampling-rate", Signed),
            ("experimental-distributed-tracing-sampling-rate", Signed),
            ("distributed-tracing-service-name", Text),
            ("experimental-distributed-tracing-service-name", Text),
        ],
        Ignored("kvd exports no profiles or traces"),
    ),
    (
        &[
            ("cluster-active-size", Obsolete),
            ("cluster-remove-delay", Obsolete),
            ("cluster-sync-interval", Obsolete),
            ("config", Obsolete),
            ("force", Obsolete),
            ("max-result-buffer", Obsolete),
            ("max-retry-attempts", Obsolete),
            ("peer-election-timeout", Obsolete),
            ("peer-heartbeat-interval", Obsolete),
            ("retry-interval", Obsolete),
            ("snapshot", Obsolete),
            ("test.coverprofile", Obsolete),
            ("test.outputdir", Obsolete),
            ("v", Obsolete),
            ("vv", Obsolete),
        ],
        Ignored("etcd ignores it too"),
    ),
];
