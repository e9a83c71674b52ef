//! Explains why a restore point cannot be restored, and suggests the alternatives.

use super::ContinuousBackup;
use crate::backup::BackupError;
use crate::backup::continuous::catalog::Chain;
use crate::backup::continuous::replay::{Problem, ReplayFailure};
use crate::backup::continuous::selection::{self, RestorePoint};
use crate::config::time::display_restore_point;
use crate::store::journal::HistoryPoint;

impl ContinuousBackup {
    /// Formats the chains for a message, each with the shortest path that selects it.
    pub(super) fn format_choices(&self, chains: &[&Chain], separator: &str) -> String {
        let mut choices = Vec::new();
        for chain in chains {
            let cluster =
                || self.chains.iter().filter(|other| other.directory.cluster == chain.directory.cluster);
            let is_one_lineage = cluster().all(|other| selection::is_in_lineage(chain, other));
            let choice = match is_one_lineage && self.chains.len() > cluster().count() {
                true => (
                    &chain.directory.cluster,
                    cluster().map(Chain::start).min(),
                    cluster().map(Chain::end).max(),
                ),
                false => (&chain.path, Some(chain.start()), Some(chain.end())),
            };
            let (path, first, last) = choice;
            let (first, last) = (
                display_restore_point(first.unwrap_or_default()),
                display_restore_point(last.unwrap_or_default()),
            );
            choices.push(format!("{} (from {first} to {last})", self.location.full_path(path)));
        }
        choices.dedup();
        choices.join(separator)
    }

    pub(in crate::backup::continuous) fn ambiguity_error(&self, chains: &[&Chain]) -> BackupError {
        let kind = match chains.iter().all(|chain| chain.directory.cluster == chains[0].directory.cluster) {
            true => {
                "several backup chains (a second cluster was started from a copy of the disks, or a clock was \
                 wrong)"
            }
            false => "several clusters",
        };
        let choices = self.format_choices(chains, " or ");
        BackupError::Options {
            reason: format!(
                "the restore point is ambiguous, because in {} it could belong to {kind}: specify one of {choices}",
                self.location
            ),
        }
    }

    /// Explains that no chain has the restore point.
    pub(super) fn out_of_range_error(&self, point: RestorePoint) -> BackupError {
        let restorable: Vec<_> =
            self.chains.iter().filter(|chain| chain.full_backups().next().is_some()).collect();
        let is_one_lineage = selection::is_one_lineage(restorable.iter().copied());
        let is_before = |moment: &HistoryPoint| match point {
            RestorePoint::Newest => true,
            RestorePoint::Revision(revision) => moment.revision <= revision,
            RestorePoint::Time(time_ms) => moment.time_ms <= time_ms,
        };
        let advice = match (restorable.iter().map(|chain| chain.end()).rfind(is_before), restorable.first()) {
            _ if !is_one_lineage => format!("it has {}", self.format_choices(&restorable, " and ")),
            (Some(newest), _) => suggest_earlier_point(newest),
            (None, Some(oldest)) => {
                format!("the oldest restore point is {}", display_restore_point(oldest.start()))
            }
            (None, None) => "it has no full backup yet".to_owned(),
        };
        BackupError::Options {
            reason: format!("{} does not contain this restore point; {advice}", self.location),
        }
    }

    pub(in crate::backup::continuous) fn replay_error(
        &self,
        chain: &Chain,
        ReplayFailure { problems, newest }: ReplayFailure,
        point: RestorePoint,
    ) -> BackupError {
        if problems.is_empty() {
            return self.out_of_range_error(point);
        }
        let is_earlier =
            |other: &&Chain| other.end() < chain.end() && other.directory.cluster == chain.directory.cluster;
        let earlier = self
            .chains
            .iter()
            .filter(is_earlier)
            .rfind(|other| other.restorable_index() == Some(other.end().index));
        let advice = match newest.or(earlier.map(Chain::end)) {
            Some(newest) => suggest_earlier_point(newest),
            None => "there is no earlier restore point: kvd snapshot verify lists the later ones".to_owned(),
        };
        BackupError::Incomplete { reason: format!("{}; {advice}", Problem::texts(problems).join("; ")) }
    }
}

fn suggest_earlier_point(newest: HistoryPoint) -> String {
    format!(
        "the closest earlier restore point is {}: use --to-revision {}",
        display_restore_point(newest),
        newest.revision
    )
}
