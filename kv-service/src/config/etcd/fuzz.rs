//! Fuzzes the parser for etcd's config file and the translation into kvd settings.

use std::net::SocketAddr;

use super::cluster::{self, ADVERTISE_PEER_URLS, DEFAULT_PEER};
use super::syntax::Kind;
use super::table::Treatment;
use super::{FlagValues, Translation, table, yaml};
use crate::fuzz::Target;

impl Target {
    /// etcd's config file.
    pub const YAML: Self = Self { check, seeds };
}

fn check(input: &[u8]) -> bool {
    let Ok(text) = kv_client::internal::input::text::decode(input) else { return false };
    let parsed =
        yaml::parse("FILE", &text).inspect_err(|error| assert!(error.starts_with("FILE: "), "{error}"));
    let Ok(mut values) = parsed else { return false };
    let set_flags = || table::flags().filter(|flag| values.contains(flag.name));
    let to_arg = |name| format!("--{name}={}", values.text(name).unwrap_or_default()).into();
    let args: Vec<_> = set_flags().map(|flag| to_arg(flag.name)).collect();
    let flags = FlagValues::from_arguments(&args).expect("config file values are also valid as flags");
    set_flags().for_each(|flag| assert_eq!(flags.text(flag.name), values.text(flag.name)));
    // Override the data directory, so that fuzz input cannot make the translation read arbitrary paths.
    let dir = table::find("data-dir").expect("etcd has this flag");
    values.set(dir, "/dev/null", String::new()).expect("--data-dir accepts any string");
    if !may_resolve_names(&values) {
        _ = Translation::new(values);
    }
    true
}

/// Whether the translation might do DNS lookups to match the node's URLs against `--initial-cluster`.
fn may_resolve_names(values: &FlagValues) -> bool {
    let listed = cluster::entries(values).unwrap_or_default();
    let local_urls = cluster::urls(values, ADVERTISE_PEER_URLS, Some(DEFAULT_PEER)).unwrap_or_default();
    let mut urls = listed.iter().map(|(_, url)| url).chain(&local_urls);
    !listed.is_empty() && urls.any(|url| url.address().as_str().parse::<SocketAddr>().is_err())
}

const FILES: [&str; 3] = [
    "name: a\ninitial-advertise-peer-urls: http://0.0.0.0:1\ninitial-cluster: a=http://127.0.0.1:1,b=https://[::1]:2\n\
     listen-client-urls: [unix:a, 'https://:3']\ninitial-cluster-state: existing\n",
    "a: &a {cert-file: c, trusted-ca-file: \"ca\"}\nb: &b [*a, *a]\nclient-transport-security:\n  <<: *b\n  \
     client-cert-auth: yes\npeer-transport-security:\n  allowed-cn:\n    - a # b\nsocket-options: {reuse-port: on}\n",
    "auth-token: jwt,priv-key=k,ttl=1h2.5m\nauto-compaction-mode: revision\nauto-compaction-retention: !!str 5s\n\
     quota-backend-bytes: 8.5e+09\nfeature-gates: >\n  AllBeta=true\n",
];

fn seeds() -> Vec<Vec<u8>> {
    let lines = table::flags().filter(|flag| !matches!(flag.treatment, Treatment::Ignored(_))).map(|flag| {
        let value = if let Kind::Choice(choices) = flag.kind { choices[0] } else { "1" };
        format!("{}: {value}\n", flag.name)
    });
    lines.chain(FILES.map(String::from)).map(String::into_bytes).collect()
}
