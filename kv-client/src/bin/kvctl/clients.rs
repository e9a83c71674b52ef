//! Builds clients from the connection options, and closes their sessions on exit.

use std::sync::Arc;

use anyhow::Result;
use kv_client::tls::{Identity, Servers, Tls, TlsConnector, TlsError, TlsOptions};
use kv_client::{Client, Connector, Options, TcpConnector};
use raft_net::internal::is_missing_pem;
use tokio::task::JoinSet;

use crate::exit::Usage;
use crate::options::{Global, TlsArgs};

/// Creates a client for the configured endpoints. With `exactly_once`, writes use a session, so a single write costs
/// three commits (open, write, close) instead of one.
pub(crate) fn connect(global: &Global, exactly_once: bool) -> Result<Client> {
    let defaults = Options::default();
    let mut attempt_timeout = defaults.attempt_timeout;
    if global.endpoints_only {
        // The endpoint may forward a write to the leader. Without a session, that write cannot be retried after an
        // attempt times out, so the attempt timeout grows with `--timeout`.
        attempt_timeout = attempt_timeout.max(2 * global.grace());
    }
    let options = Options {
        deadline: global.timeout,
        attempt_timeout,
        // `kvctl shell` reuses this client for commands that may have a longer `--timeout`. A long connect timeout is
        // harmless, because each request still has its own deadline.
        connect_timeout: global.timeout.max(defaults.deadline),
        exactly_once,
        endpoints_only: global.endpoints_only,
        serializable_anywhere: true,
        credentials: global.login.credentials.clone(),
        ..defaults
    };
    let client = Client::with_connector(&global.endpoints, options, connector(&global.tls)?)?;
    client.allow_relays();
    Ok(client)
}

/// Creates a client that sends no password.
pub(crate) fn anonymous(global: &Global) -> Result<Client> {
    let mut without_login = global.clone();
    without_login.login.credentials = None;
    connect(&without_login, false)
}

/// Returns a TLS connector if the command line has TLS options, and a plain TCP connector otherwise.
pub(crate) fn connector(args: &TlsArgs) -> Result<Arc<dyn Connector>> {
    let TlsArgs { tls_ca, tls_cert, tls_key, tls_verify_host, servers, loaded } = args.clone();
    let uses_tls = tls_ca.is_some() || servers.is_some();
    let identity = match (tls_cert, tls_key) {
        (None, None) if uses_tls => None,
        (None, None) if tls_verify_host => return Err(Usage("--tls-verify-host needs --tls-ca").into()),
        (None, None) => return Ok(Arc::new(TcpConnector)),
        (Some(certificate), Some(key)) if uses_tls => Some(Identity::from_files(certificate, key)),
        _ => return Err(Usage("--tls-cert and --tls-key must be used together, and need --tls-ca").into()),
    };
    let mut options = TlsOptions::default();
    options.authority = tls_ca;
    options.identity = identity;
    options.host_setting = Some("--tls-verify-host");
    if let Some(servers) = servers.or(tls_verify_host.then_some(Servers::Host)) {
        options.servers = servers;
        options.accepts_simple_certificates = true;
    }
    let tls = match loaded.get() {
        Some(tls) => Arc::clone(tls),
        None => Arc::new(Tls::load(options).map_err(|error| name_missing_file(args, error))?),
    };
    Ok(Arc::new(TlsConnector::new(TcpConnector, Arc::clone(loaded.get_or_init(|| tls)))))
}

/// The error does not show the name of a missing file, so add its option.
fn name_missing_file(args: &TlsArgs, error: TlsError) -> anyhow::Error {
    let files = [("--tls-ca", &args.tls_ca), ("--tls-cert", &args.tls_cert), ("--tls-key", &args.tls_key)];
    match files.into_iter().find(|(_, path)| path.as_deref().is_some_and(is_missing_pem)) {
        Some((option, _)) => anyhow::Error::new(error).context(format!("{option} names no file")),
        None => error.into(),
    }
}

/// Closes the sessions of these clients. A failure is harmless and not reported, because the cluster removes
/// idle sessions by itself.
pub(crate) async fn close(global: &Global, clients: impl IntoIterator<Item = Client>) {
    let deadline = global.grace();
    let clients = clients.into_iter().map(|client| client.with_deadline(deadline));
    let mut closing: JoinSet<_> = clients.map(|client| async move { client.close().await }).collect();
    while closing.join_next().await.is_some() {}
}
