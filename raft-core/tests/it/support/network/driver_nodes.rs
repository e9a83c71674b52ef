//! Creates networks of [`DriverNode`]s, and restarts their nodes with changed disks.

use raft_core::testing::sim_log::LogImage;
use raft_core::testing::sim_snapshots::SnapshotImage;

use super::Network;
use crate::support::{Disk, DriverNode, Settings, voters};

impl Network<DriverNode> {
    /// Like `Network::with_voters`, but each node has a driver and stores.
    pub(crate) fn with_driver_nodes(count: u64) -> Self {
        Self::with_settings(count, Settings::default())
    }

    /// A cluster with one node, which leads.
    pub(crate) fn single_node(settings: Settings) -> Self {
        let mut cluster = Self::with_settings(1, settings);
        cluster.elect(1);
        cluster
    }

    pub(crate) fn with_settings(count: u64, settings: Settings) -> Self {
        let configuration = voters(1..=count);
        let start = move |number| {
            let disk = Disk::with_log(&configuration, &[1]);
            DriverNode::start(number, &settings, disk.log, SnapshotImage::default())
        };
        Self::new((1..=count).map(start).collect())
    }

    /// Like [`restart`](Self::restart), but the node loses its newest `count` snapshots.
    pub(crate) fn restart_without_snapshots(&mut self, number: u64, count: usize) {
        let (log, mut snapshots) = self.node(number).crashes();
        snapshots.remove_newest(count);
        self.restart_from(number, (log, snapshots));
    }

    /// Restarts node `number` with other contents on its disks.
    pub(crate) fn restart_from(&mut self, number: u64, disks: (LogImage, SnapshotImage)) {
        self.node(number).restarts_from(disks);
        self.reconnect(number);
    }
}
