//! Traffic with the shape of Kubernetes' API servers: guarded updates, gets, paged lists, leases and watches.

use std::iter::once;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use futures_util::future::try_join_all;
use kv_client::etcd::etcdserverpb::compare::{CompareTarget, TargetUnion};
use kv_client::etcd::etcdserverpb::request_op::Request;
use kv_client::etcd::etcdserverpb::response_op::Response;
use kv_client::etcd::etcdserverpb::{
    Compare, LeaseGrantResponse, LeaseRevokeRequest, PutRequest, RangeRequest, RangeResponse, RequestOp,
    TxnRequest, TxnResponse, WatchCreateRequest,
};
use kv_client::etcd::mvccpb::KeyValue;
use kv_client::grpc::Grpc;
use prost::Message;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::callers::{self, Caller, VALUE};
use super::tally::{Tally, Window};
use crate::cluster::connect;
use crate::testkit::http2::encode;
use crate::testkit::requests::{
    GRANT, LONG_LEASE, RANGE, REVOKE, TXN, fill, get, key, list, put, transaction,
};
use crate::watches::{self, Watches};

const PREFIX: &str = "/registry/pods/";
const OBJECT: &[u8] = &[b'o'; 2048];
const CONNECTIONS: usize = 12;
const CALLERS: usize = 96;

/// The number of objects that each caller updates.
const OWNED: usize = 25;
const OBJECTS: usize = CALLERS * OWNED;

/// The number of objects on a page. A list has two pages.
const PAGE: usize = 50;

/// The number of calls after which a caller repeats its steps.
const CYCLE: usize = 50;

/// The number of steps at the start of the cycle that do not depend on earlier steps.
const INDEPENDENT: usize = 45;

#[derive(Clone, Copy)]
enum Step {
    Update,
    Get,
    Page(usize),
    Grant,
    CreateEvent,
    Revoke,
}

struct Controller {
    /// The key and the last revision of each object that this caller updates.
    objects: Vec<KeyValue>,
    /// The number of the first object of its lists.
    list_from: usize,
    list_revision: i64,
    lease: i64,
    calls: usize,
    /// The number of successful updates of all callers.
    updates: Arc<AtomicUsize>,
}

pub(super) async fn prepare(node: &Grpc) -> Result<()> {
    fill(node, OBJECTS, |number| put(key(PREFIX, number), OBJECT)).await
}

pub(super) async fn start(nodes: &[String], duration: Duration) -> Result<(Window, JoinSet<Tally>)> {
    let keys = RangeRequest { keys_only: true, ..list(PREFIX) };
    let objects = connect(&nodes[0]).await?.call::<_, RangeResponse>(RANGE, &keys).await?.kvs;
    ensure!(objects.len() == OBJECTS, "{PREFIX} has {} objects, expected {OBJECTS}", objects.len());
    let cache = WatchCreateRequest { prev_kv: true, ..watches::of_prefix(PREFIX) };
    let caches = try_join_all(nodes.iter().map(|node| Watches::create(node, once(cache.clone())))).await?;
    let updates = Arc::new(AtomicUsize::new(0));
    let mut controllers = objects.chunks(OWNED).enumerate().map(|(number, objects)| Controller {
        objects: objects.to_vec(),
        list_from: number * 2 * PAGE % OBJECTS,
        list_revision: 0,
        lease: 0,
        // The callers begin at different steps, so that they do not all list at once.
        calls: number % INDEPENDENT,
        updates: Arc::clone(&updates),
    });
    let (window, mut clients) = (Window::after_warm_up(duration), JoinSet::new());
    let writers = watch::Sender::new(());
    for node in nodes.iter().cycle().take(CONNECTIONS) {
        let share = controllers.by_ref().take(CALLERS / CONNECTIONS).collect();
        let (calls, writing) = (callers::run(node.clone(), share, window), writers.subscribe());
        clients.spawn(async move {
            let _writing = writing;
            calls.await
        });
    }
    for cache in caches {
        clients.spawn(follow(cache, writers.clone(), Arc::clone(&updates), window));
    }
    Ok((window, clients))
}

/// Receives an event for each update. Events do not count as operations, but missing ones are failures.
async fn follow(
    mut cache: Watches,
    writers: watch::Sender<()>,
    updates: Arc<AtomicUsize>,
    window: Window,
) -> Tally {
    let (mut tally, mut received, mut writing) = (Tally::default(), 0, true);
    let events = async {
        while writing || received < updates.load(Ordering::Acquire) {
            tokio::select! {
                biased;
                answer = cache.next() => {
                    let events = answer?.events;
                    ensure!(events.iter().all(|event| event.prev_kv.is_some()), "an event lacks prev_kv");
                    received += events.len();
                }
                () = writers.closed(), if writing => writing = false,
            }
        }
        Ok(())
    };
    if let Err(error) = window.limit(events).await {
        tally.fail(updates.load(Ordering::Acquire).saturating_sub(received).max(1), error);
    }
    tally
}

/// Performs `put` if its key was last changed at `revision`, and reads the key otherwise.
fn guarded(put: PutRequest, revision: i64) -> Bytes {
    let compare = vec![Compare {
        key: put.key.clone(),
        target: CompareTarget::Mod.into(),
        target_union: Some(TargetUnion::ModRevision(revision)),
        ..Compare::default()
    }];
    let failure = vec![RequestOp { request: Some(Request::RequestRange(get(put.key.clone()))) }];
    encode(&TxnRequest { compare, failure, ..transaction([Request::RequestPut(put)]) })
}

impl Controller {
    fn step(&self) -> Step {
        let step = self.calls % CYCLE;
        match step.checked_sub(INDEPENDENT) {
            None if step.is_multiple_of(3) => Step::Get,
            None => Step::Update,
            Some(page @ (0 | 1)) => Step::Page(page),
            Some(2) => Step::Grant,
            Some(3) => Step::CreateEvent,
            // An expiry would cause work during another measurement.
            Some(_) => Step::Revoke,
        }
    }

    fn updated(&mut self, mut answer: TxnResponse) -> Result<()> {
        let object = &mut self.objects[self.calls % OWNED];
        // A guard fails if an earlier update has taken effect although its call has failed.
        if let Some(Response::ResponseRange(found)) = answer.responses.pop().and_then(|last| last.response) {
            object.mod_revision = found.kvs.first().map_or(0, |found| found.mod_revision);
        }
        ensure!(answer.succeeded, "the guard of an update has failed");
        object.mod_revision = answer.header.context("an answer has no header")?.revision;
        self.updates.fetch_add(1, Ordering::Release);
        Ok(())
    }
}

impl Caller for Controller {
    fn request(&mut self) -> (&'static str, Bytes) {
        self.calls += 1;
        let object = &self.objects[self.calls % OWNED];
        match self.step() {
            Step::Update => (TXN, guarded(put(object.key.clone(), OBJECT), object.mod_revision)),
            Step::Get => (RANGE, encode(&get(object.key.clone()))),
            Step::Page(page) => {
                let request = RangeRequest {
                    range_end: key(PREFIX, self.list_from + 2 * PAGE),
                    limit: PAGE as i64,
                    revision: if page == 0 { 0 } else { self.list_revision },
                    ..get(key(PREFIX, self.list_from + page * PAGE))
                };
                (RANGE, encode(&request))
            }
            Step::Grant => (GRANT, encode(&LONG_LEASE)),
            Step::CreateEvent => {
                let event = put(format!("/registry/events/{:016x}", self.lease), VALUE);
                (TXN, guarded(PutRequest { lease: self.lease, ..event }, 0))
            }
            Step::Revoke => (REVOKE, encode(&LeaseRevokeRequest { id: self.lease })),
        }
    }

    fn answer(&mut self, message: Bytes) -> Result<()> {
        match self.step() {
            Step::Update => self.updated(TxnResponse::decode(message)?)?,
            Step::Get => ensure!(message.len() > OBJECT.len(), "a get has not found its object"),
            Step::Page(_) => {
                let page = RangeResponse::decode(message)?;
                ensure!(page.kvs.len() == PAGE, "a page has {} objects, expected {PAGE}", page.kvs.len());
                self.list_revision = page.header.context("an answer has no header")?.revision;
            }
            Step::Grant => self.lease = LeaseGrantResponse::decode(message)?.id,
            Step::CreateEvent => ensure!(TxnResponse::decode(message)?.succeeded, "a new key exists already"),
            Step::Revoke => {}
        }
        Ok(())
    }
}
