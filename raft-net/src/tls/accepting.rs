//! An incoming TLS stream. The TLS handshake runs during the first read or write.

use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncWrite, BufReader, ReadBuf};
use tokio_rustls::TlsAcceptor;

use super::source_address::AddressCheck;
use super::verifier::Verifier;
use super::x509::Certificate;
use super::{Callers, Tls, rules};
use crate::connector::{Access, BoxStream};

pub(super) struct LazyTlsStream {
    state: State,
    /// Keeps the record of the client's certificate in use, even if the application drops its own clone.
    _access: Access,
}

/// The first byte of a TLS connection.
const HANDSHAKE_RECORD: u8 = 0x16;

enum State {
    Handshake(Pin<Box<dyn Future<Output = io::Result<BoxStream>> + Send>>),
    Ready(BoxStream),
    Failed,
}

/// The inputs to one server-side handshake.
pub(super) struct Handshaker {
    pub(super) source: Option<(IpAddr, AddressCheck)>,
    pub(super) tls: Arc<Tls>,
    pub(super) callers: Callers,
    pub(super) access: Access,
}

impl Handshaker {
    async fn accept_tls(self, stream: BoxStream) -> io::Result<BoxStream> {
        let Self { source, tls, callers, access } = self;
        let (config, verifier) = tls.server_config(callers);
        let stream = match TlsAcceptor::from(config).accept(stream).await {
            Ok(stream) => stream,
            Err(error) if is_certificate_error(&error) => {
                return Err(refuse(&access, &verifier, verifier.explain(error)));
            }
            Err(error) => return Err(verifier.explain(error)),
        };
        let chain = Certificate::parse_all(stream.get_ref().1.peer_certificates().unwrap_or_default())?;
        let checked = authorize(&tls, callers, &chain, source).await;
        checked.map_err(|error| refuse(&access, &verifier, error))?;
        if let Some(certificate) = chain.first() {
            let record = (callers != Callers::Nodes).then(|| tls.client_certs.record(certificate));
            access.grant_with_certificate(certificate.common_name(), certificate.uris(), record);
        }
        Ok(Box::new(stream))
    }

    async fn accept_tls_or_plain(self, stream: BoxStream) -> io::Result<BoxStream> {
        // Only the first byte is buffered. Longer reads bypass the buffer.
        let mut stream = BufReader::with_capacity(1, stream);
        if stream.fill_buf().await? == [HANDSHAKE_RECORD] {
            return self.accept_tls(Box::new(stream)).await;
        }
        self.access.grant_without_tls();
        Ok(Box::new(stream))
    }
}

impl LazyTlsStream {
    pub(super) fn new(stream: BoxStream, handshaker: Handshaker, accepts_plain: bool) -> Self {
        let access = handshaker.access.clone();
        let state = match accepts_plain {
            true => State::Handshake(Box::pin(handshaker.accept_tls_or_plain(stream))),
            false => State::Handshake(Box::pin(handshaker.accept_tls(stream))),
        };
        Self { state, _access: access }
    }

    /// Returns the stream when the handshake is complete.
    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<io::Result<Pin<&mut BoxStream>>> {
        if let State::Handshake(handshake) = &mut self.state {
            let completed = ready!(Pin::new(handshake).poll(context));
            // If `?` returns below, the finished handshake must not be polled again.
            self.state = State::Failed;
            self.state = State::Ready(completed?);
        }
        match &mut self.state {
            State::Ready(stream) => Poll::Ready(Ok(Pin::new(stream))),
            State::Handshake(_) | State::Failed => Poll::Ready(Err(io::ErrorKind::NotConnected.into())),
        }
    }
}

/// Authorises the client after the handshake. `chain` is either empty or already verified.
async fn authorize(
    tls: &Tls,
    callers: Callers,
    chain: &[Certificate],
    source: Option<(IpAddr, AddressCheck)>,
) -> io::Result<()> {
    rules::require_allowed(tls, chain)?;
    if callers == Callers::Nodes {
        rules::require_node(tls, chain.first())?;
    }
    match chain.first().zip(source).filter(|_| tls.options.checks_caller_address) {
        Some((certificate, (source, check))) => check.require(certificate.hosts(), source).await,
        None => Ok(()),
    }
}

fn is_certificate_error(error: &io::Error) -> bool {
    let tls = error.get_ref().and_then(|inner| inner.downcast_ref());
    matches!(tls, Some(rustls::Error::InvalidCertificate(_) | rustls::Error::NoCertificatesPresented))
}

/// Logs the rejected certificate and returns a `PermissionDenied` error. That error kind tells the code that uses the
/// stream that the failure is already logged.
fn refuse(access: &Access, verifier: &Verifier, reason: io::Error) -> io::Error {
    access.log_refusal(verifier.subject(), &reason);
    rules::permission_denied(reason.to_string())
}

impl AsyncRead for LazyTlsStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        ready!(self.poll_ready(context))?.poll_read(context, buffer)
    }
}

impl AsyncWrite for LazyTlsStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_ready(context))?.poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_ready(context))?.poll_write_vectored(context, parts)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_ready(context))?.poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_ready(context))?.poll_shutdown(context)
    }
}
