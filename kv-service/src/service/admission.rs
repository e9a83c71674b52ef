//! Admission control: delays or rejects writes that could hold up other clients or need a lot of memory.
//!
//! Once proposed, a write is applied on every node, so these checks must come first. A follower runs them before
//! forwarding, and the leader runs them again. *Whole results* are the unpaginated ranges that etcd clients expect from
//! a transaction.

use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use kv_client::command::{Command, CommandError, Field, MAX_COPIED_BYTES, MAX_RESULT_BYTES, Outcome, UserId};
use kv_client::protocol::{Answer, BadRequest, Body, Reason, Refusal};
use raft_core::node::Submitted;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout_at};

use super::Service;
use super::isolation::budget::Share;
use super::isolation::fairness::{Permit, Work};
use super::isolation::role_limits::{Charge, Lane, Unapplied, needs_charge};
use super::reply::Reply;
use super::request::{Effect, Request, margin_before};
use crate::limits::{
    LARGE_RESULT_PERMITS, MAX_SMALL_WRITE_BYTES, MAX_VISITS_PER_WRITE, RESULT_COST_PER_BYTE,
    RESULT_RECORD_COST_BYTES,
};
use crate::memory::GrowthPermit;
use crate::store::{MAX_UNPAGED_BYTES, RoleGauge, Store};

/// The memory and permits that a write holds until its response is sent.
#[derive(Default)]
pub(super) struct Admitted {
    pub(super) results: Option<Share>,
    /// The maximum size of whole results that the node has memory for.
    pub(super) result_bytes: Option<usize>,
    /// What the write counts against its user's roles, if that depends on the store.
    pub(super) charge: Option<Charge>,
    permits: Vec<Permit>,
}

/// Why a write is not proposed.
enum Rejected {
    Refused(Refusal),
    /// The write needs more memory than the node has.
    TooLarge {
        bytes: u64,
        limit_bytes: u64,
    },
}

impl From<Refusal> for Rejected {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(refusal)
    }
}

/// Returns the kinds and amounts of expensive work that a request needs, as far as they are known without reading the
/// store.
fn known_work(request: &Request) -> impl Iterator<Item = (Work, usize)> + use<> {
    let large_write =
        Some((Work::LargeWrite, request.command.len())).filter(|(_, bytes)| *bytes > MAX_SMALL_WRITE_BYTES);
    (request.effect == Effect::Copies).then_some((Work::CopyingWrite, 1)).into_iter().chain(large_write)
}

impl Service {
    /// Reserves memory for the data that a request adds to the store, then executes it. Only the leader waits for the
    /// memory.
    pub(super) fn admit_request(self: &Arc<Self>, request: Request, reply: Reply) -> Submitted {
        let Some(bytes) = request.growth() else { return self.admit_work(request, reply) };
        if let Some(growth) = self.parts.memory.try_grow(bytes) {
            return self.admit_work(request, reply.with_growth(growth));
        }
        if self.is_follower() || self.is_out_of_space() {
            return self.admit_work(request, reply);
        }
        let service = Arc::clone(self);
        self.workers().spawn(async move {
            let must_wait = || !service.is_follower() && !service.is_out_of_space();
            let deadline = margin_before(request.context.deadline);
            let growth = timeout_at(deadline, service.parts.memory.grow(bytes, must_wait));
            let Some(growth) = reply.wait(pin!(growth)).await else { return };
            match growth {
                Ok(growth) => {
                    service.admit_work(request, reply.with_growth(growth.unwrap_or(GrowthPermit::NONE))).await
                }
                Err(_elapsed) => reply.send(service.refused(Refusal::NotApplied(Reason::DeadlinePassed))),
            }
        });
        Submitted::done()
    }

    fn admit_work(self: &Arc<Self>, request: Request, reply: Reply) -> Submitted {
        let is_expensive = request.costs.returns_values
            || request.costs.reads_ranges
            || known_work(&request).next().is_some()
            || self.deletion_may_not_fit(&request)
            || self.roles_to_charge(&request).is_some();
        if is_expensive && request.is_change() {
            self.admit_write(request, reply)
        } else {
            self.execute(request, reply)
        }
    }

    /// On the leader, counts a write towards the limits of its user's roles.
    pub(super) fn admit_to_roles(
        &self,
        request: &Request,
        reply: &Reply,
    ) -> Result<Option<Unapplied>, Refusal> {
        let Some(roles) = self.limiting_roles(request) else { return Ok(None) };
        let now = Instant::now();
        let admitted = self.role_accounts.admit(roles, request.role_growth(), reply.charge(), now);
        admitted.map(Some).inspect_err(|refusal| self.refusal_log.record(refusal, now))
    }

    /// The roles whose limits this node enforces for a request.
    fn limiting_roles(&self, request: &Request) -> Option<Arc<Vec<Arc<RoleGauge>>>> {
        if !matches!(request.body, Body::Write { .. }) || !request.is_change() {
            return None;
        }
        self.parts.shared.activity.roles.of(request.context.caller.user).filter(|_| !self.is_follower())
    }

    /// The limiting roles, if the write needs a [`Charge`].
    fn roles_to_charge(&self, request: &Request) -> Option<Arc<Vec<Arc<RoleGauge>>>> {
        self.limiting_roles(request).filter(|roles| needs_charge(roles, request.growth().is_some()))
    }

    /// Waits for the write's turn, and measures it. Returns `None` if it needs no [`Charge`].
    async fn charge(&self, request: &Request) -> Result<Option<Charge>, Refusal> {
        let Some(roles) = self.roles_to_charge(request) else { return Ok(None) };
        // A new leader may not have applied the grant of the write's lease yet, or of its user's permission.
        if self.leader_term().is_ok_and(|term| !self.parts.shared.clock.is_anchored(term)) {
            self.catch_up().await?;
        }
        let mut lane = Lane::first(request.growth().is_some(), request.effect == Effect::Copies);
        loop {
            let turn = self.role_accounts.turn(&roles, lane).await;
            let store = self.clone_store().await?;
            let charge = Charge::new(turn, &store, request.context.caller.user, &request.command);
            match charge.next_lane() {
                Some(next) => lane = next,
                None => return Ok(Some(charge)),
            }
        }
    }

    fn deletion_may_not_fit(&self, request: &Request) -> bool {
        request.costs.deletes_many && self.parts.memory.lacks_deletion_reserve()
    }

    /// Executes an expensive write as soon as it is admitted.
    fn admit_write(self: &Arc<Self>, request: Request, reply: Reply) -> Submitted {
        if let Some(admitted) = self.try_admit(&request, &reply) {
            return self.execute(request, reply.with_admission(admitted));
        }
        let service = Arc::clone(self);
        self.workers().spawn(async move {
            // Give up just before the call ends, to tell the client that the write had no effect.
            let deadline = margin_before(request.context.deadline);
            let admission = timeout_at(deadline, service.wait_for_admission(&request, &reply));
            let Some(admission) = reply.wait(pin!(admission)).await else { return };
            match admission.unwrap_or_else(|_elapsed| Err(Refusal::NotApplied(Reason::DeadlinePassed).into()))
            {
                Ok(admitted) => service.execute(request, reply.with_admission(admitted)).await,
                Err(Rejected::Refused(refusal)) => reply.send(service.refused(refusal)),
                Err(Rejected::TooLarge { bytes, limit_bytes }) => {
                    let answer = Answer::Applied(Outcome::CopiesTooMuch { bytes, most: limit_bytes });
                    reply.send(service.response(Ok(answer), Bytes::new()));
                }
            }
        });
        Submitted::done()
    }

    /// Whether to reserve memory for the write's results. For a forwarded write, the forwarding node has already done so.
    fn reserves_results(&self, request: &Request, reply: &Reply) -> bool {
        request.costs.returns_values && !std::ptr::eq(reply.client(), &*self.peer_client)
    }

    fn try_admit(&self, request: &Request, reply: &Reply) -> Option<Admitted> {
        if request.costs.reads_ranges
            || request.context.caller.wants_whole_results
            || self.deletion_may_not_fit(request)
            || self.roles_to_charge(request).is_some()
        {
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

    async fn wait_for_admission(&self, request: &Request, reply: &Reply) -> Result<Admitted, Rejected> {
        self.check(request)?;
        // The charge comes first, so that a role's queue holds no permits that other clients need.
        let charge = self.charge(request).await?;
        if self.deletion_may_not_fit(request) {
            self.check_deletion(request).await?;
        }
        let (mut admitted, client, caller) = (Admitted::default(), reply.client(), request.context.caller);
        // `wants_whole_results` also raises the limit on copied bytes. So a write that copies values, such as an
        // append, takes this path even if it returns no values.
        if caller.wants_whole_results && (request.costs.returns_values || request.effect == Effect::Copies) {
            admitted = self.admit_large_results(request, reply).await;
            if request.effect == Effect::Copies {
                self.check_copies(&request.command).await?;
            }
        } else if self.reserves_results(request, reply) {
            admitted.results = Some(client.memory.poll_until(|| client.try_reserve_results()).await);
        }
        let scan = match request.costs.reads_ranges {
            true => Some((
                Work::ScanningWrite,
                self.count_visits(&request.command, caller.user, reply).await? as usize,
            )),
            false => None,
        };
        if caller.wants_whole_results && request.costs.returns_values {
            admitted.result_bytes = Some(self.result_size_limit(request).await?);
        }
        for (work, size) in scan.into_iter().chain(known_work(request)) {
            admitted.permits.push(self.permits.acquire(&client.permits, work, size).await);
        }
        admitted.charge = charge;
        Ok(admitted)
    }

    /// Acquires the memory and the permit for a write with arbitrarily large results.
    ///
    /// Invariant (no hold-and-wait): a write that waits for memory holds neither a permit nor a reservation. Otherwise
    /// the reservations of waiting writes could use up the memory that each of them needs.
    async fn admit_large_results(&self, request: &Request, reply: &Reply) -> Admitted {
        let try_reserve = || {
            if !reply.has_memory(MAX_RESULT_BYTES) {
                return None;
            }
            let mut admitted = Admitted::default();
            if self.reserves_results(request, reply) {
                admitted.results = Some(reply.client().try_reserve_results()?);
            }
            Some(admitted)
        };
        loop {
            drop(reply.client().memory.poll_until(try_reserve).await);
            let permit = self.permit(reply.client(), Work::LargeResults).await;
            if let Some(mut admitted) = try_reserve() {
                admitted.permits.push(permit);
                return admitted;
            }
        }
    }

    /// Returns the size limit for a write's whole results, or rejects the write if they would not fit in memory now.
    async fn result_size_limit(&self, request: &Request) -> Result<usize, Rejected> {
        let available = self.parts.memory.spare() / LARGE_RESULT_PERMITS.per_node(0) as u64;
        if available >= 2 * RESULT_COST_PER_BYTE * MAX_UNPAGED_BYTES as u64 {
            return Ok(MAX_UNPAGED_BYTES);
        }
        // Base the limit on the available memory and not on the current size of the results, because writes applied in
        // the meantime can enlarge them.
        let affordable = (available / RESULT_COST_PER_BYTE) as usize;
        let store = self.clone_store().await?;
        let Ok(Command::Transaction(transaction)) = Command::parse_wide(&request.command) else {
            return Ok(0);
        };
        if store.is_quick(&transaction) {
            return Ok(affordable);
        }
        // Check read permission first, because the rejection reveals the size of the data.
        let rights = store.access().rights(request.context.caller.user);
        rights.and_then(|rights| rights.reads(&transaction)).map_err(Refusal::Access)?;
        let command = request.command.clone();
        let measure = move || match Command::parse_wide(&command) {
            Ok(Command::Transaction(transaction)) => store.result_length(&transaction),
            _ => Default::default(),
        };
        let length = spawn_blocking(measure).await.map_err(|_| Refusal::NotApplied(Reason::Stopping))?;
        let bytes = length.bytes as u64;
        let cost = RESULT_COST_PER_BYTE * bytes + RESULT_RECORD_COST_BYTES * length.records as u64;
        if cost <= available || length.bytes <= MAX_RESULT_BYTES {
            return Ok(affordable);
        }
        Err(Rejected::TooLarge {
            bytes,
            limit_bytes: (available / cost.div_ceil(bytes)).max(MAX_RESULT_BYTES as u64),
        })
    }

    /// Rejects a deletion that would need too much memory to apply.
    async fn check_deletion(&self, request: &Request) -> Result<(), Rejected> {
        let store = self.clone_store().await?;
        let Ok(command) = Command::parse_wide(&request.command) else { return Ok(()) };
        if store.can_delete(&command) {
            return Ok(());
        }
        let bytes = store.deletion_bytes(&command);
        let limit_bytes = self.parts.shared.activity.memory.deletion_budget() / 2;
        store.check_permission(request.context.caller.user, &command).map_err(Refusal::Access)?;
        Err(Rejected::TooLarge { bytes, limit_bytes })
    }

    /// Rejects a transaction if the bytes that it would copy exceed both `MAX_COPIED_BYTES` and the remaining quota.
    async fn check_copies(&self, command: &Bytes) -> Result<(), Refusal> {
        let store = self.clone_store().await?;
        let Ok(Command::Transaction(transaction)) = Command::parse_wide(command) else { return Ok(()) };
        let stats = store.stats();
        let free = self.parts.shared.quota.bytes().saturating_sub(stats.bytes + stats.history_bytes);
        if store.copied_bytes(&transaction) > free.max(MAX_COPIED_BYTES) {
            Err(Refusal::NoRoom)
        } else {
            Ok(())
        }
    }

    /// Counts the keys that a transaction would visit in the applied state, and rejects it if there are too many.
    async fn count_visits(&self, command: &Bytes, user: UserId, reply: &Reply) -> Result<u64, Refusal> {
        let _permit = self.permit(reply.client(), Work::Read).await;
        let store = self.clone_store().await?;
        let Ok(Command::Transaction(transaction)) = Command::parse_wide(command) else { return Ok(0) };
        let written_key_visits =
            if Command::is_wide(command) { Store::written_key_visits(&transaction) } else { 0 };
        let total = store.visits(&transaction) + written_key_visits;
        if total <= MAX_VISITS_PER_WRITE {
            return Ok(total);
        }
        // Check read permission first, because the error reveals the number of keys.
        store.access().rights(user).and_then(|rights| rights.reads(&transaction)).map_err(Refusal::Access)?;
        let limit =
            CommandError::Limit { field: Field::Query, found: total, least: 0, most: MAX_VISITS_PER_WRITE };
        Err(Refusal::BadRequest(BadRequest::Command(limit)))
    }
}
