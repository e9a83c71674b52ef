//! Converts errors into messages and exit codes.

use std::io;
use std::time::Duration;

use kv_client::command::AccessError;
use kv_client::internal::escape::printable;
use kv_client::protocol::{ChangeRefusal, HelloRefusal, MoveRefusal, Refusal};
use kv_client::{Cause, Error, Problem, Rejection};

use crate::signals::Stopped;

/// The part of the help text that lists the exit codes.
pub(crate) const HELP: &str = "\
Exit codes:
  0    success
  1    other error: a key or value exceeds its limit, a file cannot be read, a node belongs to another cluster, ...
  2    usage error: invalid arguments
  3    the key, lease, member or revision does not exist
  4    the condition failed, or the membership change or leadership transfer is not possible; nothing was changed
  5    unavailable; the request was not applied and will not be
  6    outcome unknown: the request was applied at most once, or the change is still in progress
  7    authentication failed, or permission denied
  8    data corruption: nodes have different data at the same log index
  9    the transaction ran, but its results are incomplete
  10   apply --exit-code found a difference
  130  interrupted (SIGINT)
  143  terminated (SIGTERM)";

#[derive(Debug, thiserror::Error)]
#[error("key \"{}\" does not exist", .0.escape_ascii())]
pub(crate) struct KeyNotFound(pub(crate) Vec<u8>);

/// A condition of `kvctl txn` does not hold, and the user gave no `--else` operations.
#[derive(Debug, thiserror::Error)]
#[error("a condition does not hold; nothing was changed")]
pub(crate) struct ConditionsFailed;

/// A `get --prefix` in `kvctl txn` matched more keys than fit into one page of results. The field is the
/// store's revision after the transaction.
#[derive(Debug, thiserror::Error)]
#[error(
    "the transaction ran at revision {0}, but the output of get --prefix was truncated: read all keys with kvctl \
     get PREFIX --prefix --rev {0}"
)]
pub(crate) struct ResultsTruncated(pub(crate) u64);

#[derive(Debug, thiserror::Error)]
#[error("the lock is lost: it was not renewed in time, or its key was changed")]
pub(crate) struct LockLost;

#[derive(Debug, thiserror::Error)]
#[error("another client holds the lock")]
pub(crate) struct LockTaken;

#[derive(Debug, thiserror::Error)]
#[error("found no leader within {within:?}")]
pub(crate) struct NoLeader {
    pub(crate) within: Duration,
}

#[derive(Debug, thiserror::Error)]
#[error("no member has the name or id {wanted} (members: {})", .members.join(", "))]
pub(crate) struct NoSuchMember {
    pub(crate) wanted: String,
    pub(crate) members: Vec<String>,
}

/// The cluster has made the membership change, but the member has not caught up within the timeout.
#[derive(Debug, thiserror::Error)]
#[error(
    "the membership change has not finished within {within:?}, but continues in the background: {stands}"
)]
pub(crate) struct CatchUpTimeout {
    pub(crate) within: Duration,
    /// A description of the member's replication progress.
    pub(crate) stands: String,
}

/// The reason why the cluster version cannot be raised.
#[derive(Debug, thiserror::Error)]
#[error("the cluster version is unchanged: {0}")]
pub(crate) struct UpgradeBlocked(pub(crate) String);

/// A condition or an operation of a transaction is invalid.
#[derive(Debug, thiserror::Error)]
#[error("invalid condition or operation \"{0}\": see kvctl txn --help")]
pub(crate) struct InvalidStep(pub(crate) String);

/// The transaction on standard input is invalid.
#[derive(Debug, thiserror::Error)]
#[error("line {line} of standard input: {problem}; nothing was changed, see kvctl txn --help")]
pub(crate) struct InvalidScript {
    pub(crate) line: usize,
    pub(crate) problem: String,
}

/// An error with an explicit exit code.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
struct Failure {
    kind: Kind,
    message: String,
}

/// The arguments are invalid or contradict each other.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct Usage(pub(crate) &'static str);

/// A command's own hints, which replace the general ones. Must be the outermost context of an error.
#[derive(Debug, thiserror::Error)]
#[error("{}", .0.join("; "))]
struct Hints(Vec<String>);

/// Attaches hints to the error that a command returns, without changing its message or exit code.
pub(crate) fn with_hints(error: impl Into<anyhow::Error>, hints: Vec<String>) -> anyhow::Error {
    let error = error.into();
    if hints.is_empty() { error } else { error.context(Hints(hints)) }
}

/// The kind of an error, which determines the exit code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Kind {
    Other = 1,
    Usage = 2,
    KeyNotFound = 3,
    ConditionFailed = 4,
    Unavailable = 5,
    OutcomeUnknown = 6,
    NotPermitted = 7,
    Corrupt = 8,
    Incomplete = 9,
    Drift = 10,
    Interrupted = 130,
    Terminated = 143,
}

impl Kind {
    /// Creates an error with this exit code.
    pub(crate) fn error(self, message: impl Into<String>) -> anyhow::Error {
        Failure { kind: self, message: message.into() }.into()
    }
}

impl From<Kind> for u8 {
    fn from(kind: Kind) -> Self {
        kind as Self
    }
}

impl From<Stopped> for Kind {
    fn from(stopped: Stopped) -> Self {
        match stopped {
            Stopped::Interrupted => Self::Interrupted,
            Stopped::Terminated => Self::Terminated,
        }
    }
}

/// Prints an error with hints, and returns the exit code. `remedy` is the cluster diagnosis, if one was made.
pub(crate) fn report(error: &anyhow::Error, remedy: Option<&str>) -> u8 {
    if is_broken_pipe(error) {
        // A broken pipe is not an error: the reader of the output, such as `head`, has exited.
        return 0;
    }
    let describe = |cause: &(dyn std::error::Error + 'static)| match cause.downcast_ref() {
        // All nodes would give the same answer, so the message omits the node's address.
        Some(Error::NotApplied(Cause::Refused(refused)))
            if matches!(refused.problem, Problem::Refused(_)) =>
        {
            refused.problem.to_string()
        }
        _ => cause.to_string(),
    };
    let mut causes = error.chain();
    let mut hints = Vec::from_iter(remedy);
    if let Some(Hints(own)) = error.downcast_ref() {
        causes.next();
        hints.extend(own.iter().map(String::as_str));
    } else if let Some(general) = hint(error) {
        hints.push(general);
    }
    let text = causes.map(describe).collect::<Vec<_>>().join(": ");
    say!("error: {}", printable(&text));
    for hint in hints {
        say!("hint: {}", printable(hint));
    }
    kind(error).into()
}

/// Whether the command failed because no node served it in time.
pub(crate) fn is_timeout(error: &anyhow::Error) -> bool {
    let timed_out = |error: &Error| {
        matches!(
            error,
            Error::NotApplied(Cause::DeadlinePassed { .. }) | Error::Unknown(Cause::DeadlinePassed { .. })
        )
    };
    find::<NoLeader>(error).is_some() || find::<Error>(error).is_some_and(timed_out)
}

/// Whether a node has denied the request, and the command has no hints of its own.
pub(crate) fn is_denied(error: &anyhow::Error) -> bool {
    let Some(Error::NotApplied(Cause::Refused(refused))) = find::<Error>(error) else { return false };
    matches!(refused.problem, Problem::Refused(Refusal::Access(AccessError::Denied))) && !error.is::<Hints>()
}

/// The address to which the command was still connecting when it timed out.
pub(crate) fn connect_timeout_address(error: &anyhow::Error) -> Option<&str> {
    let Error::NotApplied(Cause::DeadlinePassed { last: Some(last), .. }) = find::<Error>(error)? else {
        return None;
    };
    matches!(last.problem, Problem::ConnectTimeout(_)).then_some(last.address.as_str())
}

/// Returns the kind of an error. The relevant cause can be at any depth in the chain of causes.
pub(crate) fn kind(error: &anyhow::Error) -> Kind {
    if find::<KeyNotFound>(error).is_some() || find::<NoSuchMember>(error).is_some() {
        return Kind::KeyNotFound;
    }
    if find::<ConditionsFailed>(error).is_some()
        || find::<LockTaken>(error).is_some()
        || find::<UpgradeBlocked>(error).is_some()
    {
        return Kind::ConditionFailed;
    }
    if find::<Usage>(error).is_some()
        || find::<InvalidStep>(error).is_some()
        || find::<InvalidScript>(error).is_some()
    {
        return Kind::Usage;
    }
    if find::<NoLeader>(error).is_some() || find::<LockLost>(error).is_some() {
        return Kind::Unavailable;
    }
    if find::<ResultsTruncated>(error).is_some() {
        return Kind::Incomplete;
    }
    if find::<CatchUpTimeout>(error).is_some() {
        return Kind::OutcomeUnknown;
    }
    if let Some(Failure { kind, .. }) = find(error) {
        return *kind;
    }
    if let Some(stopped) = find::<Stopped>(error) {
        return (*stopped).into();
    }
    match find::<Error>(error) {
        Some(Error::Rejected(Rejection::ConditionFailed { .. })) => Kind::ConditionFailed,
        Some(Error::Rejected(
            Rejection::LeaseUnknown { .. } | Rejection::Compacted { .. } | Rejection::FutureRevision { .. },
        )) => Kind::KeyNotFound,
        Some(Error::NotApplied(Cause::Refused(refused))) => refused_kind(&refused.problem),
        Some(Error::NotApplied(Cause::Invalid(_)) | Error::Rejected(_)) | None => Kind::Other,
        Some(Error::NotApplied(_)) => Kind::Unavailable,
        Some(Error::ResultsLost { .. }) => Kind::Incomplete,
        Some(Error::Unknown(_)) => Kind::OutcomeUnknown,
        Some(_) => Kind::Other,
    }
}

/// Returns the kind of error for a request that a node has refused.
const fn refused_kind(problem: &Problem) -> Kind {
    match problem {
        Problem::Refused(Refusal::MembersUnchanged(refusal)) => match refusal {
            ChangeRefusal::UnknownMember { .. } => Kind::KeyNotFound,
            _ => Kind::ConditionFailed,
        },
        Problem::Refused(Refusal::Access(error)) => match error {
            AccessError::NoUser
            | AccessError::LoggedOut
            | AccessError::WrongPassword
            | AccessError::Denied => Kind::NotPermitted,
            _ => Kind::ConditionFailed,
        },
        Problem::HelloRefused(HelloRefusal::Credentials { .. }) => Kind::NotPermitted,
        Problem::Refused(Refusal::Compacted { .. } | Refusal::RevisionNotReached { .. }) => Kind::KeyNotFound,
        Problem::Refused(Refusal::LeaderNotMoved(MoveRefusal::NotVoter { .. } | MoveRefusal::OnlyVoter)) => {
            Kind::ConditionFailed
        }
        _ => Kind::Unavailable,
    }
}

fn hint(error: &anyhow::Error) -> Option<&'static str> {
    if find::<CatchUpTimeout>(error).is_some() {
        return Some("kvctl member list shows the progress");
    }
    match find::<Error>(error)? {
        Error::NotApplied(Cause::Refused(refused)) => node_hint(&refused.problem),
        Error::Unknown(_) => Some(
            "before you repeat the command, check with kvctl get or kvctl member list whether it was applied",
        ),
        Error::Rejected(Rejection::ConditionFailed { .. }) => {
            Some("kvctl get KEY -o json shows the value and its mod_revision")
        }
        _ => None,
    }
}

const fn node_hint(problem: &Problem) -> Option<&'static str> {
    match problem {
        Problem::Refused(Refusal::MembersUnchanged(ChangeRefusal::QuorumAtRisk { .. })) => Some(
            "first restart the unresponsive voters. If a voter is permanently lost, remove or replace it. To \
             make the change anyway, use --force",
        ),
        Problem::Refused(Refusal::Access(AccessError::NoUser)) => {
            Some("log in with --user NAME and --password-file FILE, or set ETCDCTL_USER and pass --etcdctl")
        }
        _ => None,
    }
}

fn find<E: std::error::Error + 'static>(error: &anyhow::Error) -> Option<&E> {
    error.chain().find_map(|cause| cause.downcast_ref())
}

fn is_broken_pipe(error: &anyhow::Error) -> bool {
    find::<io::Error>(error).is_some_and(|error| error.kind() == io::ErrorKind::BrokenPipe)
}
