//! The slow request log: one rate-limited line per request, with its client, keys and time per stage. Values are never
//! logged.

use std::mem;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use kv_client::command::UserId;
use kv_client::protocol::Body;
use tokio::time::Instant;

use super::keys::{RequestKeys, quoted};
use super::meter::Meter;
use crate::config::ServiceConfig;
use crate::limits::top::{MAX_SLOW_LINES_PER_BURST, SLOW_LINE_INTERVAL};
use crate::service::{Client, Request, ServiceResponse};
use crate::store::SharedAccess;

/// What a request is waiting for. docs/monitoring-reference.md describes each stage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stage {
    Admission,
    Forward,
    Consensus,
    Queue,
    Execute,
    Apply,
    Retries,
}

/// Stage names, indexed by `Stage`.
const STAGES: [&str; Stage::Retries as usize + 1] =
    ["admission", "forward", "consensus", "queue", "execute", "apply", "retries"];

/// Decides which requests are logged.
#[derive(Debug)]
pub(in crate::service) struct SlowLog {
    threshold: Duration,
    access: SharedAccess,
    /// Only slow requests take this lock.
    rate_limit: Mutex<RateLimit>,
}

#[derive(Debug)]
struct RateLimit {
    /// Each logged line advances this time by `SLOW_LINE_INTERVAL`. A line is suppressed if it would move this time
    /// more than `MAX_SLOW_LINES_PER_BURST` intervals into the future.
    used_until: Instant,
    omitted: u64,
}

impl SlowLog {
    pub(in crate::service) fn new(config: &ServiceConfig, access: SharedAccess) -> Self {
        let rate_limit = Mutex::new(RateLimit { used_until: Instant::now(), omitted: 0 });
        Self { threshold: config.slow_request, access, rate_limit }
    }

    /// If the rate limit allows another line, returns how many lines were suppressed since the last one.
    fn allow(&self, now: Instant) -> Option<u64> {
        // A panic cannot leave the rate limiter inconsistent, so a poisoned lock is safe to use.
        let mut rate_limit = self.rate_limit.lock().unwrap_or_else(PoisonError::into_inner);
        let until = rate_limit.used_until.max(now) + SLOW_LINE_INTERVAL;
        if until > now + SLOW_LINE_INTERVAL * MAX_SLOW_LINES_PER_BURST {
            rate_limit.omitted += 1;
            return None;
        }
        rate_limit.used_until = until;
        Some(mem::take(&mut rate_limit.omitted))
    }
}

/// Measures the stages of one request. A slow request that ends without a response is logged when its trace is dropped.
#[derive(Debug)]
pub(crate) struct Trace {
    meter: Arc<Meter>,
    user: UserId,
    kind: &'static str,
    touched: Option<RequestKeys>,
    started_at: Instant,
    stage: Stage,
    /// Time spent in each stage, up to the last stage change.
    micros: [u32; STAGES.len()],
    /// Whether the node retries the request after a temporary refusal.
    is_retryable: bool,
    has_ended: AtomicBool,
}

impl Trace {
    /// Returns `None` for the node's own requests, and for those that wait by design.
    pub(crate) fn for_request(client: &Client, request: &Request) -> Option<Self> {
        let kind = match request.body {
            Body::Write { .. } if request.is_change() => "write",
            Body::Write { .. } | Body::Read { .. } => "read",
            Body::Hash { .. } => "hash",
            Body::RenewLease { .. } | Body::Lease { .. } | Body::Leases { .. } => "lease",
            _ => return None,
        };
        let user = Some(request.context.caller.user).filter(|user| *user != UserId::CLUSTER)?;
        Some(Self {
            meter: Arc::clone(client.meter.as_ref()?),
            user,
            kind,
            touched: request.keys,
            started_at: request.context.started_at,
            stage: Stage::Admission,
            micros: [0; STAGES.len()],
            is_retryable: false,
            has_ended: AtomicBool::new(false),
        })
    }

    /// Traces a first attempt. If the node retries, only the trace from `for_retries` is logged.
    pub(crate) fn for_first_attempt(client: &Client, request: &Request) -> Option<Self> {
        let mut trace = Self::for_request(client, request)?;
        trace.is_retryable = true;
        Some(trace)
    }

    /// Measures all attempts of a request as one stage.
    pub(crate) fn for_retries(client: &Client, request: &Request) -> Option<Self> {
        let mut trace = Self::for_request(client, request)?;
        trace.stage = Stage::Retries;
        Some(trace)
    }

    pub(in crate::service) fn enter(&mut self, stage: Stage) {
        (self.micros, self.stage) = (self.micros_after(self.started_at.elapsed()), stage);
    }

    fn micros_after(&self, elapsed: Duration) -> [u32; STAGES.len()] {
        let (mut micros, total) = (self.micros, u32::try_from(elapsed.as_micros()).unwrap_or(u32::MAX));
        micros[self.stage as usize] += total.saturating_sub(self.micros.iter().sum());
        micros
    }

    /// Ends the trace without logging it.
    pub(in crate::service) fn discard(&self) {
        self.has_ended.store(true, Ordering::Relaxed);
    }

    /// Ends the trace, or discards it if the request will be retried. `is_awaited` returns whether the client is still
    /// waiting.
    pub(crate) fn end_with_response(&self, response: &ServiceResponse, is_awaited: impl Fn() -> bool) {
        if self.is_retryable && response.must_retry() && is_awaited() {
            return self.discard();
        }
        self.end(|| match (&response.result, is_awaited()) {
            (Err(refusal), _) => refusal.to_string(),
            (Ok(_), true) => "done".to_owned(),
            (Ok(_), false) => "done after the client stopped waiting".to_owned(),
        });
    }

    pub(crate) fn end(&self, outcome: impl FnOnce() -> String) {
        if self.has_ended.swap(true, Ordering::Relaxed) {
            return;
        }
        let (log, now) = (&self.meter.load.slow, Instant::now());
        let elapsed = now.saturating_duration_since(self.started_at);
        if elapsed < log.threshold {
            return;
        }
        let Some(omitted) = log.allow(now) else { return };
        let stages = STAGES.iter().zip(self.micros_after(elapsed)).filter(|(_, micros)| *micros > 0);
        let stages: Vec<_> =
            stages.map(|(name, micros)| format!("{name} {:.1} ms", f64::from(micros) / 1e3)).collect();
        let remote = self.meter.connection.remote;
        tracing::warn!(
            kind = self.kind,
            took_ms = elapsed.as_millis() as u64,
            client = %remote.map_or_else(|| "unix".to_owned(), |remote| remote.to_string()),
            user = log.access.get().name(self.user).map(|name| tracing::field::display(quoted(name.as_bytes()))),
            range = self.touched.map(|touched| tracing::field::display(touched.text())),
            writes = self.touched.map(|touched| touched.writes).filter(|writes| *writes > 1),
            stages = stages.join(", "),
            outcome = outcome(),
            omitted = (omitted > 0).then_some(omitted),
            "slow request"
        );
    }
}

impl Drop for Trace {
    fn drop(&mut self) {
        self.end(|| "the client stopped waiting".to_owned());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_limit_allows_a_burst_then_one_line_per_interval() {
        let log = SlowLog::new(&ServiceConfig::default(), SharedAccess::default());
        let start = Instant::now();
        let lines = |now| (0..1000).filter_map(|_| log.allow(now)).collect::<Vec<_>>();
        assert_eq!(lines(start), [0; MAX_SLOW_LINES_PER_BURST as usize]);
        assert_eq!(lines(start + SLOW_LINE_INTERVAL), [990]);
        assert_eq!(lines(start + SLOW_LINE_INTERVAL * 1000).len(), MAX_SLOW_LINES_PER_BURST as usize);
    }
}
