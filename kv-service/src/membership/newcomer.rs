//! Determines the identity of a new or restored node before Raft starts. A new node adopts the id that `member add`
//! reserved for it, if any. A restored node agrees on a cluster with the other restored nodes.

use std::sync::Arc;
use std::time::Duration;

use raft_core::fs::Fs;
use raft_core::types::NodeId;
use raft_log::LogOptions;
use raft_net::connector::{Connector, Listener};
use raft_net::{Local, answer_greetings};
use tokio::time::Instant;

use super::claim::claim;
use super::restored::{self, Seed};
use crate::config::MembershipConfig;
use crate::node::StartError;
use crate::node::bootstrap::{
    Contacts, Decision, Directory, Facts, Introduction, Reason, WaitLogger, WaitReasonSender, decide,
};
use crate::node::data_dir::{DataDirectory, Peers, error_sinks};
use crate::remedies;
use crate::store::wall_clock::SystemClock;

/// Grace period before reporting an unresponsive peer during a takeover (the in-place migration from etcd). Members
/// drop connections while they finish converting etcd's data and load the store.
const TAKEOVER_GRACE: Duration = Duration::from_secs(15);

pub(crate) struct StartingNode<'a, F: Fs> {
    pub(crate) directory: &'a DataDirectory<F>,
    pub(crate) log: &'a LogOptions,
    pub(crate) profile: &'a MembershipConfig,
    pub(crate) connector: &'a Arc<dyn Connector>,
    pub(crate) listener: &'a mut dyn Listener,
    pub(crate) wait_reason: &'a WaitReasonSender,
    pub(crate) system_clock: SystemClock,
}

impl<F: Fs> StartingNode<'_, F> {
    /// Establishes the identity of a new or restored node, which may mean waiting indefinitely for other nodes. Does
    /// nothing for an existing member. `local` builds this node's description from an id. Cancel-safe.
    pub(crate) async fn prepare(mut self, local: impl Fn(NodeId) -> Local) -> Result<(), StartError> {
        let (directory, profile) = (self.directory, self.profile);
        directory.complete_adoption(self.log)?;
        let identity = DataDirectory::identify(directory.fs(), directory.path())?;
        if let Some(seed) = Seed::read(directory)? {
            let incomplete = || StartError::Join {
                dir: directory.path().to_owned(),
                reason: "the restore was interrupted: empty the directory, and restore again".to_owned(),
            };
            let (id, _) = identity.ok_or_else(incomplete)?;
            return seed.form_cluster(self, local(id)).await;
        }
        let id = match identity {
            Some((_, Some(_))) => return restored::choose_first_revision(&self).await,
            // Opening the log persists its random node id. The node identifies itself by that id when it claims a
            // reserved one, so the leader recognises a claim that is retried after a crash.
            _ => directory.open(self.log, &error_sinks().0, Peers::Listed)?.node_id,
        };
        let local = profile.add_token(local(id));
        let claimant = Arc::new((Arc::clone(self.connector), local.clone(), profile.applicant(&local)));
        let send_claim = move |address: String| {
            let claimant = Arc::clone(&claimant);
            async move { claim(&*claimant.0, &claimant.1, &claimant.2, &address).await }
        };
        let contacts = Contacts::with_claim(
            self.connector,
            &local,
            Introduction::from_local(&local).others().cloned().collect(),
            send_claim,
        );
        if let Decision::Run(reserved) = self.decide(&local, Directory::Empty, contacts).await?
            && reserved != id
        {
            directory.adopt(reserved, self.log)?;
            tracing::info!(id = %reserved, "this node adopted the id that was reserved for it");
        }
        Ok(())
    }

    /// Polls the other nodes and serves their handshakes until the bootstrap rules reach a decision. Returns a refusal
    /// as an error.
    pub(super) async fn decide(
        &mut self,
        local: &Local,
        directory: Directory<'_>,
        mut contacts: Contacts,
    ) -> Result<Decision, StartError> {
        let rules = self.profile.rules();
        let remedies = self.profile.remedies();
        let introduction = &Introduction::from_local(local);
        let dir = self.directory.path();
        let is_restored = matches!(directory, Directory::Restored { .. });
        let is_takeover = is_restored && introduction.has_takeover_token();
        let advice = if is_takeover {
            remedies::during_takeover(remedies)
        } else if is_restored {
            remedies::after_restore(remedies)
        } else {
            *remedies
        };
        let mut wait_logger = WaitLogger::new(self.wait_reason, &advice);
        let began = Instant::now();
        let decided = async {
            loop {
                match decide(Facts {
                    rules,
                    local: introduction,
                    directory,
                    responses: &contacts.responses,
                    waited: Duration::ZERO,
                }) {
                    Decision::Wait(Reason::Unreachable { address, .. })
                        if is_takeover && began.elapsed() < TAKEOVER_GRACE =>
                    {
                        wait_logger.log(Reason::Dialing { address });
                    }
                    Decision::Wait(reason) => wait_logger.log(reason),
                    Decision::Refuse(objection) => return Err(objection.into_error(dir, remedies)),
                    decision => return Ok(decision),
                }
                contacts.update().await;
            }
        };
        tokio::select! {
            biased;
            decided = decided => decided,
            never = answer_greetings(self.listener, local, |_| {}) => never,
        }
    }
}
