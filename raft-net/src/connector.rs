//! Opens and accepts byte streams. Production uses TCP, and tests use streams in memory. Other
//! implementations can simulate network faults.

mod memory;
#[cfg(feature = "tls")]
mod refusal_log;
mod tcp;
mod unix;

pub use memory::{MemoryListener, MemoryNetwork};
#[cfg(feature = "tls")]
pub(crate) use refusal_log::RefusalLog;
pub use tcp::{PeerConnector, TcpConnector, TcpListener, socket_addresses};
pub use unix::{UNIX_PREFIX, UnixListener};

use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, Waker};

use async_trait::async_trait;
use bytes::Buf;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};

/// A reliable, ordered, bidirectional byte stream.
pub trait ByteStream: AsyncRead + AsyncWrite + Send + Unpin + 'static {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin + 'static> ByteStream for S {}

/// A byte stream of any kind.
pub type BoxStream = Box<dyn ByteStream>;

/// Opens outgoing streams.
#[async_trait]
pub trait Connector: Send + Sync + 'static {
    /// Connects to `address` (`host:port` for TCP). Resolves the host name on every call. This method has no
    /// timeout, so the caller must apply one.
    ///
    /// # Errors
    /// The operating system's error. The caller retries later.
    async fn connect(&self, address: &str) -> io::Result<BoxStream>;

    /// Resolves the host name in `address`, so that a caller can apply separate timeouts to the DNS lookup and to each
    /// connection attempt. The default returns `address` itself.
    ///
    /// # Errors
    /// The resolver's error.
    async fn resolve(&self, address: &str) -> io::Result<Vec<String>> {
        Ok(vec![address.to_owned()])
    }

    /// Like [`connect`](Self::connect), but uses an address returned by [`resolve`](Self::resolve).
    ///
    /// # Errors
    /// The errors of [`connect`](Self::connect).
    async fn connect_resolved(&self, address: &str, resolved: &str) -> io::Result<BoxStream> {
        _ = address;
        self.connect(resolved).await
    }

    /// Whether the streams are encrypted, so that a password may be sent to any address.
    fn is_encrypted(&self) -> bool {
        false
    }
}

#[async_trait]
impl Connector for Arc<dyn Connector> {
    async fn connect(&self, address: &str) -> io::Result<BoxStream> {
        (**self).connect(address).await
    }

    async fn resolve(&self, address: &str) -> io::Result<Vec<String>> {
        (**self).resolve(address).await
    }

    async fn connect_resolved(&self, address: &str, resolved: &str) -> io::Result<BoxStream> {
        (**self).connect_resolved(address, resolved).await
    }

    fn is_encrypted(&self) -> bool {
        (**self).is_encrypted()
    }
}

/// A stream that a listener has accepted.
pub struct Accepted {
    /// The stream.
    pub stream: BoxStream,
    /// A description of the remote end, for logs.
    pub remote: String,
    /// Whether the remote end is authorized to use this node.
    pub access: Access,
}

impl Accepted {
    /// Wraps an accepted stream, and grants access to the remote end.
    pub fn new(stream: impl ByteStream, remote: String) -> Self {
        Self { stream: Box::new(stream), remote, access: Access::default() }
    }
}

/// Whether the remote end is authorized to use this node. The default value grants access. If the listener requires a
/// client certificate, access is granted during the TLS handshake. The handshake runs during the first read, so check
/// access only after reading from the stream.
#[derive(Clone, Debug, Default)]
pub struct Access(Option<Arc<AccessState>>);

#[derive(Debug, Default)]
struct AccessState {
    is_granted: AtomicBool,
    is_encrypted: AtomicBool,
    common_name: OnceLock<Option<String>>,
    uris: OnceLock<Vec<String>>,
    /// The listener's log of rejected certificates, and the remote address to report in it.
    #[cfg(feature = "tls")]
    refusal_log: Option<(Arc<RefusalLog>, String)>,
    /// Tells the listener that the certificate is still in use.
    #[cfg(feature = "tls")]
    certificate_record: OnceLock<Option<Arc<()>>>,
}

impl Access {
    /// Creates an `Access` that refuses the remote end until [`grant`](Self::grant) is called.
    #[must_use]
    pub fn refused() -> Self {
        Self(Some(Arc::default()))
    }

    /// Grants access to the remote end. All clones of this value see the change.
    pub fn grant(&self) {
        if let Some(state) = &self.0 {
            state.is_granted.store(true, Ordering::Relaxed);
        }
    }

    /// Whether the remote end is authorized to use this node.
    #[must_use]
    pub fn is_granted(&self) -> bool {
        self.0.as_ref().is_none_or(|state| state.is_granted.load(Ordering::Relaxed))
    }

    /// Whether the stream uses TLS.
    #[must_use]
    pub fn is_encrypted(&self) -> bool {
        self.0.as_ref().is_some_and(|state| state.is_encrypted.load(Ordering::Relaxed))
    }

    /// Whether the remote end presented a valid certificate.
    #[must_use]
    pub fn has_certificate(&self) -> bool {
        self.0.as_ref().is_some_and(|state| state.common_name.get().is_some())
    }

    /// The common name in the verified certificate of the remote end.
    #[must_use]
    pub fn common_name(&self) -> Option<&str> {
        self.0.as_ref()?.common_name.get()?.as_deref()
    }

    /// The URIs among the alternative names in the verified certificate of the remote end.
    #[must_use]
    pub fn uris(&self) -> &[String] {
        self.0.as_ref().and_then(|state| state.uris.get()).map_or(&[], Vec::as_slice)
    }
}

#[cfg(feature = "tls")]
impl Access {
    /// Logs that a request was rejected for lack of a client certificate, subject to the listener's log rate limit. The
    /// application must call this, because only it knows which requests need a certificate.
    pub fn log_missing_certificate(&self) {
        self.log_refusal(
            "",
            &"the client presented no certificate: use a certificate signed by this port's CA",
        );
    }

    pub(crate) fn log_refusal(&self, subject: &str, reason: &dyn std::fmt::Display) {
        if let Some((log, remote)) = self.0.as_ref().and_then(|state| state.refusal_log.as_ref()) {
            log.write(remote, subject, reason);
        }
    }

    pub(crate) fn encrypted(is_granted: bool, log: &Arc<RefusalLog>, remote: &str) -> Self {
        Self(Some(Arc::new(AccessState {
            is_granted: is_granted.into(),
            is_encrypted: true.into(),
            refusal_log: Some((Arc::clone(log), remote.to_owned())),
            ..AccessState::default()
        })))
    }

    /// Grants access and marks the connection as plaintext.
    pub(crate) fn grant_without_tls(&self) {
        if let Some(state) = &self.0 {
            state.is_encrypted.store(false, Ordering::Relaxed);
        }
        self.grant();
    }

    pub(crate) fn grant_with_certificate(
        &self,
        common_name: Option<String>,
        uris: Vec<String>,
        record: Option<Arc<()>>,
    ) {
        if let Some(state) = &self.0 {
            // A URI can restrict what the name stands for, so the name must never be visible without it.
            state.uris.get_or_init(|| uris);
            state.common_name.get_or_init(|| common_name);
            state.certificate_record.get_or_init(|| record);
        }
        self.grant();
    }
}

/// Accepts incoming streams.
#[async_trait]
pub trait Listener: Send + 'static {
    /// Waits for the next stream. Cancel-safe: if the future is dropped, no stream is lost.
    ///
    /// # Errors
    /// The operating system's error, for example too many open files. The caller retries after a delay.
    async fn accept(&mut self) -> io::Result<Accepted>;
}

/// Writes some bytes of `out` to the stream, or flushes the stream if `out` is empty. Returns `true` if
/// unsent bytes may remain in `out` or in the stream's buffer. The call can be cancelled safely.
///
/// # Errors
/// The error of the stream, or [`WriteZero`](io::ErrorKind::WriteZero) if the stream accepts no more bytes.
pub async fn write_some(writer: &mut (impl AsyncWrite + Unpin), out: &mut impl Buf) -> io::Result<bool> {
    if !out.has_remaining() {
        return writer.flush().await.map(|()| false);
    }
    if writer.write_buf(out).await? == 0 {
        return Err(io::ErrorKind::WriteZero.into());
    }
    if out.has_remaining() {
        return Ok(true);
    }
    // Try to flush once, without waiting. On plain TCP this always succeeds, because the stream has no
    // user-space buffer.
    match Pin::new(writer).poll_flush(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(flushed) => flushed.map(|()| false),
        Poll::Pending => Ok(true),
    }
}
