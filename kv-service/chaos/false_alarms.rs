//! Checks that a correctly operated cluster raises no alarm.

use std::process::Output;
use std::time::{Duration, Instant};

use anyhow::Result;

use crate::cluster::Cluster;
use crate::nodes::name;

pub(crate) const TARGET: &str = "s3://bucket/chaos";

/// The short retention lets objects expire during the run.
pub(crate) const FLAGS: &[&str] = &["--backup-retention", "20s"];

/// How long warnings may persist after a step of the scenario.
const SETTLE_TIME: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

const ALERTS: &str = include_str!("../deploy/alerts.yaml");

/// Returns the gauges for which any nonzero value fires one of the shipped alert rules.
fn alarm_gauges() -> impl Iterator<Item = &'static str> {
    let expressions = ALERTS.lines().filter_map(|line| line.trim().strip_prefix("expr: "));
    let terms = expressions.flat_map(|expression| expression.split(" or "));
    let gauges = terms.filter_map(|term| term.strip_suffix(" == 1").or_else(|| term.strip_suffix(" > 0")));
    gauges.filter(|gauge| gauge.starts_with("kv_") && !gauge.contains(' '))
}

/// Waits until the members, `snapshot verify` and `doctor` report no problem. `checks_age` is false for a backup that
/// does not record idle time.
pub(crate) fn settle(cluster: &mut Cluster, checks_age: bool) -> Result<()> {
    cluster.settle()?;
    let began = Instant::now();
    loop {
        let mut problem = member_problem(cluster);
        if problem.is_none() {
            problem = backup_problem(cluster, checks_age)?;
        }
        if problem.is_none() {
            problem = failure_message(
                "doctor",
                &cluster.start_kvctl(&["doctor", "--seconds", "1"])?.wait_with_output()?,
            );
        }
        match problem {
            None => return Ok(()),
            Some(text) if began.elapsed() > SETTLE_TIME => {
                return cluster.record_violation(&format!("{SETTLE_TIME:?} after the step, {text}"));
            }
            Some(text) => cluster.log_event(format!("notice: {text}")),
        }
        cluster.wait(2 * POLL_INTERVAL)?;
    }
}

/// Polls a settled cluster for `time`, and records any alarm as a violation.
pub(crate) fn require_no_alarms(cluster: &mut Cluster, time: Duration, checks_age: bool) -> Result<()> {
    let began = Instant::now();
    while began.elapsed() < time {
        if let Some(text) = member_problem(cluster) {
            return cluster.record_violation(&format!("false alarm: {text}"));
        }
        cluster.wait(POLL_INTERVAL)?;
    }
    require_intact_backup(cluster, checks_age)
}

pub(crate) fn require_intact_backup(cluster: &mut Cluster, checks_age: bool) -> Result<()> {
    match backup_problem(cluster, checks_age)? {
        Some(text) => cluster.record_violation(&format!("false alarm: {text}")),
        None => Ok(()),
    }
}

fn member_problem(cluster: &Cluster) -> Option<String> {
    let statuses = cluster.statuses();
    cluster.members.iter().find_map(|&node| {
        let Some(status) = &statuses[node] else { return Some(format!("{} does not respond", name(node))) };
        if let Some(note) = &status.note {
            return Some(format!("{} reports: {note}", name(node)));
        }
        let gauge =
            alarm_gauges().find(|gauge| cluster.metric(node, gauge).is_some_and(|value| value > 0))?;
        Some(format!("{} has an alert for {gauge}", name(node)))
    })
}

fn backup_problem(cluster: &Cluster, checks_age: bool) -> Result<Option<String>> {
    let mut arguments = vec!["snapshot", "verify", TARGET];
    arguments.extend(checks_age.then_some("--max-age=30s"));
    Ok(failure_message("verify", &cluster.run_kvd(&arguments)?))
}

pub(crate) fn failure_message(command: &str, output: &Output) -> Option<String> {
    let text = [&output.stdout[..], &output.stderr].concat();
    let text = String::from_utf8_lossy(&text);
    (!output.status.success()).then(|| format!("{command} failed with {}: {}", output.status, text.trim()))
}

#[cfg(test)]
mod tests {
    #[test]
    fn alarm_gauges_include_the_safety_alerts() {
        let gauges: Vec<_> = super::alarm_gauges().collect();
        for gauge in ["kv_state_diverged", "kv_refused_copies", "kv_recovered_learner", "kv_backup_warning"] {
            assert!(gauges.contains(&gauge), "{gauges:?}");
        }
    }
}
