//! Logs denied requests on the node that the client is connected to. Each user has its own rate limit, so that one
//! cannot hide another's denials.

use std::collections::BTreeMap;

use kv_client::command::{Keys, UserId};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::keys::RequestKeys;
use super::line_limit::LineLimit;
use super::meter::Meter;

#[derive(Debug, Default)]
pub(super) struct Denials(Mutex<BTreeMap<UserId, LineLimit>>);

impl Meter {
    /// `kind` says what was denied, and `keys` is what the user may not use.
    pub(crate) fn log_denial(&self, user: UserId, kind: &str, keys: Option<Keys<'_>>) {
        self.log_denial_with(user, kind, || keys.map(RequestKeys::from_keys));
    }

    /// Calls `keys` only if the rate limit allows a line.
    pub(super) fn log_denial_with(
        &self,
        user: UserId,
        kind: &str,
        keys: impl FnOnce() -> Option<RequestKeys>,
    ) {
        let now = Instant::now();
        let access = self.load.slow.access.get();
        let mut limits = self.load.denials.0.lock();
        if !limits.contains_key(&user) {
            // A user's id changes with its password.
            limits.retain(|known, _| *known == UserId::NONE || access.name(*known).is_some());
        }
        let allowed = limits.entry(user).or_insert_with(|| LineLimit::new(now)).allow(now);
        drop(limits);
        let Some(omitted) = allowed else { return };
        tracing::warn!(
            kind,
            user = %access.describe(user),
            client = %self.client_text(),
            range = keys().map(|keys| tracing::field::display(keys.text())),
            omitted = (omitted > 0).then_some(omitted),
            "permission denied"
        );
    }

    pub(in crate::service) fn client_text(&self) -> String {
        self.connection.remote.map_or_else(|| "unix".to_owned(), |remote| remote.to_string())
    }
}
