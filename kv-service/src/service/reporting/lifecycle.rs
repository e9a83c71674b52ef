//! The node's lifecycle: one state that decides whether clients get keys from this node.
//!
//! A node is [`Lifecycle::Joining`] until it has caught up, so that the revision of its reads never falls.
//! A running node that loses its leader stays [`Lifecycle::Serving`], because its local reads and open watches go on.

use kv_client::protocol::{Reason, Refusal};

use crate::node::catch_up::catch_up;
use crate::service::{Condition, Service};

/// Whether the node can serve keys, or why not.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lifecycle {
    /// The node has not caught up with a leader since it started, waits for authentication to be enabled, or was
    /// restored and waits because of another cluster.
    Joining,
    Serving,
    /// The node is missing from the newest member list that it knows.
    Removed,
    /// The node's data differs from the majority's.
    Diverged,
    /// The node has stopped applying entries, because the data does not fit in its memory.
    OutOfMemory,
    /// The node cannot store its log, although a majority can.
    DiskFull,
}

impl Condition {
    pub(crate) fn lifecycle(&self) -> Lifecycle {
        if self.has_diverged {
            Lifecycle::Diverged
        } else if self.lacks_memory {
            Lifecycle::OutOfMemory
        } else if self.is_removed {
            Lifecycle::Removed
        } else if self.is_disk_full {
            Lifecycle::DiskFull
        } else if !self.has_caught_up || self.has_rival || self.awaits_authentication {
            Lifecycle::Joining
        } else if self.is_unlisted {
            Lifecycle::Removed
        } else {
            Lifecycle::Serving
        }
    }

    /// Whether the node's keys may be wrong, or not those of the cluster that its clients mean.
    pub(in crate::service) const fn refuses_keys(&self) -> bool {
        self.has_diverged || self.lacks_memory || self.has_rival
    }

    /// Whether a wait for new entries would last until an operator adds memory or disk space.
    pub(crate) const fn cannot_apply(&self) -> bool {
        self.lacks_memory || self.is_disk_full
    }
}

impl Service {
    pub(crate) fn lifecycle(&self) -> Lifecycle {
        self.health().current().lifecycle()
    }

    /// Why a restored node waits.
    pub(crate) fn rival_message(&self) -> Option<String> {
        self.parts.unavailable_reason.borrow().clone().filter(|_| self.health().current().has_rival)
    }

    /// Refuses local reads until the node has caught up. Clients retry the refusal within their deadline, at any member.
    pub(in crate::service) fn check_caught_up(&self) -> Result<(), Refusal> {
        if self.health().current().has_caught_up {
            return Ok(());
        }
        let reason = self.unreadable_reason(self.parts.node.applied_index());
        Err(Refusal::NotApplied(reason.unwrap_or(Reason::NothingApplied)))
    }

    /// Returns when the node next leaves [`Lifecycle::Serving`].
    pub(crate) async fn stops_serving(&self) {
        self.health().wait_for(|now| now.lifecycle() == Lifecycle::Serving).await;
        self.health().wait_for(|now| now.lifecycle() != Lifecycle::Serving).await;
    }

    /// Keeps the inputs of the lifecycle up to date, except for those that `removal` and `divergence` detect. Returns
    /// when the node has stopped.
    pub(crate) async fn track_lifecycle(&self) {
        tokio::select! {
            biased;
            never = self.track_rivals() => never,
            _ = async { tokio::join!(self.track_member_list(), self.catch_up_once(), self.track_full_disk()) } => {}
            never = self.track_memory() => never,
        }
    }

    async fn catch_up_once(&self) {
        if catch_up(&self.parts.node).await.is_some() {
            self.health().update(|condition| condition.has_caught_up = true);
        }
    }

    async fn track_member_list(&self) {
        let mut observed = self.observe();
        loop {
            let is_listed = self.is_listed();
            self.health().update(|condition| condition.is_unlisted = !is_listed);
            if observed.changed().await.is_err() {
                return;
            }
        }
    }

    async fn track_rivals(&self) -> ! {
        loop {
            let is_held = self.parts.shared.restore.is_held();
            self.health().update(|condition| condition.has_rival = is_held);
            self.parts.shared.restore.wait_until_held_is(!is_held).await;
        }
    }

    async fn track_memory(&self) -> ! {
        loop {
            let lacks_memory = self.parts.memory.is_too_small();
            self.health().update(|condition| condition.lacks_memory = lacks_memory);
            self.parts.memory.wait_until_too_small_is(!lacks_memory).await;
        }
    }

    /// Whether the node's newest configuration, which may be uncommitted, lists it.
    pub(in crate::service) fn is_listed(&self) -> bool {
        let observation = self.observed.borrow();
        let members = observation.configuration.as_ref();
        members.is_some_and(|members| members.member(self.parts.local.node_id).is_some())
    }
}
