//! The steps from a configuration to a running node, which `kvd` and an embedded node share.

use raft_net::connector::Listener;

use super::{Daemon, Ports, StartError, etcd_dir};
use crate::config::Config;
use crate::config::port_zero::{self, Socket};
use crate::node::Os;
use crate::tasks::workers::Workers;

/// A node that listens on its ports, but has not opened its data.
pub(super) struct Launch {
    pub(super) config: Config,
    pub(super) ports: Ports,
    pub(super) metrics: Option<Box<dyn Listener>>,
    pub(super) sockets: Vec<Socket>,
}

impl Launch {
    pub(super) async fn bind(mut config: Config) -> Result<Self, StartError> {
        let mut plan = config.network.plan().map_err(invalid_settings)?;
        etcd_dir::use_recorded_urls(&mut plan, &config);
        let (ports, metrics, sockets) = Ports::bind(plan, config.network.socket_mode).await?;
        port_zero::resolve(&mut config, &sockets);
        Ok(Self { config, ports, metrics, sockets })
    }

    pub(super) async fn start(self, workers: Workers) -> Result<Daemon, StartError> {
        let Self { config, mut ports, mut metrics, .. } = self;
        let etcd_directory = config.startup.etcd_layout.then(|| config.dir.clone());
        if etcd_directory.is_some() {
            etcd_dir::prepare(&config, &mut ports, &mut metrics).await?;
        }
        let daemon = Daemon::start(&Os, config, ports, metrics, workers).await?;
        if let Some(dir) = etcd_directory {
            etcd_dir::mark_initialised(&dir);
        }
        Ok(daemon)
    }
}

pub(super) fn invalid_settings(error: impl ToString) -> StartError {
    StartError::Settings { reason: error.to_string() }
}
