//! Serves watches. One stream can contain many watches. A single task serves the whole stream so that responses never
//! interleave, because etcd clients lose changes if another response arrives between the fragments of a revision.
//!
//! Invariant (one revision): a response holds the changes of one revision, and its header names that revision. It holds
//! all of them, unless the client accepts fragments. Many clients resume after the header's revision, and some look only
//! at a response's first event.
//!
//! Invariant (true progress): clients resume after the revision in a progress report, so a revision is reported only
//! once all changes up to it were sent. The reported revision is never lower than a watch's start revision, or than the
//! revision of the last event that the watch sent.

mod admission;
mod events;
mod oversized_revision;
mod watcher;

use std::collections::BTreeMap;
use std::future::pending;
use std::mem;
use std::pin::{Pin, pin};
use std::sync::Arc;

use kv_client::command::AccessError;
use kv_client::etcd::etcdserverpb::watch_request::RequestUnion;
use kv_client::etcd::etcdserverpb::{ResponseHeader, WatchCreateRequest, WatchRequest, WatchResponse};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use admission::{Admission, Reserved};
use events::Responses;
pub(crate) use events::events;
use oversized_revision::OversizedRevision;
use watcher::{ReadOutcome, Watcher};

use crate::limits::watches::{
    MAX_EAGER_PROGRESS_WATCHES, MAX_INLINE_WATCH_READS, MAX_PROGRESS_BACKOFF, MAX_WATCH_READS_PER_TURN,
    MAX_WATCH_REQUESTS_PER_BATCH, MIN_PROGRESS_BACKOFF, WATCH_BATCH_INTERVAL,
};
use crate::limits::{FAILED_STEP_BACKOFF, RESTRICTED_CONNECTION_TIMEOUT};
use crate::server::placement::leave_consensus_thread;
use crate::server::rpc::call::Call;
use crate::server::rpc::requests::Requests;
use crate::server::rpc::responses::{ResponseSender, unless_too_large};
use crate::server::rpc::status::Status;
use crate::server::rpc::{Api, errors};
use crate::service::{Share, Work};
use crate::store::Feed;
use crate::tasks::notifier::Inbox;
use crate::tasks::workers::Workers;

/// The cancel reason for a watch whose user may not read the keys. etcd clients recognise the error by this exact text.
const DENIED: &str = "rpc error: code = PermissionDenied desc = etcdserver: permission denied";

const INVALID_TOKEN: &str = "rpc error: code = Unauthenticated desc = etcdserver: invalid auth token";

/// The watch id for a response that is not about one particular watch.
const NO_WATCH: i64 = -1;

type Batch = Vec<Reserved>;

struct Stream {
    api: Arc<Api>,
    sender: ResponseSender,
    /// The ids of the watches that have changes to read.
    inbox: Arc<Inbox>,
    open: OpenWatches,
    /// The amount of response memory that must be available before the stream reads more changes.
    needed_bytes: usize,
}

#[derive(Default)]
struct OpenWatches {
    watchers: BTreeMap<i64, Box<Watcher>>,
    next_id: i64,
    progress_request: Option<ProgressRequest>,
}

/// A pending request for a progress report.
#[derive(Clone, Copy)]
struct ProgressRequest {
    /// The revision of the node when the request arrived.
    revision: u64,
    arrived: Instant,
    check_at: Instant,
}

/// Serves a stream of watches until the client closes the stream.
pub(crate) async fn serve(
    api: Arc<Api>,
    mut requests: Requests,
    sender: ResponseSender,
) -> Result<(), Status> {
    let interval = api.service.parts().config.watch_progress_interval;
    let mut admission = Admission::new(Arc::clone(&api.client.memory));
    let mut stream =
        Stream { api, sender, inbox: Arc::default(), open: OpenWatches::default(), needed_bytes: 0 };
    let (mut waiting, mut requests_ended, mut progress_timer) = (Batch::new(), false, pin!(sleep(interval)));
    let mut catching_up: Option<Pin<Box<dyn Future<Output = Option<Batch>> + Send>>> = None;
    let mut next_batch_at = None;
    loop {
        stream.serve_progress_request();
        let check_at = stream.open.progress_request.map(|request| request.check_at);
        if catching_up.is_none() && next_batch_at.is_none() && !waiting.is_empty() {
            // Catch up in a separate task. Otherwise the linearizable read would hold a slot in the node's queue
            // whenever this task is blocked on a slow client.
            let caught_up =
                catch_up_for(Arc::clone(&stream.api), stream.sender.clone(), mem::take(&mut waiting));
            catching_up = Some(Box::pin(Workers::default().run(caught_up)));
        }
        tokio::select! {
            biased;
            admitted = admission.next() => waiting.push(admitted),
            next = requests.next::<WatchRequest>(), if !requests_ended && waiting.len() < MAX_WATCH_REQUESTS_PER_BATCH => match next? {
                Some((WatchRequest { request_union: Some(request) }, share)) => waiting.extend(admission.admit(request, share)?),
                Some(_empty) => {}
                // After the last request, the watches continue until the client closes the stream.
                None => requests_ended = true,
            },
            Some(batch) = async { Some(catching_up.as_mut()?.await) } => {
                catching_up = None;
                let batch = batch.ok_or_else(errors::stopped)?;
                // A client that has not waited for its responses may have more requests on their way.
                next_batch_at = (batch.len() + waiting.len() > 1).then(|| Instant::now() + WATCH_BATCH_INTERVAL);
                stream.handle(batch).await;
            }
            Some(()) = async { sleep_until(next_batch_at?).await; Some(()) } => next_batch_at = None,
            () = &mut progress_timer => {
                progress_timer.set(sleep(interval));
                stream.report_idle_watches();
            }
            () = async { stream.inbox.not_empty().await; stream.sender.ready(stream.needed_bytes).await } => stream.deliver().await?,
            Some(()) = async { sleep_until(check_at?).await; Some(()) } => {}
        }
    }
}

/// Serves a stream whose token is invalid. As in etcd, each watch is cancelled individually, which makes jetcd
/// reauthenticate. Failing the whole stream would make jetcd close its watcher permanently.
pub(crate) async fn refuse_token(
    api: Arc<Api>,
    mut requests: Requests,
    sender: ResponseSender,
) -> Result<(), Status> {
    let refusal = WatchResponse {
        header: Some(header(&api, 0)),
        watch_id: NO_WATCH,
        created: true,
        canceled: true,
        cancel_reason: INVALID_TOKEN.to_owned(),
        ..Default::default()
    };
    let refuse = async {
        while let Some((request, _)) = requests.next::<WatchRequest>().await? {
            if let Some(RequestUnion::CreateRequest(_)) = request.request_union {
                sender.ready(0).await;
                sender.send(&refusal);
            }
        }
        // Keep the stream open, or jetcd would tell its listeners that the watch has ended.
        pending().await
    };
    timeout(RESTRICTED_CONNECTION_TIMEOUT, refuse).await.unwrap_or_else(|_| Err(errors::login_ended()))
}

/// Waits until the node can handle `batch`. One linearizable read serves all watches of the batch that
/// [need one](needs_catch_up). Without a leader, they start after the locally applied changes, as in etcd.
async fn catch_up_for(api: Arc<Api>, sender: ResponseSender, batch: Batch) -> Batch {
    sender.ready(0).await;
    if batch.iter().any(|(request, _)| needs_catch_up(&api, request)) {
        catch_up(&api).await;
    }
    batch
}

async fn catch_up(api: &Arc<Api>) {
    let mut call = Call::with_default_timeout(api);
    while call.catch_up().await.is_err()
        && Instant::now() < call.deadline
        && !api.service.health().current().lacks_quorum
    {
        sleep(FAILED_STEP_BACKOFF).await;
    }
}

/// A watch without a start revision must start after every acknowledged write, and a denial is final, so both need the
/// leader's state. Any other watch starts at once: each delivery checks its permission again.
fn needs_catch_up(api: &Api, request: &RequestUnion) -> bool {
    let RequestUnion::CreateRequest(request) = request else { return false };
    request.start_revision == 0 || api.service.access().may_watch(api.user, &watcher::query(request)).is_err()
}

impl Stream {
    fn header(&self, revision: u64) -> Option<ResponseHeader> {
        Some(header(&self.api, revision))
    }

    /// Handles requests in order. A new watch is registered at the revision reported in its response.
    async fn handle(&mut self, mut batch: Batch) {
        let Self { api, sender, inbox, open, .. } = self;
        let _permit = api.service.permit(&api.client, Work::Watch).await;
        let mut handle = |feed: &Feed| {
            let responses = batch.drain(..).filter_map(|request| open.handle(api, inbox, feed, request));
            responses.for_each(|response| sender.send(&response));
        };
        while api.service.with_feed(&mut handle).await.is_err() {
            sleep(FAILED_STEP_BACKOFF).await;
        }
    }

    /// Reads the next changes of each watch. Returns `None` if the node has no state to read.
    async fn read(&self, batch: &mut [Box<Watcher>]) -> Option<Vec<ReadOutcome>> {
        let Api { service, client, .. } = &*self.api;
        let _permit = service.permit(client, Work::Watch).await;
        if batch.len() > MAX_INLINE_WATCH_READS || batch.iter().any(|watcher| watcher.is_behind) {
            leave_consensus_thread().await;
        }
        let read = |batch: &mut [Box<Watcher>], feed: &Feed| {
            batch.iter_mut().map(|watcher| watcher.read(feed, &self.api, &self.sender)).collect()
        };
        if let Some(feed) = &*service.watches().pause().await
            && batch.iter().all(|watcher| watcher.can_read(feed))
        {
            return Some(read(batch, feed));
        }
        service.with_feed(|feed| read(batch, feed)).await.ok()
    }

    /// Reads and sends the next changes of the watches in the inbox.
    async fn deliver(&mut self) -> Result<(), Status> {
        let watch_ids = self.inbox.take(MAX_WATCH_READS_PER_TURN);
        let mut batch: Vec<_> = watch_ids.iter().filter_map(|id| self.open.watchers.remove(id)).collect();
        self.needed_bytes = 0;
        let Some(outcomes) = self.read(&mut batch).await else {
            for mut watcher in batch {
                watcher.rearm();
                self.open.watchers.insert(watcher.id, watcher);
            }
            sleep(FAILED_STEP_BACKOFF).await;
            return Ok(());
        };
        // Recheck the login: these changes may follow a logout that this task has not noticed yet.
        if self.api.is_logged_out(&self.api.service.access()) {
            return Err(errors::login_ended());
        }
        let mut responses = Responses::new(outcomes.iter().filter_map(ReadOutcome::encoded));
        let mut oversized = Vec::new();
        let mut must_catch_up = false;
        for (mut watcher, outcome) in batch.into_iter().zip(outcomes) {
            // The watch may have started on old grants, and a later entry may restore its permission. It is read again.
            if matches!(outcome, ReadOutcome::Denied(AccessError::Denied))
                && mem::take(&mut watcher.is_unconfirmed)
            {
                must_catch_up = true;
                self.open.watchers.insert(watcher.id, watcher);
                continue;
            }
            self.send(watcher, outcome, &mut responses, &mut oversized)?;
        }
        responses.send(&self.sender);
        // Send oversized revisions last. Sending them waits for the client, and the other watches' changes should not
        // stay in memory during that wait.
        for (mut watcher, oversized) in oversized {
            let revision = oversized.query.revision;
            let response =
                WatchResponse { header: self.header(revision), watch_id: watcher.id, ..Default::default() };
            let (api, sender, fragments) =
                (Arc::clone(&self.api), self.sender.clone(), watcher.accepts_fragments);
            // A worker also drops the copy of the store, which may be the last owner of much memory.
            let send = async move {
                unless_too_large(&oversized.copy, oversized.send(&api, &sender, response, fragments)).await
            };
            if self.api.service.workers().run(send).await.ok_or_else(errors::stopped)?? {
                watcher.mark_sent(revision);
            }
            self.open.watchers.insert(watcher.id, watcher);
        }
        if must_catch_up {
            catch_up(&self.api).await;
        }
        Ok(())
    }

    /// Sends the result of a watch's read, or queues it in `responses` or `oversized`.
    fn send(
        &mut self,
        mut watcher: Box<Watcher>,
        outcome: ReadOutcome,
        responses: &mut Responses,
        oversized: &mut Vec<(Box<Watcher>, Box<OversizedRevision>)>,
    ) -> Result<(), Status> {
        let watch_id = watcher.id;
        // As in etcd, a cancellation by the server has no revision.
        let canceled =
            || WatchResponse { header: self.header(0), watch_id, canceled: true, ..Default::default() };
        match outcome {
            ReadOutcome::Changes(records) => {
                for (revision, response) in events::responses(&self.api, &records, watcher.position())? {
                    watcher.mark_sent(revision);
                    self.sender.send(&WatchResponse { watch_id, ..response });
                }
            }
            ReadOutcome::Encoded(_, None) => {}
            ReadOutcome::Encoded(events, Some(last)) => {
                watcher.mark_sent(last);
                responses.add(watch_id, &events);
            }
            ReadOutcome::Blocked(bytes) => self.needed_bytes = self.needed_bytes.max(bytes),
            ReadOutcome::Oversized(revision) => {
                oversized.push((watcher, revision));
                return Ok(());
            }
            ReadOutcome::Compacted { oldest } => {
                self.sender.send(&WatchResponse { compact_revision: oldest.cast_signed(), ..canceled() });
                return Ok(());
            }
            ReadOutcome::Denied(AccessError::LoggedOut) => return Err(errors::login_ended()),
            ReadOutcome::Denied(_) => {
                self.api.client.log_denial(self.api.user, "watch", None);
                self.sender.send(&WatchResponse { cancel_reason: DENIED.to_owned(), ..canceled() });
                return Ok(());
            }
        }
        self.open.watchers.insert(watch_id, watcher);
        Ok(())
    }

    /// Sends the requested progress report once a single revision is valid for all watches. As in etcd, a stream
    /// without watches gets no report.
    fn serve_progress_request(&mut self) {
        let Some(request) = &mut self.open.progress_request else { return };
        let now = Instant::now();
        if self.open.watchers.len() > MAX_EAGER_PROGRESS_WATCHES && now < request.check_at {
            return;
        }
        request.check_at = now + (now - request.arrived).clamp(MIN_PROGRESS_BACKOFF, MAX_PROGRESS_BACKOFF);
        let watchers = || self.open.watchers.values().map(Box::as_ref);
        if let Some(revision) = watchers().map(Watcher::sent_through).min() {
            if revision < request.revision || watchers().any(|watcher| !watcher.may_report(revision)) {
                return;
            }
            self.sender.send(&WatchResponse {
                header: self.header(revision),
                watch_id: NO_WATCH,
                ..Default::default()
            });
        }
        self.open.progress_request = None;
    }

    /// Sends a progress report for each watch that has set `progress_notify` and has been idle since the last call.
    fn report_idle_watches(&mut self) {
        for watcher in self.open.watchers.values_mut() {
            if let Some(revision) = watcher.idle_progress().filter(|_| self.sender.backpressure().is_ready())
            {
                let header = Some(header(&self.api, revision));
                self.sender.send(&WatchResponse { header, watch_id: watcher.id, ..Default::default() });
            }
        }
    }
}

impl OpenWatches {
    /// Handles one request, and returns its response.
    fn handle(
        &mut self,
        api: &Api,
        inbox: &Arc<Inbox>,
        feed: &Feed,
        (request, memory): Reserved,
    ) -> Option<WatchResponse> {
        let revision = feed.revision();
        let response = WatchResponse { header: Some(header(api, revision)), ..Default::default() };
        match request {
            RequestUnion::CreateRequest(request) => {
                Some(match self.create(api, inbox, feed, &request, memory) {
                    Ok(watch_id) => WatchResponse { watch_id, created: true, ..response },
                    Err(cancel_reason) => WatchResponse {
                        watch_id: NO_WATCH,
                        created: true,
                        canceled: true,
                        cancel_reason,
                        ..response
                    },
                })
            }
            RequestUnion::CancelRequest(request) => {
                let watcher = self.watchers.remove(&request.watch_id)?;
                Some(WatchResponse { watch_id: watcher.id, canceled: true, ..response })
            }
            RequestUnion::ProgressRequest(_) => {
                let now = Instant::now();
                self.progress_request.get_or_insert(ProgressRequest {
                    revision,
                    arrived: now,
                    check_at: now,
                });
                None
            }
        }
    }

    /// Returns the id of the new watch, or the reason why it is refused.
    fn create(
        &mut self,
        api: &Api,
        inbox: &Arc<Inbox>,
        feed: &Feed,
        request: &WatchCreateRequest,
        memory: Share,
    ) -> Result<i64, String> {
        let mut id = request.watch_id;
        if id == 0 {
            id = (self.next_id..).find(|id| !self.watchers.contains_key(id)).unwrap_or_default();
        }
        let mut watcher = Watcher::new(api, inbox, feed, request, id, memory)?;
        if self.watchers.contains_key(&id) {
            return Err("mvcc: duplicate watch ID provided on the WatchStream".to_owned());
        }
        if request.watch_id == 0 {
            self.next_id = id + 1;
        }
        watcher.rearm();
        self.watchers.insert(id, Box::new(watcher));
        Ok(id)
    }
}

fn header(api: &Api, revision: u64) -> ResponseHeader {
    api.header(revision, api.service.term())
}
