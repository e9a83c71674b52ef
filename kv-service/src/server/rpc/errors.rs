//! Maps store and node errors to etcd's status codes and texts. Errors without an etcd equivalent keep `kvd`'s text.

use kv_client::command::{AccessError, CommandError, Field, Outcome};
use kv_client::protocol::{BadRequest, ChangeRefusal, MoveRefusal, Reason, Refusal};

use super::status::{Code, Status};

const COMPACTED: &str = "etcdserver: mvcc: required revision has been compacted";
const FUTURE_REVISION: &str = "etcdserver: mvcc: required revision is a future revision";
const TOO_LARGE: &str = "etcdserver: request is too large";
const TOO_MANY_OPERATIONS: &str = "etcdserver: too many operations in txn request";
const NO_KEY: &str = "etcdserver: key is not provided";
const NO_LEASE: &str = "etcdserver: requested lease not found";

pub(crate) fn invalid(text: impl Into<std::borrow::Cow<'static, str>>) -> Status {
    Status::new(Code::InvalidArgument, text)
}

/// The request cannot be decoded.
pub(super) fn malformed(error: &dyn std::error::Error) -> Status {
    invalid(format!("invalid request: {error}"))
}

pub(crate) fn no_leader() -> Status {
    Status::new(Code::Unavailable, "etcdserver: no leader")
}

/// The error on a node that could serve older data than before its restart.
pub(super) fn not_caught_up() -> Status {
    let text = "the node has not caught up with a leader since it started, so its data may be stale: retry, or use \
        another node";
    Status::new(Code::Unavailable, text)
}

/// The error if the node is busy, or has no memory left for another open stream or watch.
pub(crate) fn too_many_requests() -> Status {
    Status { is_overload: true, ..Status::new(Code::ResourceExhausted, "etcdserver: too many requests") }
}

/// Like [`too_many_requests`], for streams and logins. Any other code makes the Go client and jetcd close their watches
/// permanently, and so does etcd's text in the Go client.
pub(crate) fn busy() -> Status {
    Status::new(Code::Unavailable, "too many requests")
}

/// The error for a new connection when the node already serves the maximum number of clients.
pub(crate) fn too_many_clients() -> Status {
    Status::new(Code::Unavailable, "the node has reached the maximum number of clients: use another node")
}

/// The error for a new connection when the node needs its remaining memory for stored data.
pub(crate) fn no_memory_for_clients() -> Status {
    Status::new(
        Code::Unavailable,
        "the node has reached the maximum number of clients that its memory allows: use another node, or delete \
         keys to free memory",
    )
}

/// The error for a call that is interrupted by shutdown.
pub(crate) fn stopped() -> Status {
    Status::new(Code::Unavailable, "etcdserver: server stopped")
}

/// The error for a call that ends because the node is no longer a member.
pub(super) fn removed() -> Status {
    refused(&Refusal::NotApplied(Reason::NoMember))
}

/// The error for a stream whose login is no longer valid. The client logs in again and resumes its watches.
pub(crate) fn login_ended() -> Status {
    Status::new(Code::Unavailable, "the user must log in again")
}

/// The error on a member whose data differs from the majority's.
pub(super) fn diverged() -> Status {
    let text = "this member's data differs from the majority's (alarm CORRUPT): use another member";
    Status::new(Code::Unavailable, text)
}

pub(super) fn disk_full() -> Status {
    let text = "this member's disk is full, so it cannot store its log: add space, or use another member";
    Status::new(Code::Unavailable, text)
}

/// Whether a call that failed with `status` may succeed if retried on this node.
pub(crate) fn is_temporary(status: &Status) -> bool {
    status.code == Code::Unavailable || status.is_overload
}

/// The error for a membership change that must wait for an earlier entry.
pub(crate) fn change_in_progress() -> Status {
    Status::new(Code::Unavailable, "the leader has not committed an earlier change yet: try again")
}

/// The error for a request whose key is empty.
pub(crate) fn no_key() -> Status {
    invalid(NO_KEY)
}

/// The error for a write above `--max-request-bytes`.
pub(crate) fn too_large() -> Status {
    invalid(TOO_LARGE)
}

/// The error for a transaction above `--max-txn-ops`.
pub(crate) fn too_many_operations() -> Status {
    invalid(TOO_MANY_OPERATIONS)
}

pub(crate) fn nested_too_deeply() -> Status {
    let limit = kv_client::command::Limits::WIDE.depth;
    Status::new(
        Code::InvalidArgument,
        format!("the txn request is nested more than {limit} levels deep: flatten it"),
    )
}

/// The error for a transaction that changes a key twice.
pub(crate) fn duplicate_key() -> Status {
    invalid("etcdserver: duplicate key given in txn request")
}

/// Converts a refusal of the service to an etcd error.
pub(crate) fn refused(refusal: &Refusal) -> Status {
    match refusal {
        Refusal::NotLeader { .. } | Refusal::NoLeader => no_leader(),
        Refusal::Busy => too_many_requests(),
        Refusal::NotApplied(reason) | Refusal::Unknown(reason) => match reason {
            Reason::DeadlinePassed => Status::new(Code::Unavailable, "etcdserver: request timed out"),
            Reason::Stopping => stopped(),
            Reason::LeadershipLost | Reason::Transferring if refusal.may_be_applied() => Status::new(
                Code::Unavailable,
                "etcdserver: request timed out, possibly due to previous leader failure",
            ),
            Reason::LeadershipLost | Reason::Transferring => {
                Status::new(Code::Unavailable, "etcdserver: leader changed")
            }
            _ => Status::new(Code::Unavailable, refusal.to_string()),
        },
        Refusal::RevisionNotReached { .. } => Status::new(Code::OutOfRange, FUTURE_REVISION),
        Refusal::Compacted { .. } => Status::new(Code::OutOfRange, COMPACTED),
        Refusal::BadRequest(BadRequest::Command(error)) => command(error),
        Refusal::NoRoom => Status::new(Code::ResourceExhausted, "etcdserver: mvcc: database space exceeded"),
        // etcd's clients recognise the NOSPACE alarm by its text, and some by its code alone.
        Refusal::RoleFull { .. } | Refusal::RoleTooFast { .. } => {
            Status::new(Code::FailedPrecondition, refusal.to_string())
        }
        Refusal::MembersUnchanged(ChangeRefusal::UnknownMember { .. } | ChangeRefusal::NoId) => {
            Status::new(Code::NotFound, "etcdserver: member not found")
        }
        Refusal::MembersUnchanged(ChangeRefusal::QuorumAtRisk { .. }) => {
            Status::new(Code::Unavailable, "etcdserver: unhealthy cluster")
        }
        Refusal::MembersUnchanged(ChangeRefusal::TooEarly | ChangeRefusal::InProgress { .. }) => {
            change_in_progress()
        }
        Refusal::MembersUnchanged(ChangeRefusal::NoVoter) => Status::new(
            Code::Unknown,
            "etcdserver: re-configuration failed due to not enough started members",
        ),
        Refusal::LeaderNotMoved(MoveRefusal::NotVoter { .. }) => {
            Status::new(Code::FailedPrecondition, "etcdserver: bad leader transferee")
        }
        Refusal::MembersUnchanged(_) | Refusal::LeaderNotMoved(_) | Refusal::NotSupportedYet { .. } => {
            Status::new(Code::FailedPrecondition, refusal.to_string())
        }
        Refusal::Access(error) => access(*error),
        _ => Status::new(Code::Unknown, refusal.to_string()),
    }
}

/// The error for a call without a login token, or with an empty user name.
pub(crate) fn no_user() -> Status {
    invalid("etcdserver: user name is empty")
}

/// Clients react to this error by logging in again.
pub(crate) fn invalid_token() -> Status {
    Status::new(Code::Unauthenticated, "etcdserver: invalid auth token")
}

/// The error for a certificate that the cluster has issued to a user who has since been deleted.
pub(crate) fn revoked_certificate() -> Status {
    Status::new(Code::PermissionDenied, REVOKED_CERTIFICATE)
}

pub(crate) const REVOKED_CERTIFICATE: &str =
    "the user to whom this certificate was issued has been deleted: get a new one with kvctl user add --cert";

pub(crate) fn failed_precondition(text: &'static str) -> Status {
    Status::new(Code::FailedPrecondition, text)
}

/// The error for an invalid permission, and for a change that would leave no administrator.
pub(crate) fn invalid_management() -> Status {
    invalid("etcdserver: invalid auth management")
}

/// Converts an RBAC error to an etcd error.
pub(crate) fn access(error: AccessError) -> Status {
    match error {
        AccessError::NoUser => no_user(),
        AccessError::LoggedOut => invalid_token(),
        AccessError::WrongPassword => {
            invalid("etcdserver: authentication failed, invalid user ID or password")
        }
        AccessError::Denied => Status::new(Code::PermissionDenied, "etcdserver: permission denied"),
        AccessError::UserExists => failed_precondition("etcdserver: user name already exists"),
        AccessError::UserUnknown => failed_precondition("etcdserver: user name not found"),
        AccessError::RoleExists => failed_precondition("etcdserver: role name already exists"),
        AccessError::RoleUnknown => failed_precondition("etcdserver: role name not found"),
        AccessError::RoleNotGranted => failed_precondition("etcdserver: role is not granted to the user"),
        AccessError::PermissionUnknown => {
            failed_precondition("etcdserver: permission is not granted to the role")
        }
        AccessError::NoRootUser => failed_precondition("etcdserver: root user does not exist"),
        AccessError::NoRootRole => failed_precondition("etcdserver: root user does not have root role"),
        AccessError::RootNeeded => invalid_management(),
        other => Status::new(Code::Unknown, other.to_string()),
    }
}

/// Converts the error of an invalid command to an etcd error.
pub(crate) fn command(error: &CommandError) -> Status {
    match error {
        CommandError::Limit { field: Field::Key, found: 0, .. } => no_key(),
        CommandError::Limit { field: Field::Command | Field::Value | Field::Expected, .. } => {
            invalid(TOO_LARGE)
        }
        CommandError::Limit { field: Field::Operations | Field::Ranges, .. } => invalid(TOO_MANY_OPERATIONS),
        CommandError::Limit { field: Field::Depth, .. } => nested_too_deeply(),
        CommandError::Limit { field: Field::TimeToLive, .. } => {
            Status::new(Code::OutOfRange, "etcdserver: too large lease TTL")
        }
        CommandError::ChangedTwice { .. } => duplicate_key(),
        other => invalid(other.to_string()),
    }
}

/// Converts the outcome of a failed command, which has not changed the store, to an etcd error.
pub(crate) fn outcome(outcome: Outcome) -> Status {
    match outcome {
        Outcome::KeyMissing => invalid("etcdserver: key not found"),
        Outcome::LeaseUnknown { .. } => Status::new(Code::NotFound, NO_LEASE),
        Outcome::LeaseExists { .. } => {
            Status::new(Code::FailedPrecondition, "etcdserver: lease already exists")
        }
        Outcome::Compacted { .. } => Status::new(Code::OutOfRange, COMPACTED),
        Outcome::FutureRevision { .. } => Status::new(Code::OutOfRange, FUTURE_REVISION),
        Outcome::ValueTooLong { .. } => invalid(TOO_LARGE),
        Outcome::CopiesTooMuch { bytes, most } => Status::new(
            Code::ResourceExhausted,
            format!(
                "the request would use or return at least {bytes} bytes (the limit is {most}), so nothing was \
                 changed: split the request into smaller key ranges"
            ),
        ),
        other => Status::new(Code::Internal, format!("unexpected result from the store: {other:?}")),
    }
}
