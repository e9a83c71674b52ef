//! Delays or refuses a write that can delay other clients, or need much memory. A proposed write is applied on all nodes,
//! so these checks come first. A follower checks before it forwards, and the leader checks again.

use std::sync::Arc;

use bytes::Bytes;
use kv_client::command::{Command, CommandError, Field, MAX_COPIED_BYTES, MAX_RESULT_BYTES, UserId};
use kv_client::protocol::{BadRequest, Reason, Refusal};
use raft_core::node::Submitted;
use tokio::time::timeout_at;

use super::Service;
use super::budget::Share;
use super::fairness::{Permit, Work};
use super::reply::Reply;
use super::request::{Effect, Request};
use crate::limits::{MAX_SHORT_WRITE_BYTES, MAX_VISITS_PER_WRITE};
use crate::store::Store;

/// What a write holds until it is answered.
#[derive(Default)]
pub(super) struct Admitted {
    pub(super) results: Option<Share>,
    permits: Vec<Permit>,
}

/// Whether the request is a write that needs admission.
pub(super) fn is_needed(request: &Request) -> bool {
    request.is_change()
        && (request.costs.returns_values
            || request.costs.reads_ranges
            || known_work(request).next().is_some())
}

/// The work that the command itself shows, with its size.
fn known_work(request: &Request) -> impl Iterator<Item = (Work, usize)> + use<> {
    let long =
        Some((Work::LongWrite, request.command.len())).filter(|(_, bytes)| *bytes > MAX_SHORT_WRITE_BYTES);
    (request.effect == Effect::Copies).then_some((Work::CopyingWrite, 1)).into_iter().chain(long)
}

impl Service {
    /// Executes an expensive write as soon as it is admitted.
    pub(super) fn admit_write(self: &Arc<Self>, request: Request, reply: Reply) -> Submitted {
        if let Some(admitted) = self.try_admit(&request, &reply) {
            return self.execute(request, reply.holding(admitted));
        }
        let service = Arc::clone(self);
        self.workers().spawn(async move {
            let late = Err(Refusal::NotApplied(Reason::DeadlinePassed));
            match timeout_at(request.context.deadline, service.admitted(&request, &reply))
                .await
                .unwrap_or(late)
            {
                Ok(_) if !reply.is_awaited() => {}
                Ok(admitted) => service.execute(request, reply.holding(admitted)).await,
                Err(refusal) => reply.send(service.refused(refusal)),
            }
        });
        Submitted::done()
    }

    /// Whether the write needs memory for its results. The node that forwards a write has reserved that memory.
    fn reserves_results(&self, request: &Request, reply: &Reply) -> bool {
        request.costs.returns_values && !std::ptr::eq(reply.client(), &*self.peers)
    }

    fn try_admit(&self, request: &Request, reply: &Reply) -> Option<Admitted> {
        if request.costs.reads_ranges || request.context.caller.wants_whole_results {
            return None;
        }
        let (mut admitted, client) = (Admitted::default(), reply.client());
        if self.reserves_results(request, reply) {
            admitted.results = Some(client.try_reserve_results()?);
        }
        for (work, size) in known_work(request) {
            admitted.permits.push(self.permits.try_acquire(&client.permits, work, size)?);
        }
        Some(admitted)
    }

    async fn admitted(&self, request: &Request, reply: &Reply) -> Result<Admitted, Refusal> {
        self.check(request)?;
        let (mut admitted, client, caller) = (Admitted::default(), reply.client(), request.context.caller);
        if self.reserves_results(request, reply) {
            let reserve = || match reply.is_awaited() {
                true => client.try_reserve_results().map(Ok),
                false => Some(Err(Refusal::Busy)),
            };
            admitted.results = Some(client.memory.poll_until(reserve).await?);
        }
        // Such a write may also copy as much as it may return.
        if caller.wants_whole_results && (admitted.results.is_some() || request.effect == Effect::Copies) {
            admitted.permits.push(self.permit_long_results(reply).await);
            if request.effect == Effect::Copies {
                self.check_copies(&request.command).await?;
            }
        }
        let scan = match request.costs.reads_ranges {
            true => {
                Some((Work::ScanningWrite, self.visits(&request.command, caller.user, reply).await? as usize))
            }
            false => None,
        };
        for (work, size) in scan.into_iter().chain(known_work(request)) {
            admitted.permits.push(self.permits.acquire(&client.permits, work, size).await);
        }
        Ok(admitted)
    }

    /// Waits until a write with results of any length may start. A client without memory holds no permit.
    async fn permit_long_results(&self, reply: &Reply) -> Permit {
        let has_memory = || reply.has_memory(MAX_RESULT_BYTES);
        loop {
            reply.client().memory.poll_until(|| has_memory().then_some(())).await;
            let permit = self.permit(reply.client(), Work::LongResults).await;
            if has_memory() {
                return permit;
            }
        }
    }

    /// Refuses a transaction whose copies exceed both the plain limit and the free part of the quota.
    async fn check_copies(&self, command: &Bytes) -> Result<(), Refusal> {
        let store = self.copy().await?;
        let Ok(Command::Transaction(transaction)) = Command::parse_wide(command) else { return Ok(()) };
        let stats = store.stats();
        let free = self.parts.shared.quota.bytes().saturating_sub(stats.bytes + stats.history_bytes);
        if store.copied_bytes(&transaction) > free.max(MAX_COPIED_BYTES) {
            Err(Refusal::NoRoom)
        } else {
            Ok(())
        }
    }

    /// Returns the number of keys that a transaction visits in the applied state, or refuses it.
    async fn visits(&self, command: &Bytes, user: UserId, reply: &Reply) -> Result<u64, Refusal> {
        let _permit = self.permit(reply.client(), Work::Read).await;
        let store = self.copy().await?;
        let Ok(Command::Transaction(transaction)) = Command::parse_wide(command) else { return Ok(0) };
        let own = if Command::is_wide(command) { Store::visits_of_own_keys(&transaction) } else { 0 };
        let found = store.visits(&transaction) + own;
        if found <= MAX_VISITS_PER_WRITE {
            return Ok(found);
        }
        // The refusal contains a number of keys, so only a user who may read them gets it.
        store.access().rights(user).and_then(|rights| rights.reads(&transaction)).map_err(Refusal::Access)?;
        let limit = CommandError::Limit { field: Field::Query, found, least: 0, most: MAX_VISITS_PER_WRITE };
        Err(Refusal::BadRequest(BadRequest::Command(limit)))
    }
}
