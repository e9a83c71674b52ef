//! Suggests the `kvctl` equivalent when a user types an `etcdctl` command or option.

const HINTS: &[(&str, &str)] = &[
    ("--cacert", "use --tls-ca, and --tls-verify-host for etcd certificates. --etcdctl reads ETCDCTL_CACERT"),
    ("--cert", "use --tls-cert. --etcdctl reads ETCDCTL_CERT"),
    ("--key", "use --tls-key. --etcdctl reads ETCDCTL_KEY"),
    ("--insecure-skip-tls-verify", "--etcdctl reads ETCDCTL_INSECURE_SKIP_TLS_VERIFY"),
    ("--password", "use --password-file, or type the password. --etcdctl reads ETCDCTL_PASSWORD"),
    ("--command-timeout", "use --timeout"),
    ("--dial-timeout", "use --timeout"),
    ("--cluster", "kvctl status shows all members"),
    ("--print-value-only", "kvctl get KEY prints only the value"),
    ("--from-key", "use --prefix '' with --after KEY, which leaves out KEY itself"),
    ("--order", "use --descending"),
    ("--prev-kv", "kvctl history KEY shows the earlier versions"),
    ("--peer-urls", "use --peer HOST:PORT"),
    ("endpoint", "use kvctl status or kvctl health"),
    ("alarm", "kvctl doctor names each problem; etcdctl alarm works too"),
    ("check", "use kvctl doctor or kvctl bench"),
    ("compaction", "use kvctl compact"),
    ("defrag", "kvd needs no defragmentation"),
    ("move-leader", "use kvctl leader move"),
    ("make-mirror", "use kvctl import --from-etcd"),
    ("version", "use kvctl --version, or kvctl member list for the nodes"),
    ("timetolive", "use kvctl lease list or kvctl lease keys"),
    ("keep-alive", "use kvctl lease renew --keep"),
    ("grant-permission", "use kvctl role allow"),
];

pub(crate) fn of(word: &str) -> Option<String> {
    HINTS.iter().find(|(known, _)| *known == word).map(|(_, hint)| (*hint).to_owned())
}
