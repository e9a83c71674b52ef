//! A connection to a running etcd member, with `etcdctl`'s credentials.

use std::env;
use std::fs::File;
use std::io::Write;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail};
use kv_client::etcd::etcdserverpb::{
    AuthenticateRequest, AuthenticateResponse, Member, MemberListRequest, MemberListResponse, RangeRequest,
    RangeResponse, SnapshotRequest, SnapshotResponse, StatusRequest, StatusResponse,
};
use kv_client::grpc::{Grpc, GrpcError};
use raft_net::connector::{Connector, TcpConnector};
use raft_net::tls::{Identity, Servers, Tls, TlsConnector, TlsOptions};
use tokio::time::timeout;

use super::PreflightError;
use crate::config::listen::Port;
use crate::config::url::Url;

pub(super) const CREDENTIALS_HINT: &str = "The preflight needs the same credentials as etcdctl snapshot save: set ETCDCTL_CACERT, \
    ETCDCTL_CERT and ETCDCTL_KEY, and with authentication ETCDCTL_USER and ETCDCTL_PASSWORD";

/// Timeout for connecting, for each response, and for each snapshot chunk.
const TIMEOUT: Duration = Duration::from_secs(20);

/// Bytes to write between fsyncs. Flushing a large backlog of dirty pages would stall etcd's own fsyncs.
const FSYNC_BYTES: usize = 8 << 20;

pub(super) struct Credentials {
    tls: TlsOptions,
    login: Option<AuthenticateRequest>,
}

impl Credentials {
    /// Reads the `ETCDCTL_*` environment variables, falling back to the member's own CA and certificate.
    pub(super) fn new(port: &Port) -> Self {
        let variable = |name: &str| env::var(format!("ETCDCTL_{name}")).ok().filter(|text| !text.is_empty());
        let mut tls = TlsOptions::default();
        tls.authority = variable("CACERT").map(Into::into).or_else(|| port.tls.authority.clone());
        tls.identity = match variable("CERT").zip(variable("KEY")) {
            Some((certificate, key)) => Some(Identity::from_files(certificate.into(), key.into())),
            None => port.tls.identity.clone(),
        };
        tls.accepts_simple_certificates = true;
        let skip_verify = variable("INSECURE_SKIP_TLS_VERIFY");
        let skip_verify = skip_verify.is_some_and(|text| ["1", "t", "true"].contains(&&*text.to_lowercase()));
        let has_auto_tls = port.uses_tls && port.tls.identity.is_none() && tls.authority.is_none();
        tls.servers = if skip_verify || has_auto_tls { Servers::Unverified } else { Servers::Host };
        let login = variable("USER").map(|user| match (variable("PASSWORD"), user.split_once(':')) {
            (None, Some((name, password))) => {
                AuthenticateRequest { name: name.into(), password: password.into() }
            }
            (password, _) => AuthenticateRequest { name: user, password: password.unwrap_or_default() },
        });
        Self { tls, login }
    }

    fn connector(&self, url: &Url) -> Result<Box<dyn Connector>> {
        if !url.is_encrypted() {
            return Ok(Box::new(TcpConnector));
        }
        let tls = Tls::load(self.tls.clone())?;
        Ok(Box::new(TlsConnector::for_http2(TcpConnector, Arc::new(tls))))
    }
}

pub(super) struct Etcd {
    grpc: Grpc,
    pub(super) url: Url,
    /// The status when the connection was made.
    pub(super) status: StatusResponse,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum RequestError {
    #[error(transparent)]
    AuthDisabled(GrpcError),
    #[error(transparent)]
    FutureRevision(GrpcError),
    #[error(transparent)]
    Other(GrpcError),
    #[error("no response within {TIMEOUT:?}")]
    Timeout,
}

impl From<GrpcError> for RequestError {
    /// etcd's errors share gRPC codes, so its own client also identifies them by their status message.
    fn from(error: GrpcError) -> Self {
        let GrpcError::Status { text, .. } = &error else { return Self::Other(error) };
        match text.as_str() {
            "etcdserver: authentication is not enabled" => Self::AuthDisabled(error),
            "etcdserver: mvcc: required revision is a future revision" => Self::FutureRevision(error),
            _ => Self::Other(error),
        }
    }
}

async fn with_timeout<T>(request: impl Future<Output = Result<T, GrpcError>>) -> Result<T, RequestError> {
    let response = timeout(TIMEOUT, request).await.map_err(|_elapsed| RequestError::Timeout)?;
    Ok(response?)
}

impl Etcd {
    /// Connects to the first working URL. If `member_id` is given, skips URLs served by other members.
    pub(super) async fn connect(
        urls: &[Url],
        credentials: &Credentials,
        member_id: Option<u64>,
    ) -> Result<Self> {
        let mut failures = Vec::new();
        for url in urls {
            let url = Url::new(url.address().reachable(), url.is_encrypted());
            match Self::connect_to(url.clone(), credentials).await {
                Ok(etcd) if member_id.is_none_or(|id| id == etcd.member_id()) => return Ok(etcd),
                Ok(_) => failures.push(format!("{url}: a different member is listening at that address")),
                Err(error) => failures.push(format!("{url}: {error}")),
            }
        }
        failures.dedup();
        bail!(failures.join("; "))
    }

    async fn connect_to(url: Url, credentials: &Credentials) -> Result<Self> {
        let mut grpc =
            with_timeout(Grpc::connect(&*credentials.connector(&url)?, url.address().as_str())).await?;
        if let Some(login) = &credentials.login {
            match with_timeout(grpc.call("etcdserverpb.Auth/Authenticate", login)).await {
                Ok(AuthenticateResponse { token, .. }) => grpc = grpc.with_header("token", token),
                Err(RequestError::AuthDisabled(_)) => {}
                Err(error) => return Err(error.into()),
            }
        }
        let status =
            with_timeout(grpc.call("etcdserverpb.Maintenance/Status", &StatusRequest::default())).await?;
        Ok(Self { grpc, url, status })
    }

    pub(super) fn member_id(&self) -> u64 {
        self.status.header.as_ref().map_or(0, |header| header.member_id)
    }

    fn failure(&self, request: &str, error: &RequestError) -> PreflightError {
        if self.status.is_learner {
            return PreflightError::NotReady(
                "this member is a learner: promote or remove it with etcdctl first".to_owned(),
            );
        }
        PreflightError::NotChecked(format!(
            "etcd at {} did not send {request} ({error}). {CREDENTIALS_HINT}",
            self.url
        ))
    }

    pub(super) async fn members(&self) -> Result<Vec<Member>, PreflightError> {
        let response =
            with_timeout(self.grpc.call("etcdserverpb.Cluster/MemberList", &MemberListRequest::default()))
                .await;
        let MemberListResponse { members, .. } =
            response.map_err(|error| self.failure("its members", &error))?;
        Ok(members)
    }

    pub(super) async fn snapshot(&self, file: &mut File) -> Result<(), PreflightError> {
        let failed = |error: RequestError| self.failure("a snapshot", &error);
        let unwritable = |error| {
            PreflightError::NotChecked(format!(
                "cannot write a temporary copy of etcd's database: {error}; set TMPDIR to another directory"
            ))
        };
        let mut call =
            self.grpc.open("etcdserverpb.Maintenance/Snapshot").map_err(|error| failed(error.into()))?;
        call.send(&SnapshotRequest::default());
        call.end();
        let mut dirty_bytes = 0;
        while let Some(SnapshotResponse { blob, .. }) = with_timeout(call.next()).await.map_err(failed)? {
            file.write_all(&blob).map_err(unwritable)?;
            dirty_bytes += blob.len();
            if dirty_bytes >= FSYNC_BYTES {
                file.sync_data().map_err(unwritable)?;
                dirty_bytes = 0;
            }
        }
        Ok(())
    }

    pub(super) async fn range(&self, request: &RangeRequest) -> Result<RangeResponse, RequestError> {
        with_timeout(self.grpc.call("etcdserverpb.KV/Range", request)).await
    }
}
