//! Keeps a pending restore from starting while it has a rival. Its leases then do not age.

use std::collections::BTreeSet;

use raft_core::fs::Fs;
use raft_net::connector::Listener;
use raft_net::{GreetingObserver, answer_greetings};
use tokio::time::{Instant, sleep};

use super::rivals::{Lookout, Place, Verdict};
use super::watch::is_written_elsewhere;
use crate::StartError;
use crate::bootstrap::contacts::GREETING_INTERVAL;
use crate::bootstrap::decision::LONE_FOUNDER_WAIT;
use crate::bootstrap::introduction::Introduction;
use crate::bootstrap::remedies::RemedyTexts;
use crate::bootstrap::survivors::Superseded;
use crate::bootstrap::{WaitLogger, WaitReasonSender};
use crate::data_dir::DataDirectory;

impl Lookout {
    /// Returns when the node may start, which is at once unless its restore is pending. Fails if the restore must yield.
    pub async fn await_turn(
        mut self,
        listener: &mut dyn Listener,
        directory: &DataDirectory<impl Fs>,
        wait_reason: &WaitReasonSender,
        remedies: &RemedyTexts,
    ) -> Result<(), StartError> {
        let restore = self.restore.clone();
        if !restore.is_pending() {
            return Ok(());
        }
        let announced = restore.announced(&self.local);
        let place =
            Place { local: Introduction::from_local(&announced), is_sole_voter: false, members: None };
        let listed: BTreeSet<_> = place.local.others().cloned().collect();
        let mut logger = WaitLogger::new(wait_reason, remedies);
        let began = Instant::now();
        let turn = async {
            loop {
                // Old members that this node does not list have dialled it by now.
                let has_listened = began.elapsed() >= LONE_FOUNDER_WAIT;
                let survey = self.look(&place, listed.clone(), |reason| logger.log(reason.clone())).await;
                match &survey.verdict {
                    _ if is_written_elsewhere(&place, &survey) => return Ok(()),
                    Verdict::Yield(rival) => return Err(Superseded::Restore { rival: rival.clone() }),
                    Verdict::Wait(reason) => logger.log(reason.clone()),
                    _ if has_listened => return Ok(()),
                    _ => {}
                }
                sleep(GREETING_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            result = turn => result.map_err(|superseded| superseded.into_error(directory, remedies)),
            never = answer_greetings(listener, &announced, move |hello| drop(restore.greeted(hello))) => never,
        }
    }
}
