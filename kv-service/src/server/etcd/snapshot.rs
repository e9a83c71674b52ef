//! Sends a [backup](crate::backup::format) of the store, to etcd clients and to `kvctl snapshot save`.
//!
//! Only the `Snapshot` call can send etcd's format. `GET /snapshot`, which `kvctl` uses, always sends the native format.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use hyper::header::{CONTENT_LENGTH, CONTENT_TYPE, HeaderValue};
use hyper::{Response, StatusCode};
use kv_client::etcd::etcdserverpb::{SnapshotRequest, SnapshotResponse};
use raft_core::state_machine::StateMachine;
use tokio::sync::mpsc;
use tokio::task::{JoinHandle, spawn_blocking};

use super::ETCD_VERSION;
use crate::backup::format::{Contents, HASH_BYTES};
use crate::backup::sending::Sending;
use crate::server::rpc::framing::Encoding;
use crate::server::rpc::requests::Requests;
use crate::server::rpc::responses::{Outgoing, ResponseSender, in_task, text};
use crate::server::rpc::status::{Code, Status};
use crate::server::rpc::{Api, errors};
use crate::service::WithoutLeader;

/// A backup that a background thread produces in chunks.
struct Download {
    length: u64,
    has_etcd_format: bool,
    parts: mpsc::Receiver<Vec<u8>>,
    writing: JoinHandle<io::Result<()>>,
}

impl Download {
    async fn start(
        api: &Api,
        prefers_etcd_format: bool,
        without_leader: WithoutLeader,
    ) -> Result<Self, Status> {
        let permit = Arc::clone(&api.service.downloads).try_acquire_owned();
        let permit = permit.map_err(|_all_taken| too_many())?;
        api.service.refuse_if_diverged().map_err(|_| errors::diverged_backup())?;
        let store = api
            .service
            .copy_for_backup(api.user, without_leader)
            .await
            .map_err(|refusal| errors::refused(&refusal))?;
        let held = store.hold();
        let has_etcd_format = prefers_etcd_format && store.allows_etcd_format();
        // The closure owns the permit, because its thread keeps running even if the client cancels the call.
        let measure = move || match has_etcd_format {
            true => Ok((crate::backup::etcd::contents(&store, None)?, permit)),
            false => Ok((Contents::of(store.freeze())?, permit)),
        };
        let (contents, permit) = joined(spawn_blocking(measure).await).map_err(|error| failed(&error))?;
        let (sender, parts) = mpsc::channel(1);
        let length = contents.length();
        let dir = api.service.parts().dir.clone();
        let write = move || {
            let _until_written = permit;
            Sending::run(contents, held, &dir, sender)
        };
        let writing = spawn_blocking(write);
        Ok(Self { length, has_etcd_format, parts, writing })
    }

    /// Calls `pass` with each chunk and the number of bytes remaining. Pauses while the client is not reading.
    async fn pass_on(mut self, answers: &ResponseSender, pass: impl Fn(Vec<u8>, u64)) -> Result<(), Status> {
        let mut left = self.length;
        while let Some(part) = self.parts.recv().await {
            answers.ready_or_stalled(part.len()).await?;
            left -= part.len() as u64;
            pass(part, left);
        }
        joined(self.writing.await).map_err(|error| failed(&error))
    }
}

fn too_many() -> Status {
    Status::new(
        Code::ResourceExhausted,
        "too many backup downloads are in progress on this node: try again later",
    )
}

fn joined<T>(result: Result<io::Result<T>, tokio::task::JoinError>) -> io::Result<T> {
    result.map_err(io::Error::other)?
}

fn failed(error: &io::Error) -> Status {
    Status::new(Code::Internal, format!("cannot write the snapshot: {error}"))
}

/// Handles a `Snapshot` call by streaming a backup in chunks.
pub(crate) async fn stream(
    api: Arc<Api>,
    mut requests: Requests,
    answers: ResponseSender,
) -> Result<(), Status> {
    requests.next::<SnapshotRequest>().await?;
    // etcd's runbook for quorum loss starts by saving a snapshot from a surviving member, which has no leader.
    let download =
        Download::start(&api, api.service.parts().config.etcd_snapshots, WithoutLeader::SavesOwnLog).await?;
    // As in etcd, `remaining_bytes` excludes the trailing hash.
    let uncounted = if download.has_etcd_format { HASH_BYTES } else { 0 };
    let pass = |part, left: u64| {
        let remaining_bytes = left.saturating_sub(uncounted);
        let (blob, version) = (Bytes::from(part), ETCD_VERSION.to_owned());
        answers.send(&SnapshotResponse { header: None, remaining_bytes, blob, version });
    };
    download.pass_on(&answers, pass).await
}

/// Answers a plain HTTP request with the bytes of a backup. If the state cannot be written, the body is
/// shorter than its `Content-Length`, so the client detects the failure.
pub(crate) async fn file(api: &Api, query: Option<&str>) -> Response<Outgoing> {
    let allows_stale = query.is_some_and(|query| query.split('&').any(|pair| pair == "stale=true"));
    let without_leader = if allows_stale { WithoutLeader::SavesOwnLog } else { WithoutLeader::Refuses };
    let download = match Download::start(api, false, without_leader).await {
        Ok(download) => download,
        Err(status) => return Encoding::Json.failed(&status),
    };
    let length = download.length;
    let mut response = Encoding::Json.stream(&api.client.memory, |answers| {
        in_task(api.service.workers(), async move {
            answers.begin_message();
            download.pass_on(&answers, |part, _left| answers.send_part(part)).await?;
            answers.end_message();
            Ok(())
        })
    });
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/octet-stream"));
    headers.insert(CONTENT_LENGTH, length.into());
    response
}

/// Returns a JSON list, for `kvctl doctor`, of the users who would be locked out if this node's snapshot were restored
/// into etcd. The list is empty unless etcd-format snapshots are enabled.
pub(crate) async fn locked_out_users(api: &Api) -> Response<Outgoing> {
    if api.check_operator().await.is_err() {
        return text(StatusCode::FORBIDDEN, "only the root role may list the users\n");
    }
    let (access, matters) = (api.service.access(), api.service.parts().config.etcd_snapshots);
    let names = if matters { access.users_without_bcrypt() } else { Vec::new() };
    Encoding::Json.whole(serde_json::json!(names).to_string().into())
}
