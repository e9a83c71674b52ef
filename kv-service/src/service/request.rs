//! Checks the requests of clients.

use bytes::Bytes;
use kv_client::command::{Command, CommandError, Delete, Keys, Operation, Put, Query, Transaction, UserId};
use kv_client::protocol::{Body, Reason, Refusal};
use tokio::time::Instant;

use super::budget::Share;

/// A request with a valid command, session tag or query.
pub(crate) struct Request {
    pub(super) body: Body,
    pub(super) command: Bytes,
    pub(super) effect: Effect,
    pub(super) costs: Costs,
    /// The lowest cluster version that supports the request.
    pub(super) needed_version: u32,
    pub(super) context: RequestContext,
}

/// The conditions under which a request runs (not Raft terms): time limit, client and reserved memory.
pub(crate) struct RequestContext {
    /// When the node began to work on the request. The metrics measure from this time.
    pub(crate) began: Instant,
    /// The time at which the client stops waiting for the answer.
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
    pub(crate) needs_revision_now: bool,
    /// Whether the client needs each range of a write in one piece, and accepts long results.
    pub(crate) wants_whole_results: bool,
}

/// How a request can change the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Effect {
    /// The request does not change the store.
    None,
    /// The request does not make the store larger.
    Shrinks,
    /// The request can make the store larger.
    Grows,
    /// The request copies values, so it can make the store larger by much more than its own length.
    Copies,
}

/// Why a transaction can cost more than its length shows.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Costs {
    pub(super) returns_values: bool,
    /// Whether a comparison or a read has a range of keys.
    pub(super) reads_ranges: bool,
}

impl Costs {
    fn add(&mut self, transaction: &Transaction<'_>) {
        self.reads_ranges |= transaction.compare.iter().any(|compare| matches!(compare.keys, Keys::Range(_)));
        for operation in transaction.then.iter().chain(&transaction.or_else) {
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
    /// Checks the command, the session tag or the query of a request.
    ///
    /// # Errors
    /// The reason why the request is invalid.
    pub(crate) fn new(body: Body, command: Bytes, context: RequestContext) -> Result<Self, CommandError> {
        let (effect, costs, needed_version) = check(&body, &command)?;
        Ok(Self { body, command, effect, costs, needed_version, context })
    }

    /// Whether the request can have an effect. All other requests can be repeated.
    pub(crate) fn is_change(&self) -> bool {
        self.body.is_write() && self.effect != Effect::None
    }

    /// The refusal that the client receives if the request times out.
    pub(crate) fn late_refusal(&self) -> Refusal {
        let late = Reason::DeadlinePassed;
        if self.is_change() { Refusal::Unknown(late) } else { Refusal::NotApplied(late) }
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

/// Returns the effect and the costs of a request, and the cluster version that it needs.
fn check(body: &Body, command: &[u8]) -> Result<(Effect, Costs, u32), CommandError> {
    let mut costs = Costs::default();
    let effect = match body {
        Body::Write { tag } => {
            let command = Command::validate(command)?;
            if let Some(tag) = tag {
                tag.check()?;
            }
            let effect = match &command {
                Command::Transaction(transaction) if transaction.is_read_only() => Effect::None,
                command if command.copies_values() => Effect::Copies,
                command if command.needs_room() => Effect::Grows,
                _ => Effect::Shrinks,
            };
            if let Command::Transaction(transaction) = &command {
                costs.add(transaction);
            }
            return Ok((effect, costs, command.needed_version()));
        }
        _ if !command.is_empty() => {
            return Err(CommandError::TrailingBytes { found: command.len() as u64 });
        }
        Body::Read { query, .. } => query.check().map(|()| Effect::None)?,
        Body::Watch(query) => query.check().map(|()| Effect::None)?,
        Body::ChangeAccess(change) => change.check().map(|()| Effect::Shrinks)?,
        _ => Effect::Shrinks,
    };
    Ok((effect, costs, 0))
}
