//! Sends the requests of `object_store` with the HTTP and TLS code that the node already has.
//!
//! Each request has its own connection. A node sends only one every few seconds.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use http_body_util::BodyExt;
use hyper::client::conn::http1;
use hyper::header::{CONNECTION, CONTENT_LENGTH, HOST, HeaderValue};
use hyper::{Method, Uri};
use hyper_util::rt::TokioIo;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpResponseBody,
    HttpService,
};
use raft_net::connector::{Connector, TcpConnector};
use raft_net::tls::{Servers, Tls, TlsConnector, TlsOptions};
use tokio::time::timeout;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The time until the head of an answer, in addition to the time for the body of the request.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(15);

/// A slower upload counts as failed.
const MIN_BYTES_PER_SECOND: u64 = 128 << 10;

#[derive(Clone, Debug)]
pub(super) struct Http(Arc<Tls>);

impl Http {
    /// Trusts the authorities of the system, or those in `$SSL_CERT_FILE`.
    pub(super) fn new() -> io::Result<Self> {
        let mut options = TlsOptions::default();
        options.servers = Servers::Host;
        Ok(Self(Arc::new(Tls::load_with(options).map_err(io::Error::other)?)))
    }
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
        let (authority, is_plain) = (url.authority().ok_or_else(invalid)?, url.scheme_str() == Some("http"));
        let address =
            format!("{}:{}", authority.host(), url.port_u16().unwrap_or(if is_plain { 80 } else { 443 }));
        let connector: Box<dyn Connector> = match is_plain {
            true => Box::new(TcpConnector),
            false => Box::new(TlsConnector::new(TcpConnector, Arc::clone(&self.0))),
        };
        let stream =
            timeout(CONNECT_TIMEOUT, connector.connect(&address)).await.map_err(io::Error::from).flatten();
        let stream = stream.map_err(|error| HttpError::new(HttpErrorKind::Connect, error))?;

        let (bytes, has_body) =
            (request.body().content_length(), [Method::PUT, Method::POST].contains(request.method()));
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
        let patience = ANSWER_TIMEOUT + Duration::from_secs(bytes as u64 / MIN_BYTES_PER_SECOND);
        let answer = timeout(patience, sender.send_request(request)).await;
        let answer =
            answer.map_err(|error| HttpError::new(HttpErrorKind::Timeout, error))?.map_err(interrupted)?;
        Ok(answer.map(|body| HttpResponseBody::new(body.map_err(interrupted))))
    }
}
