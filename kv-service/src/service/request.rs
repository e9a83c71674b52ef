//! Checks the requests of clients.

use bytes::Bytes;
use kv_client::command::{Command, CommandError, UserId};
use kv_client::protocol::{Body, Reason, Refusal};
use tokio::time::Instant;

use super::budget::Share;

/// A request with a valid command, session tag or query.
pub(crate) struct Request {
    pub(super) body: Body,
    pub(super) command: Bytes,
    pub(super) effect: Effect,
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

impl Request {
    /// Checks the command, the session tag or the query of a request.
    ///
    /// # Errors
    /// The reason why the request is invalid.
    pub(crate) fn new(body: Body, command: Bytes, context: RequestContext) -> Result<Self, CommandError> {
        let (effect, needed_version) = check(&body, &command)?;
        Ok(Self { body, command, effect, needed_version, context })
    }

    /// The refusal that the client receives if the request times out.
    pub(crate) fn late_refusal(&self) -> Refusal {
        let is_change = self.body.is_write() && self.effect != Effect::None;
        let late = Reason::DeadlinePassed;
        if is_change { Refusal::Unknown(late) } else { Refusal::NotApplied(late) }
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

/// Returns the effect of a request, and the cluster version that it needs.
fn check(body: &Body, command: &[u8]) -> Result<(Effect, u32), CommandError> {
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
            return Ok((effect, command.needed_version()));
        }
        _ if !command.is_empty() => {
            return Err(CommandError::TrailingBytes { found: command.len() as u64 });
        }
        Body::Read { query, .. } => query.check().map(|()| Effect::None)?,
        Body::Watch(query) => query.check().map(|()| Effect::None)?,
        Body::ChangeAccess(change) => change.check().map(|()| Effect::Shrinks)?,
        _ => Effect::Shrinks,
    };
    Ok((effect, 0))
}
