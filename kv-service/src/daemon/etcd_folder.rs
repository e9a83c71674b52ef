//! Prepares the data folder of a node with `--etcd-folder`.

use std::future::pending;
use std::path::Path;

use raft_net::connector::Listener;
use tokio::sync::watch;

use super::{Ports, StartError};
use crate::config::listen::Plan;
use crate::config::{Config, ExtraSettings};
use crate::layout::{self, Contents};
use crate::membership::url::Dials;
use crate::memory::Limit;
use crate::server::waiting;
use crate::takeover;

/// A node on trial keeps the flat layout, which the previous release opens.
fn settings(config: &Config, extra: &ExtraSettings) -> takeover::Settings {
    takeover::Settings {
        dir: config.dir.clone(),
        wal_dir: extra.etcd_wal_dir.clone().unwrap_or_else(|| takeover::usual_wal_dir(&config.dir)),
        name: config.name.clone(),
        client_address: config.client_address.to_string(),
        quota: config.limits.quota,
        memory_limit: extra.memory.map(Limit::bytes),
        nests: !extra.upgrade_trial,
        is_alone: extra.force_new_cluster,
    }
}

/// Checks whether a node with these settings could take over the data of etcd, which may still run. Returns a line for the
/// operator, or `None` if there is no such data.
///
/// # Errors
/// The takeover would be refused.
#[doc(hidden)]
pub fn check_takeover(config: &Config, extra: &ExtraSettings) -> Result<Option<String>, String> {
    if !extra.etcd_folder || Contents::of(&config.dir) != Contents::Etcd {
        return Ok(None);
    }
    let dir = config.dir.display();
    match takeover::preview(&settings(config, extra)) {
        Ok(checked) => checked.map(|()| Some(format!("{dir}: this member passes the checks of a takeover"))),
        Err(reason) => Ok(Some(format!("warning: {dir}: the data of etcd cannot be checked now: {reason}"))),
    }
}

/// etcd ignores `--initial-cluster` after its first start, so that list can have `http` for members that use TLS by now.
pub(super) fn correct_schemes(plan: &mut Plan, config: &Config, extra: &ExtraSettings) {
    let is_in_doubt = plan.dials == Dials::Both && plan.listed.iter().any(|url| !url.is_encrypted());
    if extra.etcd_folder
        && is_in_doubt
        && let Some(recorded) = takeover::recorded_urls(&settings(config, extra))
    {
        plan.listed = recorded;
    }
}

/// Takes over the data of etcd, or gives a new directory its layout. Answers probes meanwhile.
pub(super) async fn prepare(
    config: &Config,
    extra: &ExtraSettings,
    ports: &mut Ports,
    metrics: &mut Option<Box<dyn Listener>>,
) -> Result<(), StartError> {
    let settings = settings(config, extra);
    if takeover::is_due(&config.dir) {
        let note = watch::Sender::new(None);
        let connector = ports.network.connector();
        let monitors = async {
            let Some(listener) = metrics else { return pending().await };
            waiting::answer(&mut **listener, &config.name, note.subscribe()).await
        };
        let taken = tokio::select! {
            biased;
            taken = takeover::run(&settings, (&*connector, &mut *ports.peer), &note) => taken,
            never = waiting::answer_without_channels(&mut *ports.client, &config.name, note.subscribe()) => match never {},
            never = monitors => match never {},
        };
        taken.map_err(|reason| StartError::EtcdFolder { reason })?;
    } else {
        choose_layout(&config.dir, settings.nests)?;
    }
    takeover::seal_old_wal(&settings);
    Ok(())
}

fn choose_layout(dir: &Path, nests: bool) -> Result<(), StartError> {
    let refused = |reason: String| StartError::EtcdFolder { reason };
    let contents = Contents::of(dir);
    if let Some(objection) = contents.objection(dir) {
        return Err(refused(objection));
    }
    if contents == Contents::Nothing && nests {
        layout::nest(dir).map_err(|error| {
            refused(format!(
                "{}: cannot write its folder member: {error}; allow this user to read and write all of it",
                dir.display()
            ))
        })?;
    }
    Ok(())
}

/// Marks the folder of a node that has its identity. A refused start leaves no mark, so a script still adds the member.
pub(super) fn mark(dir: &Path) {
    if let Err(error) = layout::mark(dir) {
        tracing::warn!(
            %error,
            "cannot write to {}, so etcd could start there with an empty store: check the disk, and restart the node",
            dir.display()
        );
    }
}
