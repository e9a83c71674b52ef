//! Remembers the certificates that clients present, so that the operator can be told before one stops working.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use parking_lot::{Mutex, MutexGuard};

use super::Tls;
use super::x509::Certificate;

/// How long a certificate stays in use after its last connection, so that a daily job is covered.
const MEMORY: Duration = Duration::from_hours(25);

/// A certificate with a validity of at most this length is always near its end. Only a machine can keep renewing it.
const SHORT_LIVED: Duration = Duration::from_hours(49);

/// Beyond this many subjects, those that expire last are forgotten.
const MAX_SUBJECTS: usize = 1024;

/// A certificate that clients use.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ClientCertificate {
    /// Such as `CN=app`.
    pub subject: String,
    /// The subject of the CA that signed it.
    pub issuer: String,
    /// Whether a connection with it is open.
    pub is_connected: bool,
}

/// The certificate that each subject has presented last. A renewed certificate thus replaces the old one.
#[derive(Debug, Default)]
pub(super) struct ClientCerts(Mutex<BTreeMap<String, Presented>>);

#[derive(Debug)]
struct Presented {
    expiry: SystemTime,
    /// Until then, the certificate is not reported. Once a subject has renewed its certificate, it is trusted to do so
    /// again before the last quarter of the validity.
    quiet_until: SystemTime,
    seen_at: Instant,
    issuer: String,
    /// By issuer, because several clients may share a subject. Each open connection holds a clone.
    connections: BTreeMap<String, Arc<()>>,
}

fn is_open(connections: &Arc<()>) -> bool {
    Arc::strong_count(connections) > 1
}

impl ClientCerts {
    /// Records a verified certificate. The connection must hold the result for as long as it is open.
    pub(super) fn record(&self, leaf: &Certificate) -> Arc<()> {
        let subject = leaf.subject();
        let expiry = leaf.not_after();
        let mut known = self.0.lock();
        let earlier = known.remove(&subject);
        let validity = expiry.duration_since(leaf.not_before()).unwrap_or_default();
        let quiet_until = match &earlier {
            Some(earlier) if earlier.expiry < expiry => expiry - validity / 4,
            Some(earlier) if earlier.expiry == expiry => earlier.quiet_until,
            _ => SystemTime::UNIX_EPOCH,
        };
        let issuer = leaf.issuer();
        let mut connections = earlier.map(|earlier| earlier.connections).unwrap_or_default();
        connections.retain(|_, connections| is_open(connections));
        let connection = Arc::clone(connections.entry(issuer.clone()).or_default());
        if validity > SHORT_LIVED {
            let seen_at = Instant::now();
            known.insert(subject, Presented { expiry, quiet_until, seen_at, issuer, connections });
        }
        if known.len() > MAX_SUBJECTS {
            let last = known.iter().max_by_key(|(_, presented)| presented.expiry);
            let last = last.map(|(subject, _)| subject.clone()).unwrap_or_default();
            known.remove(&last);
        }
        connection
    }

    fn in_use(&self) -> MutexGuard<'_, BTreeMap<String, Presented>> {
        let mut known = self.0.lock();
        known.retain(|_, presented| {
            if presented.connections.values().any(is_open) {
                presented.seen_at = Instant::now();
            }
            presented.seen_at.elapsed() < MEMORY
        });
        known
    }
}

impl Tls {
    /// The subject and expiry time of each client certificate that is in use: a connection with it is open, or was in
    /// the last day. Omits certificates that are valid for two days or less, and those that were renewed recently.
    pub fn client_expiries(&self) -> Vec<(String, SystemTime)> {
        let known = self.client_certs.in_use();
        let due = known.iter().filter(|(_, presented)| presented.quiet_until <= SystemTime::now());
        due.map(|(subject, presented)| (subject.clone(), presented.expiry)).collect()
    }

    /// The client certificates in use, by subject and issuer: those of open connections, and each subject's last one in
    /// the past day. Omits certificates that are valid for two days or less.
    pub fn client_certificates(&self) -> Vec<ClientCertificate> {
        let mut all = Vec::new();
        for (subject, presented) in self.client_certs.in_use().iter() {
            for (issuer, connections) in &presented.connections {
                let is_connected = is_open(connections);
                if is_connected || *issuer == presented.issuer {
                    all.push(ClientCertificate {
                        subject: subject.clone(),
                        issuer: issuer.clone(),
                        is_connected,
                    });
                }
            }
        }
        all
    }
}
