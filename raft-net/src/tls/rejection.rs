//! Names the local certificate when the other end rejects it. In TLS 1.3, that alert arrives after the handshake.

use std::io;
use std::path::PathBuf;
use std::pin::Pin;
use std::task::{Context, Poll};

use rustls::{AlertDescription, Error};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::loaded::LocalCert;

/// The certificate that an outgoing connection presents.
pub(super) struct Presented {
    path: PathBuf,
    subject: String,
}

impl Presented {
    pub(super) fn new(cert: &LocalCert) -> Option<Self> {
        Some(Self { path: cert.path.clone(), subject: cert.chain().ok()?[0].subject() })
    }

    pub(super) fn explain(&self, error: io::Error) -> io::Error {
        let Some(Error::AlertReceived(alert)) = error.get_ref().and_then(|inner| inner.downcast_ref()) else {
            return error;
        };
        let reason = match alert {
            AlertDescription::CertificateExpired => {
                "has expired, or is not valid yet: renew it, and check the clocks"
            }
            AlertDescription::CertificateRevoked => "is revoked: replace it",
            _ => return error,
        };
        let Self { path, subject } = self;
        let text =
            format!("{}: the other end says that the certificate {subject:?} {reason}", path.display());
        io::Error::new(error.kind(), text)
    }
}

/// An outgoing TLS stream whose read errors name the rejected certificate.
pub(super) struct Explained<S> {
    pub(super) stream: S,
    pub(super) presented: Presented,
}

impl<S: AsyncRead + Unpin> AsyncRead for Explained<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, buffer).map_err(|error| self.presented.explain(error))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Explained<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
