//! Executes an etcd API call against the service: submits its requests, retries temporary refusals, and builds response
//! headers.

use std::mem;
use std::sync::Arc;

use bytes::Bytes;
use kv_client::command::{
    Command, Limits, Operation, OperationResult, Outcome, Query, Transaction, TransactionResult, UserId,
};
use kv_client::etcd::etcdserverpb::ResponseHeader;
use kv_client::protocol::{Answer, Body, Consistency, Reason, Refusal};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::retries::{Refused, Retries};
use super::status::{Code, Status};
use super::{Api, errors};
use crate::limits::{INITIAL_MEMORY_BACKOFF, MAX_INLINE_RESPONSE_BYTES, MAX_RETRY_BACKOFF};
use crate::server::placement::leave_consensus_thread;
use crate::service::{
    Caller, Condition, Lifecycle, Request, RequestContext, ServiceResponse, Share, Trace, Use, Withdrawal,
};
use crate::store::{AlarmCommand, AlarmKind};

/// An etcd API call, with its timeout and the memory reserved for its request.
pub(crate) struct Call {
    pub(crate) api: Arc<Api>,
    /// The deadline for the requests that this call submits to the service.
    pub(crate) deadline: Instant,
    /// When the client's `grpc-timeout` expires. This also ends calls that could otherwise stay open indefinitely.
    pub(crate) expires: Option<Instant>,
    /// The memory reserved for the client's request.
    pub(crate) share: Share,
    /// Whether the call must fail if the node has no leader.
    pub(crate) needs_leader: bool,
    pub(crate) retries: Retries,
    /// Whether reads report an election at once, instead of waiting for the next leader.
    pub(crate) is_probe: bool,
    /// Set for a call that runs in its own task, on behalf of a client's call that can end earlier.
    pub(crate) withdrawal: Option<Withdrawal>,
}

/// A service response, with the etcd response header to send to the client.
pub(crate) struct Served<T = Answer> {
    pub(crate) answer: T,
    pub(crate) data: Bytes,
    pub(crate) header: ResponseHeader,
}

#[derive(Clone, Copy, Default)]
pub(crate) struct TxnOptions {
    /// Whether to encode the transaction with [`Transaction::encode_wide`] even if it is within the default limits.
    pub(crate) is_wide: bool,
    /// See [`Caller::is_serializable`].
    pub(crate) is_serializable: bool,
}

impl Call {
    /// Creates a call with the node's default request timeout, for example for one step of a long-lived stream.
    pub(crate) fn with_default_timeout(api: &Arc<Api>) -> Self {
        Self {
            api: Arc::clone(api),
            deadline: Instant::now() + api.service.request_timeout(0),
            expires: None,
            share: Share::none(),
            needs_leader: false,
            retries: Retries::Nothing,
            is_probe: false,
            withdrawal: None,
        }
    }

    /// Sends a request without a `Command`, such as a read, to the service, and waits for the response.
    pub(crate) async fn request(&mut self, body: Body) -> Result<Served, Status> {
        self.request_as(self.api.user, body).await
    }

    /// Like `request`, but with the permissions of `user`.
    pub(crate) async fn request_as(&mut self, user: UserId, body: Body) -> Result<Served, Status> {
        self.perform(Caller { user, ..Caller::default() }, body, Bytes::new()).await
    }

    async fn perform(&mut self, caller: Caller, body: Body, command: Bytes) -> Result<Served, Status> {
        let (api, deadline) = (&*self.api, self.deadline);
        let caller = Caller { forwards: true, no_revision_wait: true, ..caller };
        let is_local_read = caller.is_serializable
            || matches!(body, Body::Read { consistency: Consistency::Serializable, .. });
        let build_request = |share, began| {
            let context = RequestContext { started_at: began, deadline, caller, share };
            let wide = api.service.parts().request_limits.wide();
            Request::with_limits(&Limits::WIDE, &wide, body.clone(), command.clone(), context)
                .map_err(|error| errors::command(&error))
        };
        let submit = |request, trace| api.service.call(request, &api.client, trace, self.withdrawal.clone());
        let (bytes, began) = (self.share.bytes(), Instant::now());
        let (is_write, answered) =
            build_request(mem::replace(&mut self.share, Share::none()), began).map(|request| {
                api.service.count_keys(&api.client, &request);
                let trace = Trace::for_first_attempt(&api.client, &request);
                (request.is_change(), submit(request, trace))
            })?;
        let may_await_entries = !is_write && !is_local_read;
        let mut answered = tokio::select! {
            biased;
            answered = answered => answered,
            _ = api.service.health().wait_for(Condition::cannot_apply), if may_await_entries => {
                api.service.refused(Refusal::NotApplied(Reason::NothingApplied))
            }
        };
        // Watches are retried by their callers, so that a long poll does not hold a retry permit.
        if !matches!(body, Body::Watch(_)) && answered.must_retry() {
            let _request_memory = api.client.memory.charge(Use::Running, bytes);
            let retries = Box::pin(async {
                let trace = Trace::for_retries(&api.client, &build_request(Share::none(), began)?);
                let send = || Ok(submit(build_request(Share::none(), Instant::now())?, None));
                let last = self.retry(answered, is_write, began, send).await;
                match (trace, &last) {
                    (Some(trace), Ok(last)) => trace.end_with_response(last, || true),
                    (Some(trace), Err(status)) => trace.end(|| status.text.to_string()),
                    (None, _) => {}
                }
                last
            });
            answered = retries.await?;
        }
        if answered.data.len() > MAX_INLINE_RESPONSE_BYTES {
            leave_consensus_thread().await;
        }
        let call =
            if is_write || matches!(body, Body::Write { .. }) { Refused::Write } else { Refused::Read };
        let served = self.convert_response(answered, call)?;
        if is_write {
            // The call has had an effect, so the client must not repeat it if a later step fails.
            self.retries = self.retries.min(Retries::Reads);
        }
        Ok(served)
    }

    /// Waits out an election, and paces the retries of a call that `began` then. Returns whether there is a leader.
    async fn wait_for_leader(&self, began: Instant) -> bool {
        let service = &self.api.service;
        if self.is_probe {
            return false;
        }
        if service.wait_for_leader(self.deadline).await {
            return true;
        }
        let paced_until = self.retries.earliest_refusal(began, self.expires).min(self.deadline);
        service.parts().forwarder.wait_for_leader(paced_until).await.is_some()
    }

    /// Sends a write that has had no effect back to a client that will repeat it, if the node finds no leader. Any other
    /// client's write waits for a leader until its deadline.
    async fn redirect_without_leader(&self) -> Result<(), Status> {
        if self.retries == Retries::ReadsAndWrites
            && !self.api.service.has_leader()
            && !Box::pin(self.wait_for_leader(Instant::now())).await
        {
            return Err(self.api.refusal(self.retries, Refused::Write, errors::no_leader()));
        }
        Ok(())
    }

    /// Retries a request with backoff until the response is final or the deadline passes. A read also ends once the
    /// node lacks a quorum, because the client can safely repeat it on another node.
    async fn retry<F: Future<Output = ServiceResponse>>(
        &self,
        mut answered: ServiceResponse,
        is_write: bool,
        began: Instant,
        send: impl Fn() -> Result<F, Status>,
    ) -> Result<ServiceResponse, Status> {
        let mut retry_permit = None;
        let mut backlog = None;
        let mut backoff = INITIAL_MEMORY_BACKOFF;
        while answered.must_retry() {
            if is_write {
                self.redirect_without_leader().await?;
            } else if answered.result == Err(Refusal::NoLeader) && !self.wait_for_leader(began).await {
                break;
            }
            let wait = async {
                if !is_write && answered.result == Err(Refusal::Busy) && retry_permit.is_none() {
                    backlog = Some(self.api.client.memory.retry_read());
                    retry_permit = self.api.retries.acquire().await.ok();
                }
                sleep(backoff).await;
            };
            // Check the clock too, because both timers can expire while the process is paused.
            if timeout_at(self.deadline, wait).await.is_err() || Instant::now() >= self.deadline {
                // For a write, return the last refusal, which tells the client that nothing was applied. A timeout
                // error would leave the outcome unknown.
                let timed_out = errors::refused(&Refusal::NotApplied(Reason::DeadlinePassed));
                return if is_write { Ok(answered) } else { Err(timed_out) };
            }
            backoff = MAX_RETRY_BACKOFF.min(2 * backoff);
            answered = send()?.await;
        }
        Ok(answered)
    }

    /// Waits until this node has applied all writes that were acknowledged before this call. The user needs
    /// no permission for this wait.
    pub(crate) async fn catch_up(&mut self) -> Result<(), Status> {
        let query = Query::Get { key: b"?".to_vec(), revision: 0 };
        let body = Body::Read { consistency: Consistency::Linearizable, min_revision: 0, query };
        self.request_as(UserId::CLUSTER, body).await.map(drop)
    }

    /// Returns a header with the current revision, for responses that read nothing else from the store. Requires no
    /// permission.
    pub(crate) async fn header(&mut self) -> Result<ResponseHeader, Status> {
        let query = Query::Get { key: b"?".to_vec(), revision: 0 };
        let body = Body::Read { consistency: Consistency::Serializable, min_revision: 0, query };
        Ok(self.request_as(UserId::CLUSTER, body).await?.header)
    }

    /// Applies a command to the store and returns its outcome.
    pub(crate) async fn apply(&mut self, command: &Command<'_>) -> Result<Served<Outcome>, Status> {
        self.refuse_if_corrupt()?;
        self.redirect_without_leader().await?;
        let mut bytes = Vec::new();
        command.encode_wide(&mut bytes).map_err(|error| errors::command(&error))?;
        self.apply_encoded(bytes.into(), Caller::default()).await
    }

    /// Like [`apply`](Self::apply), for an [`AlarmCommand`]. Alarms never block these commands.
    pub(crate) async fn apply_alarm_command(
        &mut self,
        command: &AlarmCommand,
    ) -> Result<Served<Outcome>, Status> {
        let mut bytes = Vec::new();
        command.encode(&mut bytes);
        self.apply_encoded(bytes.into(), Caller::default()).await
    }

    fn refuse_if_corrupt(&self) -> Result<(), Status> {
        match self.api.service.parts().shared.alarms.is_manual(AlarmKind::Corrupt) {
            true => Err(Status::new(Code::DataLoss, "etcdserver: corrupt cluster")),
            false => Ok(()),
        }
    }

    async fn apply_encoded(&mut self, command: Bytes, options: Caller) -> Result<Served<Outcome>, Status> {
        let caller = Caller { user: self.api.user, ..options };
        let Served { answer, data, header } =
            self.perform(caller, Body::Write { tag: None }, command).await?;
        match answer {
            Answer::Applied(outcome) => Ok(Served { answer: outcome, data, header }),
            _ => Err(unexpected()),
        }
    }

    /// Runs a transaction. Returns the results of its operations.
    pub(crate) fn run(
        &mut self,
        transaction: Transaction<'_>,
    ) -> impl Future<Output = Result<Served<TransactionResult>, Status>> {
        self.run_with(transaction, TxnOptions::default())
    }

    /// Like [`run`](Self::run), with options.
    pub(crate) async fn run_with(
        &mut self,
        transaction: Transaction<'_>,
        TxnOptions { is_wide, is_serializable }: TxnOptions,
    ) -> Result<Served<TransactionResult>, Status> {
        let is_read_only = transaction.is_read_only();
        if !is_read_only {
            self.refuse_if_corrupt()?;
            self.redirect_without_leader().await?;
        }
        let (command, mut bytes) = (Command::Transaction(transaction), Vec::with_capacity(512));
        let Command::Transaction(transaction) = &command else {
            unreachable!("the command was just built from a transaction")
        };
        let encoded =
            if is_wide { transaction.encode_wide(&mut bytes) } else { command.encode_wide(&mut bytes) };
        encoded.map_err(|error| errors::command(&error))?;
        let (bytes, mut wants_whole_results) =
            (Bytes::from(bytes), is_read_only || may_paginate(transaction));
        let Served { answer, data, header } = loop {
            let options = Caller { wants_whole_results, is_serializable, ..Caller::default() };
            let served = self.apply_encoded(bytes.clone(), options).await?;
            // A write that was rejected for oversized results has changed nothing, so it is safe to retry with
            // `wants_whole_results`, which raises the size limit.
            if wants_whole_results || !matches!(served.answer, Outcome::CopiesTooMuch { .. }) {
                break served;
            }
            wants_whole_results = true;
        };
        match answer {
            Outcome::Ran { succeeded, dropped: false } => {
                let answer = TransactionResult::decode(transaction, succeeded, &data);
                Ok(Served { answer: answer.map_err(|_| unexpected())?, data, header })
            }
            Outcome::Ran { dropped: true, .. } => Err(results_too_long(header.revision)),
            Outcome::CopiesTooMuch { most, .. } if is_read_only => Err(Status::new(
                Code::ResourceExhausted,
                format!(
                    "the results of the transaction exceed {most} bytes: read large ranges outside of transactions, \
                     or raise --request-memory"
                ),
            )),
            other => Err(errors::outcome(other)),
        }
    }

    fn convert_response(&self, answered: ServiceResponse, call: Refused) -> Result<Served, Status> {
        let header = self.api.header(answered.revision, answered.term);
        let answer = answered.result.map_err(|refusal| {
            let reason = match self.api.check_serving() {
                Err(reason) if refusal == Refusal::NotApplied(Reason::NothingApplied) => reason,
                _ => self.api.refused(&refusal),
            };
            if refusal.may_be_applied() { reason } else { self.api.refusal(self.retries, call, reason) }
        })?;
        Ok(Served { answer, data: answered.data, header })
    }
}

impl Served<TransactionResult> {
    /// Returns the result of the only operation of a transaction.
    pub(crate) fn single_result(&mut self) -> Result<OperationResult, Status> {
        self.answer.results.pop().ok_or_else(unexpected)
    }
}

/// What a long-lived call requires of the node. Every such call also ends if the node shuts down or stops serving.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Needs {
    /// The client has asked for a node with a leader.
    pub(crate) leader: bool,
    /// The call streams changes. If `leader` is also set, the call ends when the node cannot apply entries.
    pub(crate) changes: bool,
}

impl Api {
    /// Fails with the reason if the node is not [`Lifecycle::Serving`].
    pub(crate) fn check_serving(&self) -> Result<(), Status> {
        let service = &self.service;
        Err(match service.lifecycle() {
            Lifecycle::Serving => return Ok(()),
            Lifecycle::Joining if service.cluster_id().is_none() => {
                errors::refused(&Refusal::NotApplied(Reason::NoCluster))
            }
            Lifecycle::Joining => match service.rival_message() {
                Some(message) => Status::new(Code::Unavailable, message),
                None => errors::not_caught_up(),
            },
            Lifecycle::Removed => errors::removed(),
            Lifecycle::Diverged => errors::diverged(),
            Lifecycle::DiskFull => errors::disk_full(),
            Lifecycle::OutOfMemory => {
                Status::new(Code::Unavailable, service.parts().memory.shortage_message())
            }
        })
    }

    /// See [`Retries::refusal`].
    pub(super) fn refusal(&self, retries: Retries, call: Refused, reason: Status) -> Status {
        retries.refusal(call, reason, self.service.lifecycle() == Lifecycle::Serving)
    }

    /// Runs `call` until it completes or the node can no longer serve it, in which case the error makes the client fail
    /// over.
    pub(crate) async fn while_serving<T>(
        &self,
        needs: Needs,
        call: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        let cannot_serve = |state: &Condition| {
            let misses_leader = state.has_lost_leader || needs.changes && state.is_stuck;
            state.lifecycle() != Lifecycle::Serving || needs.leader && misses_leader
        };
        let mut stopping = self.stopping.clone();
        tokio::select! {
            biased;
            _ = self.service.health().wait_for(cannot_serve) => {
                Err(self.check_serving().err().unwrap_or_else(errors::no_leader))
            }
            () = async { drop(stopping.wait_for(|stops| *stops).await) } => Err(errors::stopped()),
            result = call => result,
        }
    }

    pub(crate) fn header(&self, revision: u64, term: u64) -> ResponseHeader {
        // etcd cluster ids are 64 bits, so send the lower half of our 128-bit id.
        let cluster_id = self.service.cluster_id().map_or(0, |cluster_id| cluster_id.0 as u64);
        let member_id = self.service.local().node_id.get();
        // An entry can be from an earlier term, and Patroni takes a member whose term falls for stale.
        let raft_term = term.max(self.service.term());
        ResponseHeader { cluster_id, member_id, revision: revision.cast_signed(), raft_term }
    }
}

/// Runs `call` until it ends or [`expires`](Call::expires).
pub(crate) async fn with_deadline<T>(
    expires: Option<Instant>,
    call: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    // Poll the timer first, so that a task that is scheduled late cannot succeed after its deadline.
    tokio::select! {
        biased;
        Some(()) = async { sleep_until(expires?).await; Some(()) } => {
            Err(Status::new(Code::DeadlineExceeded, "context deadline exceeded"))
        }
        result = call => result,
    }
}

/// Whether the transaction reads a range that the store might paginate.
fn may_paginate(transaction: &Transaction<'_>) -> bool {
    transaction
        .any(&|operation| matches!(operation, Operation::Read(Query::Range(range)) if range.limit != 1))
}

/// The error for a transaction whose results are too long for one response.
pub(crate) fn results_too_long(revision: i64) -> Status {
    let text = format!(
        "the transaction was applied (the revision is now {revision}), but its results are too long: read large ranges \
         outside of transactions, and send fewer transactions at once"
    );
    Status::new(Code::ResourceExhausted, text)
}

/// The error for a response whose type does not match the request. This error indicates a bug.
pub(crate) fn unexpected() -> Status {
    Status::new(Code::Internal, "the node's response does not match the request: this is a bug")
}
