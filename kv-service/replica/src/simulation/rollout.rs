//! Schedules a simulated rolling upgrade: when each node upgrades or rolls back, and when the version is raised.

use raft_core::testing::dice::Dice;

/// RNG stream id for the upgrade schedule, distinct from the simulator's streams.
const STREAM: u64 = 0xC0DF << 32;

/// Upper bounds on the number of commands before the first node upgrades. Each run picks one at random.
const OLD_COMMAND_LIMITS: [u64; 4] = [10, 40, 120, 600];

/// The maximum number of commands between rollout steps.
const MAX_STEP_INTERVAL: u64 = 12;

/// For this many commands after the version is raised, a proposal can still carry the old version.
const LATE_COMMANDS: usize = 20;

/// Which release of the application a node runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Program {
    Old,
    New,
}

pub(super) struct Rollout {
    dice: Dice,
    /// The number of applied commands at which the next step is due.
    next_step_at: usize,
    has_begun: bool,
    rollbacks_left: u64,
    /// The program that each stopped node was running.
    stopped: Vec<Program>,
    /// The number of commands applied when the version was raised.
    version_raised_at: Option<usize>,
}

impl Rollout {
    pub(super) fn new(seed: u64) -> Self {
        let mut dice = Dice::new(seed, STREAM);
        let limit = dice.pick(&OLD_COMMAND_LIMITS);
        let (next_step_at, rollbacks_left) = (dice.below(limit) as usize, dice.below(4));
        Self {
            dice,
            next_step_at,
            has_begun: false,
            rollbacks_left,
            stopped: Vec::new(),
            version_raised_at: None,
        }
    }

    pub(super) const fn is_version_raised(&self) -> bool {
        self.version_raised_at.is_some()
    }

    /// Whether the cluster was still at the old version after `position` commands.
    pub(super) fn is_old_at(&self, position: usize) -> bool {
        self.version_raised_at.is_none_or(|version_raised_at| position <= version_raised_at)
    }

    /// Chooses the program for a starting process. The simulator does not say which node is restarting, so during the
    /// rollout this picks the program of a random stopped node.
    pub(super) fn start(&mut self) -> Program {
        match (self.has_begun, self.is_version_raised()) {
            (false, _) => Program::Old,
            (true, false) if !self.stopped.is_empty() => {
                self.stopped.swap_remove(self.dice.place(self.stopped.len()))
            }
            _ => Program::New,
        }
    }

    pub(super) fn stop(&mut self, program: Program) {
        if self.has_begun {
            self.stopped.push(program);
        }
    }

    /// Randomly decides whether the next proposal still uses the old version, just after the version was raised.
    pub(super) fn is_late(&mut self, applied: usize) -> bool {
        self.version_raised_at.is_some_and(|version_raised_at| applied < version_raised_at + LATE_COMMANDS)
            && self.dice.chance(250)
    }

    /// Randomly decides whether a node takes a snapshot before switching programs.
    pub(super) const fn takes_snapshot(&mut self) -> bool {
        self.dice.chance(500)
    }

    /// Advances the rollout if a step is due. Returns the id of a process and the program that it must switch to. The
    /// final step raises the version instead, and returns `None`.
    pub(super) fn step(
        &mut self,
        applied: usize,
        running: impl Iterator<Item = (u64, Program)>,
    ) -> Option<(u64, Program)> {
        if self.is_version_raised() || applied < self.next_step_at {
            return None;
        }
        (self.has_begun, self.next_step_at) =
            (true, applied + 1 + self.dice.below(MAX_STEP_INTERVAL) as usize);
        let (old, new): (Vec<_>, Vec<_>) = running.partition(|(_, program)| *program == Program::Old);
        if self.rollbacks_left > 0 && !new.is_empty() && (old.is_empty() || self.dice.chance(300)) {
            self.rollbacks_left -= 1;
            return Some((self.dice.pick(&new).0, Program::Old));
        }
        if old.is_empty() {
            self.version_raised_at = Some(applied);
            return None;
        }
        Some((self.dice.pick(&old).0, Program::New))
    }
}
