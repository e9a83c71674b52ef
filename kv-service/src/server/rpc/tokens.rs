//! Expires idle authentication tokens.
//!
//! A token contains its login time, so every node accepts it for one TTL after login. Beyond that, a node accepts the
//! token while a call on that node is using it, and for one TTL after the last such call.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use kv_client::command::{Secret, UserId};
use parking_lot::Mutex;

use crate::limits::{MAX_TOKENS_PER_SWEEP, MAX_TRACKED_TOKENS};
use crate::store::Access;
use crate::store::token::{timestamped_token, verify};

/// The login time in Unix seconds, and the user id.
type Key = (u64, u64);

#[derive(Default)]
pub(crate) struct Tokens {
    /// In seconds. `None` if tokens do not expire.
    ttl: Option<u64>,
    /// If set, a token expires one TTL after login, even while it is in use.
    counts_from_login: bool,
    uses: Mutex<Uses>,
}

#[derive(Default)]
struct Uses {
    /// When each token was last used. Every open call holds a clone of its token's `Arc`.
    last_used: BTreeMap<Key, Arc<AtomicU64>>,
    /// Where the next sweep begins.
    cursor: Key,
}

/// Keeps a token valid during a call.
#[derive(Clone)]
pub(crate) struct InUse(Arc<AtomicU64>);

impl Drop for InUse {
    fn drop(&mut self) {
        self.0.store(now(), Ordering::Relaxed);
    }
}

impl Tokens {
    pub(crate) fn new(ttl: Option<Duration>, counts_from_login: bool) -> Self {
        let seconds = |ttl: Duration| ttl.as_secs().saturating_add(u64::from(ttl.subsec_nanos() > 0));
        Self { ttl: ttl.map(seconds).filter(|ttl| *ttl > 0), counts_from_login, ..Self::default() }
    }

    pub(crate) fn issue(&self, access: &Access, user: UserId) -> Option<Secret> {
        timestamped_token(access, user, self.ttl.map(|_| now()))
    }

    /// Returns the user of a token that is valid and has not expired.
    pub(crate) fn accept(&self, access: &Access, token: &str) -> Option<(UserId, Option<InUse>)> {
        let (user, issued) = verify(access, token)?;
        let Some(ttl) = self.ttl.filter(|_| user != UserId::CLUSTER) else { return Some((user, None)) };
        if self.counts_from_login {
            return (issued? >= now().saturating_sub(ttl)).then_some((user, None));
        }
        let mut uses = self.uses.lock();
        let last_used = uses.begin((issued?, user.0), now().saturating_sub(ttl))?;
        Some((user, Some(InUse(last_used))))
    }
}

impl Uses {
    /// Returns a token's last-use timestamp, or `None` if the token was neither issued nor used since `cutoff`.
    fn begin(&mut self, key: Key, cutoff: u64) -> Option<Arc<AtomicU64>> {
        let is_live = |last_used: &Arc<AtomicU64>| {
            Arc::strong_count(last_used) > 1 || last_used.load(Ordering::Relaxed) >= cutoff
        };
        match self.last_used.get(&key) {
            Some(last_used) if is_live(last_used) => return Some(Arc::clone(last_used)),
            _ if key.0 < cutoff => return None,
            _ => {}
        }
        // Sweep a few entries on each insertion, so that expired tokens do not accumulate.
        for _ in 0..MAX_TOKENS_PER_SWEEP {
            match self.last_used.range(self.cursor..).next() {
                None => self.cursor = Key::default(),
                Some((&(issued, user), last_used)) if is_live(last_used) => self.cursor = (issued, user + 1),
                Some((&expired, _)) => drop(self.last_used.remove(&expired)),
            }
        }
        let last_used = Arc::new(AtomicU64::new(key.0));
        if self.last_used.len() < MAX_TRACKED_TOKENS {
            self.last_used.insert(key, Arc::clone(&last_used));
        }
        Some(last_used)
    }
}

fn now() -> u64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expired_tokens_are_forgotten_and_a_token_in_use_stays() {
        let mut uses = Uses::default();
        let open = uses.begin((0, 1), 0).unwrap();
        for second in 10..1000 {
            assert!(uses.begin((second, 2), second - 10).is_some());
            assert!(uses.last_used.len() < 25, "{}", uses.last_used.len());
        }
        assert!(uses.begin((989, 2), 990).is_none());
        assert!(uses.begin((0, 1), 990).is_some());
        open.store(1000, Ordering::Relaxed);
        drop(open);
        assert!(uses.begin((0, 1), 1000).is_some());
        assert!(uses.begin((0, 1), 1001).is_none());
    }
}
