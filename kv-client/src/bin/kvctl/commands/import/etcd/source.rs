//! The import's etcd client: reads keys, changes and leases, and fails over between servers.

use std::collections::BTreeSet;
use std::env;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use futures_util::future::try_join_all;
use kv_client::etcd::etcdserverpb::watch_request::RequestUnion;
use kv_client::etcd::etcdserverpb::{
    AuthStatusRequest, AuthStatusResponse, AuthUserGetRequest, AuthUserGetResponse, AuthUserListRequest,
    AuthUserListResponse, AuthenticateRequest, AuthenticateResponse, LeaseLeasesRequest, LeaseLeasesResponse,
    LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, RangeRequest, RangeResponse, WatchCreateRequest,
    WatchRequest, WatchResponse,
};
use kv_client::etcd::mvccpb::Event;
use kv_client::grpc::{Call, Grpc, GrpcError};
use kv_client::internal::input::arguments::{items, without_return};
use kv_client::internal::stall::Stalled;
use kv_client::tls::{Tls, TlsConnector, TlsFiles};
use kv_client::{Connector, TcpConnector};
use prost::Message;
use tokio::time::sleep;

use super::leases::MAX_CONCURRENCY;
use super::metered::MeteredConnector;
use super::{EtcdArgs, RESTART_REMEDY, RESTORE_REMEDY};
use crate::exit::Usage;

/// The environment variable that holds the password for `--from-user`.
const PASSWORD_ENV: &str = "KV_ETCD_PASSWORD";

/// The idle timeout as a multiple of `--timeout`. etcd needs extra time to build a whole page before sending it.
const IDLE_TIMEOUT_FACTOR: u32 = 2;

const RETRY_DELAY: Duration = Duration::from_millis(500);

/// The number of attempts to connect to each server. The pauses between them add up to one idle timeout.
const CONNECT_ATTEMPTS: u32 = 20;

/// The initial page size, in keys.
const PAGE_KEYS: i64 = 1000;

/// etcd's marker for an unbounded side of a range: from the first key, or through the last key.
const UNBOUNDED: &[u8] = b"\0";

/// What etcd reveals about its authentication.
pub(super) enum AuthStatus {
    Known(AuthStatusResponse),
    /// The import's user lacks the root role.
    Denied,
    /// etcd is older than 3.5.
    Unsupported,
}

pub(super) struct Source {
    args: EtcdArgs,
    connector: MeteredConnector,
    grpc: Grpc,
    /// The watch of all keys, if it is open on the current connection.
    watch: Option<Call<WatchRequest, WatchResponse>>,
    /// The current page size, in keys. Halved after each timeout.
    page_keys: i64,
}

impl Source {
    pub(super) async fn connect(mut args: EtcdArgs, timeout: Duration) -> Result<Self> {
        args.from_etcd = items(&args.from_etcd);
        if args.from_etcd.is_empty() {
            return Err(Usage("--from-etcd is empty (expected HOST:PORT)").into());
        }
        if args.from_etcd.iter().any(|address| address.contains('@') && !address.starts_with("unix")) {
            return Err(Usage("--from-etcd takes no login: use --from-user and KV_ETCD_PASSWORD").into());
        }
        let is_encrypted = args.from_etcd.iter().any(|address| address.starts_with("https://"));
        if is_encrypted && args.from_ca.is_none() {
            return Err(Usage("etcd uses TLS: add --from-ca with its CA certificate").into());
        }
        let connector: Arc<dyn Connector> = match &args.from_ca {
            None => Arc::new(TcpConnector),
            Some(authority) => {
                let identity = args.from_cert.clone().zip(args.from_key.clone());
                let tls = Tls::load(TlsFiles { authority: authority.clone(), identity })?;
                Arc::new(TlsConnector::for_http2(TcpConnector, Arc::new(tls)))
            }
        };
        let connector = MeteredConnector::new(connector, timeout.saturating_mul(IDLE_TIMEOUT_FACTOR));
        let grpc = connect_next(&mut args, &connector).await?;
        Ok(Self { args, connector, grpc, watch: None, page_keys: PAGE_KEYS })
    }

    /// Sends a request, failing over to another server after a timeout or temporary error.
    async fn call<Q: Message, A: Message + Default>(&mut self, path: &str, request: &Q) -> Result<A> {
        loop {
            let result = self.connector.with_idle_timeout(self.grpc.call(path, request)).await;
            if let Some(response) = self.response_or_reconnect(result).await? {
                return Ok(response);
            }
        }
    }

    /// Unwraps a response. After a timeout or temporary error, reconnects and returns `None` so the caller retries.
    async fn response_or_reconnect<A>(
        &mut self,
        result: Result<Result<A, GrpcError>, Stalled>,
    ) -> Result<Option<A>> {
        match result {
            Ok(Ok(response)) => return Ok(Some(response)),
            Ok(Err(error)) if !is_temporary(&error) => return Err(error).context("etcd"),
            Ok(Err(_)) => sleep(RETRY_DELAY).await,
            // The page may be too large for a slow server, so the next call requests fewer keys.
            Err(_elapsed) => self.page_keys = (self.page_keys / 2).max(1),
        }
        self.reconnect().await?;
        Ok(None)
    }

    /// Connects to the next server. Also drops the watch on the old server, because that watch would wait
    /// indefinitely if the server hangs.
    async fn reconnect(&mut self) -> Result<()> {
        self.watch = None;
        self.grpc = connect_next(&mut self.args, &self.connector).await?;
        Ok(())
    }

    /// Returns the ids of all leases.
    pub(super) async fn leases(&mut self) -> Result<BTreeSet<i64>> {
        let response: LeaseLeasesResponse =
            self.call("etcdserverpb.Lease/LeaseLeases", &LeaseLeasesRequest {}).await?;
        Ok(response.leases.into_iter().map(|lease| lease.id).collect())
    }

    /// Returns the page of keys following `after`. Revision 0 means the latest.
    pub(super) async fn page(&mut self, after: &[u8], revision: i64) -> Result<RangeResponse> {
        let key = if after.is_empty() { UNBOUNDED.to_vec() } else { [after, UNBOUNDED].concat() };
        loop {
            let (key, range_end, limit) = (key.clone().into(), UNBOUNDED.into(), self.page_keys);
            let request = RangeRequest { key, range_end, limit, revision, ..RangeRequest::default() };
            let result =
                self.connector.with_idle_timeout(self.grpc.call("etcdserverpb.KV/Range", &request)).await;
            if let Some(page) = self.response_or_reconnect(result).await? {
                return Ok(page);
            }
        }
    }

    /// Returns the TTL that a lease was granted, or `None` if the lease does not exist.
    pub(super) async fn granted_ttl(&mut self, id: i64) -> Result<Option<Duration>> {
        Ok(self.granted_ttls(&[id]).await?.pop().flatten())
    }

    /// Like [`granted_ttl`](Self::granted_ttl), for many leases.
    pub(super) async fn granted_ttls(&mut self, ids: &[i64]) -> Result<Vec<Option<Duration>>> {
        let mut ttls = Vec::new();
        while ttls.len() < ids.len() {
            let next = ids[ttls.len()..].iter().take(MAX_CONCURRENCY);
            let requests: Vec<_> = next.map(|&id| LeaseTimeToLiveRequest { id, keys: false }).collect();
            let calls =
                requests.iter().map(|request| self.grpc.call("etcdserverpb.Lease/LeaseTimeToLive", request));
            let result = self.connector.with_idle_timeout(try_join_all(calls)).await;
            for LeaseTimeToLiveResponse { ttl, granted_ttl, .. } in
                self.response_or_reconnect(result).await?.unwrap_or_default()
            {
                ttls.push((ttl >= 0).then(|| Duration::from_secs(granted_ttl.max(1).cast_unsigned())));
            }
        }
        Ok(ttls)
    }

    pub(super) async fn auth_status(&mut self) -> Result<AuthStatus> {
        const PERMISSION_DENIED: u16 = 7;
        const UNIMPLEMENTED: u16 = 12;
        match self.call("etcdserverpb.Auth/AuthStatus", &AuthStatusRequest {}).await {
            Ok(status) => Ok(AuthStatus::Known(status)),
            Err(error) => match error.downcast_ref() {
                Some(GrpcError::Status { code: PERMISSION_DENIED, .. }) => Ok(AuthStatus::Denied),
                Some(GrpcError::Status { code: UNIMPLEMENTED, .. }) => Ok(AuthStatus::Unsupported),
                _ => Err(error),
            },
        }
    }

    /// Whether authentication is enabled. If etcd does not say, a denial or a successful login shows it.
    pub(super) async fn has_auth(&mut self) -> Result<bool> {
        Ok(match self.auth_status().await? {
            AuthStatus::Known(status) => status.enabled,
            AuthStatus::Denied => true,
            AuthStatus::Unsupported => self.args.from_user.is_some(),
        })
    }

    /// Returns the users with their roles, both in ascending order.
    pub(super) async fn users(&mut self) -> Result<Vec<(String, Vec<String>)>> {
        let list: AuthUserListResponse =
            self.call("etcdserverpb.Auth/UserList", &AuthUserListRequest {}).await?;
        let mut users = Vec::new();
        for name in list.users {
            let request = AuthUserGetRequest { name: name.clone() };
            let mut user: AuthUserGetResponse = self.call("etcdserverpb.Auth/UserGet", &request).await?;
            user.roles.sort();
            users.push((name, user.roles));
        }
        users.sort();
        Ok(users)
    }

    pub(super) const fn uses_certificate(&self) -> bool {
        self.args.from_cert.is_some()
    }

    /// Watches all keys for changes after revision `last`.
    fn watch(&self, last: i64) -> Result<Call<WatchRequest, WatchResponse>> {
        let watch = self.grpc.open("etcdserverpb.Watch/Watch")?;
        let request = WatchCreateRequest {
            key: UNBOUNDED.into(),
            range_end: UNBOUNDED.into(),
            start_revision: last + 1,
            ..WatchCreateRequest::default()
        };
        watch.send(&WatchRequest { request_union: Some(RequestUnion::CreateRequest(request)) });
        Ok(watch)
    }

    /// Waits for changes after revision `last`, and advances `last`. The result may be empty. Cancel-safe.
    pub(super) async fn next(&mut self, last: &mut i64) -> Result<Vec<Event>> {
        let watch = self.watch.take().map_or_else(|| self.watch(*last), Ok)?;
        match self.watch.insert(watch).next().await {
            Ok(Some(response)) => {
                if response.canceled {
                    bail!(
                        "etcd compacted changes before they were copied, or cancelled the watch: {}; {}",
                        response.cancel_reason,
                        if self.args.keep_revisions { RESTORE_REMEDY } else { RESTART_REMEDY }
                    );
                }
                let newest =
                    response.events.last().and_then(|event| event.kv.as_ref()).map(|pair| pair.mod_revision);
                // Only events advance `last`. That is enough, because a watch of all keys gets an event for
                // every revision. etcd's progress notifications are ignored, because etcd 3.5.1 can report a
                // revision before it has sent the events up to that revision.
                *last = newest.unwrap_or(*last);
                Ok(response.events)
            }
            Ok(None) | Err(_) => {
                self.reconnect().await?;
                Ok(Vec::new())
            }
        }
    }

    pub(super) async fn revision(&mut self) -> Result<i64> {
        Ok(self.count_until(b"").await?.0)
    }

    /// Returns the current revision, and the number of keys.
    pub(super) async fn count(&mut self) -> Result<(i64, u64)> {
        self.count_until(UNBOUNDED).await
    }

    async fn count_until(&mut self, end: &'static [u8]) -> Result<(i64, u64)> {
        let request = RangeRequest {
            key: UNBOUNDED.into(),
            range_end: end.into(),
            count_only: true,
            ..RangeRequest::default()
        };
        let response: RangeResponse = self.call("etcdserverpb.KV/Range", &request).await?;
        Ok((
            response.header.context("etcd's response has no revision")?.revision,
            response.count.cast_unsigned(),
        ))
    }
}

/// Whether the error is retryable: the connection failed, the server has no leader, or the auth token expired.
const fn is_temporary(error: &GrpcError) -> bool {
    const DEADLINE_EXCEEDED: u16 = 4;
    const UNAVAILABLE: u16 = 14;
    const UNAUTHENTICATED: u16 = 16;
    match error {
        GrpcError::Status { code, .. } => matches!(*code, DEADLINE_EXCEEDED | UNAVAILABLE | UNAUTHENTICATED),
        _ => true,
    }
}

/// Connects to the next server that accepts a connection. Each address that is tried moves to the end of the
/// list, even on success. A hung server may still accept connections, so the next reconnect must start with a
/// different server.
async fn connect_next(args: &mut EtcdArgs, connector: &MeteredConnector) -> Result<Grpc> {
    let mut last_error = None;
    for _ in 0..CONNECT_ATTEMPTS {
        for _ in 0..args.from_etcd.len() {
            let address = args.from_etcd[0].clone();
            args.from_etcd.rotate_left(1);
            match connector.with_idle_timeout(log_in(args, connector, &address)).await {
                Ok(Ok(grpc)) => return Ok(grpc),
                Ok(Err(error)) if !is_temporary(&error) => return Err(error).context(address),
                Ok(Err(error)) => last_error = Some(anyhow::Error::new(error).context(address)),
                Err(_elapsed) => last_error = Some(anyhow::anyhow!("{address} does not answer")),
            }
        }
        sleep(connector.idle_timeout / CONNECT_ATTEMPTS).await;
    }
    Err(last_error.context("no etcd address was given")?)
}

/// Connects to an etcd server. With `--from-user`, also logs in and attaches the token to all calls.
async fn log_in(args: &EtcdArgs, connector: &dyn Connector, address: &str) -> Result<Grpc, GrpcError> {
    let address = address.trim_start_matches("http://").trim_start_matches("https://").trim_end_matches('/');
    let grpc = Grpc::connect(connector, address).await?;
    let Some(name) = args.from_user.clone() else { return Ok(grpc) };
    let request =
        AuthenticateRequest { name, password: without_return(&env::var(PASSWORD_ENV).unwrap_or_default()) };
    let response: AuthenticateResponse = grpc.call("etcdserverpb.Auth/Authenticate", &request).await?;
    Ok(grpc.with_header("token", response.token))
}
