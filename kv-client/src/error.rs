//! Client errors. A write error indicates whether the write may have been applied.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use raft_net::frame::{FrameError, TooLong};
use raft_net::preamble::PreambleError;

use crate::command::{AccessError, CommandError, Outcome, PageError, ResultsError};
use crate::protocol::{BadRequest, HeadError, HelloRefusal, Reason, Refusal};

/// The reason why a call failed. The caller must handle each variant differently.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The call was not applied and never will be, so the caller can repeat it. A failed read
    /// always returns this variant.
    #[error("not applied: {0}")]
    NotApplied(Cause),
    /// The write may have been applied, or may still be applied, but at most once. Before you
    /// repeat the write, read the key to see whether it has changed.
    #[error("outcome unknown: {0}")]
    Unknown(Cause),
    /// The store has refused the command. Nothing has changed.
    #[error("{0}")]
    Rejected(Rejection),
    /// The transaction was applied, but its results are lost. Either the results were too long for
    /// a reply, or the first reply was lost and the results were too long to keep for a retry.
    #[error(
        "the transaction ran its `{}` branch at revision {revision}, but its results are too long to return: \
         read the keys in a separate request",
        if *.succeeded { "then" } else { "else" }
    )]
    ResultsLost {
        /// The revision after the transaction.
        revision: u64,
        /// Whether all comparisons held.
        succeeded: bool,
    },
}

impl Error {
    /// Whether the node's release does not know the request.
    pub(crate) fn is_unknown_request(&self) -> bool {
        matches!(self, Self::NotApplied(Cause::Refused(refused)) if refused.problem.is_unknown_request())
    }

    /// For `kvctl` and `kvd`: whether a node has rejected the client's credentials.
    #[doc(hidden)]
    #[must_use]
    pub fn is_wrong_password(&self) -> bool {
        let Self::NotApplied(Cause::Refused(refused)) = self else { return false };
        matches!(
            refused.problem,
            Problem::HelloRefused(HelloRefusal::Credentials { .. })
                | Problem::Refused(Refusal::Access(AccessError::WrongPassword))
        )
    }

    /// Whether the same call may succeed if the caller repeats it later. A retryable call was not
    /// applied.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::NotApplied(Cause::DeadlinePassed { .. }) => true,
            Self::NotApplied(Cause::Refused(refused)) => {
                matches!(
                    refused.problem,
                    Problem::Refused(
                        Refusal::NoRoom
                            | Refusal::RoleFull { .. }
                            | Refusal::RoleTooFast { .. }
                            | Refusal::NotSupportedYet { .. }
                    )
                )
            }
            _ => false,
        }
    }
}

/// The cause of a failed call.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Cause {
    /// No node served the request in time. A longer timeout may help.
    #[error("no answer within {deadline:?}{}", Last(last.as_deref()))]
    DeadlinePassed {
        /// The timeout of the call.
        deadline: Duration,
        /// The most informative of the recent errors from the nodes. It helps to explain the timeout.
        last: Option<Box<NodeError>>,
    },
    /// The command is invalid, for example because a key or a value exceeds its maximum length.
    #[error("{0}")]
    Invalid(CommandError),
    /// A node has refused the request, and further attempts would fail too.
    #[error("{0}")]
    Refused(Box<NodeError>),
    /// The cluster has removed the session of the write, so it no longer knows whether the write
    /// was applied. The next write opens a new session.
    #[error("session {session} has ended, so the cluster no longer knows whether the write was applied")]
    SessionLost {
        /// The id of the session.
        session: u64,
    },
    /// The outcome does not match the command. Client and node are incompatible, or one has a bug.
    #[error("outcome {found:?} does not match the command: the client and node versions are incompatible")]
    UnexpectedOutcome {
        /// The unexpected outcome.
        found: Outcome,
    },
    /// The results of a transaction do not match its operations. Client and node are incompatible, or one has
    /// a bug.
    #[error("{0}: the client and node versions are incompatible")]
    Results(ResultsError),
    /// A node has sent a response that does not match the request. Client and node are incompatible, or one
    /// has a bug.
    #[error("{0}")]
    InvalidAnswer(Problem),
    /// The lease of this process has ended, or may have ended, because the client could not renew
    /// it in time.
    #[error("lease {lease:x} was not renewed in time")]
    LeaseLost {
        /// The id of the lease.
        lease: u64,
    },
    /// The client was closed.
    #[error("the client is closed")]
    Closed,
}

/// The reason why the store has refused a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Rejection {
    /// The condition of the command was not met.
    #[error("condition failed: {}", Present(*mod_revision))]
    ConditionFailed {
        /// The current `mod_revision` of the key, or 0 if the key does not exist.
        mod_revision: u64,
    },
    /// The command asks to keep the value or the lease of a key, but the key does not exist.
    #[error("the key does not exist, so its value or lease cannot be kept")]
    KeyMissing,
    /// The revision was already compacted.
    #[error("the history was already compacted up to revision {oldest}")]
    Compacted {
        /// The oldest revision that can be read.
        oldest: u64,
    },
    /// The revision does not exist yet.
    #[error("this revision does not exist yet (the newest one is {newest})")]
    FutureRevision {
        /// The newest revision.
        newest: u64,
    },
    /// The value to increment is not the decimal text of an `i64`.
    #[error("cannot increment: the value is not a signed 64-bit decimal integer")]
    NotANumber,
    /// The result of an increment does not fit into an `i64`.
    #[error("the sum does not fit into 64 bits")]
    Overflow,
    /// The new value would exceed the maximum length.
    #[error("the value would be {length} bytes long, but the limit is {most} bytes")]
    ValueTooLong {
        /// The length that the value would have, in bytes.
        length: u64,
        /// The maximum length of a value, in bytes.
        most: u64,
    },
    /// The transaction would copy or return too many bytes of existing values. Divide the transaction into
    /// several smaller ones.
    #[error(
        "the transaction would copy or return {bytes} bytes of existing values, but the limit is {most} bytes: \
         split it into smaller transactions"
    )]
    CopiesTooMuch {
        /// The number of bytes that the transaction would copy.
        bytes: u64,
        /// The maximum number of copied bytes.
        most: u64,
    },
    /// The lease does not exist.
    #[error("lease {lease:x} does not exist")]
    LeaseUnknown {
        /// The id of the lease.
        lease: u64,
    },
    /// A lease with this id already exists.
    #[error("lease {lease:x} already exists")]
    LeaseExists {
        /// The id of the lease.
        lease: u64,
    },
}

/// An error from one node.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{address}: {problem}")]
pub struct NodeError {
    /// The client address of the node.
    pub address: String,
    /// Why the request to the node failed.
    pub problem: Problem,
}

/// The reason why a request to a node failed.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Problem {
    /// The client cannot connect to the node.
    #[error("cannot connect: {0}")]
    Unreachable(Arc<io::Error>),
    /// The connection or the handshake took too long.
    #[error("the connection attempt timed out after {0:?}")]
    ConnectTimeout(Duration),
    /// The node has refused the connection.
    #[error("{0}")]
    HelloRefused(HelloRefusal),
    /// The node is in a different cluster than the first node this client connected to.
    #[error(
        "the node belongs to cluster {found:032x} (expected {expected:032x}): remove it from the endpoints, or \
         restart this client if its cluster has been restored or recovered"
    )]
    WrongCluster {
        /// The cluster of the node.
        found: u128,
        /// The cluster of the client.
        expected: u128,
    },
    /// The connection has failed.
    #[error("connection lost: {0}")]
    Broken(Arc<io::Error>),
    /// The node has closed the connection.
    #[error("the node closed the connection")]
    Closed,
    /// The node sent nothing for this long while a reply was outstanding. It is hung or partitioned.
    #[error("the node has sent nothing for {0:?}")]
    Silent(Duration),
    /// The node did not respond to this request in time.
    #[error("no reply within {0:?}")]
    NoReply(Duration),
    /// The node uses TLS, and the client does not.
    #[error("the node uses TLS: connect with its CA certificate")]
    NeedsTls,
    /// The server at this address does not speak this client's protocol.
    #[error("{what}: {0}", what = if .0.is_other_version() { "the node runs a different version" } else { "not a node's client port" })]
    Preamble(PreambleError),
    /// The node has sent an invalid frame.
    #[error("the stream is corrupt: {0}")]
    Frame(FrameError),
    /// The node has sent an invalid message.
    #[error("the client and node versions are incompatible: {0}")]
    Head(HeadError),
    /// The node has sent a list of keys or changes that cannot be decoded.
    #[error("{0}: the client and node versions are incompatible")]
    Page(PageError),
    /// The node has sent an invalid status.
    #[error("cannot decode the node's status: {0}")]
    Status(Arc<serde_json::Error>),
    /// The request does not fit into a frame, so the client has not sent it.
    #[error("the request is too long: {0}")]
    TooLong(TooLong),
    /// The response does not match the request. Client and node are incompatible, or one has a bug.
    #[error("unexpected answer (expected {expected}): the client and node versions are incompatible")]
    Unexpected {
        /// The expected kind of response.
        expected: &'static str,
    },
    /// The node has refused the request.
    #[error("{0}")]
    Refused(Refusal),
}

impl Problem {
    /// Whether the node's release does not know the request.
    pub(crate) const fn is_unknown_request(&self) -> bool {
        matches!(self, Self::Refused(Refusal::BadRequest(BadRequest::Undecodable { .. })))
    }

    /// Whether the request needs a revision that was compacted.
    pub(crate) const fn is_compacted(&self) -> bool {
        matches!(self, Self::Refused(Refusal::Compacted { .. }))
    }

    /// Whether the node has refused the request because the login is no longer valid.
    pub(crate) const fn needs_login(&self) -> bool {
        matches!(self, Self::Refused(Refusal::Access(error)) if error.needs_login())
    }

    /// Whether the request failed because of its timeout.
    pub(crate) const fn is_timeout(&self) -> bool {
        matches!(
            self,
            Self::NoReply(_)
                | Self::Refused(
                    Refusal::NotApplied(Reason::DeadlinePassed) | Refusal::Unknown(Reason::DeadlinePassed)
                )
        )
    }

    /// Whether retrying at this node cannot help. A watch fails if all nodes have such a problem.
    pub(crate) const fn is_permanent(&self) -> bool {
        matches!(
            self,
            Self::HelloRefused(HelloRefusal::Protocol { .. } | HelloRefusal::Credentials { .. })
                | Self::WrongCluster { .. }
                | Self::NeedsTls
                | Self::Preamble(_)
                | Self::Head(_)
                | Self::Frame(_)
        )
    }

    /// Converts an I/O error. `UnexpectedEof` is how TLS and `read_exact` report that the node closed the connection.
    pub(crate) fn from_io(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::UnexpectedEof => Self::Closed,
            _ => Self::Broken(Arc::new(error)),
        }
    }
}

/// The client has no address to connect to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("no endpoint given: specify at least one host:port")]
pub struct NoEndpoints;

/// Formats the last failure, if there is one.
struct Last<'a>(Option<&'a NodeError>);

impl std::fmt::Display for Last<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.map_or(Ok(()), |last| write!(f, ": {last}"))
    }
}

/// Formats the current revision of a key.
struct Present(u64);

impl std::fmt::Display for Present {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.0 {
            0 => f.write_str("the key is absent"),
            revision => write!(f, "the key was last changed at revision {revision}"),
        }
    }
}
