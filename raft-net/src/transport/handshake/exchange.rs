//! Sends and receives handshake frames, for both outgoing and incoming connections.

use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use raft_core::types::NodeId;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::{
    Answer, AnswerBody, HELLO_LIMITS, Hello, HelloBody, MINOR_VERSION, Opening, ProtocolRange, Refusal,
    Refused, decode_body, encode,
};
use crate::connector::BoxStream;
use crate::preamble::Preamble;
use crate::transport::adaptive_timeout::AdaptiveTimeout;
use crate::transport::error::ConnectionError;
use crate::transport::framed_stream::FramedStream;
use crate::transport::lineage::Descent;

/// A random number that distinguishes processes with the same node id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Incarnation(pub(crate) u64);

impl Incarnation {
    pub(crate) fn random() -> Self {
        Self(RandomState::new().hash_one(()))
    }
}

/// The process identity that follows a hello.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Process {
    pub incarnation: Incarnation,
    /// The ancestry of the process's data directory, used for clone detection.
    pub descent: Option<Descent>,
}

impl Process {
    /// Decodes the process identity that follows a `T` in a frame body.
    fn decode_after<T: DeserializeOwned>(body: &[u8]) -> Option<Self> {
        decode_body::<(T, Self)>(body).ok().map(|(_, process)| process)
    }
}

/// The protocol versions in the refusal of a release up to 0.1.5. Such a release knows no minor versions, and tells
/// its operator to upgrade it only if the receiver's version is higher than its own.
const ABOVE_OLD_RELEASES: ProtocolRange = ProtocolRange { oldest: 4, newest: 4 };

/// Whether a minor version follows a `T` and an optional [`Process`] in `body`.
fn has_minor_version_after<T: DeserializeOwned>(body: &[u8]) -> bool {
    let Ok((_, rest)) = postcard::take_from_bytes::<T>(body) else { return false };
    let rest = postcard::take_from_bytes::<Process>(rest).map_or(rest, |(_, rest)| rest);
    matches!(rest, [byte] if *byte >= MINOR_VERSION)
}

/// A connection that this node opened and the peer accepted.
pub(crate) struct Dialed {
    pub stream: FramedStream,
    /// The peer's hello.
    pub answer: Hello,
    pub process: Option<Process>,
    /// The resolved address at which the peer responded.
    pub resolved: String,
    /// Only on `Lane::Greeting`: why the peer would refuse Raft messages from this node.
    pub objection: Option<Refused>,
}

#[derive(Clone, Debug)]
pub(crate) struct Timeouts {
    /// Timeout for connecting to one address, and again for the handshake.
    pub handshake: AdaptiveTimeout,
    /// A read or write fails after this time without progress.
    pub stall: Duration,
}

/// What a caller wants to send after the handshake. The order of the variants is part of the protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Purpose {
    /// Normal traffic for the lane named in the hello.
    Lane,
    /// An application stream.
    Stream,
}

pub(crate) struct HandshakeRequest {
    pub hello: Hello,
    pub purpose: Purpose,
    pub process: Option<Process>,
}

impl HandshakeRequest {
    pub(crate) fn incarnation(&self) -> Option<Incarnation> {
        self.process.map(|process| process.incarnation)
    }
}

/// Sends `hello` on a new connection, and checks the answer.
pub(crate) async fn initiate_handshake(
    mut stream: FramedStream,
    hello: &Hello,
    purpose: Purpose,
    process: Option<Process>,
    resolved: &str,
) -> Result<Dialed, ConnectionError> {
    stream.push_preamble(Preamble::Peer);
    stream.push(|_, out| match process {
        None => encode(&hello.opening, &(&hello.body, purpose, MINOR_VERSION), out),
        Some(local) => encode(&hello.opening, &(&hello.body, purpose, local, MINOR_VERSION), out),
    })?;
    stream.flush().await?;
    stream.read_preamble(Preamble::Peer).await?;
    let frame = stream.next_frame().await?;
    let (opening, body) = Opening::decode(&frame.head)?;
    let process = Process::decode_after::<AnswerBody>(body);
    let decision = match check_protocol(&hello.opening, &opening) {
        Err(refusal) => Err(refusal),
        Ok(()) => match decode_body(body)? {
            AnswerBody::Refused(refusal) => Err(refusal),
            AnswerBody::Welcome { .. } if !has_minor_version_after::<AnswerBody>(body) => {
                return Err(ConnectionError::OldRelease(opening.node));
            }
            AnswerBody::Welcome { hello: body, objection } => {
                check_answer(&hello.body, opening.node.id, &body).map(|()| (body, objection))
            }
        },
    };
    let (sender, receiver) = (hello.opening.node.clone(), opening.node.clone());
    let refused = |refusal| Refused { sender, receiver, refusal };
    match decision {
        Ok((body, objection)) => Ok(Dialed {
            stream,
            answer: Hello { opening, body },
            process,
            resolved: resolved.to_owned(),
            objection: objection.map(refused),
        }),
        Err(refusal) => Err(Box::new(refused(refusal)).into()),
    }
}

/// The receiver's decision to accept a hello.
pub(crate) struct Welcome<T> {
    /// The receiver's state for this connection. `accept_handshake` passes it on in [`Answered::admitted`].
    pub admitted: T,
    /// The receiver's own hello.
    pub hello: HelloBody,
    pub process: Option<Process>,
    /// Only on `Lane::Greeting`: why the receiver would refuse Raft messages from the caller.
    pub objection: Option<Refusal>,
}

/// A connection that a peer opened and this node accepted.
pub(crate) struct Answered<T> {
    pub stream: FramedStream,
    /// The peer's hello.
    pub caller: Hello,
    /// This node's state for the connection, from [`Welcome::admitted`].
    pub admitted: T,
    /// Only on `Lane::Greeting`: why this node would refuse Raft messages from the caller.
    pub objection: Option<Refused>,
}

/// Waits for the caller's hello, and replies with the decision of `admit`. `local` contains this node's id, name and
/// protocol versions for the reply.
pub(crate) async fn accept_handshake<T, F: Future<Output = Result<Welcome<T>, Refusal>>>(
    stream: BoxStream,
    local: Opening,
    timeouts: Timeouts,
    admit: impl FnOnce(HandshakeRequest) -> F,
) -> Result<Answered<T>, ConnectionError> {
    let stream = FramedStream::new(stream, HELLO_LIMITS, timeouts.stall);
    timeouts.handshake.run(receive(stream, local, admit)).await.map_err(ConnectionError::HandshakeTimeout)?
}

async fn receive<T, F: Future<Output = Result<Welcome<T>, Refusal>>>(
    mut stream: FramedStream,
    local: Opening,
    admit: impl FnOnce(HandshakeRequest) -> F,
) -> Result<Answered<T>, ConnectionError> {
    if let Err(error) = stream.read_preamble(Preamble::Peer).await {
        if matches!(&error, ConnectionError::Preamble(other) if other.is_other_version()) {
            // Send this node's preamble, so that the caller can tell which side is older.
            stream.push_preamble(Preamble::Peer);
            stream.flush().await?;
        }
        return Err(error);
    }
    let frame = stream.next_frame().await?;
    let (opening, body) = Opening::decode(&frame.head)?;
    if opening.protocol.newest <= local.protocol.newest && !has_minor_version_after::<(HelloBody, u8)>(body) {
        let refusal = Refusal::Protocol { sender: opening.protocol, receiver: ABOVE_OLD_RELEASES };
        let local = Opening { protocol: ABOVE_OLD_RELEASES, ..local };
        stream.push_preamble(Preamble::Peer);
        stream.push(|_, out| Answer { opening: local, body: AnswerBody::Refused(refusal) }.encode(out))?;
        stream.flush().await?;
        return Err(ConnectionError::OldRelease(opening.node));
    }
    let (sender, receiver) = (opening.node.clone(), local.node.clone());
    let refused = |refusal| Refused { sender, receiver, refusal };
    let decision = match check_protocol(&opening, &local) {
        Err(refusal) => Err(refusal),
        Ok(()) => {
            let (hello, purpose) = decode_body(body)?;
            let caller = Hello { body: hello, opening };
            let process = Process::decode_after::<(HelloBody, u8)>(body);
            admit(HandshakeRequest { hello: caller.clone(), purpose, process })
                .await
                .map(|welcome| (caller, welcome))
        }
    };
    let body = match &decision {
        Ok((_, Welcome { hello, objection, .. })) => {
            AnswerBody::Welcome { hello: hello.clone(), objection: objection.clone() }
        }
        Err(refusal) => AnswerBody::Refused(refusal.clone()),
    };
    stream.push_preamble(Preamble::Peer);
    stream.push(|_, out| match &decision {
        Ok((_, Welcome { process: Some(process), .. })) => {
            encode(&local, &(body, process, MINOR_VERSION), out)
        }
        _ => Answer { opening: local, body }.encode(out),
    })?;
    stream.flush().await?;
    match decision {
        Ok((caller, Welcome { admitted, objection, .. })) => {
            Ok(Answered { stream, caller, admitted, objection: objection.map(refused) })
        }
        Err(refusal) => Err(Box::new(refused(refusal)).into()),
    }
}

fn check_protocol(sender: &Opening, receiver: &Opening) -> Result<(), Refusal> {
    let (sender, receiver) = (sender.protocol, receiver.protocol);
    match sender.common(receiver) {
        Some(_) => Ok(()),
        None => Err(Refusal::Protocol { sender, receiver }),
    }
}

/// Checks that the responder has the expected node id and cluster id. This is a defensive check, because any other node
/// should have refused the hello.
fn check_answer(hello: &HelloBody, responder_id: NodeId, answer: &HelloBody) -> Result<(), Refusal> {
    let Some(meant) = hello.receiver else { return Ok(()) };
    if meant != responder_id {
        return Err(Refusal::WrongReceiver { meant: Some(meant) });
    }
    match (hello.cluster_id, answer.cluster_id) {
        (Some(sender), Some(receiver)) if sender != receiver => {
            Err(Refusal::WrongCluster { sender, receiver })
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_minor_version_and_a_process_are_never_mistaken_for_each_other() {
        let cases: [(&[u8], Option<u64>, bool); 6] = [
            (&[], None, false),
            (&[0x81, 0x01], None, false),
            (&[0x81, 0x01, 0], Some(129), false),
            (&[0x81], None, true),
            (&[0x81, 0x01, 0, 0x81], Some(129), true),
            (&[0x85], None, true),
        ];
        for (bytes, incarnation, has_minor_version) in cases {
            assert_eq!(Process::decode_after::<()>(bytes).map(|process| process.incarnation.0), incarnation);
            assert_eq!(has_minor_version_after::<()>(bytes), has_minor_version, "{bytes:?}");
        }
    }
}
