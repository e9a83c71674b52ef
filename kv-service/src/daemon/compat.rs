//! The public entry points for running a node. They convert the public settings types into the internal [`NodeConfig`].

use super::{CertificateFindings, RunError, run_node};
use crate::config::{Config, ExtraSettings, NodeConfig};

/// Runs a node until the process receives SIGTERM or SIGINT. A second signal ends the process
/// immediately.
///
/// # Errors
/// [`RunError`] if the node could not start, or had to stop.
pub fn run(config: Config) -> Result<(), RunError> {
    run_with(config, &ExtraSettings::default())
}

/// Like [`run`], with additional settings.
///
/// # Errors
/// See [`run`].
pub fn run_with(config: Config, extra: &ExtraSettings) -> Result<(), RunError> {
    run_node(NodeConfig::resolve(config, extra))
}

impl CertificateFindings {
    /// Checks the certificates of all ports with TLS.
    #[must_use]
    pub fn of(config: &Config, extra: &ExtraSettings) -> Self {
        Self::check(&NodeConfig::resolve(config.clone(), extra).network)
    }
}
