//! Disaster recovery: lets one replica continue alone after a majority is permanently lost. See
//! [`raft_core::lone_survivor`].

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::Receiver;
use std::time::Duration;

use bytes::Bytes;
use kv_service_node::bootstrap::{GREETING_TIMEOUT, Introduction, Statement, ViewQuery};
use kv_service_node::calls::call_once;
use kv_service_node::data_dir::{
    DataDirectory, Opened, Peers, Transition, error_sinks, generate_cluster_id, superseded_file,
};
use kv_service_node::network::{anonymous_identity, is_absent};
use kv_service_node::recovery_check::{Objection, Peer, check_peer};
use raft_core::fs::StdFs;
use raft_core::lone_survivor::{Recovery, RecoveryError, Report, recover_alone};
use raft_core::storage::StoreError;
use raft_net::connector::Connector;
use raft_net::{ConnectionError, Dialer, Local, PeerStream};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::comparison::Verdicts;
use super::health::Health;
use super::protocol::Request;
use super::{DataDirError, ExtraOptions, Options, terms};

const SPLIT_BRAIN_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Why a recovery failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RecoverError {
    /// The directory cannot be used, for example because its replica is still running.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// The recovery was rejected and had no effect.
    #[error("recovery: nothing has changed: {0}")]
    Refused(RecoveryRefusal),
    /// The log could not be written. The recovery can be repeated.
    #[error("recovery: {0}; repair the disk, and repeat the recovery")]
    Write(#[source] StoreError),
}

/// Why a replica must not be recovered. Each message gives the cause and the fix.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RecoveryRefusal {
    /// No replica has run in this directory.
    #[error("{} contains no replica data; check the path", .0.display())]
    NoData(PathBuf),
    /// The replica was outvoted. The text names the file that records it.
    #[error("recover another replica, restore a backup, or remove the following file. Cause: {0}")]
    WrongState(String),
    /// The log in this directory cannot start a cluster.
    #[error("{}: {}", .0.display(), .1)]
    UnusableLog(PathBuf, RecoveryError),
    /// This file records that another member was already recovered.
    #[error(
        "another member was already recovered as a new cluster. If that cluster is lost too, remove {}",
        .0.display()
    )]
    Superseded(PathBuf),
    /// The replica at this address was already recovered.
    #[error(
        "the replica at {0} was already recovered as a new cluster: move this replica's data directory aside, and add \
         this replica to that cluster"
    )]
    AlreadyRecovered(String),
    /// A member runs at this address.
    #[error(
        "the member at {0} is still running. If a majority can run, start this replica as before. Otherwise stop all \
         members, and recover the one with the newest log"
    )]
    MemberRunning(String),
    /// A process listens at a member's address, but does not identify itself.
    #[error(
        "cannot identify the process listening at {address} ({cause}). Stop that process or, if it is a replica that \
         uses TLS, pass the TLS certificates"
    )]
    #[non_exhaustive]
    UnknownProcess {
        /// Where the process listens.
        address: String,
        /// Why the handshake failed.
        cause: String,
    },
    /// The certificates cannot be used, so the other members cannot be asked.
    #[error("{0}")]
    Certificates(String),
}

impl From<RecoveryRefusal> for RecoverError {
    fn from(refusal: RecoveryRefusal) -> Self {
        Self::Refused(refusal)
    }
}

/// A stopped replica that can continue as the only member of a new cluster. It keeps the directory locked.
///
/// Recovery loses any commands that this replica never received, even acknowledged ones, so restart a majority instead if
/// you can. If several replicas survive, recover the one with the latest [`Report::last`].
pub struct Survivor {
    opened: Opened,
    errors: Receiver<StoreError>,
    recovery: Recovery,
    directory: DataDirectory,
}

impl Survivor {
    /// Reads a stopped replica's directory, and checks that no other member of its cluster is running. The only changes
    /// are the repairs that a normal startup would make.
    ///
    /// # Errors
    /// [`RecoverError`]
    pub async fn examine(options: &Options, extra: &ExtraOptions) -> Result<Self, RecoverError> {
        let dir = &options.dir;
        if DataDirectory::identify(&StdFs, &options.dir)?.is_none() {
            return Err(RecoveryRefusal::NoData(dir.clone()).into());
        }
        let directory = DataDirectory::lock(&options.dir)?;
        let (sinks, errors) = error_sinks();
        let mut opened = directory.open(&extra.log, &sinks, Peers::Unknown)?;
        if let Some(problem) = Verdicts::load(directory.side_files(), opened.node_id, extra, false).problem()
        {
            return Err(RecoveryRefusal::WrongState(problem).into());
        }
        // The lost majority may have elected leaders that this replica has never heard of.
        let state = &mut opened.recovered.hard_state;
        state.current_term = terms::after(state.current_term);
        let mut recovery = recover_alone(
            opened.node_id,
            &opened.recovered,
            opened.newest_snapshot(),
            generate_cluster_id()?,
        )
        .map_err(|reason| RecoveryRefusal::UnusableLog(dir.clone(), reason))?;
        // Preserve the member's note, which stores the application version.
        if let Some(members) =
            opened.configuration().filter(|members| !members.note(opened.node_id).is_empty())
        {
            recovery.keep_note(members.cluster_version(), members.note(opened.node_id).to_vec());
        }
        let Report { old_cluster, dropped, .. } = &recovery.report;
        if let Some(old) = *old_cluster
            && directory.is_superseded(old)?
        {
            return Err(RecoveryRefusal::Superseded(dir.join(superseded_file(old))).into());
        }
        let addresses = dropped.iter().map(|member| &member.peer_address).chain(&options.replicas);
        for (address, other) in running_replicas(addresses, extra).await? {
            // A greeting tells nothing about a member's log, so any running member is an objection.
            let peer = Peer {
                label: address.clone(),
                id: other.id,
                cluster_id: other.cluster_id,
                ancestors: other.ancestors().collect(),
                progress: None,
            };
            match check_peer(&peer, &recovery.report) {
                None => {}
                Some(Objection::AlreadyRecovered { .. }) => {
                    return Err(RecoveryRefusal::AlreadyRecovered(address).into());
                }
                Some(_) => return Err(RecoveryRefusal::MemberRunning(address).into()),
            }
        }
        Ok(Self { opened, errors, recovery, directory })
    }

    /// Reports the replica's last log entry and the members that recovery will remove.
    #[must_use]
    pub const fn report(&self) -> &Report {
        &self.recovery.report
    }

    /// Durably makes the replica the only member of a new cluster. Afterwards, start it as usual, then start the other
    /// replicas with empty directories and add them.
    ///
    /// # Errors
    /// [`RecoverError`] if the disk fails.
    pub fn recover(self) -> Result<Report, RecoverError> {
        let Self { opened, errors, recovery: Recovery { write, report }, directory } = self;
        let was_voter = opened.configuration().is_none_or(|old| old.quorum().contains(opened.node_id));
        if let Some(old_cluster) = report.old_cluster {
            directory.add_ancestor(old_cluster)?;
        }
        opened.write(write);
        if let Ok(reason) = errors.try_recv() {
            return Err(RecoverError::Write(reason));
        }
        directory.clear_for(Transition::Recovery)?;
        if !was_voter {
            directory.await_first_write()?;
        }
        Ok(report)
    }
}

impl fmt::Debug for Survivor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Survivor").field("report", self.report()).finish_non_exhaustive()
    }
}

/// Asks the process at this address for its identity.
async fn identify(
    connector: &dyn Connector,
    name: &str,
    address: &str,
) -> Result<Introduction, ConnectionError> {
    let greeting = Dialer::new(connector, &anonymous_identity(name), GREETING_TIMEOUT).greet(address).await?;
    Ok(Introduction::from_hello(&greeting.hello))
}

/// Returns the replicas running at these addresses. Fails if a process responds without identifying itself.
pub(super) async fn running_replicas(
    addresses: impl Iterator<Item = &String>,
    extra: &ExtraOptions,
) -> Result<Vec<(String, Introduction)>, RecoveryRefusal> {
    let network = extra.network().map_err(|error| RecoveryRefusal::Certificates(error.to_string()))?;
    let mut greetings = JoinSet::new();
    for address in addresses.cloned() {
        let connector = network.connector();
        greetings.spawn(async move {
            match identify(&*connector, "recovery", &address).await {
                Err(error) if is_absent(&*connector, &address, &error).await => None,
                result => Some((address, result)),
            }
        });
    }
    let mut replicas = Vec::new();
    for (address, greeting) in greetings.join_all().await.into_iter().flatten() {
        match greeting {
            Ok(other) => replicas.push((address, other)),
            Err(error) => return Err(RecoveryRefusal::UnknownProcess { address, cause: error.to_string() }),
        }
    }
    Ok(replicas)
}

/// Asks a replica of another cluster about that cluster.
pub(super) fn query_cluster(stream: PeerStream) -> ViewQuery {
    Box::pin(async {
        let response = call_once(stream, &Request::Cluster.encode(Bytes::new()), GREETING_TIMEOUT).await?;
        postcard::from_bytes(&response.head).ok()
    })
}

/// Periodically checks for split brain, which occurs if this replica and another listed replica were both recovered
/// from the same original cluster.
pub(super) async fn watch_for_split_brain(connector: Arc<dyn Connector>, local: Local, health: Arc<Health>) {
    let identity = Introduction::from_local(&local);
    let is_shared_ancestor = |statement: &Statement| {
        matches!(statement, Statement::Ancestor(_)) && identity.statements.contains(statement)
    };
    while identity.statements.iter().any(is_shared_ancestor) {
        let mut problem = None;
        for address in identity.others() {
            let other = identify(&*connector, &local.name, address).await;
            if other.is_ok_and(|other| {
                other.cluster_id != identity.cluster_id && other.statements.iter().any(is_shared_ancestor)
            }) {
                problem = Some(format!(
                    "the replica at {address} was recovered too, so two clusters accept commands (split brain). \
                     Stop one of the two recovered replicas, move its data directory aside, and add that replica \
                     to the remaining cluster"
                ));
            }
        }
        *health.split_brain.lock() = problem;
        sleep(SPLIT_BRAIN_CHECK_INTERVAL).await;
    }
}
