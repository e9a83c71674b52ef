//! Parses the etcd flags for a node's name, data directory and initial cluster, which `etcd` and `etcdutl` share.

use std::collections::BTreeSet;
use std::net::ToSocketAddrs;

use super::given::FlagValues;
use crate::config::Url;

pub(super) const DEFAULT_PEER: &str = "http://localhost:2380";
pub(super) const DEFAULT_TOKEN: &str = "etcd-cluster";
pub(super) const OWN_URLS: &str = "initial-advertise-peer-urls";
pub(super) const MEMBERS: &str = "initial-cluster";

pub(super) fn name(given: &FlagValues) -> &str {
    given.text("name").unwrap_or("default")
}

pub(super) fn dir(given: &FlagValues) -> String {
    given
        .own_text("dir")
        .or(given.text("data-dir"))
        .map_or_else(|| format!("{}.etcd", name(given)), str::to_owned)
}

/// Returns a flag's URLs without duplicates. Never empty if `default` is set.
pub(super) fn urls(given: &FlagValues, flag: &str, default: Option<&str>) -> Result<Vec<Url>, String> {
    let (mut texts, mut urls) = (given.list(flag), Vec::new());
    if texts.is_empty() {
        texts.extend(default.map(str::to_owned));
    }
    for text in texts {
        let url = parse(given, flag, &text)?;
        if !urls.contains(&url) {
            urls.push(url);
        }
    }
    Ok(urls)
}

fn parse(given: &FlagValues, flag: &str, text: &str) -> Result<Url, String> {
    let text = match text.split_once(':') {
        Some((scheme @ ("unix" | "unixs"), path)) if !path.starts_with("//") => format!("{scheme}://{path}"),
        _ => text.to_owned(),
    };
    text.parse().map_err(|error| format!("{}: {error}", given.origin(flag)))
}

/// Replaces a wildcard host with loopback. etcd lets a node advertise `0.0.0.0`, and many containers do.
pub(super) fn reachable(url: Url) -> Url {
    Url::new(url.address().reachable(), url.is_encrypted())
}

/// The members of `--initial-cluster`.
pub(super) struct Members {
    /// The peer URLs of this node, at least one. Other nodes connect to the first.
    pub(super) own: Vec<Url>,
    /// The name and first URL of every other member.
    pub(super) others: Vec<(String, Url)>,
}

impl Members {
    /// Parses `--initial-cluster`. If `is_initialised`, tolerates an outdated list, because etcd ignores the flag on
    /// restart.
    pub(super) fn read(given: &FlagValues, is_initialised: bool) -> Result<Self, String> {
        let mut own: Vec<_> = urls(given, OWN_URLS, Some(DEFAULT_PEER))?.into_iter().map(reachable).collect();
        let (mut listed, mut others) = (Vec::new(), Vec::<(String, Url)>::new());
        let entries = match entries(given) {
            Err(_) if is_initialised => Vec::new(),
            entries => entries?,
        };
        if entries.is_empty() {
            return Ok(Self { own, others });
        }
        for (member, url) in entries {
            if member == name(given) {
                listed.push(url);
            } else if member.is_empty() || others.iter().all(|(other, _)| *other != member) {
                // Do not deduplicate empty names: every unstarted member has one.
                others.push((member, url));
            }
        }
        let covers = |all: &[Url], some: &[Url]| {
            some.iter().all(|url| all.contains(url) || all.iter().any(|other| resolve_equally(url, other)))
        };
        if covers(&listed, &own) && covers(&own, &listed) {
            // Use the URLs as listed, so that all nodes agree on their spelling and order.
            own = listed;
        } else if !is_initialised {
            let entries: Vec<_> = own.iter().map(|url| format!("{}={url}", name(given))).collect();
            let expected = format!("{} for this node, because of --name and --{OWN_URLS}", entries.join(","));
            return Err(given.invalid(MEMBERS, expected));
        }
        others.retain(|(_, url)| url.address() != own[0].address());
        Ok(Self { own, others })
    }
}

pub(super) fn entries(given: &FlagValues) -> Result<Vec<(String, Url)>, String> {
    let mut entries = Vec::<(String, Url)>::new();
    for entry in given.list(MEMBERS) {
        let (name, url) = entry.split_once('=').ok_or_else(|| given.invalid(MEMBERS, "NAME=URL,…"))?;
        let url = reachable(parse(given, MEMBERS, url)?);
        if entries.iter().any(|(_, other)| other.address() == url.address()) {
            return Err(given.invalid(MEMBERS, format!("{url} only once")));
        }
        entries.push((name.to_owned(), url));
    }
    Ok(entries)
}

fn resolve_equally(one: &Url, other: &Url) -> bool {
    let resolve =
        |url: &Url| url.address().as_str().to_socket_addrs().into_iter().flatten().collect::<BTreeSet<_>>();
    one.is_encrypted() == other.is_encrypted() && !resolve(one).is_disjoint(&resolve(other))
}
