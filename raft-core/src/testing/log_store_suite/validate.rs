//! Validates a recovered log against the contract, and identifies which requirement, if any, was violated.

use super::session::Session;
use super::{CheckResult, LogHarness, LogRule, SuiteFailure};
use crate::storage::Recovered;
use crate::testing::sim_log::LogImage;

impl<H: LogHarness> Session<H> {
    /// Checks that the log recovered after a clean shutdown contains exactly the durable writes.
    pub(super) fn expect_recovered(&self, recovered: &Recovered) -> CheckResult {
        let message = format!("{}, expected {}", describe(recovered), describe(&self.durable.recovered()));
        self.check.require(
            self.match_after_open(&self.durable, recovered).is_some(),
            LogRule::Recovered,
            message,
        )
    }

    pub(super) fn validate_crash_recovery(&self, recovered: &Recovered) -> CheckResult<LogImage> {
        let allowed: Vec<LogImage> = self.durable.crash_outcomes(&self.queued).collect();
        let log = allowed.iter().find_map(|log| self.match_after_open(log, recovered));
        log.ok_or_else(|| self.violated_requirement(recovered, &allowed))
    }

    /// Checks that `recovered` is a valid result of opening a store whose disk holds `log`. If so, returns
    /// `log` without the entries that the store has dropped.
    fn match_after_open(&self, log: &LogImage, recovered: &Recovered) -> Option<LogImage> {
        let mut log = log.clone();
        log.start_after(self.latest_snapshot.last);
        self.match_ignoring_compaction(&log, recovered)
    }

    /// Returns the recovered log, if `recovered` describes `log`. Entries that the store was allowed to
    /// compact may be missing.
    fn match_ignoring_compaction(&self, log: &LogImage, recovered: &Recovered) -> Option<LogImage> {
        let base = recovered.base.index;
        let log = log.compacted(base).filter(|_| base <= self.compactable_through.max(log.base().index))?;
        (log.recovered() == *recovered).then_some(log)
    }

    /// Determines which requirement the store has violated, given that `recovered` matches no `allowed` log.
    fn violated_requirement(&self, recovered: &Recovered, allowed: &[LogImage]) -> SuiteFailure<LogRule> {
        let matches_except_hard_state = |log: &LogImage| {
            let recovered = Recovered { hard_state: log.hard_state, ..recovered.clone() };
            self.match_after_open(log, &recovered).is_some()
        };
        let is_earlier_state = self.history.iter().any(|log| self.match_after_open(log, recovered).is_some());
        let is_short = recovered.last.index < self.durable.last().index
            && allowed.iter().all(|log| log.last().index > recovered.last.index);
        let vote_is_allowed = allowed.iter().any(|log| log.hard_state == recovered.hard_state);
        // The recovered log would be valid, except that the store did not reset it to start after the newest snapshot.
        let skipped_reset =
            allowed.iter().any(|log| self.match_ignoring_compaction(log, recovered).is_some());
        let requirement = match allowed.iter().any(matches_except_hard_state) {
            _ if skipped_reset => LogRule::Recovered,
            true if vote_is_allowed => LogRule::HardStateFirst,
            true => LogRule::Durable,
            false if is_earlier_state || is_short => LogRule::Durable,
            false => LogRule::Prefix,
        };
        let (durable, submitted) = (self.durable.recovered(), self.submitted.recovered());
        let message = format!(
            "after a crash, the store recovered {}; durable state: {}; submitted state: {}",
            describe(recovered),
            describe(&durable),
            describe(&submitted)
        );
        self.check.failure(requirement, message)
    }
}

fn describe(recovered: &Recovered) -> String {
    let Recovered { hard_state, base, last, runs, configurations, damaged, floor } = recovered;
    let vote = hard_state.voted_for.map_or_else(|| "no node".to_owned(), |id| id.to_string());
    let runs: Vec<_> = runs.iter().map(|run| format!("{}@{}", run.first, run.term)).collect();
    let configurations: Vec<_> = configurations.iter().map(|(index, _)| index.0).collect();
    format!(
        "[term {}, vote for {vote}, entries after {base} through {last}, runs {runs:?}, configurations at \
         {configurations:?}, damaged {damaged:?}, floor {floor:?}]",
        hard_state.current_term
    )
}
