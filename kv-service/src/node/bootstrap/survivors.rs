//! Guards a running node against split brain after a recovery. The node polls its disconnected peers for a *survivor*,
//! a member that was recovered as a new cluster. If the survivor was a voter, this node must stop. If it was a learner,
//! this node stops only if the old cluster has lost its quorum, and otherwise reports the problem.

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
use super::reason::{Survivor, outlived, superseded};
use crate::node::data_dir::{DataDirectory, SideFiles, SmallFile};
use crate::node::remedies::RemedyTexts;

/// How often to probe disconnected members.
const SURVIVOR_CHECK: Duration = Duration::from_secs(1);

/// Quorum is considered lost after this long without a leader, or five election timeouts if that is longer.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a recovered learner is still reported after its last response.
const REPORT_TIME: Duration = Duration::from_secs(10);

pub(super) fn outlived_clusters(files: &SideFiles) -> Vec<ClusterId> {
    files.load(SmallFile::Outlived).unwrap_or_default()
}

/// Evidence that a recovery has superseded this node's cluster.
pub(crate) struct Ended {
    own: ClusterId,
    by: Survivor,
}

impl Ended {
    /// Marks the cluster as superseded so that the node cannot restart in it. Returns the message for the operator.
    pub(crate) fn record(&self, directory: &DataDirectory<impl Fs>, words: &RemedyTexts) -> String {
        remember(directory, self.own);
        superseded(directory.path(), words, self.own, Some(&self.by))
    }
}

/// Writes the `superseded-…` marker, without which the old members would revive their cluster whenever the survivor is
/// unreachable.
pub(super) fn remember(directory: &DataDirectory<impl Fs>, cluster_id: ClusterId) {
    if let Err(error) = directory.add_superseded(cluster_id) {
        tracing::error!(%error, "cannot record that the cluster was recovered without this node: do not start this node again");
    }
}

/// The current warning, if any, about a recovered learner that is running as a separate cluster. Shared between clones.
#[derive(Clone, Debug, Default)]
pub(crate) struct RecoveredLearner(watch::Sender<Option<(String, Instant)>>);

impl RecoveredLearner {
    pub(crate) fn report(&self) -> Option<String> {
        let (text, at) = self.0.borrow().clone()?;
        (at.elapsed() < REPORT_TIME).then_some(text)
    }

    fn found(&self, text: String) {
        if self.report().is_none() {
            tracing::error!("{text}");
        }
        self.0.send_replace(Some((text, Instant::now())));
    }
}

/// The background task that polls for survivors.
pub(crate) struct SurvivorSearch {
    pub(crate) connector: Arc<dyn Connector>,
    pub(crate) local: Local,
    pub(crate) peers: Peers,
    pub(crate) observed: watch::Receiver<Observation>,
    pub(crate) election_timeout: Duration,
    pub(crate) files: SideFiles,
    pub(crate) words: &'static RemedyTexts,
    pub(crate) learner: RecoveredLearner,
}

type Greetings = JoinSet<(String, Option<Introduction>)>;

impl SurvivorSearch {
    /// Runs until a survivor proves that this cluster was superseded. The caller must then stop the node.
    pub(crate) async fn run(self) -> Ended {
        let mut ticks = interval(SURVIVOR_CHECK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut greetings = Greetings::new();
        let mut asked = BTreeSet::new();
        let mut outlived_clusters = outlived_clusters(&self.files);
        let mut led_at = Instant::now();
        loop {
            let answered = tokio::select! {
                Some(Ok(answered)) = greetings.join_next() => Some(answered),
                _ = ticks.tick() => None,
            };
            let seen = self.observed.borrow().clone();
            if seen.leader.is_some() {
                led_at = Instant::now();
            }
            let Some((address, peer)) = answered else {
                self.greet_absent_members(&seen, &mut asked, &mut greetings);
                continue;
            };
            asked.remove(&address);
            let (Some(own), Some(members), Some(peer)) = (seen.cluster_id, seen.configuration, peer) else {
                continue;
            };
            let Some(by) = survivor(own, &members, &address, &peer) else { continue };
            if by.was_voter {
                return Ended { own, by };
            }
            // Enforces invariant `a quorum outlives a learner`.
            if seen.leader.is_some() && !outlived_clusters.contains(&by.cluster_id) {
                outlived_clusters.push(by.cluster_id);
                self.files.update(SmallFile::Outlived, Some(outlived_clusters.clone())).await;
            }
            if outlived_clusters.contains(&by.cluster_id) {
                self.learner.found(outlived(self.words, &by));
            } else if led_at.elapsed() >= QUORUM_TIMEOUT.max(5 * self.election_timeout) {
                return Ended { own, by };
            }
        }
    }

    fn greet_absent_members(
        &self,
        seen: &Observation,
        asked: &mut BTreeSet<String>,
        greetings: &mut Greetings,
    ) {
        let Some(members) = seen.configuration.as_ref().filter(|_| seen.cluster_id.is_some()) else { return };
        for member in members.members() {
            let address = member.peer_address.clone();
            let is_absent = member.id != self.local.node_id && !self.peers.is_connected(member.id);
            if is_absent && !address.is_empty() && asked.insert(address.clone()) {
                let connector = Arc::clone(&self.connector);
                let local = Local { cluster_id: seen.cluster_id, ..self.local.clone() };
                greetings.spawn(async move {
                    let greeting = Dialer::new(&*connector, &local, GREETING_TIMEOUT).greet(&address).await;
                    (address, greeting.ok().map(|greeting| Introduction::said(&greeting.hello)))
                });
            }
        }
    }
}
