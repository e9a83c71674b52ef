//! Guards a running node against split brain after a recovery. The node polls its disconnected peers for a *survivor*,
//! a member that was recovered as a new cluster. If the survivor was a voter, this node must stop. If it was a learner,
//! or a restored node has taken a voter's place, this node stops only if the old cluster has lost its quorum, and otherwise reports the problem.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use raft_core::fs::Fs;
use raft_core::node::Observation;
use raft_core::types::ClusterId;
use raft_net::connector::Connector;
use raft_net::{Dialer, Local, Peers};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval};

use super::contacts::GREETING_TIMEOUT;
use super::decision::survivor;
use super::introduction::Introduction;
use super::reason::{Survivor, SurvivorKind, second_cluster_message, superseded_message, yielded_message};
use crate::StartError;
use crate::bootstrap::remedies::RemedyTexts;
use crate::data_dir::{DataDirectory, FlagMarker, SideFiles, SmallFile};

/// How often to probe disconnected members.
pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Quorum is considered lost after this long without a leader, or five election timeouts if that is longer.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a recovered learner is still reported after its last response.
const REPORT_TIME: Duration = Duration::from_secs(10);

/// The clusters that were recovered from a learner, or restored, while this cluster kept its quorum.
pub(super) fn outlived_clusters(files: &SideFiles) -> Vec<ClusterId> {
    files.load(SmallFile::Outlived).unwrap_or_default()
}

/// Evidence that this node must not run again.
pub enum Superseded {
    /// A recovery or a restore has replaced the node's cluster.
    Cluster { old_cluster: ClusterId, by: Survivor },
    /// The node's pending restore yields to the working cluster that `rival` describes.
    Restore { rival: String },
}

impl Superseded {
    /// Leaves a marker so that the node cannot restart in its cluster. Returns the message for the operator.
    pub fn record(&self, directory: &DataDirectory<impl Fs>, remedies: &RemedyTexts) -> String {
        match self {
            Self::Cluster { old_cluster, by } => {
                mark_superseded(directory, *old_cluster);
                superseded_message(directory.path(), remedies, *old_cluster, Some(by))
            }
            Self::Restore { rival } => {
                // Enforces invariant `a refusal lasts`.
                if let Err(error) = directory.set_marker(FlagMarker::RestoreRefused, true) {
                    tracing::error!(%error, "cannot record that the restore has yielded: do not start this node again");
                }
                yielded_message(remedies, rival)
            }
        }
    }

    /// Like [`record`](Self::record), during startup.
    pub fn into_error(self, directory: &DataDirectory<impl Fs>, remedies: &RemedyTexts) -> StartError {
        let reason = self.record(directory, remedies);
        StartError::Superseded { dir: directory.path().to_owned(), reason }
    }
}

/// Writes the `superseded-…` marker file. Without it, old members that restart while the survivor is unreachable would
/// revive their cluster.
pub(super) fn mark_superseded(directory: &DataDirectory<impl Fs>, cluster_id: ClusterId) {
    if let Err(error) = directory.add_superseded(cluster_id) {
        tracing::error!(%error, "cannot record that the cluster was recovered without this node: do not start this node again");
    }
}

/// The current warning, if any, about a recovered learner or a restored node that runs as a separate cluster. Clones
/// share it.
#[derive(Clone, Debug, Default)]
pub struct SecondCluster(watch::Sender<Option<(String, Instant)>>);

impl SecondCluster {
    pub fn warning(&self) -> Option<String> {
        let (text, at) = self.0.borrow().clone()?;
        (at.elapsed() < REPORT_TIME).then_some(text)
    }

    pub(super) fn set_warning(&self, text: String) {
        if self.warning().is_none() {
            tracing::error!("{text}");
        }
        self.0.send_replace(Some((text, Instant::now())));
    }
}

/// The background task that polls for survivors.
pub struct SurvivorSearch {
    pub connector: Arc<dyn Connector>,
    pub local: Local,
    pub peers: Peers,
    pub observed: watch::Receiver<Observation>,
    pub election_timeout: Duration,
    pub files: SideFiles,
    pub remedies: &'static RemedyTexts,
    pub second_cluster: SecondCluster,
}

type Greetings = JoinSet<(String, Option<Introduction>)>;

impl SurvivorSearch {
    /// Runs until a survivor proves that this cluster was superseded. The caller must then stop the node.
    pub async fn run(self) -> Superseded {
        let mut ticks = interval(POLL_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut greetings = Greetings::new();
        let mut in_flight = BTreeSet::new();
        let mut outlived_clusters = outlived_clusters(&self.files);
        let mut leader_seen_at = Instant::now();
        loop {
            let response = tokio::select! {
                Some(Ok(response)) = greetings.join_next() => Some(response),
                _ = ticks.tick() => None,
            };
            let observation = self.observed.borrow().clone();
            if observation.leader.is_some() {
                leader_seen_at = Instant::now();
            }
            let Some((address, peer)) = response else {
                self.greet_disconnected_members(&observation, &mut in_flight, &mut greetings);
                continue;
            };
            in_flight.remove(&address);
            let (Some(old_cluster), Some(members), Some(peer)) =
                (observation.cluster_id, observation.configuration, peer)
            else {
                continue;
            };
            let Some(by) = survivor(old_cluster, &self.local.peer_address, &members, &address, &peer) else {
                continue;
            };
            if by.kind == SurvivorKind::Voter {
                return Superseded::Cluster { old_cluster, by };
            }
            // Enforces the invariants `a quorum outlives a learner` and `a quorum outlives a restore`.
            if observation.leader.is_some() && !outlived_clusters.contains(&by.cluster_id) {
                outlived_clusters.push(by.cluster_id);
                self.files.update(SmallFile::Outlived, Some(outlived_clusters.clone())).await;
            }
            if outlived_clusters.contains(&by.cluster_id) {
                self.second_cluster.set_warning(second_cluster_message(self.remedies, &by));
            } else if leader_seen_at.elapsed() >= QUORUM_TIMEOUT.max(5 * self.election_timeout) {
                return Superseded::Cluster { old_cluster, by };
            }
        }
    }

    fn greet_disconnected_members(
        &self,
        observation: &Observation,
        in_flight: &mut BTreeSet<String>,
        greetings: &mut Greetings,
    ) {
        let Some(members) = observation.configuration.as_ref().filter(|_| observation.cluster_id.is_some())
        else {
            return;
        };
        for member in members.members() {
            let address = member.peer_address.clone();
            let is_disconnected = member.id != self.local.node_id && !self.peers.is_connected(member.id);
            if is_disconnected && !address.is_empty() && in_flight.insert(address.clone()) {
                let connector = Arc::clone(&self.connector);
                let local = Local { cluster_id: observation.cluster_id, ..self.local.clone() };
                greetings.spawn(async move {
                    let greeting = Dialer::new(&*connector, &local, GREETING_TIMEOUT).greet(&address).await;
                    (address, greeting.ok().map(|greeting| Introduction::from_hello(&greeting.hello)))
                });
            }
        }
    }
}
