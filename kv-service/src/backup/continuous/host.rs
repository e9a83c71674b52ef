//! Abstracts the directory layout, the wall clock and the backup target, so that the simulator can replace them.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::target::{Location, Target};
use crate::config::BackupConfig;
use crate::layout;
use crate::node::{Host, Os};
use crate::store::wall_clock::{SystemClock, system_ms};

/// Opens the target. May block, and is retried on error.
pub(crate) type OpenTarget = Box<dyn Fn() -> io::Result<Arc<dyn Target>> + Send + Sync>;

pub(crate) trait BackupHost: Host {
    /// Returns the directory with the node's own files: `dir`, or a subdirectory if `dir` has etcd's layout.
    fn locate_data(&self, dir: &Path) -> PathBuf {
        dir.to_owned()
    }

    fn system_clock(&self) -> SystemClock;

    fn target(&self, settings: &BackupConfig) -> OpenTarget;
}

impl BackupHost for Os {
    fn locate_data(&self, dir: &Path) -> PathBuf {
        layout::storage_dir(dir)
    }

    fn system_clock(&self) -> SystemClock {
        Arc::new(system_ms)
    }

    fn target(&self, settings: &BackupConfig) -> OpenTarget {
        let BackupConfig { target, data_dir, .. } = settings.clone();
        Box::new(move || {
            let location = Location::parse(&target).map_err(io::Error::other)?;
            let opened = location.open(Some(&data_dir))?;
            for warning in location.warnings() {
                tracing::warn!("{warning}");
            }
            Ok(Arc::from(opened))
        })
    }
}
