//! The command `snapshot save`, which downloads a backup of the store over HTTP.

use std::future::poll_fn;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use base64::prelude::{BASE64_STANDARD, Engine};
use clap::Subcommand;
use hyper::body::{Body, Bytes, Incoming};
use hyper::client::conn::http1;
use hyper::header::{AUTHORIZATION, HOST, WWW_AUTHENTICATE};
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use kv_client::command::AccessError;
use kv_client::protocol::{Credentials, Refusal};
use kv_client::{Cause, Connector, Error, NodeError, Problem};
use tokio::time::timeout;

use crate::clients::connector;
use crate::new_file::NewFile;
use crate::options::Global;
use crate::progress;

/// The maximum wait for the next bytes of the backup. The limit is long, because the node computes the size
/// of the whole backup before it sends the first bytes.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Subcommand)]
pub(crate) enum SnapshotCommand {
    /// Save a backup of the whole store, with its leases and its history, while the cluster runs
    ///
    /// The backup contains every write that was acknowledged before this command. kvd snapshot
    /// verify checks the backup, and kvd snapshot restore creates a new cluster from it.
    Save {
        /// Output file. It appears when the backup is complete, and replaces an older one
        file: PathBuf,
    },
}

pub(crate) async fn snapshot(global: &Global, command: SnapshotCommand) -> Result<()> {
    let SnapshotCommand::Save { file } = command;
    let connector = connector(&global.tls)?;
    let mut last_error = None;
    for endpoint in &global.endpoints {
        match request(&*connector, global, endpoint, "/snapshot").await {
            Ok(response) => return save(response, &file).await.with_context(|| file.display().to_string()),
            Err(error) => last_error = Some(error.context(endpoint.clone())),
        }
    }
    Err(last_error.context("there is no endpoint")?)
}

/// Returns the users who could not log in to an etcd that restores a snapshot of the node at `endpoint`. Returns
/// `None` if the node does not tell: it is down or has an older program, or the user is not root.
pub(crate) async fn locked_out_users(global: &Global, endpoint: &str) -> Option<Vec<String>> {
    let ask = async {
        let connector = connector(&global.tls).ok()?;
        let mut response = request(&*connector, global, endpoint, "/snapshot/locked-out-users").await.ok()?;
        let mut list = Vec::new();
        while let Some(part) = next(&mut response).await.ok()? {
            list.extend(part);
        }
        serde_json::from_slice(&list).ok()
    };
    timeout(global.timeout, ask).await.ok()?
}

/// Requests a page from a node.
async fn request(
    connector: &dyn Connector,
    global: &Global,
    endpoint: &str,
    path: &str,
) -> Result<Response<Incoming>> {
    let stream =
        timeout(global.timeout, connector.connect(endpoint)).await.context("cannot connect in time")??;
    let (mut requests, connection) = http1::handshake(TokioIo::new(stream)).await?;
    // The connection's task ends when the response has been read or dropped.
    tokio::spawn(connection);
    let mut request = Request::get(path).header(HOST, endpoint);
    if let Some(Credentials::Password { user, password }) = &global.login.credentials {
        let login = BASE64_STANDARD.encode(format!("{user}:{}", password.0));
        request = request.header(AUTHORIZATION, format!("Basic {login}"));
    }
    let request = request.body(String::new())?;
    let response = timeout(STALL_TIMEOUT, requests.send_request(request)).await;
    let mut response = response.context("the node does not answer")??;
    let needs_login = response.headers().contains_key(WWW_AUTHENTICATE);
    let problem = match response.status() {
        StatusCode::UNAUTHORIZED if needs_login => match global.login.credentials {
            None => Some(AccessError::NoUser),
            Some(_) => Some(AccessError::WrongPassword),
        },
        StatusCode::FORBIDDEN => Some(AccessError::Denied),
        _ => None,
    };
    if let Some(problem) = problem {
        let node =
            NodeError { address: endpoint.to_owned(), problem: Problem::Refused(Refusal::Access(problem)) };
        return Err(Error::NotApplied(Cause::Refused(Box::new(node))).into());
    }
    if !response.status().is_success() {
        let reason = next(&mut response).await?.unwrap_or_default();
        bail!("the node refuses to send a snapshot: {}", String::from_utf8_lossy(&reason).trim());
    }
    Ok(response)
}

async fn save(mut response: Response<Incoming>, path: &Path) -> Result<()> {
    let started = Instant::now();
    let total = response.body().size_hint().exact().context("the node does not announce the length")?;
    let mut file = NewFile::create(path)?;
    let (bar, mut saved) = (progress::bytes(Some(total)), 0);
    while let Some(part) = next(&mut response).await? {
        file.write_all(&part)?;
        saved += part.len() as u64;
        bar.set_position(saved);
    }
    bar.finish_and_clear();
    ensure!(saved == total, "received {saved} bytes (expected {total}): the connection ended too early");
    file.finish()?;
    eprintln!("saved {:.1} MB in {:.2} s", total as f64 / 1e6, started.elapsed().as_secs_f64());
    Ok(())
}

/// Returns the next bytes of the response, or `None` at its end.
async fn next(response: &mut Response<Incoming>) -> Result<Option<Bytes>> {
    loop {
        let frame = poll_fn(|context| Pin::new(response.body_mut()).poll_frame(context));
        let frame = timeout(STALL_TIMEOUT, frame).await.context("the node has stopped sending")?;
        match frame.transpose()?.map(|frame| frame.into_data()) {
            None => return Ok(None),
            Some(Ok(data)) => return Ok(Some(data)),
            Some(Err(_trailers)) => {}
        }
    }
}
