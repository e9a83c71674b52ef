//! Prepares the data folder of a node with `--etcd-folder`.

use std::path::Path;

use super::StartError;
use crate::backup::{NewNode, takeover};
use crate::config::{Config, ExtraSettings};
use crate::layout::{self, Contents};

/// Takes over the data of etcd, or gives a new folder its layout. A node on trial keeps the flat layout, which the
/// previous release opens.
pub(super) fn prepare(config: &Config, extra: &ExtraSettings) -> Result<(), StartError> {
    let dir = &config.dir;
    let nests = !extra.upgrade_trial;
    let refused = |reason: String| StartError::EtcdFolder { reason };
    if takeover::is_due(dir) {
        let node = NewNode {
            dir: dir.clone(),
            name: config.name.clone(),
            peer_address: config.peer_address.to_string(),
            client_address: config.client_address.to_string(),
        };
        let options = takeover::Options {
            log_dir: extra.etcd_wal_dir.as_deref(),
            nests,
            is_alone: extra.force_new_cluster,
        };
        let taken = takeover::run(&node, options);
        return taken.map_err(|error| refused(error.to_string()));
    }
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
