//! Serves watches. One stream can contain many watches, and each watch has its own task.
//!
//! Invariant (whole revisions): all changes of one revision are in one response, unless the client
//! accepts fragments, which split a revision over several responses.

mod events;
mod follower;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use kv_client::command::{AccessError, KeyRange, Keys, UserId};
use kv_client::etcd::etcdserverpb::watch_create_request::FilterType;
use kv_client::etcd::etcdserverpb::watch_request::RequestUnion;
use kv_client::etcd::etcdserverpb::{
    ResponseHeader, WatchCancelRequest, WatchCreateRequest, WatchRequest, WatchResponse,
};
use kv_client::protocol::{Answer, Body, WatchQuery};
use tokio::sync::Mutex;
use tokio::task::{self, AbortHandle, JoinSet};
use tokio::time::{Instant, sleep};

pub(super) use events::events;
use follower::{Follower, Place};

use super::answers::Answers;
use super::call::{Call, unexpected};
use super::requests::Requests;
use super::status::Status;
use super::{Api, errors, kv};

/// The approximate memory that one open stream or one watch uses, in bytes. The watched keys are
/// counted separately.
const WATCH_BYTES: usize = 4 << 10;

/// The pause before the node repeats a failed read of the current revision, or checks again whether
/// it can send a progress report.
const PAUSE: Duration = Duration::from_millis(10);

/// How long a new watch waits for a leader before its stream fails, if the stream requires a leader. The node
/// does not fail at once, because etcd clients do not resume their watches after a "no leader" error.
const PATIENCE: Duration = Duration::from_secs(3);

/// The cancel reason for a watch whose user may not read the keys. Clients of etcd recognise the
/// error by this exact text.
const DENIED: &str = "rpc error: code = PermissionDenied desc = etcdserver: permission denied";

/// The cancel reason for a watch whose user must log in again. Clients of etcd log in again when
/// they receive this text.
const LOGGED_OUT: &str = "rpc error: code = Unauthenticated desc = etcdserver: invalid auth token";

/// The watch id for a response that is not about one particular watch.
const NO_WATCH: i64 = -1;

/// The open watches of a stream.
struct Watches {
    api: Arc<Api>,
    answers: Answers,
    /// Whether the stream fails if the node has no leader.
    needs_leader: bool,
    open: HashMap<i64, (AbortHandle, Arc<Place>)>,
    tasks: JoinSet<Result<i64, Status>>,
    next_id: i64,
    /// Whether the client waits for a progress report, which states the revision up to which all
    /// changes were sent.
    wants_progress: bool,
    /// The lock for sending a response. A watch holds this lock until it has sent all fragments of
    /// a revision. Clients of etcd lose changes if another response arrives between the fragments.
    turn: Arc<Mutex<()>>,
}

/// Serves a stream of watches until the client closes the stream.
pub(super) async fn serve(
    api: Arc<Api>,
    mut requests: Requests<WatchRequest>,
    answers: Answers,
    needs_leader: bool,
) -> Result<(), Status> {
    let _memory = api.open.try_take(WATCH_BYTES as u32).ok_or_else(errors::too_many_requests)?;
    let (mut stopping, mut is_over) = (api.stopping.clone(), false);
    let mut watches = Watches {
        api,
        answers,
        needs_leader,
        open: HashMap::new(),
        tasks: JoinSet::new(),
        next_id: 0,
        wants_progress: false,
        turn: Arc::default(),
    };
    loop {
        tokio::select! {
            next = requests.next(), if !is_over => match next? {
                Some((request, _share)) => watches.handle(request).await?,
                // After the last request, the watches continue until the client closes the stream.
                None => is_over = true,
            },
            Some(ended) = watches.tasks.join_next_with_id() => {
                if let Ok((task, ended)) = ended {
                    watches.ended(task, ended?);
                }
            }
            () = sleep(PAUSE), if watches.wants_progress => watches.report_progress(),
            _ = stopping.changed() => return Err(errors::stopped()),
        }
    }
}

impl Watches {
    async fn handle(&mut self, request: WatchRequest) -> Result<(), Status> {
        match request.request_union {
            Some(RequestUnion::CreateRequest(request)) => self.create(request).await,
            Some(RequestUnion::CancelRequest(WatchCancelRequest { watch_id })) => {
                if let Some((task, _)) = self.open.remove(&watch_id) {
                    task.abort();
                    let header = Some(self.next_revision().await?.1);
                    let _turn = self.turn.lock().await;
                    self.answers.send(&WatchResponse {
                        header,
                        watch_id,
                        canceled: true,
                        ..Default::default()
                    });
                }
                Ok(())
            }
            Some(RequestUnion::ProgressRequest(_)) => {
                self.wants_progress = true;
                self.report_progress();
                Ok(())
            }
            None => Ok(()),
        }
    }

    /// Removes a watch whose task has ended, unless the client has already reused its id for another watch.
    fn ended(&mut self, task: task::Id, watch_id: i64) {
        if self.open.get(&watch_id).is_some_and(|(open, _)| open.id() == task) {
            self.open.remove(&watch_id);
        }
    }

    async fn create(&mut self, request: WatchCreateRequest) -> Result<(), Status> {
        let (next, header) = self.next_revision().await?;
        let created = WatchResponse { header: Some(header), created: true, ..Default::default() };
        // A negative start revision means the start of the history.
        let start = u64::try_from(request.start_revision).unwrap_or(1);
        let query = WatchQuery { revision: if start == 0 { next } else { start }, ..query(&request) };
        let bytes =
            u32::try_from(WATCH_BYTES + 4 * (query.start.len() + query.end.len())).unwrap_or(u32::MAX);
        let _turn = Arc::clone(&self.turn).lock_owned().await;
        let refusal = match (query.check(), self.api.open.try_take(bytes)) {
            (Err(error), _) => errors::command(&error).text.into_owned(),
            _ if let Err(error) = self.may_watch(&query) => match error {
                AccessError::LoggedOut => LOGGED_OUT.to_owned(),
                _ => DENIED.to_owned(),
            },
            _ if !query.end.is_empty() && query.end <= query.start => {
                "mvcc: watcher range is empty".to_owned()
            }
            _ if self.open.contains_key(&request.watch_id) && request.watch_id != 0 => {
                "mvcc: duplicate watch ID provided on the WatchStream".to_owned()
            }
            (Ok(()), None) => errors::too_many_requests().text.into_owned(),
            (Ok(()), Some(memory)) => {
                let watch_id = self.id(request.watch_id);
                self.answers.send(&WatchResponse { watch_id, ..created });
                let place = Arc::new(Place::new(self.answers.unsent()));
                let follower = Follower {
                    api: Arc::clone(&self.api),
                    answers: self.answers.clone(),
                    place: Arc::clone(&place),
                    watch_id,
                    query,
                    needs_leader: self.needs_leader,
                    reports_progress: request.progress_notify,
                    accepts_fragments: request.fragment,
                    memory: vec![memory],
                    held: Vec::new(),
                    turn: Arc::clone(&self.turn),
                    kept_turn: None,
                    is_within_revision: false,
                };
                self.open.insert(watch_id, (self.tasks.spawn(follower.run()), place));
                return Ok(());
            }
        };
        let refused = WatchResponse { watch_id: NO_WATCH, canceled: true, cancel_reason: refusal, ..created };
        self.answers.send(&refused);
        Ok(())
    }

    fn may_watch(&self, query: &WatchQuery) -> Result<(), AccessError> {
        let access = self.api.service.access();
        let keys = Keys::Range(KeyRange { start: &query.start, end: &query.end });
        access.rights(self.api.user).and_then(|rights| rights.read(keys))
    }

    /// Returns the id that the client has chosen, or the next free id if the client has chosen
    /// none.
    fn id(&mut self, wanted: i64) -> i64 {
        if wanted != 0 {
            return wanted;
        }
        while self.open.contains_key(&self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        self.next_id - 1
    }

    /// Sends the requested progress report if all watches have sent all their changes. A stream
    /// without watches gets no report, as in etcd.
    fn report_progress(&mut self) {
        // A watch that holds the lock still has changes to send, so the report must wait.
        let Ok(_turn) = self.turn.try_lock() else { return };
        if !self.open.is_empty() {
            let waiting = self.open.values().map(|(_, place)| place.waiter());
            let Some(next) = self.api.service.unchanged_before(waiting) else { return };
            // The report contains the revision `next - 1`. `next` comes from the task that wakes
            // watches, and a watch may already have sent revision `next` or a later one. In that
            // case, the report is postponed, so that the client never sees the revision decrease.
            if self.open.values().any(|(_, place)| place.sent() >= next) {
                return;
            }
            let header = Some(self.api.header(next - 1, self.api.service.observe().borrow().term.0));
            self.answers.send(&WatchResponse { header, watch_id: NO_WATCH, ..Default::default() });
        }
        self.wants_progress = false;
    }

    /// Returns the revision of the next change, and a response header with the revision before that
    /// change.
    async fn next_revision(&self) -> Result<(u64, ResponseHeader), Status> {
        let began = Instant::now();
        loop {
            let query = WatchQuery::key(b"?");
            match Call::within(&self.api).ask_as(UserId::CLUSTER, Body::Watch(query)).await {
                Ok(served) => {
                    let Answer::Changes { next, .. } = served.answer else { return Err(unexpected()) };
                    let revision = (next - 1).cast_signed();
                    return Ok((next, ResponseHeader { revision, ..served.header }));
                }
                Err(status) if *self.api.stopping.borrow() => return Err(status),
                Err(status) if self.needs_leader => match began.elapsed() < PATIENCE {
                    true => sleep(PAUSE).await,
                    false => return Err(status),
                },
                // Without a leader, the watch starts after the changes that this node has applied.
                Err(_no_leader) => match Call::within(&self.api).header().await {
                    Ok(header) => return Ok((header.revision.cast_unsigned() + 1, header)),
                    Err(_no_member) => sleep(PAUSE).await,
                },
            }
        }
    }
}

fn query(request: &WatchCreateRequest) -> WatchQuery {
    let (start, end) = (request.key.to_vec(), kv::bound(&request.range_end).to_vec());
    let keys = match request.range_end.is_empty() {
        true => WatchQuery::key(if start.is_empty() { &[0] } else { &start }),
        false => WatchQuery { start, end, ..WatchQuery::default() },
    };
    let skips = |kind| request.filters().any(|filter| filter == kind);
    WatchQuery {
        previous: request.prev_kv,
        skip_puts: skips(FilterType::Noput),
        skip_deletes: skips(FilterType::Nodelete),
        ..keys
    }
}
