//! An HTTP client for `object_store`, built on the node's existing HTTP and TLS stack.
//!
//! Connections are not pooled, because a node sends only one request every few seconds.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use async_trait::async_trait;
use http_body_util::{BodyExt, Collected, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper::header::{CONNECTION, CONTENT_LENGTH, DATE, HOST, HeaderValue};
use hyper::{Method, Response, StatusCode, Uri};
use hyper_util::client::proxy::matcher::Matcher;
use hyper_util::rt::TokioIo;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpResponseBody,
    HttpService,
};
use parking_lot::Mutex;
use raft_net::connector::{BoxStream, Connector, TcpConnector};
use raft_net::tls::{Servers, Tls, TlsConnector, TlsOptions};
use tokio::time::timeout;

use super::env_vars::EnvVars;
use super::proxy::Route;
use super::{error_response, listing};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The timeout for the response headers, on top of the time allowed for the upload.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);

/// The assumed minimum upload throughput, used to compute timeouts.
const MIN_BYTES_PER_SECOND: u64 = 128 << 10;

/// The size limit for an error response body.
const MAX_ERROR_BYTES: usize = 64 << 10;

/// Clones share the same state.
#[derive(Clone, Debug)]
pub(super) struct Http(Arc<State>);

#[derive(Debug)]
struct State {
    /// The TLS configurations to try, in order. If `AWS_CA_BUNDLE` is set, the first trusts its CAs. The last trusts
    /// the system CAs, or those in `SSL_CERT_FILE`.
    tls_configs: Vec<Arc<Tls>>,
    proxies: Matcher,
    /// The HTTP Date header of the last response.
    date: Mutex<Option<SystemTime>>,
    has_connected: AtomicBool,
}

impl Http {
    pub(super) fn new(variables: &EnvVars) -> io::Result<Self> {
        let mut tls_configs = Vec::new();
        for ca_file in variables.ca_bundle().map(Some).into_iter().chain([None]) {
            let mut options = TlsOptions::default();
            options.servers = Servers::Host;
            options.authority = ca_file;
            match Tls::load(options.clone()) {
                Err(error) if options.authority.is_some() => {
                    tracing::warn!("the backup ignores the environment variable AWS_CA_BUNDLE: {error}");
                }
                loaded => tls_configs.push(Arc::new(loaded.map_err(io::Error::other)?)),
            }
        }
        let proxies = variables.proxies();
        Ok(Self(Arc::new(State {
            tls_configs,
            proxies,
            date: Mutex::default(),
            has_connected: false.into(),
        })))
    }

    /// Returns and clears the HTTP Date header of the last response.
    pub(super) fn take_date(&self) -> Option<SystemTime> {
        self.0.date.lock().take()
    }

    /// Tries the proxy first, then falls back to a direct connection. `HTTPS_PROXY` is often set for other programs,
    /// and that proxy may be unable to reach a bucket on the local network.
    async fn open(&self, url: &Uri, address: &str) -> io::Result<BoxStream> {
        if url.scheme_str() == Some("http") {
            return timeout(CONNECT_TIMEOUT, TcpConnector.connect(address)).await?;
        }
        let proxy = self.0.proxies.intercept(url).filter(|proxy| proxy.uri().scheme_str() == Some("http"));
        let mut first_error = None;
        for route in proxy.map(Some).into_iter().chain([None]).map(Route) {
            for tls in &self.0.tls_configs {
                let connector = TlsConnector::new(route.clone(), Arc::clone(tls));
                match timeout(CONNECT_TIMEOUT, connector.connect(address))
                    .await
                    .map_err(io::Error::from)
                    .flatten()
                {
                    Ok(stream) => return Ok(stream),
                    Err(error) => first_error = first_error.or(Some(error)),
                }
            }
        }
        Err(first_error.unwrap_or_else(|| io::ErrorKind::NotConnected.into()))
    }
}

/// Replaces an error response's body with a redacted summary.
async fn redact_error(response: Response<Incoming>, secrets: &[String]) -> HttpResponse {
    let (mut head, body) = response.into_parts();
    let body = timeout(RESPONSE_TIMEOUT, Limited::new(body, MAX_ERROR_BYTES).collect()).await;
    let body = body.ok().and_then(Result::ok).map(Collected::to_bytes).unwrap_or_default();
    let mut summary = error_response::summary(&body, secrets);
    let region = head.headers.get("x-amz-bucket-region").and_then(|region| region.to_str().ok());
    if let Some(region) = region.filter(|_| head.status.is_redirection()) {
        summary = format!("the bucket is in another region: set AWS_REGION={region}");
        // Change the status, because `object_store` discards the body of a redirect.
        head.status = StatusCode::BAD_REQUEST;
    }
    Response::from_parts(head, summary.into())
}

impl HttpConnector for Http {
    fn connect(&self, _options: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait]
impl HttpService for Http {
    async fn call(&self, mut request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let url = request.uri().clone();
        let invalid =
            || HttpError::new(HttpErrorKind::InvalidRequest, io::Error::other("the URL has no host"));
        let authority = url.authority().ok_or_else(invalid)?;
        let default_port = if url.scheme_str() == Some("http") { 80 } else { 443 };
        let address = format!("{}:{}", authority.host(), url.port_u16().unwrap_or(default_port));
        let stream = self.open(&url, &address).await.map_err(|error| {
            // Treat this as an outage only if we have connected before, or the connection was refused (as during a server
            // restart). Otherwise a wrong host name or certificate is more likely.
            let is_outage = self.0.has_connected.load(Ordering::Relaxed)
                || error.kind() == io::ErrorKind::ConnectionRefused;
            HttpError::new(if is_outage { HttpErrorKind::Connect } else { HttpErrorKind::Unknown }, error)
        })?;
        self.0.has_connected.store(true, Ordering::Relaxed);

        let secrets = error_response::secrets(request.headers(), url.query());
        let bytes = request.body().content_length();
        let has_body = [Method::PUT, Method::POST].contains(request.method());
        *request.uri_mut() = url.path_and_query().cloned().map_or_else(Uri::default, Uri::from);
        let headers = request.headers_mut();
        headers.entry(HOST).or_insert(HeaderValue::from_str(authority.as_str()).map_err(|_| invalid())?);
        headers.insert(CONNECTION, HeaderValue::from_static("close"));
        if has_body {
            headers.insert(CONTENT_LENGTH, bytes.into());
        }
        let interrupted = |error| HttpError::new(HttpErrorKind::Interrupted, error);
        let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(interrupted)?;
        tokio::spawn(connection);
        let response_timeout = RESPONSE_TIMEOUT + Duration::from_secs(bytes as u64 / MIN_BYTES_PER_SECOND);
        let response = timeout(response_timeout, sender.send_request(request)).await;
        let response =
            response.map_err(|error| HttpError::new(HttpErrorKind::Timeout, error))?.map_err(interrupted)?;
        let date =
            response.headers().get(DATE).and_then(|date| httpdate::parse_http_date(date.to_str().ok()?).ok());
        *self.0.date.lock() = date;
        if !response.status().is_success() {
            return Ok(redact_error(response, &secrets).await);
        }
        if url.query().is_some_and(|query| query.split('&').any(|pair| pair == "list-type=2")) {
            let (head, body) = response.into_parts();
            let xml = body.collect().await.map_err(interrupted)?.to_bytes();
            return Ok(Response::from_parts(
                head,
                listing::without_foreign_keys(&String::from_utf8_lossy(&xml)).into(),
            ));
        }
        Ok(response.map(|body| HttpResponseBody::new(body.map_err(interrupted))))
    }
}
