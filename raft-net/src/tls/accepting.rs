//! An incoming TLS stream. The TLS handshake runs during the first read or write.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use rustls::client::verify_server_name;
use rustls::pki_types::ServerName;
use rustls::server::ParsedCertificate;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_rustls::Accept;
use tokio_rustls::server::TlsStream;

use super::{Callers, NODE_NAME, explained};
use crate::connector::{Access, BoxStream};

/// An accepted stream.
pub(super) struct Accepting {
    state: State,
    callers: Callers,
    access: Access,
}

enum State {
    Handshake(Accept<BoxStream>),
    Ready(TlsStream<BoxStream>),
    /// The handshake has failed.
    Failed,
}

impl Accepting {
    pub(super) fn new(handshake: Accept<BoxStream>, callers: Callers, access: Access) -> Self {
        Self { state: State::Handshake(handshake), callers, access }
    }

    /// Returns the stream when the handshake is complete.
    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<io::Result<Pin<&mut TlsStream<BoxStream>>>> {
        if let State::Handshake(handshake) = &mut self.state {
            let completed = ready!(Pin::new(handshake).poll(context));
            self.state = State::Failed;
            let stream = completed.map_err(explained)?;
            if self.callers == Callers::Nodes {
                require_node(&stream)?;
            }
            // The handshake has already verified any certificate, so its presence is enough to grant access.
            if stream.get_ref().1.peer_certificates().is_some() {
                self.access.grant();
            }
            self.state = State::Ready(stream);
        }
        match &mut self.state {
            State::Ready(stream) => Poll::Ready(Ok(Pin::new(stream))),
            State::Handshake(_) | State::Failed => Poll::Ready(Err(io::ErrorKind::NotConnected.into())),
        }
    }
}

/// Refuses a caller whose certificate is not that of a node. The handshake has already checked the CA's
/// signature, so this function checks only the name.
fn require_node(stream: &TlsStream<BoxStream>) -> io::Result<()> {
    let (_, connection) = stream.get_ref();
    let certificate = connection.peer_certificates().and_then(<[_]>::first);
    let name = ServerName::try_from(NODE_NAME).expect("the name is valid");
    let is_node = certificate.is_some_and(|certificate| {
        ParsedCertificate::try_from(certificate)
            .is_ok_and(|parsed| verify_server_name(&parsed, &name).is_ok())
    });
    if is_node {
        return Ok(());
    }
    let refusal =
        format!("the caller's certificate is not that of a node (expected the DNS name {NODE_NAME})");
    Err(io::Error::new(io::ErrorKind::PermissionDenied, refusal))
}

impl AsyncRead for Accepting {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        ready!(self.poll_ready(context))?.poll_read(context, into)
    }
}

impl AsyncWrite for Accepting {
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
