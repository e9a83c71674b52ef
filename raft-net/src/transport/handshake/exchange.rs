//! Sends and receives the frames of the handshake, for both sides.

use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use raft_core::types::NodeId;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::{
    Answer, AnswerBody, HELLO_LIMITS, Hello, HelloBody, Opening, Refusal, Refused, decode_body, encode,
};
use crate::connector::BoxStream;
use crate::preamble::Preamble;
use crate::transport::error::ConnectionError;
use crate::transport::framed_stream::FramedStream;
use crate::transport::lineage::Descent;

/// A random number that tells the transports of one node id apart. Only a transport of this release states one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Incarnation(pub(crate) u64);

impl Incarnation {
    pub(crate) fn random() -> Self {
        Self(RandomState::new().hash_one(()))
    }
}

/// What a transport states about itself after its hello. Release 0.1.4 states and reads only the incarnation.
#[derive(Clone, Copy, Debug, Serialize)]
pub(crate) struct Process {
    pub incarnation: Incarnation,
    pub descent: Option<Descent>,
}

impl Process {
    /// Decodes the process that follows a `T` in the body of a frame.
    fn after<T: DeserializeOwned>(body: &[u8]) -> Option<Self> {
        let (_, incarnation) = decode_body::<(T, Incarnation)>(body).ok()?;
        let stated = decode_body::<(T, Incarnation, Option<Descent>)>(body);
        Some(Self { incarnation, descent: stated.ok().and_then(|(.., descent)| descent) })
    }
}

/// A connection that this node opened and the peer accepted.
pub(crate) struct Dialed {
    /// The connection.
    pub stream: FramedStream,
    /// The peer's hello.
    pub answer: Hello,
    pub process: Option<Process>,
    /// The result of the lookup at which the peer has answered.
    pub resolved: String,
    /// Only on `Lane::Greeting`: why the peer would refuse Raft messages from this node.
    pub objection: Option<Refused>,
}

/// Time limits of a connection.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Timeouts {
    /// Time limit for connecting to one address, and again for the handshake.
    pub handshake: Duration,
    /// A read or write fails after this time without progress.
    pub stall: Duration,
}

/// What a caller wants to send after the handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// The traffic of the hello's lane.
    Lane,
    /// Bytes of the application. Version 1 of the protocol takes such a hello for a plain greeting.
    Stream,
}

/// The byte after the body of a hello with [`Purpose::Stream`].
const STREAM: u8 = 1;

/// What a caller has sent.
pub(crate) struct Call {
    pub hello: Hello,
    pub purpose: Purpose,
    pub process: Option<Process>,
}

impl Call {
    pub(crate) fn incarnation(&self) -> Option<Incarnation> {
        self.process.map(|process| process.incarnation)
    }
}

/// Sends `hello` on a new connection, and checks the answer.
pub(crate) async fn introduce(
    mut stream: FramedStream,
    hello: &Hello,
    purpose: Purpose,
    process: Option<Process>,
    resolved: &str,
) -> Result<Dialed, ConnectionError> {
    stream.push_preamble(Preamble::Peer);
    stream.push(|_, out| match (purpose, process) {
        (Purpose::Lane, None) => hello.encode(out),
        (Purpose::Stream, None) => encode(&hello.opening, &(&hello.body, STREAM), out),
        (Purpose::Lane, Some(own)) => encode(&hello.opening, &(&hello.body, 0_u8, own), out),
        (Purpose::Stream, Some(own)) => encode(&hello.opening, &(&hello.body, STREAM, own), out),
    })?;
    stream.flush().await?;
    stream.read_preamble(Preamble::Peer).await?;
    let frame = stream.next_frame().await?;
    let (opening, body) = Opening::decode(&frame.head)?;
    let process = Process::after::<AnswerBody>(body);
    let judged = match check_protocol(&hello.opening, &opening) {
        Err(refusal) => Err(refusal),
        Ok(()) => match decode_body(body)? {
            AnswerBody::Refused(refusal) => Err(refusal),
            AnswerBody::Welcome { hello: body, objection } => {
                check_answer(&hello.body, opening.node.id, &body).map(|()| (body, objection))
            }
        },
    };
    let (sender, receiver) = (hello.opening.node.clone(), opening.node.clone());
    let refused = |refusal| Refused { sender, receiver, refusal };
    match judged {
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

/// The decision of the receiver to accept a hello.
pub(crate) struct Welcome<T> {
    /// The receiver's state for this connection. [`answer`] passes it on in [`Answered::admitted`].
    pub admitted: T,
    /// The receiver's own hello.
    pub hello: HelloBody,
    pub process: Option<Process>,
    /// Only on `Lane::Greeting`: why the receiver would refuse Raft messages from the caller.
    pub objection: Option<Refusal>,
}

/// A connection that a peer opened and this node accepted.
pub(crate) struct Answered<T> {
    /// The connection.
    pub stream: FramedStream,
    /// The peer's hello.
    pub caller: Hello,
    /// This node's state for the connection, from [`Welcome::admitted`].
    pub admitted: T,
    /// Only on `Lane::Greeting`: why this node would refuse Raft messages from the caller.
    pub objection: Option<Refused>,
}

/// Waits for the caller's hello, and replies with the decision of `judge`. `own` contains this node's id,
/// name and protocol versions for the reply.
pub(crate) async fn answer<T, F: Future<Output = Result<Welcome<T>, Refusal>>>(
    stream: BoxStream,
    own: Opening,
    timeouts: Timeouts,
    judge: impl FnOnce(Call) -> F,
) -> Result<Answered<T>, ConnectionError> {
    let stream = FramedStream::new(stream, HELLO_LIMITS, timeouts.stall);
    timeout(timeouts.handshake, receive(stream, own, judge))
        .await
        .unwrap_or(Err(ConnectionError::HandshakeTimeout(timeouts.handshake)))
}

async fn receive<T, F: Future<Output = Result<Welcome<T>, Refusal>>>(
    mut stream: FramedStream,
    own: Opening,
    judge: impl FnOnce(Call) -> F,
) -> Result<Answered<T>, ConnectionError> {
    if let Err(error) = stream.read_preamble(Preamble::Peer).await {
        if matches!(&error, ConnectionError::Preamble(other) if other.is_other_version()) {
            // The own preamble tells the caller which program is the older one.
            stream.push_preamble(Preamble::Peer);
            stream.flush().await?;
        }
        return Err(error);
    }
    let frame = stream.next_frame().await?;
    let (opening, body) = Opening::decode(&frame.head)?;
    let (sender, receiver) = (opening.node.clone(), own.node.clone());
    let refused = |refusal| Refused { sender, receiver, refusal };
    let judged = match check_protocol(&opening, &own) {
        Err(refusal) => Err(refusal),
        Ok(()) => {
            let caller = Hello { body: decode_body(body)?, opening };
            let is_stream = matches!(decode_body::<(HelloBody, u8)>(body), Ok((_, STREAM)));
            let purpose = if is_stream { Purpose::Stream } else { Purpose::Lane };
            let process = Process::after::<(HelloBody, u8)>(body);
            judge(Call { hello: caller.clone(), purpose, process }).await.map(|welcome| (caller, welcome))
        }
    };
    let body = match &judged {
        Ok((_, Welcome { hello, objection, .. })) => {
            AnswerBody::Welcome { hello: hello.clone(), objection: objection.clone() }
        }
        Err(refusal) => AnswerBody::Refused(refusal.clone()),
    };
    stream.push_preamble(Preamble::Peer);
    stream.push(|_, out| match &judged {
        Ok((_, Welcome { process: Some(process), .. })) => encode(&own, &(body, process), out),
        _ => Answer { opening: own, body }.encode(out),
    })?;
    stream.flush().await?;
    match judged {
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

/// Checks that the expected node of the same cluster has answered. This check is defensive, because any other
/// node should have refused the hello.
fn check_answer(hello: &HelloBody, answering: NodeId, answer: &HelloBody) -> Result<(), Refusal> {
    let Some(meant) = hello.receiver else { return Ok(()) };
    if meant != answering {
        return Err(Refusal::WrongReceiver { meant: Some(meant) });
    }
    match (hello.cluster_id, answer.cluster_id) {
        (Some(sender), Some(receiver)) if sender != receiver => {
            Err(Refusal::WrongCluster { sender, receiver })
        }
        _ => Ok(()),
    }
}
