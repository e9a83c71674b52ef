//! Publishes the RBAC *rules* (users and roles) to other threads.
//!
//! Invariant (rules never go back): a node persists new rules before it enforces them. After a restart, the saved rules
//! stay in force until log replay reaches the index at which they were saved, so replay never revives a revoked permission.

use std::fmt;
use std::sync::{Arc, LazyLock};

use kv_client::command::{AccessChange, PasswordHash};
use raft_core::types::LogIndex;
use tokio::sync::watch;

use super::Access;

/// The users and roles of a running node. The store replaces them after each change, so that the
/// service can check permissions without reading the store.
#[derive(Clone, Default)]
pub struct SharedAccess(Arc<Published>);

static LOCKED: LazyLock<Arc<Access>> = LazyLock::new(|| Arc::new(Access::locked()));

/// Persists the rules as of a log entry.
type Save = Box<dyn Fn(LogIndex, &Access) + Send + Sync>;

#[derive(Default)]
struct Published {
    current: watch::Sender<Arc<Access>>,
    /// The rules saved before the restart, with their log index.
    saved: Option<(LogIndex, Arc<Access>)>,
    save: Option<Save>,
    /// Whether this node has `initial-root-hash`.
    requires_authentication: bool,
}

impl SharedAccess {
    pub fn durable(
        saved: Option<(LogIndex, Access)>,
        requires_authentication: bool,
        save: impl Fn(LogIndex, &Access) + Send + Sync + 'static,
    ) -> Self {
        let saved = saved.map(|(index, access)| (index, Arc::new(access)));
        let current =
            watch::Sender::new(saved.as_ref().map(|(_, access)| Arc::clone(access)).unwrap_or_default());
        Self(Arc::new(Published { current, saved, save: Some(Box::new(save)), requires_authentication }))
    }

    /// The users and roles after the last applied entry.
    #[must_use]
    pub fn get(&self) -> Arc<Access> {
        Arc::clone(self.in_force(&self.0.current.borrow()))
    }

    /// The rules by which this node checks its clients. Applying an entry uses `applied` itself.
    ///
    /// Invariant (never open): a node with `initial-root-hash` admits nobody while authentication is disabled.
    pub(crate) fn in_force<'a>(&self, applied: &'a Arc<Access>) -> &'a Arc<Access> {
        if self.0.requires_authentication && !applied.is_enabled() { &LOCKED } else { applied }
    }

    /// The change that the leader must propose next, if any. `initial_root` is a member's `initial-root-hash`.
    pub fn missing_change(&self, initial_root: Option<&PasswordHash>) -> Option<AccessChange<PasswordHash>> {
        let applied = self.0.current.borrow();
        // Any change creates the secret, after which clients can log in. So `root` gets its password first.
        let step = initial_root.and_then(|password| applied.initial_step(password));
        step.or_else(|| applied.awaits_secret().then_some(AccessChange::Enable))
    }

    pub async fn wait_until(&self, mut condition: impl FnMut(&Access) -> bool) {
        // The wait cannot fail, because this value holds the sender.
        drop(self.0.current.subscribe().wait_for(|applied| condition(self.in_force(applied))).await);
    }

    /// Whether rule changes are persisted, and therefore block on disk I/O.
    pub(crate) fn is_durable(&self) -> bool {
        self.0.save.is_some()
    }

    /// The saved rules, if they were saved at a log index after `applied`.
    pub(crate) fn newer_than(&self, applied: LogIndex) -> Option<&Arc<Access>> {
        self.0.saved.as_ref().filter(|(index, _)| applied < *index).map(|(_, access)| access)
    }

    /// Whether a running node applies this entry for the first time, as far as it knows.
    pub(crate) fn is_news(&self, index: LogIndex) -> bool {
        self.is_durable() && self.0.saved.as_ref().is_none_or(|(saved, _)| *saved < index)
    }

    /// Whether the rules were saved at this log index.
    pub(crate) fn was_saved_at(&self, applied: LogIndex) -> bool {
        self.0.saved.as_ref().is_some_and(|(index, _)| applied == *index)
    }

    /// Publishes the rules as of log index `applied`, unless the saved rules are newer.
    pub(crate) fn set(&self, applied: LogIndex, access: &Arc<Access>) {
        if self.newer_than(applied).is_some() {
            return;
        }
        let before = Arc::clone(&self.0.current.borrow());
        if let Some(save) = &self.0.save
            && (before.is_enabled() || access.is_enabled())
            && before != *access
        {
            save(applied, access);
        }
        self.0.current.send_replace(Arc::clone(access));
    }
}

impl fmt::Debug for SharedAccess {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("SharedAccess").field(&self.get()).finish()
    }
}
