//! Keeps a restored cluster and the cluster that it replaces from both taking writes.
//!
//! A restore that somebody prepared is no decision to give up the old cluster: it may be a drill, or a repair that was
//! abandoned, and its machine may boot minutes before the others. The decision is a client's first write or membership
//! change. Until then the restore is *pending*. It has acknowledged nothing, so it can wait or yield at no cost, and no
//! member yields to it. Afterwards it is *written*, and supersedes old members that have no quorum (see `decision`).
//!
//! Invariant (a greeting excludes the first write): an old member that has greeted a pending restore goes on to elect a
//! leader. So the restore becomes written only if it has examined every node that has greeted it. One lock covers that
//! check and the answers to greetings, so either the member learns of the write, or the restore learns of the member.
//!
//! Invariant (recorded before it counts): a node announces the first write only after it has stored `restore-served`, and
//! admits the write only once no quorum of its cluster is still pending. Otherwise the cluster could yield with that write.
//!
//! Invariant (a refusal lasts): a restore that has yielded never runs again. Otherwise an automatic restart would
//! eventually find the working cluster unreachable, and a single write would then supersede that cluster.

mod first_start;
mod rivals;
mod watch;

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::sync::Arc;

use parking_lot::Mutex;
use raft_core::configuration::Configuration;
use raft_core::fs::Fs;
use raft_core::types::ClusterId;
use raft_net::handshake::{Hello, NodeLabel};
use raft_net::{GreetingObserver, Local};
use tokio::sync::Notify;
use tokio::sync::watch::Sender;

use super::introduction::{Introduction, Statement};
use super::reason::yielded_message;
use crate::StartError;
use crate::bootstrap::remedies::RemedyTexts;
use crate::data_dir::{DataDirError, DataDirectory, FlagMarker, SmallFile};
use crate::watched;
pub use rivals::{ClusterView, Lookout, ViewQuery, Voter};
pub use watch::RestoreWatch;

/// Bounds the work that strangers at the peer port can cause.
const MAX_CALLERS: usize = 16;

/// The state of a node's restore, which its [`RestoreWatch`] maintains. Clones share it. The default is that of a node
/// that was not restored.
#[derive(Clone, Debug, Default)]
pub struct Restore(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    /// The cluster that the restore created.
    cluster_id: Option<ClusterId>,
    listed: Vec<String>,
    greetings: Mutex<Greetings>,
    greeted: Notify,
    admission: Sender<Admission>,
    /// Each receiver is a client's write that waits to be the first.
    writers: Sender<()>,
    writer_arrived: Notify,
}

#[derive(Debug, Default)]
struct Greetings {
    /// When the restore became written, in milliseconds since 1970. Zero if release 0.1.10 recorded that.
    first_write_ms: Option<u64>,
    /// Whether a member of the restored cluster has greeted this node with the first write.
    has_heard_of_first_write: bool,
    /// The nodes of other clusters that have greeted this node since it last began to look for rivals, by address.
    callers: BTreeMap<String, NodeLabel>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Admission {
    /// The node serves no keys, because a rival answers, or because it has yet to look for rivals.
    is_held: bool,
    awaits_first_write: bool,
}

/// Fails if the restored node has yielded at an earlier start, and still has the restored data.
pub fn check_refusal(directory: &DataDirectory<impl Fs>, remedies: &RemedyTexts) -> Result<(), StartError> {
    if directory.has_marker(FlagMarker::RestoreRefused)?
        && DataDirectory::identify(directory.fs(), directory.path())?.is_some()
    {
        let reason = yielded_message(remedies, "at an earlier start it found another cluster in its place");
        return Err(StartError::Superseded { dir: directory.path().to_owned(), reason });
    }
    Ok(())
}

impl Restore {
    /// `members` is the node's newest configuration.
    pub fn load(
        directory: &DataDirectory<impl Fs>,
        local: &Local,
        members: Option<&Configuration>,
    ) -> Result<Self, DataDirError> {
        let is_pending = directory.has_marker(FlagMarker::RestorePending)?;
        let is_written = directory.has_marker(FlagMarker::RestoreServed)?;
        if local.cluster_id.is_none() || !(is_pending || is_written) {
            return Ok(Self::default());
        }
        let recorded_ms = || directory.side_files().try_load(SmallFile::RestoreServed).ok().flatten();
        let first_write_ms = is_written.then(|| recorded_ms().unwrap_or(0));
        let admission = Admission {
            is_held: !is_written || is_sole_voter(local, members),
            awaits_first_write: is_pending,
        };
        Ok(Self(Arc::new(Shared {
            cluster_id: local.cluster_id,
            listed: local.join.clone(),
            greetings: Mutex::new(Greetings { first_write_ms, ..Greetings::default() }),
            admission: Sender::new(admission),
            ..Shared::default()
        })))
    }

    /// The options with which a transport announces the restore.
    pub fn transport_options(&self) -> raft_net::ExtraOptions {
        let mut options = raft_net::ExtraOptions::default();
        options.greetings = Some(Arc::new(self.clone()));
        options
    }

    /// Whether a client's write or membership change must wait for [`admit_write`](Self::admit_write).
    pub fn delays_writes(&self) -> bool {
        *self.0.admission.borrow() != Admission::default()
    }

    /// Waits until the node may propose a client's write or membership change. Call it only on the leader, and only for a
    /// request that will have an effect, because a waiting call makes the restore supersede the old cluster.
    pub async fn admit_write(&self) {
        if !self.delays_writes() {
            return;
        }
        let _writer = self.0.writers.subscribe();
        self.0.writer_arrived.notify_one();
        self.wait_for(|admission| *admission == Admission::default()).await;
    }

    /// Whether the node must serve no keys.
    pub fn is_held(&self) -> bool {
        self.0.admission.borrow().is_held
    }

    pub async fn wait_until_held_is(&self, is_held: bool) {
        self.wait_for(|admission| admission.is_held == is_held).await;
    }

    async fn wait_for(&self, condition: impl FnMut(&Admission) -> bool) {
        drop(self.0.admission.subscribe().wait_for(condition).await);
    }

    fn update_admission(&self, change: impl FnOnce(&mut Admission)) {
        watched::update(&self.0.admission, change);
    }

    fn has_writers(&self) -> bool {
        self.0.writers.receiver_count() > 0
    }

    /// Whether the node was restored, and knows of no write since.
    pub fn is_pending(&self) -> bool {
        self.0.cluster_id.is_some() && self.0.greetings.lock().first_write_ms.is_none()
    }

    /// Returns `local` as other nodes see it before it runs. It has no cluster id, so that no node joins it.
    fn announced(&self, local: &Local) -> Local {
        let mut announced = Local { cluster_id: None, ..local.clone() };
        Statement::add_all(&mut announced, self.statements(&self.0.greetings.lock()));
        announced
    }

    fn statements(&self, greetings: &Greetings) -> Vec<Statement> {
        match (self.0.cluster_id, greetings.first_write_ms) {
            (None, _) => Vec::new(),
            (Some(cluster_id), None) => vec![Statement::PendingRestore(cluster_id)],
            (Some(cluster_id), Some(ms)) => vec![Statement::Restore(cluster_id), Statement::FirstWrite(ms)],
        }
    }

    /// Whether the caller runs a cluster, or is a listed restore. Two other restores would greet each other for ever.
    fn may_be_rival(&self, caller: &Introduction) -> bool {
        let is_listed = self.0.listed.contains(&caller.peer_address);
        caller.cluster_id.is_some() || (is_listed && caller.data_cluster().is_some())
    }

    fn has_heard_of_first_write(&self) -> bool {
        self.0.greetings.lock().has_heard_of_first_write
    }

    fn take_callers(&self) -> BTreeMap<String, NodeLabel> {
        mem::take(&mut self.0.greetings.lock().callers)
    }

    fn new_callers(&self) -> BTreeMap<String, NodeLabel> {
        self.0.greetings.lock().callers.clone()
    }

    /// Makes the restore written, unless a node outside `examined` has greeted it. Returns whether it did.
    fn announce_first_write(&self, now_ms: u64, examined: &BTreeSet<String>) -> bool {
        let mut greetings = self.0.greetings.lock();
        // Enforces invariant `a greeting excludes the first write`.
        let may_write = greetings.callers.keys().all(|caller| examined.contains(caller));
        if may_write {
            greetings.first_write_ms = Some(now_ms);
        }
        may_write
    }

    /// Makes the restore written, because another member of its cluster is.
    fn follow_first_write(&self, now_ms: u64) {
        self.0.greetings.lock().first_write_ms = Some(now_ms);
    }
}

impl GreetingObserver for Restore {
    fn greeted(&self, caller: &Hello) -> Vec<String> {
        let Some(cluster_id) = self.0.cluster_id else { return Vec::new() };
        let caller = Introduction::from_hello(caller);
        let mut greetings = self.0.greetings.lock();
        if caller.data_cluster() == Some(cluster_id) {
            if greetings.first_write_ms.is_none() && caller.restored_cluster().is_some() {
                greetings.has_heard_of_first_write = true;
                self.0.greeted.notify_one();
            }
        } else if self.may_be_rival(&caller) && greetings.callers.len() < MAX_CALLERS {
            greetings.callers.insert(caller.peer_address.clone(), caller.label());
            self.0.greeted.notify_one();
        }
        self.statements(&greetings).iter().map(Statement::to_string).collect()
    }
}

fn is_sole_voter(local: &Local, members: Option<&Configuration>) -> bool {
    members.is_some_and(|members| members.quorum().agrees(|id| id == local.node_id))
}

#[cfg(test)]
mod tests {
    use raft_core::types::NodeId;
    use raft_net::handshake::Lane;

    use super::*;

    fn node(number: u64, cluster: u128) -> Local {
        Local {
            node_id: NodeId::new(number).unwrap(),
            name: format!("n{number}"),
            peer_address: format!("host{number}:1"),
            client_address: String::new(),
            cluster_id: Some(ClusterId(cluster)),
            join: Vec::new(),
        }
    }

    #[test]
    fn an_old_member_either_learns_of_the_first_write_or_prevents_it() {
        let dir = tempfile::tempdir().unwrap();
        let directory = DataDirectory::lock(dir.path()).unwrap();
        directory.set_marker(FlagMarker::RestorePending, true).unwrap();
        let restore = Restore::load(&directory, &node(1, 7), None).unwrap();
        let greeting = node(2, 8).hello(Lane::Greeting, None);

        assert_eq!(restore.greeted(&greeting), [Statement::PendingRestore(ClusterId(7)).to_string()]);
        assert!(!restore.announce_first_write(5, &BTreeSet::new()));
        assert!(restore.is_pending());

        assert!(restore.announce_first_write(5, &BTreeSet::from(["host2:1".to_owned()])));
        assert!(restore.greeted(&greeting).contains(&Statement::Restore(ClusterId(7)).to_string()));
    }
}
