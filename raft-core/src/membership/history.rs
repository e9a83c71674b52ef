//! Tracks the configurations in the log. The newest one is in effect. If it is truncated, the previous one takes effect
//! again. `[Raft §6]`

#[cfg(feature = "testing")]
mod fingerprint;

use std::sync::Arc;

use crate::membership::configuration::Configuration;
use crate::types::LogIndex;

/// The configurations, each with the index of its log entry.
/// Invariant (configurations): the indexes ascend. The first element is the configuration at the last entry
/// of the newest snapshot. If there is no snapshot, the first element is `None` with index 0.
#[derive(Clone, Debug)]
pub(crate) struct ConfigurationHistory(Vec<(LogIndex, Option<Arc<Configuration>>)>);

impl ConfigurationHistory {
    /// Starts with the configuration of the newest snapshot. `set_at` is the index of the entry that contains
    /// this configuration.
    pub(crate) fn new(set_at: LogIndex, configuration: Option<Arc<Configuration>>) -> Self {
        Self(vec![(set_at, configuration)])
    }

    /// The configuration in effect.
    pub(crate) fn latest(&self) -> Option<&Arc<Configuration>> {
        self.0.last().and_then(|(_, configuration)| configuration.as_ref())
    }

    /// The log index of the current configuration.
    pub(crate) fn latest_index(&self) -> LogIndex {
        self.0.last().map_or(LogIndex::ZERO, |(set_at, _)| *set_at)
    }

    /// Returns the configuration that lists every node the leader must reach. While the newest configuration is
    /// uncommitted, the result is whichever of the last two configurations has more members. A member that is being
    /// removed must stay reachable: the leader has to tell it when the removal commits, and it remains a member if the
    /// removal entry is truncated.
    pub(crate) fn replication_targets(&self, commit_index: LogIndex) -> Option<&Arc<Configuration>> {
        let latest = self.latest()?;
        let previous = self.0.len().checked_sub(2).and_then(|at| self.0[at].1.as_ref());
        let has_more_members =
            |previous: &&Arc<Configuration>| previous.members().len() > latest.members().len();
        previous.filter(|_| self.latest_index() > commit_index).filter(has_more_members).or(Some(latest))
    }

    /// Returns the previous configuration, which would be in effect again if the newest one were truncated.
    /// Returns `None` if the newest configuration is committed.
    pub(crate) fn before_uncommitted(&self, commit_index: LogIndex) -> Option<&Arc<Configuration>> {
        let previous = self.0.len().checked_sub(2).and_then(|at| self.0[at].1.as_ref());
        previous.filter(|_| self.latest_index() > commit_index)
    }

    /// Returns the configuration that was in effect at `index`, and the index of its entry.
    pub(crate) fn at(&self, index: LogIndex) -> (LogIndex, Option<Arc<Configuration>>) {
        let after = self.0.partition_point(|(set_at, _)| *set_at <= index);
        self.0[after.saturating_sub(1)].clone()
    }

    pub(crate) fn push(&mut self, index: LogIndex, configuration: Arc<Configuration>) {
        self.0.push((index, Some(configuration)));
    }

    /// Adds the configuration at `index` unless it is already stored. Insertion can be out of order when the node repairs
    /// a corrupt configuration entry.
    pub(crate) fn insert(&mut self, index: LogIndex, configuration: Arc<Configuration>) {
        let at = self.0.partition_point(|(set_at, _)| *set_at < index);
        if self.0.get(at).is_none_or(|(set_at, _)| *set_at != index) {
            self.0.insert(at, (index, Some(configuration)));
        }
    }

    /// Removes the configurations at or after index `from`.
    pub(crate) fn truncate(&mut self, from: LogIndex) {
        while self.0.len() > 1 && self.0.last().is_some_and(|(set_at, _)| *set_at >= from) {
            self.0.pop();
        }
    }

    /// Removes the configurations that are older than the one in effect at `index`.
    pub(crate) fn compact(&mut self, index: LogIndex) {
        let after = self.0.partition_point(|(set_at, _)| *set_at <= index);
        self.0.drain(..after.saturating_sub(1));
    }
}
