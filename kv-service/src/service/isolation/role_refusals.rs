//! Records the writes that this node has refused because of a role's limits, for the log, the metrics and the status
//! page. Only a leader refuses such writes, and the counts start at zero with the process.

use std::collections::BTreeMap;
use std::time::Duration;

use kv_client::protocol::Refusal;
use parking_lot::Mutex;
use tokio::time::Instant;

/// A refusal is logged only if the same limit has refused nothing for this long, so a client that keeps retrying causes
/// one line.
const QUIET_TIME: Duration = Duration::from_secs(60);

/// The writes that one limit of a role has refused.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Refused {
    pub(crate) count: u64,
    pub(crate) last_at: Option<Instant>,
}

/// The writes that the limits of one role have refused.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RoleRefusals {
    pub(crate) bytes: Refused,
    pub(crate) rate: Refused,
}

#[derive(Debug, Default)]
pub(in crate::service) struct RefusalLog(Mutex<BTreeMap<String, RoleRefusals>>);

impl Refused {
    /// Returns whether the refusal is the first after a quiet time.
    fn add(&mut self, now: Instant) -> bool {
        self.count += 1;
        self.last_at.replace(now).is_none_or(|last_at| now.saturating_duration_since(last_at) >= QUIET_TIME)
    }
}

impl RefusalLog {
    /// Ignores a refusal that names no role.
    pub(in crate::service) fn record(&self, refusal: &Refusal, now: Instant) {
        match refusal {
            Refusal::RoleFull { role, used, limit } => {
                let is_first = self.0.lock().entry(role.clone()).or_default().bytes.add(now);
                if is_first {
                    tracing::warn!(?role, used, limit, "role limit reached: refusing writes that add bytes");
                }
            }
            Refusal::RoleTooFast { role, limit, .. } => {
                let is_first = self.0.lock().entry(role.clone()).or_default().rate.add(now);
                if is_first {
                    tracing::warn!(?role, limit, "role limit reached: refusing writes above the write rate");
                }
            }
            _ => {}
        }
    }

    pub(in crate::service) fn by_role(&self) -> BTreeMap<String, RoleRefusals> {
        self.0.lock().clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_refusal_after_a_quiet_time_is_logged() {
        let start = Instant::now();
        let mut refused = Refused::default();
        let logged = [0, 1, 50, 100, 160].map(|seconds| refused.add(start + Duration::from_secs(seconds)));
        assert_eq!(logged, [true, false, false, false, true]);
        assert_eq!(refused.count, 5);
    }
}
