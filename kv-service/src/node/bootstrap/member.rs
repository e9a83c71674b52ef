//! Checks that the cluster of a member has not ended: at its start, and for as long as it runs.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use raft_core::configuration::Configuration;
use raft_core::fs::Fs;
use raft_core::node::Observation;
use raft_core::types::ClusterId;
use raft_net::connector::Connector;
use raft_net::{Dialer, Local, Peers};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};

use super::contacts::{Answers, Contacts, GREETING_TIMEOUT};
use super::decision::{Decision, Facts, Folder, decide, survivor};
use super::introduction::{Introduction, Statement};
use super::reason::{Objection, Survivor, superseded};
use super::rules::Rules;
use crate::node::StartError;
use crate::node::data_folder::DataFolder;
use crate::node::remedies::Words;

/// The interval at which a node greets the members to which it has no connection.
const SURVIVOR_CHECK: Duration = Duration::from_secs(1);

/// The time limit of [`look_ahead`]. [`resume`] repeats its checks.
const LOOK_AHEAD: Duration = Duration::from_millis(500);

/// Makes the checks of [`resume`] that need no list of members. Opening the log writes to it, and a mistyped folder
/// should stay unchanged.
pub(crate) async fn look_ahead<F: Fs>(
    folder: &DataFolder<F>,
    mut local: Local,
    rules: Rules,
    words: &Words,
    connector: &Arc<dyn Connector>,
) -> Result<(), StartError> {
    let judged = timeout(LOOK_AHEAD, judge(folder, None, &mut local, rules, words, connector)).await;
    judged.map_or(Ok(()), |judged| judged.map(drop))
}

/// Fails if the node must not run with this folder. Otherwise adds its earlier clusters to `local`, and returns them.
pub(crate) async fn resume<F: Fs>(
    folder: &DataFolder<F>,
    members: Option<&Configuration>,
    local: &mut Local,
    rules: Rules,
    words: &Words,
    connector: &Arc<dyn Connector>,
) -> Result<Vec<ClusterId>, StartError> {
    let (ancestors, answers) = judge(folder, members, local, rules, words, connector).await?;
    for (address, peer, _) in answers.met() {
        if let Some(cluster_id) = peer.cluster_id.filter(|id| ancestors.contains(id)) {
            tracing::warn!(
                peer = %peer.label(), %address, %cluster_id,
                "the peer still belongs to the old cluster, from before the recovery. To add it, {}", words.rejoin
            );
        }
    }
    Ok(ancestors)
}

async fn judge<F: Fs>(
    folder: &DataFolder<F>,
    members: Option<&Configuration>,
    local: &mut Local,
    rules: Rules,
    words: &Words,
    connector: &Arc<dyn Connector>,
) -> Result<(Vec<ClusterId>, Answers), StartError> {
    let Some(cluster_id) = local.cluster_id else { return Ok(Default::default()) };
    // `kvd recover` lists a cluster before the node leaves it, so an interrupted recovery can list the current one.
    let mut ancestors = folder.ancestors()?;
    ancestors.retain(|ancestor| *ancestor != cluster_id);
    Statement::add_all(local, ancestors.iter().copied().map(Statement::Ancestor));
    let (own, began) = (&Introduction::of(local), Instant::now());
    let configured = members.iter().flat_map(|all| all.members()).filter(|member| member.id != own.id);
    let addresses = configured.map(|member| &member.peer_address).chain(own.others());
    let addresses: BTreeSet<_> =
        addresses.filter(|at| !at.is_empty() && **at != own.peer_address).cloned().collect();
    let mut contacts = Contacts::new(connector, local, addresses);
    let stored = Folder::Member { members, is_superseded: folder.is_superseded(cluster_id)? };
    loop {
        match decide(Facts {
            rules,
            own,
            folder: stored,
            answers: &contacts.answers,
            waited: began.elapsed(),
        }) {
            Decision::Wait(_) => contacts.update().await,
            Decision::Refuse(objection) => {
                if matches!(objection, Objection::Superseded { .. }) {
                    remember(folder, cluster_id);
                }
                return Err(objection.into_error(folder.path(), words));
            }
            Decision::Run(_) | Decision::Found(_) | Decision::Join(_) => {
                return Ok((ancestors, contacts.answers));
            }
        }
    }
}

/// The evidence that the cluster of a running node has ended.
pub(crate) struct Ended {
    own: ClusterId,
    by: Survivor,
}

impl Ended {
    /// Keeps the node from starting again with this cluster. Returns the text for the operator.
    pub(crate) fn record(&self, folder: &DataFolder<impl Fs>, words: &Words) -> String {
        remember(folder, self.own);
        superseded(folder.path(), words, self.own, Some(&self.by))
    }
}

/// Without the file, old members would form their cluster again whenever the survivor is away.
fn remember(folder: &DataFolder<impl Fs>, cluster_id: ClusterId) {
    if let Err(error) = folder.add_superseded(cluster_id) {
        tracing::error!(%error, "cannot record that the cluster has ended: do not start this node again");
    }
}

/// Returns when a member answers as the survivor of a recovery. The caller must then stop the node.
pub(crate) async fn find_survivor(
    connector: Arc<dyn Connector>,
    local: Local,
    peers: Peers,
    observed: watch::Receiver<Observation>,
) -> Ended {
    let (mut ticks, mut greetings, mut asked) = (interval(SURVIVOR_CHECK), JoinSet::new(), BTreeSet::new());
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let answered: Option<(String, Option<Introduction>)> = tokio::select! {
            Some(Ok(answered)) = greetings.join_next() => Some(answered),
            _ = ticks.tick() => None,
        };
        let Observation { cluster_id, configuration, .. } = observed.borrow().clone();
        let (Some(own), Some(configuration)) = (cluster_id, configuration) else { continue };
        let members = configuration.members();
        if let Some((address, peer)) = answered {
            asked.remove(&address);
            match peer.and_then(|peer| survivor(own, members, &address, &peer)) {
                Some(by) => return Ended { own, by },
                None => continue,
            }
        }
        for member in
            members.iter().filter(|member| member.id != local.node_id && !peers.is_connected(member.id))
        {
            let address = member.peer_address.clone();
            if !address.is_empty() && asked.insert(address.clone()) {
                let (connector, local) = (Arc::clone(&connector), Local { cluster_id, ..local.clone() });
                greetings.spawn(async move {
                    let greeting = Dialer::new(&*connector, &local, GREETING_TIMEOUT).greet(&address).await;
                    (address, greeting.ok().map(|greeting| Introduction::said(&greeting.hello)))
                });
            }
        }
    }
}
