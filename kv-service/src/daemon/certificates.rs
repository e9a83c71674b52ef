//! Loads the TLS certificates of the client and peer ports, and checks the node's own certificate chains.

use std::sync::Arc;

use raft_net::tls::{Tls, TlsError};

use super::self_signed;
use crate::config::NetworkConfig;
use crate::config::listen::{ListenPlan, Port};
use crate::config::url::DialSchemes;

/// Problems with a node's certificates. Each message names the file and the remedy.
#[derive(Debug, Default)]
#[non_exhaustive]
pub(crate) struct CertificateFindings {
    /// Problems that prevent startup, or make clients or peers reject the node.
    pub errors: Vec<String>,
    /// Non-fatal problems: a file could not be checked, or a port accepts connections that the operator may not expect.
    pub warnings: Vec<String>,
}

impl CertificateFindings {
    /// Checks the certificate files of all TLS ports. An unreadable file is only a warning, because the settings may be
    /// intended for another machine or user.
    pub(crate) fn check(network: &NetworkConfig) -> Self {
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
            let is_unreadable =
                matches!(&error, TlsError::File { path, .. } if std::fs::File::open(path).is_err());
            add_unique(if is_unreadable { &mut findings.warnings } else { &mut findings.errors }, [error]);
            None
        });
        findings.verify(&plan, client.as_deref(), peer.as_deref());
        add_unique(&mut findings.warnings, client.iter().chain(&peer).flat_map(|tls| tls.risks()));
        // With a plaintext peer port, certificates are only needed to dial members that use TLS.
        if plan.dials == DialSchemes::Both && !plan.peer.uses_tls {
            let problems = load(&plan.peer)
                .map_or_else(|error| vec![error], |tls| tls.flaws_as_node(plan.peer_url.address().as_str()));
            add_unique(&mut findings.warnings, problems);
        }
        findings
    }

    fn verify(&mut self, plan: &ListenPlan, client: Option<&Tls>, peer: Option<&Tls>) {
        add_unique(
            &mut self.errors,
            peer.iter().flat_map(|tls| tls.flaws_as_node(plan.peer_url.address().as_str())),
        );
        add_unique(&mut self.errors, client.and_then(Tls::flaw_as_server));
        add_unique(&mut self.warnings, peer.into_iter().chain(client).flat_map(Tls::flaws_of_authorities));
    }
}

/// Appends `errors` to `messages`, skipping duplicates. The same problem can be found twice if both ports use one file,
/// or if it affects both incoming and outgoing connections.
fn add_unique(messages: &mut Vec<String>, errors: impl IntoIterator<Item = impl ToString>) {
    for message in errors.into_iter().map(|error| error.to_string()) {
        if !messages.contains(&message) {
            messages.push(message);
        }
    }
}

/// Logs certificate problems as warnings. They are not fatal, because a problem may affect only some connections, and
/// the node reloads a corrected file automatically.
pub(super) fn warn_of_certificate_problems(plan: &ListenPlan, client: Option<&Tls>, peer: Option<&Tls>) {
    let mut findings = CertificateFindings::default();
    findings.verify(plan, client, peer);
    for message in findings.errors.iter().chain(&findings.warnings) {
        tracing::warn!("{message}");
    }
}

/// Like [`load`], but keeps a new self-signed certificate once the port's settings have proved valid.
pub(super) fn load_for_serving(port: &Port) -> Result<Arc<Tls>, TlsError> {
    let tls = load(port)?;
    if port.tls.identity.is_some() {
        return Ok(tls);
    }
    self_signed::store_once(port)?;
    load(port)
}

/// Changes no file. Without a certificate, uses the self-signed one that was kept, or else a temporary one.
pub(super) fn load(port: &Port) -> Result<Arc<Tls>, TlsError> {
    let mut options = port.tls.clone();
    if options.identity.is_none() {
        options.identity = Some(self_signed::identity(port)?);
    }
    Ok(Arc::new(Tls::load(options)?))
}
