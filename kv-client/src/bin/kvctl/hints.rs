//! Suggests the `kvctl` equivalent when a user types an `etcdctl` command or option.

const HINTS: &[(&str, &str)] = &[
    (
        "--cacert",
        "use --tls-ca (add --tls-verify-host for etcd certificates), or set ETCDCTL_CACERT and pass --etcdctl",
    ),
    ("--cert", "use --tls-cert, or set ETCDCTL_CERT and pass --etcdctl"),
    ("--key", "use --tls-key, or set ETCDCTL_KEY and pass --etcdctl"),
    ("--insecure-skip-tls-verify", "set ETCDCTL_INSECURE_SKIP_TLS_VERIFY and pass --etcdctl"),
    (
        "--password",
        "use --password-file, type the password at the prompt, or set ETCDCTL_PASSWORD and pass --etcdctl",
    ),
    ("--command-timeout", "use --timeout"),
    ("--dial-timeout", "use --timeout"),
    ("--cluster", "kvctl status shows all members"),
    ("--print-value-only", "kvctl get KEY prints only the value"),
    ("--from-key", "use --prefix '' with --after KEY, which leaves out KEY itself"),
    ("--order", "use --descending"),
    ("--prev-kv", "kvctl history KEY shows the earlier versions"),
    ("--peer-urls", "use --peer HOST:PORT"),
    ("endpoint", "use kvctl status or kvctl health"),
    ("alarm", "use kvctl doctor to list problems; etcdctl alarm also works with kvd"),
    ("check", "use kvctl doctor or kvctl bench"),
    ("compaction", "use kvctl compact"),
    ("defrag", "kvd needs no defragmentation"),
    ("move-leader", "use kvctl leader move"),
    ("make-mirror", "use kvctl import --from-etcd"),
    ("version", "use kvctl --version, or kvctl member list for the version of each node"),
    ("timetolive", "use kvctl lease list or kvctl lease keys"),
    ("keep-alive", "use kvctl lease renew --keep"),
    ("grant-permission", "use kvctl role allow"),
];

pub(crate) fn lookup(word: &str) -> Option<String> {
    HINTS.iter().find(|(known, _)| *known == word).map(|(_, hint)| (*hint).to_owned())
}
