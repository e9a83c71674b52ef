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
use crate::limits::shedding::RETRY_PACING_TIME;

/// The calls that a client is expected to repeat, on this node or another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Retries {
    /// None: a JSON client, a probe, or a call that asks to fail without a leader.
    Nothing,
    /// A gRPC client.
    Reads,
    /// etcd's Go client.
    ReadsAndWrites,
}

impl Retries {
    pub(crate) fn of(encoding: Encoding, headers: &HeaderMap) -> Self {
        match encoding {
            Encoding::Json => Self::Nothing,
            Encoding::Grpc if is_go_client(headers) => Self::ReadsAndWrites,
            Encoding::Grpc => Self::Reads,
        }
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

/// Whether the call has passed through the retry logic of etcd's Go client, which adds this header since 3.4.5.
pub(crate) fn is_go_client(headers: &HeaderMap) -> bool {
    static API_VERSION: HeaderName = HeaderName::from_static("client-api-version");
    headers.contains_key(&API_VERSION)
}

/// The only error after which etcd's Go client repeats a write. The text is gRPC's own, for a call that was never sent.
pub(crate) fn not_started() -> Status {
    Status::new(Code::Unavailable, "there is no connection available")
}

/// Rewords a temporary error of a stream or a login. The Go client converts each text that it knows from etcd to an error
/// of its own, which it takes for final whatever the code.
pub(crate) fn resumable(status: Status) -> Status {
    match status.text.strip_prefix("etcdserver: ") {
        Some(text) if errors::is_temporary(&status) => Status::new(Code::Unavailable, text.to_owned()),
        _ => status,
    }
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
    fn only_temporary_errors_lose_the_text_that_the_go_client_takes_for_final() {
        let timed_out = Refusal::NotApplied(Reason::DeadlinePassed);
        let leader_changed = Refusal::NotApplied(Reason::LeadershipLost);
        for refusal in [Refusal::Busy, Refusal::NoLeader, timed_out, leader_changed] {
            let status = resumable(errors::refused(&refusal));
            assert!(status.code == Code::Unavailable && !status.text.contains("etcdserver"), "{status:?}");
        }
        assert_eq!(resumable(errors::invalid_token()), errors::invalid_token());
        assert_eq!(resumable(errors::too_many_requests()), errors::busy());
    }
}
