//! The simulation of a rolling upgrade.

#[cfg(test)]
mod tests;

use std::any::Any;
use std::fmt::Debug;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;

use super::history::Subject;
use super::oracle::OldProgram;
use super::{Dice, Failure, Report, Simulation, Transition};
use crate::Application;

/// Tests a rolling upgrade from application `Old` to `A`. Created by [`Simulation::upgrade_from`].
///
/// Each run starts all nodes on the old program (`Old`), then upgrades them one at a time while injecting faults. Some
/// nodes roll back along the way. Once all nodes run the new program (`A`), the cluster's version is raised, and the run
/// continues with new-version commands.
///
/// Until the version is raised, both programs apply every command. Each program then loads the other's snapshot, and
/// the loaded state must equal its own. Each seed also compares the programs on a log of up to 2,000 old commands.
/// Only generated commands are tested, so the generators should cover every variant and every branch of `apply`, and use
/// distinct values for different fields.
#[must_use = "call `run`"]
#[non_exhaustive]
pub struct Upgrade<Old: Application, A: Application> {
    new: Simulation<A>,
    old: OldProgram<Old, A>,
}

impl<A: Application<Command: Debug, Reply: Debug + PartialEq> + Debug + PartialEq> Simulation<A> {
    /// Tests the [`Upgrade`] from an earlier program to this one. `initial` and `command` belong to the earlier
    /// program, and have the same meaning as in [`new`](Self::new).
    pub fn upgrade_from<Old: Application<Command: Debug, Reply: Debug + PartialEq> + Debug + PartialEq>(
        self,
        initial: impl Fn() -> Old + Send + Sync + 'static,
        command: impl Fn(&mut Dice, &Old) -> Old::Command + Send + Sync + 'static,
    ) -> Upgrade<Old, A> {
        let subject =
            Subject { initial: Box::new(initial), command: Box::new(command), invariants: Vec::new() };
        let replies = |old: &Old::Reply, new: &A::Reply| {
            (old as &dyn Any).downcast_ref::<A::Reply>().is_none_or(|old| old == new)
        };
        Upgrade { new: self, old: OldProgram { subject: Arc::new(subject), replies: Arc::new(replies) } }
    }
}

impl<Old, A> Upgrade<Old, A>
where
    Old: Application<Command: Debug, Reply: Debug + PartialEq> + Debug + PartialEq,
    A: Application<Command: Debug, Reply: Debug + PartialEq> + Debug + PartialEq,
{
    /// Sets how the two programs' replies to an old-version command are compared. By default, replies of the same type
    /// must be equal, and replies of different types are not compared.
    pub fn replies(mut self, agree: impl Fn(&Old::Reply, &A::Reply) -> bool + Send + Sync + 'static) -> Self {
        self.old.replies = Arc::new(agree);
        self
    }

    /// The same as [`Simulation::seeds`].
    pub fn seeds(self, seeds: Range<u64>) -> Self {
        Self { new: self.new.seeds(seeds), ..self }
    }

    /// Adds an invariant on the new program's state. It must also hold after old-version commands.
    pub fn invariant(self, name: &str, holds: impl Fn(&A) -> bool + Send + Sync + 'static) -> Self {
        Self { new: self.new.invariant(name, holds), ..self }
    }

    /// Adds a condition checked for every command that the new program applies, at any [`Transition::version`].
    pub fn transition(
        self,
        name: &str,
        holds: impl Fn(&Transition<'_, A>) -> bool + Send + Sync + 'static,
    ) -> Self {
        Self { new: self.new.transition(name, holds), ..self }
    }

    /// The same as [`Simulation::chart`].
    pub fn chart(self, path: impl Into<PathBuf>) -> Self {
        Self { new: self.new.chart(path), ..self }
    }

    /// Runs each seed. A run with few commands can end before the version is raised, see [`Report::upgrades`].
    ///
    /// # Errors
    /// The first run that fails.
    pub fn run(self) -> Result<Report, Failure> {
        self.new.run_seeds(Some(&self.old))
    }
}
