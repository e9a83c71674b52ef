//! Sends the requests of a call to the service, and creates the headers of its responses.

use std::mem;
use std::sync::Arc;

use bytes::Bytes;
use kv_client::command::{
    Command, Operation, OperationResult, Outcome, Query, Transaction, TransactionResult, UserId,
};
use kv_client::etcd::etcdserverpb::ResponseHeader;
use kv_client::protocol::{Answer, Body, Consistency, Reason, Refusal};
use tokio::time::{Instant, timeout_at};

use super::status::{Code, Status};
use super::{Api, errors};
use crate::service::{Answered, Caller, Condition, Request, RequestContext, Share};

/// A call of an etcd client, with its time limit and the memory reserved for its request.
pub(crate) struct Call {
    pub(crate) api: Arc<Api>,
    /// The time at which the call expires.
    pub(crate) deadline: Instant,
    /// The reserved memory of the client's request.
    pub(crate) share: Share,
    /// Whether the call must fail if the node has no leader.
    pub(crate) needs_leader: bool,
}

/// An answer of the service, with the header for the response to the client.
pub(crate) struct Served<T = Answer> {
    pub(crate) answer: T,
    pub(crate) data: Bytes,
    /// The header of the response to the client.
    pub(crate) header: ResponseHeader,
}

impl Call {
    /// Creates a call with the default time limit. The node uses such calls for the individual steps of a
    /// long-lived stream.
    pub(crate) fn within(api: &Arc<Api>) -> Self {
        Self {
            api: Arc::clone(api),
            deadline: Instant::now() + api.service.time_limit(0),
            share: Share::none(),
            needs_leader: false,
        }
    }

    /// Sends a request without a `Command`, such as a read, to the service, and waits for the answer.
    pub(crate) async fn ask(&mut self, body: Body) -> Result<Served, Status> {
        self.ask_as(self.api.user, body).await
    }

    /// Like [`ask`](Self::ask), but with the permissions of `user`.
    pub(crate) async fn ask_as(&mut self, user: UserId, body: Body) -> Result<Served, Status> {
        loop {
            let answered = self.send(user, body.clone(), Bytes::new(), false)?.await;
            if !self.must_wait(&answered) {
                return self.served(answered);
            }
            self.wait_for_client().await?;
        }
    }

    /// Whether the service has refused a read because the client has not read its earlier answers.
    fn must_wait(&self, answered: &Answered) -> bool {
        matches!(answered.result, Err(Refusal::Busy)) && !self.api.backpressure.is_ready()
    }

    async fn wait_for_client(&self) -> Result<(), Status> {
        let late = || errors::refused(&Refusal::NotApplied(Reason::DeadlinePassed));
        timeout_at(self.deadline, self.api.backpressure.ready()).await.map_err(|_elapsed| late())
    }

    /// Waits until this node has applied all writes that were acknowledged before this call. The user needs
    /// no permission for this wait.
    pub(crate) async fn catch_up(&mut self) -> Result<(), Status> {
        let query = Query::Get { key: b"?".to_vec(), revision: 0 };
        let body = Body::Read { consistency: Consistency::Linearizable, min_revision: 0, query };
        self.ask_as(UserId::CLUSTER, body).await.map(drop)
    }

    /// Returns a header with the current revision, for a response that contains no other data of
    /// the store. The user needs no permission for this header.
    pub(crate) async fn header(&mut self) -> Result<ResponseHeader, Status> {
        let query = Query::Get { key: b"?".to_vec(), revision: 0 };
        let body = Body::Read { consistency: Consistency::Serializable, min_revision: 0, query };
        Ok(self.ask_as(UserId::CLUSTER, body).await?.header)
    }

    /// Applies a command to the store. Returns the outcome of the command.
    pub(crate) async fn apply(&mut self, command: &Command<'_>) -> Result<Served<Outcome>, Status> {
        self.apply_with(command, false).await
    }

    async fn apply_with(
        &mut self,
        command: &Command<'_>,
        wants_whole_results: bool,
    ) -> Result<Served<Outcome>, Status> {
        let mut bytes = Vec::with_capacity(128);
        command.encode(&mut bytes).map_err(|error| errors::command(&error))?;
        let bytes = Bytes::from(bytes);
        let answered = loop {
            let answered = self
                .send(self.api.user, Body::Write { tag: None }, bytes.clone(), wants_whole_results)?
                .await;
            if !self.must_wait(&answered) {
                break answered;
            }
            self.wait_for_client().await?;
        };
        let Served { answer, data, header } = self.served(answered)?;
        match answer {
            Answer::Applied(outcome) => Ok(Served { answer: outcome, data, header }),
            _ => Err(unexpected()),
        }
    }

    /// Runs a transaction. Returns the results of its operations.
    pub(crate) async fn run(
        &mut self,
        transaction: Transaction<'_>,
    ) -> Result<Served<TransactionResult>, Status> {
        let may_have_pages = has_long_range(&transaction) && !transaction.is_read_only();
        let command = Command::Transaction(transaction);
        let short = if may_have_pages { None } else { Some(self.apply(&command).await?) };
        // A write whose results are too long has changed nothing, so it can run again with the higher limit.
        let Served { answer, data, header } =
            match short.filter(|short| !matches!(short.answer, Outcome::CopiesTooMuch { .. })) {
                Some(served) => served,
                None => {
                    let permit = timeout_at(self.deadline, self.api.service.long_writes.permit()).await;
                    let _permit = permit.map_err(|_elapsed| errors::too_many_requests())?;
                    self.apply_with(&command, true).await?
                }
            };
        let Command::Transaction(transaction) = &command else { unreachable!("it was just created") };
        match answer {
            Outcome::Ran { succeeded, dropped: false } => {
                let answer = TransactionResult::decode(transaction, succeeded, &data);
                Ok(Served { answer: answer.map_err(|_| unexpected())?, data, header })
            }
            Outcome::Ran { dropped: true, .. } => Err(results_too_long(header.revision)),
            other => Err(errors::outcome(other)),
        }
    }

    fn send(
        &mut self,
        user: UserId,
        body: Body,
        command: Bytes,
        wants_whole_results: bool,
    ) -> Result<impl Future<Output = Answered> + use<>, Status> {
        let share = mem::replace(&mut self.share, Share::none());
        let caller = Caller { user, forwards: true, needs_revision_now: true, wants_whole_results };
        let context = RequestContext { began: Instant::now(), deadline: self.deadline, caller, share };
        let request = Request::new(body, command, context).map_err(|error| errors::command(&error))?;
        Ok(self.api.service.call(request, &self.api.backpressure))
    }

    fn served(&self, answered: Answered) -> Result<Served, Status> {
        let header = self.api.header(answered.revision, answered.term);
        let answer = answered.result.map_err(|refusal| errors::refused(&refusal))?;
        Ok(Served { answer, data: answered.data, header })
    }
}

impl Served<TransactionResult> {
    /// Returns the result of the only operation of a transaction.
    pub(crate) fn only(&mut self) -> Result<OperationResult, Status> {
        self.answer.results.pop().ok_or_else(unexpected)
    }
}

/// When a call that stays open must end, besides on a node that stops or was removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Needs {
    /// The client has asked for a node with a leader.
    pub(crate) leader: bool,
    /// The call reports changes. If it needs a leader, it also ends on a node that cannot apply entries.
    pub(crate) changes: bool,
}

impl Api {
    /// Runs `call` until it ends, or until the node cannot serve it. The error makes the client use another node.
    pub(crate) async fn while_serving<T>(
        &self,
        needs: Needs,
        call: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        let is_unfit = |now: &Condition| {
            now.is_removed || needs.leader && (now.has_lost_leader || needs.changes && now.is_stuck)
        };
        let mut stopping = self.stopping.clone();
        tokio::select! {
            biased;
            condition = self.service.health().until(is_unfit) => {
                Err(if condition.is_removed { errors::removed() } else { errors::no_leader() })
            }
            () = async { drop(stopping.wait_for(|stops| *stops).await) } => Err(errors::stopped()),
            result = call => result,
        }
    }

    /// Creates a response header with this revision and this term.
    pub(crate) fn header(&self, revision: u64, term: u64) -> ResponseHeader {
        // Cluster ids of etcd have only 64 bits, so the client receives the lower half of our 128-bit id.
        let cluster_id = self.service.cluster_id().map_or(0, |cluster_id| cluster_id.0 as u64);
        let member_id = self.service.local().node_id.get();
        ResponseHeader { cluster_id, member_id, revision: revision.cast_signed(), raft_term: term }
    }
}

/// Whether the transaction reads a range that the store could divide into pages.
fn has_long_range(transaction: &Transaction<'_>) -> bool {
    transaction
        .any(&|operation| matches!(operation, Operation::Read(Query::Range(range)) if range.limit != 1))
}

/// The error for a transaction whose results are too long for one answer.
pub(crate) fn results_too_long(revision: i64) -> Status {
    let text = format!(
        "the transaction was applied (the revision is now {revision}), but its results are too long: read large ranges \
         outside of transactions"
    );
    Status::new(Code::ResourceExhausted, text)
}

/// The error for an answer whose type does not match the request. This error indicates a bug.
pub(crate) fn unexpected() -> Status {
    Status::new(Code::Internal, "the node's answer does not match the request: this is a bug")
}
