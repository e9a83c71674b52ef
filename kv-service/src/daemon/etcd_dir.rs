//! Prepares an etcd-style data directory (`--etcd-folder`, as in `kvd etcd`) before the node opens it.
//!
//! If the directory holds etcd's data, a *takeover* converts that data in place. A new directory gets the layout that
//! etcd's scripts expect. The dry runs of a takeover also start here.

use std::path::Path;

use anyhow::{Result, bail};
use raft_net::connector::Listener;
use tokio::sync::watch;

use super::probes::ProbeResponder;
use super::{CertificateFindings, Ports, StartError, certificates};
use crate::config::Config;
use crate::config::listen::ListenPlan;
use crate::layout::{self, Contents};
use crate::server::startup;
use crate::takeover;
use crate::takeover::preflight::{Preflight, PreflightError};

/// Checks whether a node with these settings could take over etcd's data. etcd may still be running. Returns a message
/// for the operator, or `None` if there is no etcd data.
///
/// # Errors
/// Fails if the takeover would be refused.
pub(crate) fn check_takeover(config: &Config) -> Result<Option<String>> {
    if !config.startup.etcd_layout || Contents::detect(&config.dir) != Contents::Etcd {
        return Ok(None);
    }
    let dir = config.dir.display();
    match takeover::preview(&config.takeover()) {
        Ok(()) => Ok(Some(format!(
            "{dir}: this member passes the checks for a takeover of etcd's data. Checks that need credentials \
             were skipped. Add --preflight to also test the WAL replay and verify that the other members are \
             reachable and have the same data"
        ))),
        Err(PreflightError::NotReady(reason)) => bail!(reason),
        Err(PreflightError::NotChecked(reason) | PreflightError::Outdated(reason)) => Ok(Some(format!(
            "warning: {dir}: etcd's data cannot be checked now: {reason}. Add --preflight, which checks a \
             consistent copy of the data and also checks the other members"
        ))),
    }
}

/// Performs a dry run of the takeover with these settings.
pub(crate) fn preflight(config: &Config, progress: &dyn Fn(&str)) -> Result<(), PreflightError> {
    let dir = &config.dir;
    match Contents::detect(dir) {
        Contents::Etcd => {}
        Contents::Nothing => {
            let advice = "pass this member's settings, and run as root or as etcd's user";
            return Err(PreflightError::NotChecked(format!(
                "found no etcd data in {}: {advice}",
                dir.display()
            )));
        }
        other => {
            let migrated =
                || PreflightError::NotChecked(format!("{} is already a kvd data directory", dir.display()));
            return Err(other.unusable_reason(dir).map_or_else(migrated, PreflightError::NotReady));
        }
    }
    let findings = CertificateFindings::check(&config.network);
    for warning in &findings.warnings {
        progress(&format!("warning: {warning}"));
    }
    if !findings.errors.is_empty() {
        return Err(PreflightError::NotReady(findings.errors.join("; ")));
    }
    let mut plan = config.network.plan().map_err(PreflightError::not_checked)?;
    use_recorded_urls(&mut plan, config);
    if plan.client.uses_tls {
        certificates::load(&plan.client).map_err(PreflightError::not_checked)?;
    }
    let peers = Ports::connector(&plan).map_err(PreflightError::not_checked)?;
    let preflight = Preflight {
        settings: config.takeover(),
        ports: &plan,
        advertised: config.network.advertised().client.0,
        peers: &*peers,
        progress,
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.map_err(PreflightError::not_checked)?.block_on(preflight.run())
}

/// Replaces the join URLs with the peer URLs recorded in etcd's data, to find out which members use TLS.
/// `--initial-cluster` may be outdated, because etcd ignores it after its first start.
pub(super) fn use_recorded_urls(plan: &mut ListenPlan, config: &Config) {
    if config.startup.etcd_layout
        && let Some(recorded) = takeover::recorded_urls(&config.takeover())
    {
        plan.join_urls = recorded;
    }
}

/// Takes over etcd's data, answering health probes meanwhile, or sets up the layout of a new directory.
pub(super) async fn prepare(
    config: &Config,
    ports: &mut Ports,
    metrics: &mut Option<Box<dyn Listener>>,
) -> Result<(), StartError> {
    if config.dir.join(layout::MEMBER).join(layout::ROLLBACK_MARKER).exists() {
        let dir = config.dir.display();
        let reason = format!("{dir}: a rollback to etcd was interrupted: run kvd rollback install again");
        return Err(StartError::EtcdFolder { reason });
    }
    let settings = config.takeover();
    if layout::needs_takeover(&config.dir) {
        let wait_reason = watch::Sender::new(None);
        let connector = ports.network.connector();
        let mut probes = ProbeResponder::new(startup::Settings {
            name: config.name.clone(),
            wait_reason: wait_reason.subscribe(),
            max_clients: 0,
            refuses_clients: true,
        });
        let takeover = takeover::run(&settings, (&*connector, &mut *ports.peer), &wait_reason);
        let result = probes.during(&mut *ports.client, metrics, takeover).await;
        result.map_err(|error| StartError::EtcdFolder { reason: error.to_string() })?;
    } else {
        choose_layout(&config.dir, settings.use_member_dir)?;
    }
    takeover::seal_old_wal(&settings);
    Ok(())
}

fn choose_layout(dir: &Path, nested: bool) -> Result<(), StartError> {
    let refused = |reason: String| StartError::EtcdFolder { reason };
    let contents = Contents::detect(dir);
    if let Some(objection) = contents.unusable_reason(dir) {
        return Err(refused(objection));
    }
    if contents == Contents::Nothing && nested {
        layout::create_nested(dir).map_err(|error| {
            refused(format!(
                "{}: cannot write the member subdirectory: {error}; give this user read and write access to the whole \
                 data directory",
                dir.display()
            ))
        })?;
    }
    Ok(())
}

/// Creates the marker files that etcd startup scripts use to recognise an initialised member. Call this only once the
/// node has started: if startup fails, the script must still see an uninitialised member and run `member add`.
pub(super) fn mark_initialised(dir: &Path) {
    if let Err(error) = layout::write_markers(dir) {
        tracing::warn!(
            %error,
            "cannot mark {} as a kvd data directory, so etcd could start there with an empty store: check the \
             disk and restart the node",
            dir.display()
        );
    }
}
