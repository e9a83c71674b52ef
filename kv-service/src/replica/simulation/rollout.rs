//! Schedules a simulated rolling upgrade: when each node upgrades or rolls back, and when the version is raised.

use raft_core::testing::dice::Dice;

/// The stream of random numbers for the upgrade, which the simulator does not use.
const STREAM: u64 = 0xC0DF << 32;

/// The limits for the number of commands before the first replacement. Each run chooses one.
const OLD_COMMANDS: [u64; 4] = [10, 40, 120, 600];

/// The limit for the number of commands between two steps.
const PAUSE: u64 = 12;

/// For this many commands after the version is raised, a proposal can still carry the old version.
const LATE_COMMANDS: usize = 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Program {
    Old,
    New,
}

pub(super) struct Rollout {
    dice: Dice,
    /// The number of applied commands at which the next step is due.
    due: usize,
    has_begun: bool,
    returns_left: u64,
    /// The programs of the nodes that are down.
    stopped: Vec<Program>,
    /// The number of applied commands when the version rose.
    risen_at: Option<usize>,
}

impl Rollout {
    pub(super) fn new(seed: u64) -> Self {
        let mut dice = Dice::new(seed, STREAM);
        let limit = dice.pick(&OLD_COMMANDS);
        let (due, returns_left) = (dice.below(limit) as usize, dice.below(4));
        Self { dice, due, has_begun: false, returns_left, stopped: Vec::new(), risen_at: None }
    }

    pub(super) const fn has_risen(&self) -> bool {
        self.risen_at.is_some()
    }

    /// Whether the cluster had the old version when it had applied `position` commands.
    pub(super) fn is_old_at(&self, position: usize) -> bool {
        self.risen_at.is_none_or(|risen_at| position <= risen_at)
    }

    /// Returns the program of a starting process. The simulator does not tell which node starts, so the process gets
    /// the program of any node that is down.
    pub(super) fn start(&mut self) -> Program {
        match (self.has_begun, self.has_risen()) {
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

    /// Whether the next proposal was encoded before the version was raised.
    pub(super) fn is_late(&mut self, applied: usize) -> bool {
        self.risen_at.is_some_and(|risen_at| applied < risen_at + LATE_COMMANDS) && self.dice.chance(250)
    }

    /// Whether a node writes a snapshot before it changes its program.
    pub(super) const fn takes_snapshot(&mut self) -> bool {
        self.dice.chance(500)
    }

    /// Takes the next step if it is due. Returns the process that changes its program, and the program that it gets.
    /// The last step raises the version.
    pub(super) fn step(
        &mut self,
        applied: usize,
        running: impl Iterator<Item = (u64, Program)>,
    ) -> Option<(u64, Program)> {
        if self.has_risen() || applied < self.due {
            return None;
        }
        (self.has_begun, self.due) = (true, applied + 1 + self.dice.below(PAUSE) as usize);
        let (old, new): (Vec<_>, Vec<_>) = running.partition(|(_, program)| *program == Program::Old);
        if self.returns_left > 0 && !new.is_empty() && (old.is_empty() || self.dice.chance(300)) {
            self.returns_left -= 1;
            return Some((self.dice.pick(&new).0, Program::Old));
        }
        if old.is_empty() {
            self.risen_at = Some(applied);
            return None;
        }
        Some((self.dice.pick(&old).0, Program::New))
    }
}
