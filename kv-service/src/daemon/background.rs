//! Runs the background tasks of a node.

use std::convert::Infallible;
use std::future::pending;
use std::sync::Arc;

use raft_core::fs::Fs;
use raft_log::Reserve;

use crate::node::bootstrap::{Ended, Newcomer, Note, SurvivorSearch, join_cluster};
use crate::node::data_folder::format::follow_cluster_version;
use crate::node::disk_space;
use crate::service::{Parts, Service, Shared, removal, upgrade};
use crate::tasks::clock;
use crate::tasks::workers::Workers;

/// Runs all tasks. Returns only if the cluster was recovered without this node.
pub(super) async fn run(service: Arc<Service>, fs: impl Fs, log_reserve: Reserve, note: Note) -> Ended {
    let Parts { local, connector, forwarder, profile, files, shared, .. } = service.parts();
    let search = SurvivorSearch {
        connector: Arc::clone(connector),
        local: local.clone(),
        peers: forwarder.calls.peers().clone(),
        observed: service.observe(),
        election_timeout: forwarder.election_timeout,
        files: files.clone(),
        words: profile.words(),
        learner: shared.recovered_learner.clone(),
    };
    tokio::select! {
        biased;
        ended = search.run() => ended,
        never = tasks(service, fs, log_reserve, note) => match never {},
    }
}

/// The tasks take their handles from the parts of the service.
async fn tasks(service: Arc<Service>, fs: impl Fs, log_reserve: Reserve, note: Note) -> Infallible {
    let Parts { node, local, connector, dir, shared, election_timeout, budget, profile, forwarder, .. } =
        service.parts();
    let Shared { clock, leases, watches, health, workers, .. } = shared.clone();
    let membership = async {
        if local.cluster_id.is_none() {
            let newcomer = Newcomer {
                rules: profile.rules(),
                words: profile.words(),
                local: local.clone(),
                connector: Arc::clone(connector),
                peers: forwarder.calls.peers().clone(),
                creates_at_once: profile.creates_at_once,
                newest_version: profile.founding_version(),
            };
            join_cluster(newcomer, node.clone(), &note).await;
        }
        removal::run(node.clone(), Arc::clone(&service), note, *election_timeout).await;
    };
    tokio::join!(
        membership,
        upgrade::run(Arc::clone(&service)),
        clock::run(clock.clone(), node.clone(), *election_timeout),
        service.run_retention(),
        health.run(node.clone(), watches.clone(), *election_timeout),
        // Each applied batch wakes the notifier. In its own task, that does not poll all the others.
        Workers::default().run(watches.clone().run(node.clone(), workers.clone())),
        workers.run(Arc::clone(budget).evict_hoarders()),
        leases.run(node.clone(), clock),
        follow_cluster_version(fs.clone(), dir.clone(), node.observe()),
        disk_space::run(fs, dir.clone(), node.clone(), log_reserve),
        service.publish_profile(),
        service.measure_round_trips(),
        service.detect_divergence(),
        service.follow_memory(),
        service.log_guards(),
        service.run_access_saving(),
    );
    pending().await
}
