//! Parses the etcd flags for a node's name, data directory and initial cluster, which `etcd` and `etcdutl` share.

use std::collections::BTreeSet;

use raft_net::connector::socket_addresses;

use super::flag_values::FlagValues;
use crate::config::Url;

pub(super) const DEFAULT_PEER: &str = "http://localhost:2380";
pub(super) const DEFAULT_TOKEN: &str = "etcd-cluster";
pub(super) const ADVERTISE_PEER_URLS: &str = "initial-advertise-peer-urls";
pub(super) const INITIAL_CLUSTER: &str = "initial-cluster";

pub(super) fn name(values: &FlagValues) -> &str {
    values.text("name").unwrap_or("default")
}

pub(super) fn dir(values: &FlagValues) -> String {
    values
        .kvd_flag("dir")
        .or(values.text("data-dir"))
        .map_or_else(|| format!("{}.etcd", name(values)), str::to_owned)
}

/// Returns a flag's URLs without duplicates. Never empty if `default` is set.
pub(super) fn urls(values: &FlagValues, flag: &str, default: Option<&str>) -> Result<Vec<Url>, String> {
    let (mut texts, mut urls) = (values.list(flag), Vec::new());
    if texts.is_empty() {
        texts.extend(default.map(str::to_owned));
    }
    for text in texts {
        let url = parse(values, flag, &text)?;
        if !urls.contains(&url) {
            urls.push(url);
        }
    }
    Ok(urls)
}

fn parse(values: &FlagValues, flag: &str, text: &str) -> Result<Url, String> {
    let text = match text.split_once(':') {
        Some((scheme @ ("unix" | "unixs"), path)) if !path.starts_with("//") => format!("{scheme}://{path}"),
        _ => text.to_owned(),
    };
    text.parse().map_err(|error| format!("{}: {error}", values.origin(flag)))
}

/// Replaces a wildcard host with loopback. etcd lets a node advertise `0.0.0.0`, and many containers do.
pub(super) fn reachable(url: Url) -> Url {
    Url::new(url.address().reachable(), url.is_encrypted())
}

/// The members of `--initial-cluster`.
pub(super) struct Members {
    /// The peer URLs of this node, at least one. Other nodes connect to the first.
    pub(super) local_urls: Vec<Url>,
    /// The name and first URL of every other member.
    pub(super) others: Vec<(String, Url)>,
}

impl Members {
    /// Parses `--initial-cluster`. If the data directory is already initialised, an invalid or outdated list is not an
    /// error, because etcd ignores the flag on restart.
    pub(super) fn read(values: &FlagValues, is_initialised: bool) -> Result<Self, String> {
        let mut local_urls: Vec<_> =
            urls(values, ADVERTISE_PEER_URLS, Some(DEFAULT_PEER))?.into_iter().map(reachable).collect();
        let (mut listed, mut others) = (Vec::new(), Vec::<(String, Url)>::new());
        let entries = match entries(values) {
            Err(_) if is_initialised => Vec::new(),
            entries => entries?,
        };
        if entries.is_empty() {
            return Ok(Self { local_urls, others });
        }
        for (member, url) in entries {
            if member == name(values) {
                listed.push(url);
            } else if member.is_empty() || others.iter().all(|(other, _)| *other != member) {
                // Do not deduplicate entries with an empty name: members have no name until they first start, so each
                // entry may be a different member.
                others.push((member, url));
            }
        }
        let covers = |all: &[Url], some: &[Url]| {
            some.iter()
                .all(|url| all.contains(url) || all.iter().any(|other| resolve_to_same_address(url, other)))
        };
        if covers(&listed, &local_urls) && covers(&local_urls, &listed) {
            // Use the URLs as listed, so that all nodes agree on their spelling and order.
            local_urls = listed;
        } else if !is_initialised {
            let entries: Vec<_> = local_urls.iter().map(|url| format!("{}={url}", name(values))).collect();
            let expected =
                format!("{} for this node, because of --name and --{ADVERTISE_PEER_URLS}", entries.join(","));
            return Err(values.invalid(INITIAL_CLUSTER, expected));
        }
        others.retain(|(_, url)| url.address() != local_urls[0].address());
        Ok(Self { local_urls, others })
    }
}

pub(super) fn entries(values: &FlagValues) -> Result<Vec<(String, Url)>, String> {
    let mut entries = Vec::<(String, Url)>::new();
    for entry in values.list(INITIAL_CLUSTER) {
        let (name, url) =
            entry.split_once('=').ok_or_else(|| values.invalid(INITIAL_CLUSTER, "NAME=URL,…"))?;
        let url = reachable(parse(values, INITIAL_CLUSTER, url)?);
        if entries.iter().any(|(_, other)| other.address() == url.address()) {
            return Err(values.invalid(INITIAL_CLUSTER, format!("{url} only once")));
        }
        entries.push((name.to_owned(), url));
    }
    Ok(entries)
}

fn resolve_to_same_address(one: &Url, other: &Url) -> bool {
    let resolve =
        |url: &Url| socket_addresses(url.address().as_str()).into_iter().flatten().collect::<BTreeSet<_>>();
    one.is_encrypted() == other.is_encrypted() && !resolve(one).is_disjoint(&resolve(other))
}
