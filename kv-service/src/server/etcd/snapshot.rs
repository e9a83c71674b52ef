//! Sends a [backup](crate::backup::format) of the store, to etcd clients and to `kvctl snapshot save`.
//!
//! Only the `Snapshot` call can send etcd's format. `GET /snapshot`, which `kvctl` uses, always sends the native format.

mod download_log;

use std::io;
use std::sync::Arc;

use hyper::header::{CONTENT_LENGTH, CONTENT_TYPE, HeaderValue};
use hyper::{Response, StatusCode};
use kv_client::etcd::etcdserverpb::{SnapshotRequest, SnapshotResponse};
use raft_core::state_machine::StateMachine;
use tokio::sync::mpsc;
use tokio::task::{JoinHandle, spawn_blocking};

use super::ETCD_VERSION;
use crate::backup::format::{self, Contents, HASH_BYTES};
use crate::backup::sending::BackupSender;
use crate::server::rpc::framing::Encoding;
use crate::server::rpc::requests::Requests;
use crate::server::rpc::responses::{Outgoing, ResponseSender, spawn_handler, text};
use crate::server::rpc::status::{Code, Status};
use crate::server::rpc::{Api, errors};
use crate::service::WithoutLeader;
use download_log::DownloadLog;

/// Protobuf field number of `SnapshotResponse.blob`.
const BLOB: u32 = 3;

/// A backup that a background thread produces in chunks.
struct Download {
    length: u64,
    has_etcd_format: bool,
    chunks: mpsc::Receiver<Vec<u8>>,
    writer: JoinHandle<io::Result<()>>,
    log: DownloadLog,
}

impl Download {
    async fn start(
        api: &Api,
        prefers_etcd_format: bool,
        without_leader: WithoutLeader,
    ) -> Result<Self, Status> {
        let permit = Arc::clone(&api.service.backup_downloads).try_acquire_owned();
        let permit = permit.map_err(|_all_taken| too_many_downloads())?;
        // The copy would be wrong, or would wait for entries that this node cannot apply. No retry here can help.
        let now = api.service.health().current();
        if now.has_diverged || now.cannot_apply() && api.service.has_leader() {
            api.check_serving().map_err(|reason| Status::new(Code::FailedPrecondition, reason.text))?;
        }
        let store = api
            .service
            .copy_for_backup(api.user, without_leader)
            .await
            .map_err(|refusal| errors::refused(&refusal))
            .inspect_err(|status| api.log_if_denied(status, "snapshot", None))?;
        let copy_guard = store.register_copy();
        let has_etcd_format = prefers_etcd_format && store.allows_etcd_format();
        // The closure owns the permit, because its thread keeps running even if the client cancels the call.
        let measure = move || match has_etcd_format {
            true => Ok((crate::backup::etcd::contents(&store, None)?, permit)),
            false => Ok((Contents::measure(store.freeze())?, permit)),
        };
        let (contents, permit) =
            flatten_join(spawn_blocking(measure).await).map_err(|error| write_error(&error))?;
        let (sender, chunks) = mpsc::channel(1);
        let length = contents.length();
        let dir = api.service.parts().dir.clone();
        let write = move || {
            let _until_written = permit;
            BackupSender::run(contents, copy_guard, &dir, sender, |contents, out| {
                format::write(contents, out)
            })
        };
        let writer = spawn_blocking(write);
        Ok(Self { length, has_etcd_format, chunks, writer, log: DownloadLog::start(api, length) })
    }

    /// Calls `send` with each chunk and the number of bytes remaining. Pauses while the client is not reading.
    async fn for_each_chunk(
        mut self,
        responses: &ResponseSender,
        send: impl Fn(Vec<u8>, u64),
    ) -> Result<(), Status> {
        while let Some(chunk) = self.chunks.recv().await {
            responses.ready_or_stalled(chunk.len()).await?;
            let remaining = self.log.count(&chunk);
            send(chunk, remaining);
        }
        flatten_join(self.writer.await).map_err(|error| write_error(&error))
    }
}

fn too_many_downloads() -> Status {
    Status::new(
        Code::ResourceExhausted,
        "too many backup downloads are in progress on this node: try again later",
    )
}

fn flatten_join<T>(result: Result<io::Result<T>, tokio::task::JoinError>) -> io::Result<T> {
    result.map_err(io::Error::other)?
}

fn write_error(error: &io::Error) -> Status {
    Status::new(Code::Internal, format!("cannot write the snapshot: {error}"))
}

/// Handles a `Snapshot` call by streaming a backup in chunks.
pub(crate) async fn stream(
    api: Arc<Api>,
    mut requests: Requests,
    responses: ResponseSender,
) -> Result<(), Status> {
    requests.next::<SnapshotRequest>().await?;
    // etcd's runbook for quorum loss starts by saving a snapshot from a surviving member, which has no leader.
    let download =
        Download::start(&api, api.service.parts().config.etcd_snapshots, WithoutLeader::UseLocalLog).await?;
    // As in etcd, `remaining_bytes` excludes the trailing hash.
    let uncounted = if download.has_etcd_format { HASH_BYTES } else { 0 };
    let send = |chunk: Vec<u8>, remaining: u64| {
        let remaining_bytes = remaining.saturating_sub(uncounted);
        let head =
            SnapshotResponse { remaining_bytes, version: ETCD_VERSION.to_owned(), ..Default::default() };
        match responses.encoding() {
            Encoding::Json => responses.send(&SnapshotResponse { blob: chunk.into(), ..head }),
            // The blob comes last, so that it is sent without a copy.
            Encoding::Grpc => responses.send_with_last_field(&head, BLOB, chunk),
        }
    };
    download.for_each_chunk(&responses, send).await
}

/// Answers a plain HTTP request with the bytes of a backup. If the state cannot be written, the body is
/// shorter than its `Content-Length`, so the client detects the failure.
pub(crate) async fn http_download(api: &Api, query: Option<&str>) -> Response<Outgoing> {
    let allows_stale = query.is_some_and(|query| query.split('&').any(|pair| pair == "stale=true"));
    let without_leader = if allows_stale { WithoutLeader::UseLocalLog } else { WithoutLeader::Refuse };
    let download = match Download::start(api, false, without_leader).await {
        Ok(download) => download,
        Err(status) => return Encoding::Json.error_response(&status),
    };
    let length = download.length;
    let mut response = Encoding::Json.stream(&api.client.memory, |responses| {
        spawn_handler(api.service.workers(), async move {
            responses.begin_message();
            download.for_each_chunk(&responses, |chunk, _remaining| responses.send_part(chunk)).await?;
            responses.end_message();
            Ok(())
        })
    });
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/octet-stream"));
    headers.insert(CONTENT_LENGTH, length.into());
    response
}

/// Returns a JSON list of the users whose password hash is not bcrypt. They would be locked out if this node's snapshot
/// were restored into etcd. `kvctl doctor` reads the list, which is empty unless etcd-format snapshots are enabled.
pub(crate) async fn locked_out_users(api: &Api) -> Response<Outgoing> {
    if api.check_operator().await.is_err() {
        return text(StatusCode::FORBIDDEN, "only the root role may list the users\n");
    }
    let (access, etcd_snapshots) = (api.service.access(), api.service.parts().config.etcd_snapshots);
    let names = if etcd_snapshots { access.users_without_bcrypt() } else { Vec::new() };
    Encoding::Json.unary_response(serde_json::json!(names).to_string().into())
}
