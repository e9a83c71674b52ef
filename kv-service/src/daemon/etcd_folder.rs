//! Prepares the data folder of a node with `--etcd-folder`.

use std::future::pending;
use std::path::Path;

use raft_net::connector::Listener;
use tokio::sync::watch;

use super::{Ports, StartError};
use crate::config::NodeConfig;
use crate::config::listen::Plan;
use crate::config::url::Dials;
use crate::layout::{self, Contents};
use crate::server::waiting;
use crate::takeover;

/// Checks whether a node with these settings could take over the data of etcd, which may still run. Returns a line for the
/// operator, or `None` if there is no such data.
///
/// # Errors
/// The takeover would be refused.
pub(crate) fn check_takeover(config: &NodeConfig) -> Result<Option<String>, String> {
    if !config.startup.etcd_folder || Contents::of(&config.dir) != Contents::Etcd {
        return Ok(None);
    }
    let dir = config.dir.display();
    match takeover::preview(&config.takeover()) {
        Ok(checked) => checked.map(|()| Some(format!("{dir}: this member passes the checks of a takeover"))),
        Err(reason) => Ok(Some(format!("warning: {dir}: the data of etcd cannot be checked now: {reason}"))),
    }
}

/// etcd ignores `--initial-cluster` after its first start, so that list can have `http` for members that use TLS by now.
pub(super) fn correct_schemes(plan: &mut Plan, config: &NodeConfig) {
    let is_in_doubt = plan.dials == Dials::Both && plan.listed.iter().any(|url| !url.is_encrypted());
    if config.startup.etcd_folder
        && is_in_doubt
        && let Some(recorded) = takeover::recorded_urls(&config.takeover())
    {
        plan.listed = recorded;
    }
}

/// Takes over the data of etcd, or gives a new directory its layout. Answers probes meanwhile.
pub(super) async fn prepare(
    config: &NodeConfig,
    ports: &mut Ports,
    metrics: &mut Option<Box<dyn Listener>>,
) -> Result<(), StartError> {
    let settings = config.takeover();
    if layout::needs_takeover(&config.dir) {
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
