//! Delays or refuses a write that can cost much more than its own length. A proposed write is applied on all nodes,
//! so these checks come first. A follower checks before it forwards, and the leader checks again.

use std::sync::Arc;

use bytes::Bytes;
use kv_client::command::{Command, CommandError, Field, UserId};
use kv_client::protocol::{BadRequest, Reason, Refusal};
use raft_core::node::Submitted;
use tokio::time::timeout_at;

use super::Service;
use super::budget::Share;
use super::fairness::{Permit, Work};
use super::reply::{Demand, Reply};
use super::request::{Effect, Request};

/// The maximum number of keys that the comparisons and reads of a write may visit. Deletes have no limit, because
/// they visit each key only once in its life, and because a full store needs them.
const MOST_VISITS: u64 = 2_000_000;

/// A write that visits this many keys is a [`Work::ScanningWrite`].
const SCANNING_VISITS: u64 = 10_000;

/// What a write holds until it is answered.
#[derive(Default)]
pub(super) struct Admitted {
    pub(super) results: Option<Share>,
    _copying: Option<Permit>,
    _scanning: Option<Permit>,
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
                Ok(_) if reply.demand(0) == Demand::Over => {}
                Ok(admitted) => service.execute(request, reply.holding(admitted)).await,
                Err(refusal) => reply.send(service.refused(refusal)),
            }
        });
        Submitted::done()
    }

    fn try_admit(&self, request: &Request, reply: &Reply) -> Option<Admitted> {
        let mut admitted = (!request.costs.reads_ranges).then(Admitted::default)?;
        if request.costs.returns_values {
            admitted.results = Some(reply.client().try_reserve_results()?);
        }
        if request.effect == Effect::Copies {
            admitted._copying = Some(self.try_permit(reply.client(), Work::CopyingWrite)?);
        }
        Some(admitted)
    }

    async fn admitted(&self, request: &Request, reply: &Reply) -> Result<Admitted, Refusal> {
        self.check(request)?;
        let (mut admitted, user) = (Admitted::default(), request.context.caller.user);
        if request.costs.returns_values {
            let reserve = || match reply.demand(0) {
                Demand::Over => Some(Err(Refusal::Busy)),
                Demand::Wanted | Demand::Full => reply.client().try_reserve_results().map(Ok),
            };
            admitted.results = Some(reply.client().memory.poll_until(reserve).await?);
        }
        if request.costs.reads_ranges && self.visits(&request.command, user, reply).await? >= SCANNING_VISITS
        {
            admitted._scanning = Some(self.permit(reply.client(), Work::ScanningWrite).await);
        }
        if request.effect == Effect::Copies {
            admitted._copying = Some(self.permit(reply.client(), Work::CopyingWrite).await);
        }
        Ok(admitted)
    }

    /// Returns the number of keys that a transaction visits in the applied state, or refuses it.
    async fn visits(&self, command: &Bytes, user: UserId, reply: &Reply) -> Result<u64, Refusal> {
        let _permit = self.permit(reply.client(), Work::Read).await;
        let store = self.copy().await?;
        let Ok(Command::Transaction(transaction)) = Command::parse(command) else { return Ok(0) };
        let found = store.visits(&transaction);
        if found <= MOST_VISITS {
            return Ok(found);
        }
        // The refusal contains a number of keys, so only a user who may read them gets it.
        store.access().rights(user).and_then(|rights| rights.reads(&transaction)).map_err(Refusal::Access)?;
        let limit = CommandError::Limit { field: Field::VisitedKeys, found, least: 0, most: MOST_VISITS };
        Err(Refusal::BadRequest(BadRequest::Command(limit)))
    }
}
