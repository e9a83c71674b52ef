//! The slow request log: one rate-limited line per request, with its client, keys and time per stage. Values are never
//! logged.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use kv_client::command::{AccessError, Command, KeyRange, Keys, UserId};
use kv_client::protocol::{Body, Refusal};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::keys::{RequestKeys, quoted};
use super::line_limit::LineLimit;
use super::meter::Meter;
use crate::config::ServiceConfig;
use crate::service::{Client, Request, ServiceResponse};
use crate::store::SharedAccess;

/// What a request is waiting for. docs/monitoring.md describes each stage.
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
    pub(super) access: SharedAccess,
    /// Only slow requests take this lock.
    rate_limit: Mutex<LineLimit>,
}

impl SlowLog {
    pub(in crate::service) fn new(config: &ServiceConfig, access: SharedAccess) -> Self {
        let rate_limit = Mutex::new(LineLimit::new(Instant::now()));
        Self { threshold: config.slow_request, access, rate_limit }
    }
}

/// Measures the stages of one request. A slow request that ends without a response is logged when its trace is dropped.
#[derive(Debug)]
pub(crate) struct Trace {
    meter: Arc<Meter>,
    user: UserId,
    kind: &'static str,
    touched: Option<RequestKeys>,
    /// The command of a user who has logged in, so that a denial can name the key at fault.
    command: Option<Bytes>,
    started_at: Instant,
    stage: Stage,
    /// Time spent in each stage, up to the last stage change.
    micros: [u32; STAGES.len()],
    /// Whether the node retries the request after a temporary refusal.
    is_retryable: bool,
    has_ended: AtomicBool,
}

impl Trace {
    /// Returns `None` for the node's own requests. One that waits by design is logged only if it is denied.
    pub(crate) fn for_request(client: &Client, request: &Request) -> Option<Self> {
        let mut touched = request.keys;
        let (kind, may_wait) = match &request.body {
            Body::Write { .. } if request.is_change() => ("write", false),
            Body::Write { .. } | Body::Read { .. } | Body::RevisionAt { .. } => ("read", false),
            Body::Hash { .. } => ("hash", false),
            Body::RenewLease { .. } | Body::Lease { .. } | Body::Leases { .. } => ("lease", false),
            Body::Watch(query) => {
                touched = Some(RequestKeys::from_keys(Keys::Range(KeyRange {
                    start: &query.start,
                    end: &query.end,
                })));
                ("watch", true)
            }
            _ => ("administration", true),
        };
        let user = Some(request.context.caller.user).filter(|user| *user != UserId::CLUSTER)?;
        Some(Self {
            meter: Arc::clone(client.meter.as_ref()?),
            user,
            kind,
            touched,
            command: (user != UserId::NONE).then(|| request.command.clone()),
            started_at: request.context.started_at,
            stage: Stage::Admission,
            micros: [0; STAGES.len()],
            is_retryable: false,
            has_ended: AtomicBool::new(may_wait),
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
        if matches!(response.result, Err(Refusal::Access(AccessError::Denied))) {
            self.meter.log_denial_with(self.user, self.kind, || self.denied_keys().or(self.touched));
        }
        if self.is_retryable && response.must_retry() && is_awaited() {
            return self.discard();
        }
        self.end(|| match (&response.result, is_awaited()) {
            (Err(refusal), _) => refusal.to_string(),
            (Ok(_), true) => "done".to_owned(),
            (Ok(_), false) => "done after the client stopped waiting".to_owned(),
        });
    }

    fn denied_keys(&self) -> Option<RequestKeys> {
        let Ok(Command::Transaction(transaction)) = Command::parse_wide(self.command.as_ref()?) else {
            return None;
        };
        let access = self.meter.load.slow.access.get();
        access.rights(self.user).ok()?.first_denied(&transaction).map(RequestKeys::from_keys)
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
        let Some(omitted) = log.rate_limit.lock().allow(now) else { return };
        let stages = STAGES.iter().zip(self.micros_after(elapsed)).filter(|(_, micros)| *micros > 0);
        let stages: Vec<_> =
            stages.map(|(name, micros)| format!("{name} {:.1} ms", f64::from(micros) / 1e3)).collect();
        tracing::warn!(
            kind = self.kind,
            took_ms = elapsed.as_millis() as u64,
            client = %self.meter.client_text(),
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
