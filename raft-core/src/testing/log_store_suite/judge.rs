//! Validates a recovered log against the contract, and identifies which requirement, if any, was violated.

use super::session::Session;
use super::{Checked, LogHarness, LogSentence, SuiteFailure};
use crate::storage::Recovered;
use crate::testing::sim_log::LogImage;

impl<H: LogHarness> Session<H> {
    /// Checks that the log recovered after a clean shutdown contains exactly the durable writes.
    pub(super) fn expect_recovered(&self, recovered: &Recovered) -> Checked {
        let found = format!("{}, expected {}", describe(recovered), describe(&self.durable.recovered()));
        self.check.require(self.matching(&self.durable, recovered).is_some(), LogSentence::Recovered, found)
    }

    /// Validates and returns the log recovered after a crash.
    pub(super) fn judge(&self, recovered: &Recovered) -> Checked<LogImage> {
        let allowed: Vec<LogImage> = self.durable.crash_outcomes(&self.queued).collect();
        let log = allowed.iter().find_map(|log| self.matching(log, recovered));
        log.ok_or_else(|| self.violated_requirement(recovered, &allowed))
    }

    /// Checks that `recovered` is a valid result of opening a store whose disk holds `log`. If so, returns
    /// `log` without the entries that the store has dropped.
    fn matching(&self, log: &LogImage, recovered: &Recovered) -> Option<LogImage> {
        let mut log = log.clone();
        log.start_after(self.floor.last);
        self.equal(&log, recovered)
    }

    /// Returns the recovered log, if `recovered` describes `log`. Entries that the store was allowed to
    /// compact may be missing.
    fn equal(&self, log: &LogImage, recovered: &Recovered) -> Option<LogImage> {
        let base = recovered.base.index;
        let log = log.compacted(base).filter(|_| base <= self.may_drop.max(log.base().index))?;
        (log.recovered() == *recovered).then_some(log)
    }

    /// Determines which requirement the store has violated, given that `recovered` matches no `allowed` log.
    fn violated_requirement(&self, recovered: &Recovered, allowed: &[LogImage]) -> SuiteFailure<LogSentence> {
        let with_other_vote = |log: &LogImage| {
            let recovered = Recovered { hard_state: log.hard_state, ..recovered.clone() };
            self.matching(log, &recovered).is_some()
        };
        let is_past = self.history.iter().any(|log| self.matching(log, recovered).is_some());
        let is_short = recovered.last.index < self.durable.last().index
            && allowed.iter().all(|log| log.last().index > recovered.last.index);
        let vote_is_allowed = allowed.iter().any(|log| log.hard_state == recovered.hard_state);
        let is_not_reset = allowed.iter().any(|log| self.equal(log, recovered).is_some());
        let sentence = match allowed.iter().any(with_other_vote) {
            _ if is_not_reset => LogSentence::Recovered,
            true if vote_is_allowed => LogSentence::HardStateFirst,
            true => LogSentence::Durable,
            false if is_past || is_short => LogSentence::Durable,
            false => LogSentence::Prefix,
        };
        let (durable, submitted) = (self.durable.recovered(), self.submitted.recovered());
        let found = format!(
            "after a crash, the store recovered {}; durable state: {}; submitted state: {}",
            describe(recovered),
            describe(&durable),
            describe(&submitted)
        );
        self.check.failure(sentence, found)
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
