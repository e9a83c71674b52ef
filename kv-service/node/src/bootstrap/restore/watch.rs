//! Acts on what a restored node finds: it holds its clients back, yields, or records its first write.

use std::collections::BTreeSet;
use std::future::pending;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use raft_core::node::Observation;
use raft_net::Peers;
use tokio::sync::watch::Receiver;
use tokio::time::sleep;

use super::is_sole_voter;
use super::rivals::{Answer, Lookout, Place, Survey, Verdict};
use crate::bootstrap::contacts::GREETING_INTERVAL;
use crate::bootstrap::introduction::Introduction;
use crate::bootstrap::reason::{Reason, second_restore_message};
use crate::bootstrap::remedies::RemedyTexts;
use crate::bootstrap::survivors::{POLL_INTERVAL, SecondCluster, Superseded};
use crate::bootstrap::{WaitLogger, WaitReasonSender};
use crate::data_dir::{SideFiles, SmallFile};

/// The pause between two looks while the first write waits for the other members to record it.
const WRITE_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The background task of a restored node.
pub struct RestoreWatch {
    pub lookout: Lookout,
    pub peers: Peers,
    pub observed: Receiver<Observation>,
    pub files: SideFiles,
    /// Returns the milliseconds since 1970.
    pub system_clock: Arc<dyn Fn() -> u64 + Send + Sync>,
    pub remedies: &'static RemedyTexts,
    pub wait_reason: WaitReasonSender,
    pub second_cluster: SecondCluster,
}

impl RestoreWatch {
    /// Runs until a pending restore must yield. The caller must then stop the node.
    pub async fn run(mut self) -> Superseded {
        let restore = self.lookout.restore.clone();
        if restore.0.cluster_id.is_none() {
            return pending().await;
        }
        let wait_reason = self.wait_reason.clone();
        let second_cluster = self.second_cluster.clone();
        let remedies = self.remedies;
        let mut logger = None;
        loop {
            let mut hold = |reason: &Reason| {
                let new_logger = || WaitLogger::new(&wait_reason, remedies);
                logger.get_or_insert_with(new_logger).log(reason.clone());
                second_cluster.set_warning(reason.explain(remedies));
                restore.update_admission(|admission| admission.is_held = true);
            };
            let place = self.place();
            let addresses = self.addresses(&place);
            let survey = self.lookout.look(&place, addresses, &mut hold).await;
            let is_following = restore.is_pending()
                && (restore.has_heard_of_first_write() || is_written_elsewhere(&place, &survey));
            match &survey.verdict {
                Verdict::Yield(rival) if !is_following => {
                    return Superseded::Restore { rival: rival.clone() };
                }
                Verdict::Wait(reason) => hold(reason),
                Verdict::Yield(_) => {}
                Verdict::Clear | Verdict::Warn(_) => {
                    logger = None;
                    restore.update_admission(|admission| admission.is_held = false);
                }
            }
            if let Verdict::Warn(rival) = &survey.verdict {
                second_cluster.set_warning(second_restore_message(remedies, rival));
            }
            if let Err(error) = self.record_first_write(&survey, is_following).await {
                let path = self.files.path(SmallFile::RestoreServed);
                tracing::error!(
                    %error,
                    "cannot record the restored cluster's first write in {}, so writes wait: check the disk",
                    path.display()
                );
                sleep(POLL_INTERVAL).await;
            }
            self.pause().await;
        }
    }

    fn place(&self) -> Place {
        let Lookout { restore, local, .. } = &self.lookout;
        let announced = Introduction::from_local(&restore.announced(local));
        let members = self.observed.borrow().configuration.clone();
        Place {
            local: Introduction { cluster_id: local.cluster_id, ..announced },
            is_sole_voter: is_sole_voter(local, members.as_deref()),
            members,
        }
    }

    /// The listed addresses. The members of this cluster matter only until they all know of the first write.
    fn addresses(&self, Place { local, members, .. }: &Place) -> BTreeSet<String> {
        let mut addresses: BTreeSet<_> = local.others().cloned().collect();
        let awaits_first_write = self.lookout.restore.0.admission.borrow().awaits_first_write;
        let members = members.iter().flat_map(|all| all.members());
        for member in members.filter(|member| member.id != local.id && !member.peer_address.is_empty()) {
            if awaits_first_write {
                addresses.insert(member.peer_address.clone());
            } else if self.peers.is_connected(member.id) {
                addresses.remove(&member.peer_address);
            }
        }
        addresses
    }

    /// Enforces invariant `recorded before it counts`.
    async fn record_first_write(&self, survey: &Survey, is_following: bool) -> io::Result<()> {
        let restore = &self.lookout.restore;
        let now_ms = (self.system_clock)();
        if is_following {
            self.files.try_update(SmallFile::RestoreServed, Some(now_ms)).await?;
            restore.follow_first_write(now_ms);
        } else if restore.is_pending() && restore.has_writers() && survey.verdict == Verdict::Clear {
            self.files.try_update(SmallFile::RestoreServed, Some(now_ms)).await?;
            if !(restore.has_writers() && restore.announce_first_write(now_ms, &survey.examined())) {
                return self.files.try_update(SmallFile::RestoreServed, None::<u64>).await;
            }
        }
        let awaits_first_write = restore.0.admission.borrow().awaits_first_write;
        if awaits_first_write && !restore.is_pending() && self.has_written_quorum(survey) {
            self.files.try_update(SmallFile::RestorePending, None::<()>).await?;
            tracing::info!("the restored cluster takes its first write, and so replaces the old cluster");
            restore.update_admission(|admission| admission.awaits_first_write = false);
        }
        Ok(())
    }

    fn has_written_quorum(&self, survey: &Survey) -> bool {
        let local = &self.lookout.local;
        let is_written = |id| {
            let is_proof = |answer: &Answer| answer.peer.id == id && answer.peer.pending_restore().is_none();
            id == local.node_id || survey.answers.iter().any(is_proof)
        };
        self.observed
            .borrow()
            .configuration
            .as_ref()
            .is_some_and(|members| members.quorum().agrees(is_written))
    }

    /// Waits until there is a reason to look again.
    async fn pause(&self) {
        let restore = &self.lookout.restore;
        if restore.is_held() {
            return sleep(GREETING_INTERVAL).await;
        }
        if restore.has_writers() {
            return sleep(WRITE_POLL_INTERVAL).await;
        }
        // The delay keeps two nodes that answer each other's greetings with a look from doing so without a pause.
        let greeted = async {
            sleep(WRITE_POLL_INTERVAL).await;
            restore.0.greeted.notified().await;
        };
        tokio::select! {
            biased;
            () = restore.0.writer_arrived.notified() => {}
            () = greeted => {}
            () = sleep(POLL_INTERVAL) => {}
        }
    }
}

/// Whether another member of the restored cluster is no longer pending.
pub(super) fn is_written_elsewhere(Place { local, .. }: &Place, survey: &Survey) -> bool {
    survey.answers.iter().any(|Answer { peer, .. }| {
        peer.data_cluster() == local.data_cluster() && peer.pending_restore().is_none()
    })
}
