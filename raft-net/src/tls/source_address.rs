//! Checks that an incoming connection's source address matches a host in its client certificate.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::net::lookup_host;
use tokio::task::spawn_blocking;
use tokio::time::Instant;

use super::reverse_dns::reverse_names;
use super::rules::permission_denied;

/// A successful check is cached if it takes longer than this. Otherwise slow lookups (say, with a DNS server down)
/// could time out every handshake.
const CACHE_THRESHOLD: Duration = Duration::from_secs(1);

const CACHE_TTL: Duration = Duration::from_mins(1);

/// The expiry of each cached check, by source address and certificate hosts.
type Cache = BTreeMap<(IpAddr, Vec<String>), Instant>;

/// The source address check. Clones share a cache of slow, successful checks.
#[derive(Clone, Default)]
pub(super) struct AddressCheck(Arc<Mutex<Cache>>);

impl AddressCheck {
    /// Rejects the client if its certificate lists hosts and none matches `source`. DNS lookups keep running if the
    /// connection closes, so the next connection can use the cached result.
    pub(super) async fn require(self, hosts: Vec<String>, source: IpAddr) -> io::Result<()> {
        if hosts.is_empty() || hosts.contains(&source.to_string()) {
            return Ok(());
        }
        let (key, started) = ((source, hosts), Instant::now());
        if self.cache().contains_key(&key) {
            return Ok(());
        }
        let check = async move {
            check_by_dns(&key.1, source).await?;
            if started.elapsed() > CACHE_THRESHOLD {
                self.cache().insert(key, Instant::now() + CACHE_TTL);
            }
            Ok(())
        };
        tokio::spawn(check).await?
    }

    /// Locks the cache and removes its expired entries.
    fn cache(&self) -> MutexGuard<'_, Cache> {
        let mut cache = self.0.lock();
        cache.retain(|_, expiry| *expiry > Instant::now());
        cache
    }
}

/// As in etcd, a host is accepted if it resolves to `source`, or if it matches a reverse DNS name of `source`.
async fn check_by_dns(hosts: &[String], source: IpAddr) -> io::Result<()> {
    for host in hosts.iter().filter(|host| !host.starts_with("*.")) {
        let resolved = lookup_host((host.as_str(), 0)).await;
        if resolved.is_ok_and(|mut addresses| addresses.any(|address| address.ip() == source)) {
            return Ok(());
        }
    }
    let is_covered = |name: &String| hosts.iter().any(|host| covers(host, name));
    // Try the system resolver first, because it may use sources other than files and DNS.
    let mut names = Vec::from_iter(spawn_blocking(move || dns_lookup::lookup_addr(&source)).await?);
    if names.first().is_some_and(|first| !is_covered(first)) {
        names.extend(spawn_blocking(move || reverse_names(source)).await?);
    }
    if names.iter().any(is_covered) {
        return Ok(());
    }
    // Sort the names: DNS servers vary the order, which would defeat duplicate suppression in the log.
    names.sort();
    names.dedup();
    Err(permission_denied(format!(
        "the client connected from {source} (reverse DNS names: {names:?}), but its certificate is valid only \
         for {hosts:?}: add the address to the certificate, or disable the address check"
    )))
}

/// Whether the certificate's `host` matches a DNS name. As in etcd, a wildcard matches any number of labels.
fn covers(host: &str, name: &str) -> bool {
    let (host, name) = (host.to_ascii_lowercase(), name.trim_end_matches('.').to_ascii_lowercase());
    match host.strip_prefix('*') {
        Some(suffix) => suffix.starts_with('.') && name.ends_with(suffix),
        None => host == name && host.parse::<IpAddr>().is_err(),
    }
}

#[cfg(test)]
mod tests {
    use super::covers;

    #[test]
    fn a_wildcard_covers_only_names_below_its_domain() {
        for name in ["a.etcd.test", "A.Etcd.test.", "a.b.etcd.test"] {
            assert!(covers("*.etcd.test", name), "{name}");
        }
        for name in ["etcd.test", "not-etcd.test", "a.etcd.test.other"] {
            assert!(!covers("*.etcd.test", name) && !covers("*", name), "{name}");
        }
    }

    #[test]
    fn a_plain_host_name_covers_only_itself_and_an_ip_covers_nothing() {
        assert!(covers("a.test", "a.test."));
        assert!(!covers("a.test", "b.a.test"));
        assert!(!covers("10.0.0.1", "10.0.0.1"));
    }
}
