//! Loads the certificates of the ports, and verifies the node's own chains.

use std::sync::Arc;

use raft_net::tls::{Identity, Tls, TlsError};

use crate::config::NetworkConfig;
use crate::config::listen::{Plan, Port};
use crate::config::url::Dials;

/// What is wrong with the certificates of a node. Each text names the file and the remedy.
#[doc(hidden)]
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct CertificateFindings {
    /// The node does not start, or other programs refuse it.
    pub errors: Vec<String>,
    /// A file cannot be checked, or a port admits other callers than the operator may expect.
    pub warnings: Vec<String>,
}

impl CertificateFindings {
    /// Reads the files of all ports with TLS. A file that cannot be read causes only a warning, because the settings
    /// can be meant for another machine or another user.
    pub(crate) fn examine(network: &NetworkConfig) -> Self {
        let mut findings = Self::default();
        let plan = match network.plan() {
            Ok(plan) => plan,
            Err(error) => return Self { errors: vec![error.to_string()], ..findings },
        };
        let [client, peer] = [&plan.client, &plan.peer].map(|port| {
            let error = match port.uses_tls.then(|| load(port))? {
                Ok(tls) => return Some(tls),
                Err(error) => error,
            };
            let is_absent =
                matches!(&error, TlsError::File { path, .. } if std::fs::File::open(path).is_err());
            add(if is_absent { &mut findings.warnings } else { &mut findings.errors }, [error]);
            None
        });
        findings.verify(&plan, client.as_deref(), peer.as_deref());
        add(&mut findings.warnings, client.iter().chain(&peer).flat_map(|tls| tls.risks()));
        // A peer port without TLS needs its certificates only for members that have switched.
        if plan.dials == Dials::Both && !plan.peer.uses_tls {
            let flaws = load(&plan.peer)
                .map_or_else(|error| vec![error], |tls| tls.flaws_as_node(plan.own.address().as_str()));
            add(&mut findings.warnings, flaws);
        }
        findings
    }

    fn verify(&mut self, plan: &Plan, client: Option<&Tls>, peer: Option<&Tls>) {
        add(&mut self.errors, peer.iter().flat_map(|tls| tls.flaws_as_node(plan.own.address().as_str())));
        add(&mut self.errors, client.and_then(Tls::flaw_as_server));
        add(&mut self.warnings, peer.into_iter().chain(client).flat_map(Tls::flaws_of_authorities));
    }
}

/// Both ports can use the same file, and a certificate can have the same flaw in both directions.
fn add(texts: &mut Vec<String>, errors: impl IntoIterator<Item = impl ToString>) {
    for text in errors.into_iter().map(|error| error.to_string()) {
        if !texts.contains(&text) {
            texts.push(text);
        }
    }
}

/// A flaw does not stop the start: it may concern only some callers, and the node loads a corrected file by itself.
pub(super) fn warn_of_certificate_problems(plan: &Plan, client: Option<&Tls>, peer: Option<&Tls>) {
    let mut findings = CertificateFindings::default();
    findings.verify(plan, client, peer);
    for text in findings.errors.iter().chain(&findings.warnings) {
        tracing::warn!("{text}");
    }
}

pub(super) fn load(port: &Port) -> Result<Arc<Tls>, TlsError> {
    let mut options = port.tls.clone();
    if options.identity.is_none() {
        let created = rcgen::generate_simple_self_signed(["localhost".to_owned()]);
        let created = created.map_err(|error| TlsError::Options { reason: error.to_string() })?;
        options.identity =
            Some(Identity::from_der(created.cert.der().to_vec(), created.signing_key.serialize_der()));
    }
    Ok(Arc::new(Tls::load_with(options)?))
}
