//! Expires idle authentication tokens.
//!
//! A token contains its login time, so every node accepts it for one TTL after login. Beyond that, a node accepts the
//! token while a call on that node is using it, and for one TTL after the last such call.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, UNIX_EPOCH};

use kv_client::command::{Secret, UserId};

use crate::limits::{MAX_REMEMBERED_TOKENS, MAX_TOKENS_PER_SWEEP};
use crate::store::Access;
use crate::store::token::{dated_token, verify};

/// The login time in Unix seconds, and the user id.
type Key = (u64, u64);

#[derive(Default)]
pub(crate) struct Tokens {
    /// In seconds. `None` if tokens do not expire.
    ttl: Option<u64>,
    /// Whether a token expires even while it is in use.
    counts_from_login: bool,
    uses: Mutex<Uses>,
}

#[derive(Default)]
struct Uses {
    /// When each token was last used. Every open call holds a clone of its token's `Arc`.
    last: BTreeMap<Key, Arc<AtomicU64>>,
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
        dated_token(access, user, self.ttl.map(|_| now()))
    }

    /// Returns the user of a token that is valid and has not expired.
    pub(crate) fn accept(&self, access: &Access, token: &str) -> Option<(UserId, Option<InUse>)> {
        let (user, issued) = verify(access, token)?;
        let Some(ttl) = self.ttl.filter(|_| user != UserId::CLUSTER) else { return Some((user, None)) };
        if self.counts_from_login {
            return (issued? >= now().saturating_sub(ttl)).then_some((user, None));
        }
        // A panic never leaves the table invalid.
        let mut uses = self.uses.lock().unwrap_or_else(PoisonError::into_inner);
        let last = uses.begin((issued?, user.0), now().saturating_sub(ttl))?;
        Some((user, Some(InUse(last))))
    }
}

impl Uses {
    /// Returns a token's last-use timestamp, or `None` if it was neither issued nor used since `oldest`.
    fn begin(&mut self, key: Key, oldest: u64) -> Option<Arc<AtomicU64>> {
        let is_live =
            |last: &Arc<AtomicU64>| Arc::strong_count(last) > 1 || last.load(Ordering::Relaxed) >= oldest;
        match self.last.get(&key) {
            Some(last) if is_live(last) => return Some(Arc::clone(last)),
            _ if key.0 < oldest => return None,
            _ => {}
        }
        for _ in 0..MAX_TOKENS_PER_SWEEP {
            match self.last.range(self.cursor..).next() {
                None => self.cursor = Key::default(),
                Some((&(issued, user), last)) if is_live(last) => self.cursor = (issued, user + 1),
                Some((&expired, _)) => drop(self.last.remove(&expired)),
            }
        }
        let last = Arc::new(AtomicU64::new(key.0));
        if self.last.len() < MAX_REMEMBERED_TOKENS {
            self.last.insert(key, Arc::clone(&last));
        }
        Some(last)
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
            assert!(uses.last.len() < 25, "{}", uses.last.len());
        }
        assert!(uses.begin((989, 2), 990).is_none());
        assert!(uses.begin((0, 1), 990).is_some());
        open.store(1000, Ordering::Relaxed);
        drop(open);
        assert!(uses.begin((0, 1), 1000).is_some());
        assert!(uses.begin((0, 1), 1001).is_none());
    }
}
