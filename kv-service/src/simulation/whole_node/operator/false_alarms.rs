//! Checks that a correctly operated cluster raises no alarm.
//!
//! | rule | promise |
//! |---|---|
//! | `Settles` | Soon after a step, no member has a problem, `verify` passes, and a restore has every acknowledged key. |
//! | `Silence` | From then on, every member stays ready and reports no problem. |
//! | `NoFalseAlarm` | No leader ever flags a diverged backup chain. |
//! | `StoppedBackup` | After a clean shutdown, `verify` passes, and the backup chain to restore is unambiguous. |

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use super::{Operator, SimResult};
use crate::backup::Backup;
use crate::backup::continuous::{ContinuousBackup, Listing};
use crate::config::{Location, RestorePointArgs};
use crate::simulation::whole_node::ledger::require;
use crate::simulation::whole_node::target::{SimTarget, true_ms};

/// How long a problem may persist after an operator step, counted from when the cluster serves requests again. This is
/// shorter than the 30 s threshold of the backup lag alarm.
const SETTLE_TIME: Duration = Duration::from_secs(25);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const MAX_AGE: Duration = Duration::from_secs(30);

/// What the operator knows about the cluster.
#[derive(Default)]
pub(super) struct Expected {
    keys: Vec<String>,
    /// Whether the nodes run with `--upgrade-trial`. An idle cluster then uploads no heartbeats (`.mark` objects), so
    /// its backup looks stale and cannot be verified with `--max-age`.
    pub(super) is_on_trial: bool,
    /// Whether this cluster descends, through restores, from a cluster that was stopped during an upgrade trial. That
    /// cluster uploaded no `.mark` object to record its shutdown, so a restore must specify which cluster to use.
    pub(super) has_parent_without_marks: bool,
}

impl Operator<'_> {
    /// Writes a key, and waits until no member reports a problem and the backup contains the key.
    pub(super) fn settle(&mut self, expected: &mut Expected) -> SimResult {
        self.verify(&self.members.clone())?;
        let key = format!("kept {}", self.next_number());
        let member = self.any_member();
        self.run_until("a put completes", |this| this.put(member, &key))?;
        expected.keys.push(key);
        let deadline = self.world.now + SETTLE_TIME;
        loop {
            let max_age = (!expected.is_on_trial).then_some(MAX_AGE);
            let problem = self.first_problem()?.or_else(|| self.verify_and_restore(expected, max_age).err());
            let Some(problem) = problem else { return Ok(()) };
            require!(self.world.ledger.borrow(), self.world.now < deadline, "Settles", "{problem}");
            self.wait(POLL_INTERVAL / 2)?;
        }
    }

    pub(super) fn require_no_alarms(&mut self, time: Duration) -> SimResult {
        let end = self.world.now + time;
        loop {
            if let Some(problem) = self.first_problem()? {
                self.world.ledger.borrow().violate("Silence", problem);
            }
            if self.world.now >= end {
                return self.world.ledger.borrow().result();
            }
            self.wait(POLL_INTERVAL)?;
        }
    }

    /// Checks the `StoppedBackup` rule, and returns the latest backed-up state.
    pub(super) fn check_stopped_backup(&mut self, expected: &Expected) -> SimResult<Option<Backup>> {
        let restored = self.verify_and_restore(expected, None);
        let ledger = self.world.ledger.borrow();
        let backup = restored.map_err(|problem| ledger.violate("StoppedBackup", problem)).ok();
        ledger.result().map(|()| backup)
    }

    /// Returns the first problem that `doctor` or an alert would report.
    fn first_problem(&mut self) -> SimResult<Option<String>> {
        let target = self.world.nodes[0].target.clone();
        let has_diverged_marker = target.bucket().objects.keys().any(|key| key.ends_with("/diverged"));
        require!(self.world.ledger.borrow(), !has_diverged_marker, "NoFalseAlarm", "{}", target.names());
        for machine in self.members.clone() {
            let problem = match self.report(machine)? {
                None => "does not respond".to_owned(),
                Some(report) if !report.problems.is_empty() => format!("reports {:?}", report.problems),
                Some(report) if report.store.lacks_room => "refuses writes".to_owned(),
                Some(report) if report.members.iter().any(|member| member.lost_acknowledged) => {
                    "reports lost entries".to_owned()
                }
                Some(_) if !self.is_ready(machine)? => "is not ready".to_owned(),
                Some(_) => continue,
            };
            return Ok(Some(format!("node {machine} {problem}")));
        }
        Ok(None)
    }

    /// Does what `kvd snapshot verify` and `restore` do.
    fn verify_and_restore(&self, expected: &Expected, max_age: Option<Duration>) -> Result<Backup, String> {
        let target = self.world.nodes[0].target.snapshot();
        let findings = self.open(&target).report(Listing::Contents, max_age, &|_| {}).unwrap();
        if !findings.is_intact || !findings.is_recent {
            return Err(format!("{}\n{}", findings.text, target.names()));
        }
        if expected.has_parent_without_marks {
            let cluster = self.cluster.unwrap().to_string();
            target.bucket().objects.retain(|key, _| key.starts_with(&cluster));
        }
        if target.bucket().objects.is_empty() {
            return Err("the backup target has no objects for this cluster".to_owned());
        }
        let backup = self.open(&target).read(&RestorePointArgs::default(), &|_| {});
        let backup = backup.map_err(|error| format!("{error}\n{}", target.names()))?;
        match expected.keys.iter().find(|key| backup.store().get(key.as_bytes()).is_none()) {
            Some(key) => Err(format!("the restored data is missing {key}\n{}", target.names())),
            None => Ok(backup),
        }
    }

    fn open(&self, target: &SimTarget) -> ContinuousBackup {
        let now_ms = true_ms(self.world.now);
        let location = Location::Directory("target".into());
        let clock = Arc::new(move || now_ms);
        ContinuousBackup::from_target(Path::new("target"), location, Arc::new(target.clone()), clock, None)
            .unwrap()
    }
}
