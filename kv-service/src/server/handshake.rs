//! The server side of a new client connection: detects the protocol, and performs the native handshake.

use std::io::ErrorKind;
use std::net::IpAddr;

use bytes::{Buf, BytesMut};
use kv_client::FRAME_LIMITS;
use kv_client::command::UserId;
use kv_client::protocol::{
    ClientHello, Credentials, HelloRefusal, PREAMBLE, ProtocolRange, Refusal, ServerHello, Welcome,
    decode_head, encode_head,
};
use raft_net::connector::{Access, BoxStream};
use raft_net::frame::{Frame, FrameDecoder, WriteBuffer};
use raft_net::preamble::{Preamble, PreambleError};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{MissedTickBehavior, interval, timeout};

use super::close::close_gracefully;
use super::error::ConnectionError;
use super::rpc::errors::REVOKED_CERTIFICATE;
use super::rpc::policy::{Claim, Policy};
use crate::limits::{
    CLOSE_TIMEOUT, HELLO_FRAME_LIMITS, HELLO_TIMEOUT, IDLE_READ_BUFFER_BYTES, REQUEST_FRAME_LIMITS,
};
use crate::server::http::Version;
use crate::service::{self, Service};

/// A protocol that this port supports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Protocol {
    /// The protocol of `kv_client::protocol`.
    Native,
    /// The protocol of `server::http`.
    Http(Version),
}

/// Detects the protocol of a connection by its first bytes. New protocols must be added to this
/// function.
pub(super) fn detect_protocol(first: [u8; PREAMBLE.len()]) -> Option<Protocol> {
    match &first {
        &PREAMBLE => Some(Protocol::Native),
        b"PRI " => Some(Protocol::Http(Version::Http2)),
        b"GET " | b"POST" | b"PUT " | b"HEAD" | b"DELE" | b"OPTI" | b"PATC" => {
            Some(Protocol::Http(Version::Http1))
        }
        _ => None,
    }
}

/// A client whose protocol is known.
pub(crate) enum Negotiated {
    /// A client of the native protocol, after the handshake.
    Native(NativeConnection),
    /// An HTTP client. The stream starts with the bytes in `first`, which were already read.
    Http { version: Version, stream: BoxStream, first: BytesMut },
}

/// Whether the node can accept another connection without exceeding its limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Capacity {
    Available,
    /// The node has no memory for another client, but briefly serves operator requests that free memory.
    NoMemory,
    /// The connection is refused. An HTTP client can still check the health of the node.
    Full {
        max_connections: u32,
    },
    /// The connection belongs to the port for metrics and probes, which has its own limit.
    Monitoring,
}

/// A connection, and the bytes that were already read from it.
pub(crate) struct NativeConnection {
    pub(crate) stream: BoxStream,
    pub(crate) read_buffer: BytesMut,
    pub(crate) decoder: FrameDecoder,
    pub(crate) caller: service::Caller,
    /// The negotiated protocol version.
    pub(crate) protocol: u16,
    /// The cluster's token-signing secret at the time of the login. The login ends when the secret changes.
    pub(crate) secret: Option<[u8; 32]>,
}

/// Detects the protocol of a client. In the native protocol, also receives the client's hello
/// message and answers it.
///
/// # Errors
/// The reason why the connection is closed. If a hello message was refused, the client has received
/// the reason.
pub(crate) async fn negotiate(
    stream: BoxStream,
    access: &Access,
    service: &Service,
    policy: &Policy,
    capacity: Capacity,
    source: Option<IpAddr>,
) -> Result<Negotiated, ConnectionError> {
    let decoder = FrameDecoder::new(HELLO_FRAME_LIMITS);
    let mut connection = NativeConnection {
        stream,
        read_buffer: BytesMut::new(),
        decoder,
        caller: service::Caller::default(),
        protocol: ProtocolRange::OURS.oldest,
        secret: None,
    };
    let negotiated = tokio::select! {
        biased;
        result = connection.handshake(access, service, policy, capacity, source) => Some(result),
        () = hello_timeout() => None,
    };
    match negotiated {
        Some(Ok(Protocol::Native)) => Ok(Negotiated::Native(connection)),
        Some(Ok(Protocol::Http(version))) => {
            Ok(Negotiated::Http { version, stream: connection.stream, first: connection.read_buffer })
        }
        Some(Err(error)) => {
            if let Err(error) = timeout(CLOSE_TIMEOUT, close_gracefully(connection.stream)).await {
                tracing::debug!(%error, "the client did not close the refused connection");
            }
            Err(error)
        }
        None => Err(ConnectionError::HandshakeTimeout(HELLO_TIMEOUT)),
    }
}

/// Waits for [`HELLO_TIMEOUT`] in steps. A pause of this process uses up only one step, so a CPU-starved node does not
/// blame the client for its own delay. A client cannot extend the timeout by being slow.
async fn hello_timeout() {
    const STEPS: u32 = 20;
    let mut steps = interval(HELLO_TIMEOUT / STEPS);
    steps.set_missed_tick_behavior(MissedTickBehavior::Delay);
    // The first tick is immediate.
    for _ in 0..=STEPS {
        steps.tick().await;
    }
}

impl NativeConnection {
    async fn handshake(
        &mut self,
        access: &Access,
        service: &Service,
        policy: &Policy,
        capacity: Capacity,
        source: Option<IpAddr>,
    ) -> Result<Protocol, ConnectionError> {
        let first = self.first_bytes().await?;
        match (detect_protocol(first), capacity) {
            (Some(Protocol::Native), _) => self.read_buffer.advance(PREAMBLE.len()),
            // An HTTP client is accepted even above the connection limit, for health checks.
            (Some(http), _) => return Ok(http),
            (None, _) => return Err(self.refuse_preamble(first).await),
        }
        let head = self.read_frame().await?.head;
        // The versions are compared first, because the rest of the hello depends on the version.
        let (client, node) =
            (ClientHello::versions(&head).unwrap_or(ProtocolRange::OURS), ProtocolRange::OURS);
        let admission = match node.common(client) {
            Some(protocol) => {
                admit(&decode_head(&head)?, protocol, access, service, policy, capacity, source).await
            }
            None => Err(HelloRefusal::Protocol { name: service.local().name.clone(), client, node }),
        };
        self.secret = service.access().secret().copied();
        let response = match &admission {
            Ok((welcome, _)) => ServerHello::Welcome(welcome.clone()),
            Err(refusal) => ServerHello::Refused(refusal.clone()),
        };
        let mut out = WriteBuffer::new(FRAME_LIMITS);
        out.push_raw(&PREAMBLE);
        out.push(&encode_head(&response), [])?;
        self.stream.write_all_buf(&mut out).await?;
        self.stream.flush().await?;
        if !access.is_granted() {
            access.log_missing_certificate();
            return Err(ConnectionError::Io(ErrorKind::PermissionDenied.into()));
        }
        let (welcome, caller) = admission?;
        self.protocol = welcome.protocol;
        self.caller = caller;
        self.decoder.set_limits(REQUEST_FRAME_LIMITS);
        Ok(Protocol::Native)
    }

    /// Returns the error for an unknown preamble. If the client uses a different framing version, first sends the node's
    /// preamble, so that the client can tell which side is older.
    async fn refuse_preamble(&mut self, found: [u8; PREAMBLE.len()]) -> ConnectionError {
        let error = PreambleError { found, expected: Preamble::Client };
        if !error.is_other_version() {
            return ConnectionError::UnknownProtocol { found };
        }
        self.stream.write_all(&PREAMBLE).await.map_or_else(Into::into, |()| error.into())
    }

    async fn first_bytes(&mut self) -> Result<[u8; PREAMBLE.len()], ConnectionError> {
        loop {
            if let Some(&first) = self.read_buffer.first_chunk() {
                return Ok(first);
            }
            self.read().await?;
        }
    }

    async fn read_frame(&mut self) -> Result<Frame, ConnectionError> {
        loop {
            if let Some(frame) = self.decoder.decode(&mut self.read_buffer)? {
                return Ok(frame);
            }
            self.read().await?;
        }
    }

    async fn read(&mut self) -> Result<(), ConnectionError> {
        self.read_buffer.reserve(IDLE_READ_BUFFER_BYTES);
        match self.stream.read_buf(&mut self.read_buffer).await? {
            0 => Err(ConnectionError::Disconnected),
            _ => Ok(()),
        }
    }
}

/// Decides whether a client may use the node, and authenticates the client.
async fn admit(
    hello: &ClientHello,
    protocol: u16,
    access: &Access,
    service: &Service,
    policy: &Policy,
    capacity: Capacity,
    source: Option<IpAddr>,
) -> Result<(Welcome, service::Caller), HelloRefusal> {
    let local = service.local();
    let name = local.name.clone();
    if capacity == Capacity::Monitoring {
        let reason = "this port serves only metrics and probes: use the client port".to_owned();
        return Err(HelloRefusal::Credentials { name, reason });
    }
    if !access.is_granted() {
        let reason = "the client needs a certificate signed by the cluster's CA".to_owned();
        return Err(HelloRefusal::Credentials { name, reason });
    }
    if let Capacity::Full { max_connections: most } = capacity {
        return Err(HelloRefusal::TooManyConnections { name, most });
    }
    let user = match &hello.credentials {
        None => match policy.certificate(access) {
            Some(claim) => certificate_user(claim, service, source).await?,
            None => UserId::NONE,
        },
        Some(credentials) => match service.log_in(credentials, source).await {
            Ok(user) => user,
            Err(refusal @ Refusal::Access(_)) => {
                return Err(HelloRefusal::Credentials { name, reason: refusal.to_string() });
            }
            Err(refusal) => {
                let reason = service.login_obstacle().unwrap_or_else(|| refusal.to_string());
                return Err(HelloRefusal::NotReady { name, reason });
            }
        },
    };
    if let Some(Credentials::Token(token)) = &hello.credentials
        && service.access().is_enabled()
        && policy.tokens.accept(&service.access(), &token.0).is_none()
    {
        return Err(HelloRefusal::Credentials { name, reason: "the token has expired".to_owned() });
    }
    // A client stays with the first cluster that it hears of, which must not be a restore that waits for another cluster.
    let cluster_id = service.cluster_id().filter(|_| service.rival_message().is_none());
    let cluster_id = cluster_id.map(|cluster_id| cluster_id.0);
    let caller = service::Caller { user, forwards: hello.forward, ..service::Caller::default() };
    Ok((Welcome { protocol, cluster_id, node_id: local.node_id.get(), name }, caller))
}

/// A name without a user logs nobody in, but a certificate that the cluster has revoked is an error.
async fn certificate_user(
    Claim { name: user, login_id }: Claim<'_>,
    service: &Service,
    source: Option<IpAddr>,
) -> Result<UserId, HelloRefusal> {
    let name = service.local().name.clone();
    let users = service.confirmed_access().await.unwrap_or_else(|_unsure| service.access());
    if let Some(user) = users.certificate_user(user, login_id) {
        return Ok(user);
    }
    if users.awaits_secret() {
        let reason = "the cluster has not enabled authentication yet".to_owned();
        return Err(HelloRefusal::NotReady { name, reason: service.login_obstacle().unwrap_or(reason) });
    }
    let Some(id) = login_id.filter(|_| users.is_enabled()) else { return Ok(UserId::NONE) };
    if let Some(root) = service.log_in_by_ca_key(user, id, source).await {
        return Ok(root);
    }
    match service.log_in_by_certificate(user, id).await {
        Ok(Some(user)) => Ok(user),
        Ok(None) => Err(HelloRefusal::Credentials { name, reason: REVOKED_CERTIFICATE.to_owned() }),
        Err(refusal) => Err(HelloRefusal::NotReady { name, reason: refusal.to_string() }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_pause_of_the_node_does_not_use_up_the_hello_timeout() {
        let mut expired = std::pin::pin!(hello_timeout());
        timeout(HELLO_TIMEOUT / 4, &mut expired).await.unwrap_err();
        tokio::time::advance(HELLO_TIMEOUT * 2).await;
        timeout(HELLO_TIMEOUT / 2, &mut expired).await.unwrap_err();
        timeout(HELLO_TIMEOUT / 4, &mut expired).await.unwrap();
    }
}
