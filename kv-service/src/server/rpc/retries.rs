//! What a client repeats by itself, and how the node refuses a call so that the client does.
//!
//! etcd's Go client (`client/v3`, `retry.go`) tries a call up to 100 times, each time on its next member:
//!
//! | call | repeated after |
//! |---|---|
//! | a read | `Unavailable` |
//! | a write or a login | only [`not_started`] |
//! | a watch | `Unavailable`, unless the text is etcd's "no leader", or the login before it failed with any etcd error text |
//!
//! Invariant (repeatable means no effect): the node sends [`not_started`] only for a call that has changed nothing.

use hyper::header::{HeaderMap, HeaderName};
use tokio::time::Instant;

use super::errors;
use super::framing::Encoding;
use super::status::{Code, Status};
use crate::limits::connections::RETRY_PACING_TIME;

/// The calls that a client is expected to repeat, on this node or another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Retries {
    /// None: a JSON client, a probe, or a call that asks to fail without a leader.
    Nothing,
    /// A gRPC client.
    Reads,
    /// etcd's Go client.
    ReadsAndWrites,
}

/// A call that the node refuses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Refused {
    Read,
    /// A call that has had no effect, but that the Go client takes for a write. That includes every transaction.
    Write,
    Login,
    Stream {
        needs_leader: bool,
    },
}

impl Retries {
    pub(crate) fn of(encoding: Encoding, headers: &HeaderMap) -> Self {
        // The Go client's retry logic adds this header, since 3.4.5.
        static API_VERSION: HeaderName = HeaderName::from_static("client-api-version");
        match encoding {
            Encoding::Json => Self::Nothing,
            Encoding::Grpc if headers.contains_key(&API_VERSION) => Self::ReadsAndWrites,
            Encoding::Grpc => Self::Reads,
        }
    }

    /// Decides the error for a `call` that failed for `reason`, and whether its connection closes.
    ///
    /// Behind a TCP proxy, only a new connection takes a client to another member. So a node without a leader closes the
    /// connection of a client that repeats its call. Open watches stay on the closing connection.
    pub(crate) fn refusal(self, call: Refused, reason: Status, is_serving: bool) -> Status {
        if !errors::is_temporary(&reason) {
            return reason;
        }
        let is_go = self == Self::ReadsAndWrites;
        let has_no_leader = reason == errors::no_leader();
        let is_stream = matches!(call, Refused::Stream { .. });
        let closes_connection = !is_serving || is_go && has_no_leader && !is_stream;
        let status = match call {
            Refused::Write if is_go && closes_connection => not_started(),
            Refused::Read | Refused::Write => reason,
            Refused::Login if is_go => not_started(),
            Refused::Stream { needs_leader: true } if has_no_leader => reason,
            Refused::Stream { .. } if !is_go && reason.code == Code::Unavailable => reason,
            Refused::Login | Refused::Stream { .. } => resumable(&reason),
        };
        Status { closes_connection, ..status }
    }

    /// The earliest time at which to refuse a call that `began` then. Instant refusals would use up the client's attempts
    /// within seconds. A call that `expires` soon keeps most of its time for another member.
    pub(crate) fn earliest_refusal(self, began: Instant, expires: Option<Instant>) -> Instant {
        match (self, expires) {
            (Self::Nothing, _) => began,
            (_, None) => began + RETRY_PACING_TIME,
            (_, Some(expires)) => began + RETRY_PACING_TIME.min(expires.saturating_duration_since(began) / 4),
        }
    }
}

/// The only error after which etcd's Go client repeats a write. The text is gRPC's own, for a call that was never sent.
fn not_started() -> Status {
    Status::new(Code::Unavailable, "there is no connection available")
}

/// Rewords a temporary error of a stream or a login. The Go client converts each text that it knows from etcd to an error
/// of its own, which it takes for final whatever the code.
fn resumable(reason: &Status) -> Status {
    let text = reason.text.strip_prefix("etcdserver: ").unwrap_or(&reason.text);
    Status::new(Code::Unavailable, text.to_owned())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use kv_client::protocol::{Reason, Refusal};

    use super::*;

    #[test]
    fn a_hundred_paced_attempts_last_until_a_deadline_of_up_to_a_minute() {
        // The Go client waits this long after every second attempt, if it has three endpoints.
        const BACKOFF: Duration = Duration::from_millis(25);
        let began = Instant::now();
        for seconds in [1, 5, 20, 60] {
            let expires = began + Duration::from_secs(seconds);
            let attempt = |now, _| Retries::Reads.earliest_refusal(now, Some(expires)) + BACKOFF / 2;
            let lasted = (0..100).fold(began, attempt) - began;
            assert!(lasted >= Duration::from_secs(seconds) * 99 / 100, "{lasted:?} of {seconds} s");
        }
    }

    #[test]
    fn pacing_leaves_a_short_deadline_its_time_and_spares_clients_that_do_not_retry() {
        let began = Instant::now();
        let expires = Some(began + Duration::from_millis(400));
        assert_eq!(Retries::Reads.earliest_refusal(began, expires), began + Duration::from_millis(100));
        assert_eq!(Retries::Nothing.earliest_refusal(began, None), began);
    }

    #[test]
    fn the_error_and_the_fate_of_the_connection_follow_from_the_client_the_call_and_the_reason() {
        const GO: Retries = Retries::ReadsAndWrites;
        const GRPC: Retries = Retries::Reads;
        const JSON: Retries = Retries::Nothing;
        const STREAM: Refused = Refused::Stream { needs_leader: false };
        const LEADER_STREAM: Refused = Refused::Stream { needs_leader: true };
        let timed_out = || errors::refused(&Refusal::NotApplied(Reason::DeadlinePassed));
        let plain = |text| Status::new(Code::Unavailable, text);
        let (no_leader, too_many) = (errors::no_leader, errors::too_many_requests);
        // The client, the call, the reason and whether the node serves; then the error and whether to close.
        let table = [
            (GO, Refused::Read, no_leader(), true, no_leader(), true),
            (GO, Refused::Write, no_leader(), true, not_started(), true),
            (GO, Refused::Login, no_leader(), true, not_started(), true),
            (GO, STREAM, no_leader(), true, plain("no leader"), false),
            (GO, LEADER_STREAM, no_leader(), true, no_leader(), false),
            (GO, LEADER_STREAM, errors::stopped(), true, plain("server stopped"), false),
            (GO, Refused::Write, too_many(), true, too_many(), false),
            (GO, Refused::Write, timed_out(), true, timed_out(), false),
            (GO, Refused::Login, too_many(), true, not_started(), false),
            (GO, STREAM, too_many(), true, errors::busy(), false),
            (GO, Refused::Write, errors::disk_full(), false, not_started(), true),
            (GO, STREAM, errors::diverged(), false, errors::diverged(), true),
            (GO, Refused::Login, errors::invalid_token(), false, errors::invalid_token(), false),
            (GO, STREAM, errors::invalid_token(), true, errors::invalid_token(), false),
            (GRPC, Refused::Read, no_leader(), true, no_leader(), false),
            (GRPC, Refused::Write, no_leader(), true, no_leader(), false),
            (GRPC, Refused::Login, timed_out(), true, plain("request timed out"), false),
            (GRPC, STREAM, errors::stopped(), true, errors::stopped(), false),
            (GRPC, STREAM, too_many(), true, errors::busy(), false),
            (GRPC, Refused::Write, errors::removed(), false, errors::removed(), true),
            (JSON, Refused::Write, no_leader(), true, no_leader(), false),
            (JSON, Refused::Write, errors::not_caught_up(), false, errors::not_caught_up(), true),
        ];
        for (client, call, reason, is_serving, error, closes_connection) in table {
            let case = format!("{client:?} {call:?} {reason:?} {is_serving}");
            assert_eq!(
                client.refusal(call, reason, is_serving),
                Status { closes_connection, ..error },
                "{case}"
            );
        }
    }
}
