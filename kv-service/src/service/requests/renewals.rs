//! Renews leases. All leases of a batch share one request to the leader and one round of heartbeats.
//!
//! Invariant (confirmed renewal): the leader acknowledges a renewal only once a quorum has confirmed its leadership after
//! the request arrived. Any later leader therefore takes over after every acknowledged renewal.
//!
//! The first attempt does not wait for committed entries to be applied, so a slow command does not block renewals. If an
//! unapplied entry affects a lease, its renewal is retried after the entry is applied.

use std::sync::Arc;

use bytes::Bytes;
use kv_client::command::{AccessError, Command, Outcome, UserId};
use kv_client::protocol::{Answer, Reason, Refusal, decode_head, encode_head};
use raft_core::block::Block;
use raft_core::node::Consistency;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout_at};

use super::forward::Route;
use crate::limits::RENEWAL_BACKOFF;
use crate::node::calls::forward::Repeat;
use crate::service::peers::{PeerRequest, is_temporary};
use crate::service::reply::{Reply, ServiceResponse};
use crate::service::reporting::metrics::Kind;
use crate::service::request::millis_until;
use crate::service::{Service, Shared};
use crate::store::Store;
use crate::tasks::lease_expiry::Renewal;
use crate::tasks::workers::spawn;

/// The result of renewing one lease. The order of the variants is part of the peer protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Renewed {
    Done {
        ttl_ms: u64,
    },
    /// The lease does not exist.
    Unknown,
    Denied(AccessError),
}

/// The results of a batch, in the order of its leases.
pub(crate) struct Renewals {
    pub(crate) results: Vec<Renewed>,
    pub(crate) revision: u64,
    pub(crate) term: u64,
}

impl Service {
    /// Renews up to `MAX_RENEWALS_PER_BATCH` leases. Works on any node, and retries across leader changes.
    ///
    /// # Errors
    /// No leader responded before `deadline`.
    pub(crate) async fn renew(
        self: &Arc<Self>,
        leases: &[u64],
        user: UserId,
        deadline: Instant,
    ) -> Result<Renewals, Refusal> {
        let began = Instant::now();
        loop {
            let route = match self.is_follower() {
                true => {
                    let request = || PeerRequest::Renew {
                        deadline_ms: millis_until(deadline),
                        user,
                        leases: leases.to_vec(),
                    };
                    self.send_to_leader(request, Repeat::Allowed, deadline).await
                }
                false => Route::Local,
            };
            let ServiceResponse { revision, term, result, data, .. } = match route {
                Route::Answered(response) => response,
                Route::Local => self.serve_renewals(leases, user, deadline).await,
            };
            match result {
                Err(refusal)
                    if (is_temporary(&refusal) || refusal.may_be_applied()) && Instant::now() < deadline =>
                {
                    sleep(RENEWAL_BACKOFF).await;
                }
                result => {
                    leases
                        .iter()
                        .for_each(|_| self.requests.record(Kind::RenewLease, began, result.as_ref().err()));
                    result?;
                    let results =
                        decode_head(&data).ok().filter(|results: &Vec<_>| results.len() == leases.len());
                    let results = results.ok_or(Refusal::Unknown(Reason::LeadershipLost))?;
                    return Ok(Renewals { results, revision, term });
                }
            }
        }
    }

    /// Serves a single lease renewal on the leader.
    pub(in crate::service) fn renew_lease(
        self: &Arc<Self>,
        lease: u64,
        user: UserId,
        deadline: Instant,
        reply: Reply,
    ) {
        let service = Arc::clone(self);
        spawn(async move {
            let response = async {
                let results = service.renew_locally(&[lease], user, deadline).await;
                let answer = results.and_then(|results| match results[0] {
                    Renewed::Done { ttl_ms } => Ok(Answer::LeaseRenewed { ttl_ms }),
                    Renewed::Unknown => Ok(Answer::Applied(Outcome::LeaseUnknown { lease })),
                    Renewed::Denied(error) => Err(Refusal::Access(error)),
                });
                service.response(answer, Bytes::new())
            };
            reply.send_when_ready(response).await;
        });
    }

    /// Serves a batch of renewals on the leader.
    pub(in crate::service) async fn serve_renewals(
        &self,
        leases: &[u64],
        user: UserId,
        deadline: Instant,
    ) -> ServiceResponse {
        match self.renew_locally(leases, user, deadline).await {
            Ok(results) => self.response(Ok(Answer::Leases), encode_head(&results).into()),
            Err(refusal) => self.refused(refusal),
        }
    }

    async fn renew_locally(
        &self,
        leases: &[u64],
        user: UserId,
        deadline: Instant,
    ) -> Result<Vec<Renewed>, Refusal> {
        // The other cluster grants locks too, so a lease must not outlive the wait.
        if self.parts.shared.restore.is_held() {
            return Err(Refusal::NotApplied(Reason::NothingApplied));
        }
        let mut results = vec![Renewed::Unknown; leases.len()];
        let mut pending: Vec<_> = leases.iter().copied().enumerate().collect();
        let mut attempts = 0;
        while !pending.is_empty() {
            let attempt = self.try_renewals(pending, user, attempts == 0, &mut results);
            pending = timeout_at(deadline, attempt)
                .await
                .map_err(|_elapsed| Refusal::Unknown(Reason::DeadlinePassed))??;
            attempts += 1;
        }
        let renewed = results.iter().filter(|result| matches!(result, Renewed::Done { .. }));
        self.parts.shared.activity.renewed_leases.add(renewed.count() as u64);
        // Some leases needed retries, and the others kept counting down while the client waited for the whole batch.
        // Extend them all again, because the client could not renew them during that wait.
        if attempts > 1
            && let Ok(term) = self.leader_term()
        {
            let now = self.parts.shared.clock.micros(term);
            let renewed =
                leases.iter().zip(&results).filter(|(_, result)| matches!(result, Renewed::Done { .. }));
            renewed.for_each(|(lease, _)| self.parts.shared.leases.postpone(term, now, *lease));
        }
        Ok(results)
    }

    /// Tries once to renew `leases`, given as (index into `results`, lease id) pairs. Returns those that must be retried.
    async fn try_renewals(
        &self,
        leases: Vec<(usize, u64)>,
        user: UserId,
        is_first_attempt: bool,
        results: &mut [Renewed],
    ) -> Result<Vec<(usize, u64)>, Refusal> {
        let term = self.leader_term()?;
        let (Shared { clock, leases: times, .. }, requested) = (self.parts.shared.clone(), leases.clone());
        let renew = move |store: &Store, unapplied: &[Block]| {
            let ids = requested.iter().map(|(_, lease)| *lease);
            (times.renew((term, clock.micros(term)), user, ids, store, unapplied), store.stats())
        };
        let renewed = match is_first_attempt {
            true => self.parts.node.read_ahead(renew).await,
            false => self.parts.node.read(Consistency::Linearizable, move |store| renew(store, &[])).await,
        };
        let (renewals, stats) = renewed.map_err(|error| self.read_refusal(error))?;
        self.last_reported.record(stats.revision, stats.applied_index);
        if self.leader_term()? != term {
            return Ok(leases);
        }
        let (mut pending, mut deadlines) = (leases[renewals.len()..].to_vec(), Vec::new());
        for ((index, lease), renewal) in leases.into_iter().zip(renewals) {
            match renewal {
                Ok(Renewal::Done { ttl_ms }) => results[index] = Renewed::Done { ttl_ms },
                Ok(Renewal::Unknown) => results[index] = Renewed::Unknown,
                Err(error) => results[index] = Renewed::Denied(error),
                Ok(Renewal::RetryLater) => pending.push((index, lease)),
                Ok(Renewal::HasDeadline(removal)) => {
                    pending.push((index, lease));
                    deadlines.push(removal);
                }
            }
        }
        // Before retrying these renewals, clear the expiry deadlines that the log has recorded for their leases.
        if !deadlines.is_empty() {
            let removal = Command::SetDeadlines { term: term.0, deadlines };
            let removed = self.parts.shared.clock.propose(&self.parts.node, term, &removal).await;
            removed.map_err(|error| self.write_refusal(error))?;
        } else if !pending.is_empty() {
            sleep(RENEWAL_BACKOFF).await;
        }
        Ok(pending)
    }
}
