//! Serves [JSON](kv_client::internal::browsing) reads for the key browser, `kvctl ls` and `kvctl history`.

mod origin;
mod pages;
mod undo;

use std::sync::Arc;
use std::time::Duration;

use hyper::Response;
use hyper::header::{CACHE_CONTROL, HeaderName, HeaderValue, X_CONTENT_TYPE_OPTIONS};
use kv_client::internal::browsing::{CHANGES_PATH, LEVEL_PATH, MOST_ROWS, VALUE_PATH};
use percent_encoding::percent_decode_str;
use tokio::time::Instant;

use crate::server::rpc::call::Call;
use crate::server::rpc::framing::Encoding;
use crate::server::rpc::responses::Outgoing;
use crate::server::rpc::status::{Code, Status};
use crate::server::rpc::{Api, errors};
use crate::service::{Use, Work};

const DEFAULT_ROWS: u64 = 100;

/// How long to wait for the leader before falling back to a stale read.
const LEADER_TIMEOUT: Duration = Duration::from_secs(1);

/// Memory reserved per request, enough for the largest page of keys. Values are reserved separately.
const PAGE_BYTES: usize = 512 << 10;

#[derive(Clone, Copy)]
pub(super) enum Read {
    /// Lists one level of the key hierarchy, like a directory.
    Level,
    Changes,
    Value,
}

impl Read {
    pub(super) fn from_path(path: &str) -> Option<Self> {
        match path {
            LEVEL_PATH => Some(Self::Level),
            CHANGES_PATH => Some(Self::Changes),
            VALUE_PATH => Some(Self::Value),
            _ => None,
        }
    }
}

/// The parameters of all reads.
struct Query {
    key: Option<Vec<u8>>,
    prefix: Vec<u8>,
    from: Vec<u8>,
    revision: u64,
    after: u64,
    before: u64,
    limit: usize,
    only_deletes: bool,
    accepts_stale: bool,
}

impl Query {
    fn parse(text: &str) -> Result<Self, Status> {
        let find = |name: &str| text.split('&').find_map(|part| part.strip_prefix(name)?.strip_prefix('='));
        let bytes = |name| find(name).map(|value| percent_decode_str(value).collect::<Vec<u8>>());
        let number = |name: &str, default: u64| {
            let invalid =
                |_| Status::new(Code::InvalidArgument, format!("the {name} parameter must be a number"));
            find(name).map_or(Ok(default), str::parse).map_err(invalid)
        };
        Ok(Self {
            key: bytes("key"),
            prefix: bytes("prefix").unwrap_or_default(),
            from: bytes("from").unwrap_or_default(),
            revision: number("revision", 0)?,
            after: number("after", 0)?,
            before: number("before", u64::MAX)?,
            limit: number("limit", DEFAULT_ROWS)?.clamp(1, MOST_ROWS) as usize,
            only_deletes: find("only_deletes") == Some("true"),
            accepts_stale: find("stale") == Some("true"),
        })
    }
}

pub(super) async fn serve(api: Arc<Api>, read: Read, query: Option<&str>) -> Response<Outgoing> {
    let mut response = match read_page(&api, read, query.unwrap_or_default()).await {
        Ok(page) => Encoding::Json.unary_response(page),
        Err(status) => {
            let mut response = Response::new(Outgoing::Text(format!("{}\n", status.text).into()));
            *response.status_mut() = status.http();
            response
        }
    };
    response.headers_mut().extend([
        (CACHE_CONTROL, HeaderValue::from_static("no-store")),
        (X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff")),
        (HeaderName::from_static("cross-origin-resource-policy"), HeaderValue::from_static("same-origin")),
    ]);
    response
}

async fn read_page(api: &Arc<Api>, read: Read, query: &str) -> Result<bytes::Bytes, Status> {
    let query = Query::parse(query)?;
    let is_stale = catch_up_or_stale(api, query.accepts_stale).await?;
    // Counting the keys of an earlier revision takes a scan.
    let work = if matches!(read, Read::Level) && query.revision != 0 { Work::LongRead } else { Work::Read };
    let permit = api.service.permit(&api.client, work).await;
    let memory = api.reserve(Use::Results, PAGE_BYTES)?;
    let store = api.service.clone_store().await.map_err(|refusal| errors::refused(&refusal))?;
    let task_api = Arc::clone(api);
    let page = api.service.workers().runtime().spawn_blocking(move || {
        let _until_done = (permit, memory);
        let page = pages::Reader::new(&task_api, &store, is_stale)?.read(read, &query);
        let key = query.key.as_deref().map(kv_client::command::Keys::One);
        let page = page.inspect_err(|status| task_api.log_if_denied(status, "read", key))?;
        Ok(task_api.client.memory.charge_response(page))
    });
    page.await.unwrap_or_else(|_stopped| Err(errors::stopped()))
}

/// Waits until the node has applied all acknowledged writes. Returns `true` if it fell back to possibly stale local
/// state, as in a serializable read.
async fn catch_up_or_stale(api: &Arc<Api>, accepts_stale: bool) -> Result<bool, Status> {
    let mut call = Call::with_default_timeout(api);
    if !accepts_stale {
        return call.catch_up().await.map(|()| false);
    }
    // A node that has just restarted would show an older state than before.
    if !api.service.health().current().has_caught_up {
        return call.catch_up().await.map(|()| false);
    }
    call.deadline = Instant::now() + LEADER_TIMEOUT;
    if api.service.has_leader() && call.catch_up().await.is_ok() {
        return Ok(false);
    }
    Call::with_default_timeout(api).header().await.map(|_| true)
}
