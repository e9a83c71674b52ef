//! A stream of watches. It merges fragments and resumes watches as etcd's `client/v3/watch.go` does, or optionally
//! resumes after the header's revision, as Cilium and flannel do.

use std::collections::{BTreeMap, VecDeque};

use kv_client::etcd::etcdserverpb::{watch_request::RequestUnion, *};
use kv_client::etcd::mvccpb::Event;
use tokio::time::Instant;

use super::{Endpoint, Failure, Stream};

#[derive(Clone, Debug, Default)]
pub(crate) struct Watch {
    /// The request with which the watch resumes.
    pub(crate) request: WatchCreateRequest,
    /// The first revision whose events the client has not received.
    pub(crate) position: i64,
    /// A number for the caller's own use.
    pub(crate) tag: u64,
    /// Whether the watch started at a revision that its node had not reached.
    pub(crate) is_current: bool,
    pub(crate) is_cancelled: bool,
}

/// A classified watch response. Each `Watch` in it is a copy from before the response was applied.
#[derive(Debug)]
pub(crate) enum Notice {
    Created,
    Fragment,
    /// A response between the fragments of another watch. The Go client loses it.
    Lost(WatchResponse),
    Events(Watch, Vec<Event>),
    Progress(Vec<Watch>, i64),
    Cancelled(Watch, WatchResponse),
    Refused(WatchResponse),
}

pub(crate) struct WatchStream {
    stream: Stream<WatchRequest, WatchResponse>,
    pub(crate) creating: VecDeque<Watch>,
    pub(crate) open: BTreeMap<i64, Watch>,
    /// Whether a watch resumes after the header of its last complete response, instead of after its last event.
    pub(crate) resumes_after_header: bool,
    /// The merged fragments of an incomplete response.
    partial: Option<WatchResponse>,
}

impl WatchStream {
    pub(crate) async fn open(endpoint: &Endpoint, needs_leader: bool) -> Result<Self, Failure> {
        let stream = endpoint.open("etcdserverpb.Watch/Watch", needs_leader).await?;
        let (creating, open) = Default::default();
        Ok(Self { stream, creating, open, resumes_after_header: false, partial: None })
    }

    /// The watches to resume on another stream.
    pub(crate) fn resumptions(&self) -> Vec<Watch> {
        self.open.values().chain(&self.creating).filter(|watch| !watch.is_cancelled).cloned().collect()
    }

    pub(crate) fn create(&mut self, request: WatchCreateRequest, tag: u64) {
        self.resume(Watch { position: request.start_revision, request, ..Watch::default() }, tag);
    }

    /// Continues a watch from another stream. If its request skips revisions, they still count as not received.
    pub(crate) fn resume(&mut self, Watch { request, position, .. }: Watch, tag: u64) {
        self.send(RequestUnion::CreateRequest(request.clone()));
        let position = position.min(request.start_revision);
        self.creating.push_back(Watch { request, position, tag, ..Watch::default() });
    }

    pub(crate) fn cancel(&mut self, watch_id: i64) {
        self.open.entry(watch_id).and_modify(|watch| watch.is_cancelled = true);
        self.send(RequestUnion::CancelRequest(WatchCancelRequest { watch_id }));
    }

    pub(crate) fn request_progress(&self) {
        self.send(RequestUnion::ProgressRequest(WatchProgressRequest {}));
    }

    fn send(&self, request: RequestUnion) {
        self.stream.call.send(&WatchRequest { request_union: Some(request) });
    }

    /// Returns `None` at the deadline.
    pub(crate) async fn next(&mut self, deadline: Instant) -> Result<Option<Notice>, Failure> {
        Ok(self.stream.next(deadline).await?.map(|response| self.receive(response)))
    }

    fn receive(&mut self, mut response: WatchResponse) -> Notice {
        if let Some(mut partial) = self.partial.take().filter(|_| !response.created && !response.canceled) {
            if partial.watch_id != response.watch_id {
                self.partial = Some(partial);
                return Notice::Lost(response);
            }
            partial.events.extend(response.events);
            response = WatchResponse { header: response.header, fragment: response.fragment, ..partial };
        }
        let (id, revision) = (response.watch_id, response.header.unwrap_or_default().revision);
        if response.fragment {
            self.partial = Some(response);
            Notice::Fragment
        } else if response.created && response.canceled {
            self.creating.pop_front();
            Notice::Refused(response)
        } else if response.created {
            let mut watch = self.creating.pop_front().expect("a node creates only requested watches");
            if watch.position == 0 {
                (watch.position, watch.request.start_revision) = (revision + 1, revision);
            }
            self.open.insert(id, Watch { is_current: watch.position > revision, ..watch });
            Notice::Created
        } else if response.canceled {
            Notice::Cancelled(self.open.remove(&id).expect("a node cancels only open watches"), response)
        } else if let Some(last) = response.events.last() {
            let last = last.kv.as_ref().expect("an event has a key").mod_revision;
            let watch = self.open.get_mut(&id).expect("a node sends events only to open watches");
            let before = watch.resume_after(last);
            if self.resumes_after_header {
                watch.request.start_revision = revision + 1;
            }
            Notice::Events(before, response.events)
        } else {
            // A progress notification. The id -1 addresses every watch on the stream.
            let watches = self.open.iter_mut().filter(|(watch_id, _)| [-1, **watch_id].contains(&id));
            Notice::Progress(watches.map(|(_, watch)| watch.resume_after(revision)).collect(), revision)
        }
    }
}

impl Watch {
    /// Returns the previous state.
    fn resume_after(&mut self, revision: i64) -> Self {
        let before = self.clone();
        (self.position, self.request.start_revision) = (revision + 1, revision + 1);
        before
    }
}
