//! Validates client requests, and classifies them by their effect on the store and their cost.
//!
//! A *wide* transaction is one that is encoded with the higher limits that the etcd API needs.

use std::mem;

use bytes::Bytes;
use kv_client::command::{
    Command, CommandError, Delete, Keys, Limits, MAX_COPIED_BYTES, MAX_VALUE_BYTES, Operation, Put, Query,
    Transaction, UserId,
};
use kv_client::protocol::{Body, Consistency, Reason, Refusal};
use tokio::time::Instant;

use super::isolation::budget::Share;
use super::reporting::top::RequestKeys;
use crate::limits::{CHANGE_COST_BYTES, MAX_FORWARD_MARGIN_TIME};
use crate::node::proposals::Attempt;
use crate::store::{AlarmCommand, KEY_OVERHEAD_BYTES, VERSION_3, VERSION_7};

/// A request with a valid command, session tag or query.
pub(crate) struct Request {
    pub(super) body: Body,
    pub(super) command: Bytes,
    pub(super) effect: Effect,
    pub(super) costs: Costs,
    /// The lowest cluster version that supports the request.
    pub(super) needed_version: u32,
    /// The TTL, if the request grants a lease without specifying an id.
    pub(super) auto_id_lease_ttl_ms: Option<u64>,
    pub(super) keys: Option<RequestKeys>,
    /// Set if another node has tagged this write.
    pub(super) attempt: Option<Attempt>,
    pub(super) context: RequestContext,
}

/// A request's deadline, caller and reserved memory.
pub(crate) struct RequestContext {
    /// When the node began to work on the request. The metrics measure from this time.
    pub(crate) started_at: Instant,
    /// The time at which the client stops waiting for the response.
    pub(crate) deadline: Instant,
    pub(crate) caller: Caller,
    /// The memory reserved for the request. The node releases this memory when it no longer needs
    /// the request.
    pub(crate) share: Share,
}

/// The user that a client is logged in as, and the client's options for its requests.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Caller {
    pub(crate) user: UserId,
    /// Whether a follower forwards the client's writes to the leader.
    pub(crate) forwards: bool,
    /// Whether a serializable read fails if the node has not applied the requested revision.
    /// Otherwise, the read waits for the revision.
    pub(crate) no_revision_wait: bool,
    /// Whether the client needs a transaction's ranges unpaginated, and accepts large results.
    pub(crate) wants_whole_results: bool,
    /// Whether a read-only transaction may read this node's possibly stale state.
    pub(crate) is_serializable: bool,
    /// Whether reads and watches also return the time and the user of each revision.
    pub(crate) wants_stamps: bool,
}

/// How a request can change the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Effect {
    /// The request does not change the store.
    None,
    /// The request does not make the store larger.
    NoGrowth,
    /// The request can make the store larger.
    Grows,
    /// The request copies values, so it can make the store larger by much more than its own length.
    Copies,
}

/// The properties that can make a command more expensive than its size suggests.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Costs {
    pub(super) returns_values: bool,
    /// Whether a comparison or a read covers a key range.
    pub(super) reads_ranges: bool,
    /// Whether the command can delete many keys.
    pub(super) deletes_many: bool,
    operations: u64,
}

impl Costs {
    fn add(&mut self, transaction: &Transaction<'_>) {
        self.reads_ranges |= transaction.compare.iter().any(|compare| matches!(compare.keys, Keys::Range(_)));
        for operation in transaction.then.iter().chain(&transaction.or_else) {
            self.operations += 1;
            self.deletes_many |= matches!(operation, Operation::Delete(Delete { keys: Keys::Range(_), .. }));
            match operation {
                Operation::Transaction(nested) => self.add(nested),
                Operation::Read(query) => {
                    self.returns_values = true;
                    self.reads_ranges |= matches!(query, Query::Range(_));
                }
                Operation::Put(Put { previous, .. }) | Operation::Delete(Delete { previous, .. }) => {
                    self.returns_values |= previous
                }
                Operation::Append { .. } | Operation::Increment { .. } => {}
            }
        }
    }
}

impl Request {
    /// Validates a request forwarded by another node.
    ///
    /// # Errors
    /// The reason why the request is invalid.
    pub(crate) fn new(body: Body, command: Bytes, context: RequestContext) -> Result<Self, CommandError> {
        Self::with_limits(&Limits::WIDE, &Limits::WIDE, body, command, context)
    }

    /// Like [`new`](Self::new), with explicit limits for reads and for wide transactions.
    pub(crate) fn with_limits(
        read_limits: &Limits,
        wide_limits: &Limits,
        body: Body,
        command: Bytes,
        context: RequestContext,
    ) -> Result<Self, CommandError> {
        let (mut auto_id_lease_ttl_ms, mut keys) = (None, None);
        let (effect, costs, needed_version) =
            classify(read_limits, wide_limits, &body, &command, &mut auto_id_lease_ttl_ms, &mut keys)?;
        Ok(Self {
            body,
            command,
            effect,
            costs,
            needed_version,
            auto_id_lease_ttl_ms,
            keys,
            attempt: None,
            context,
        })
    }

    /// Lets a wide transaction from a native client copy as many bytes as the etcd API allows. The flag that permits
    /// this, `wants_whole_results`, also permits results that are too large for a native reply, so it is set only if
    /// the transaction returns no values.
    pub(crate) fn allow_large_copies(&mut self) {
        self.context.caller.wants_whole_results |=
            self.effect == Effect::Copies && !self.costs.returns_values && Command::is_wide(&self.command);
    }

    /// Whether the request can change state. If not, it is safe to retry.
    pub(crate) fn is_change(&self) -> bool {
        self.body.is_write() && self.effect != Effect::None
    }

    /// Takes the memory reservation of a change, so that the protocol can release it when the call ends. The Raft node
    /// limits the size of its uncommitted entries itself.
    pub(crate) fn take_memory_of_change(&mut self) -> Share {
        if self.is_change() { mem::replace(&mut self.context.share, Share::none()) } else { Share::none() }
    }

    /// Estimates how many bytes the request adds to the store. Returns `None` if it cannot grow the store.
    pub(crate) fn growth(&self) -> Option<u64> {
        let base = self.command.len() as u64 + self.costs.operations.max(1) * CHANGE_COST_BYTES;
        match self.effect {
            Effect::None | Effect::NoGrowth => None,
            Effect::Grows => Some(base),
            Effect::Copies => {
                Some(base + MAX_COPIED_BYTES.min(self.costs.operations * MAX_VALUE_BYTES as u64))
            }
        }
    }

    /// The most that a write can add to a role's size, whatever the store contains.
    pub(super) fn role_growth(&self) -> u64 {
        self.growth()
            .map_or(0, |_| self.command.len() as u64 + self.costs.operations.max(1) * KEY_OVERHEAD_BYTES)
    }

    /// The refusal that the client receives if the request times out.
    pub(crate) fn timeout_refusal(&self) -> Refusal {
        timeout_refusal(self.is_change())
    }

    /// Whether a client asks for keys without a leader's confirmation that they are current.
    pub(super) fn reads_local_keys(&self) -> bool {
        let Caller { user, is_serializable, .. } = self.context.caller;
        let is_local = match &self.body {
            Body::Read { consistency, .. } | Body::RevisionAt { consistency, .. } => {
                *consistency == Consistency::Serializable
            }
            Body::Write { .. } => is_serializable && self.effect == Effect::None,
            Body::Watch(query) => query.revision > 0,
            _ => false,
        };
        is_local && user != UserId::CLUSTER
    }

    /// Whether only the leader can serve the request.
    pub(super) fn needs_leader(&self) -> bool {
        match &self.body {
            Body::Write { .. } => !matches!(self.effect, Effect::None),
            Body::Lease { .. } | Body::Leases { .. } => true,
            other => other.is_write(),
        }
    }
}

/// The refusal for a request that ends without a response.
pub(super) const fn timeout_refusal(is_change: bool) -> Refusal {
    let reason = Reason::DeadlinePassed;
    if is_change { Refusal::Unknown(reason) } else { Refusal::NotApplied(reason) }
}

/// Returns a slightly earlier deadline, which leaves time for the response to reach the client.
pub(super) fn margin_before(deadline: Instant) -> Instant {
    deadline - MAX_FORWARD_MARGIN_TIME.min(deadline.saturating_duration_since(Instant::now()) / 10)
}

/// The milliseconds left until `deadline`. At least 1, because 0 selects the default timeout.
pub(super) fn millis_until(deadline: Instant) -> u32 {
    u32::try_from(deadline.saturating_duration_since(Instant::now()).as_millis()).unwrap_or(u32::MAX).max(1)
}

/// Validates a request. Returns its effect, its costs and the cluster version that it needs. Also sets
/// `auto_id_lease_ttl_ms` and `keys` if they apply to the request.
fn classify(
    read_limits: &Limits,
    wide_limits: &Limits,
    body: &Body,
    command: &[u8],
    auto_id_lease_ttl_ms: &mut Option<u64>,
    keys: &mut Option<RequestKeys>,
) -> Result<(Effect, Costs, u32), CommandError> {
    let mut costs = Costs::default();
    let effect = match body {
        Body::Write { tag: None } if AlarmCommand::parse(command).is_some() => {
            return Ok((Effect::NoGrowth, costs, VERSION_3));
        }
        Body::Write { tag } => {
            let (is_wide, command) =
                (Command::is_wide(command), Command::validate_wide(command, wide_limits)?);
            if let Some(tag) = tag {
                tag.check()?;
            }
            let effect = match &command {
                Command::Transaction(transaction) if transaction.is_read_only() => Effect::None,
                command if command.copies_values() => Effect::Copies,
                command if command.grows_store() => Effect::Grows,
                _ => Effect::NoGrowth,
            };
            match &command {
                Command::Transaction(transaction) => {
                    costs.add(transaction);
                    *keys = RequestKeys::from_transaction(transaction);
                }
                Command::GrantLease { lease: 0, ttl_ms } => *auto_id_lease_ttl_ms = Some(*ttl_ms),
                Command::RevokeLease { .. } => costs.deletes_many = true,
                _ => {}
            }
            let encoding_version = if is_wide && effect != Effect::None { VERSION_3 } else { 1 };
            return Ok((effect, costs, command.needed_version().max(encoding_version)));
        }
        _ if !command.is_empty() => {
            return Err(CommandError::TrailingBytes { found: command.len() as u64 });
        }
        Body::Read { query, .. } => {
            *keys = Some(RequestKeys::from_keys(query.keys()));
            read_limits.check_query(query).map(|()| Effect::None)?
        }
        Body::Watch(query) => {
            read_limits.check_range(&query.start, &query.end, &query.after).map(|()| Effect::None)?
        }
        Body::RevisionAt { .. } => Effect::None,
        Body::ChangeAccess(change) => {
            return change.check().map(|()| (Effect::NoGrowth, costs, change.needed_version()));
        }
        Body::ChangePassword { new, .. } => {
            return new.check_password().map(|()| (Effect::NoGrowth, costs, VERSION_7));
        }
        _ => Effect::NoGrowth,
    };
    Ok((effect, costs, 0))
}
