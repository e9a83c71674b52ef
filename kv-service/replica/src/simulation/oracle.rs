//! The test oracle of a simulation run. It holds the real commands, snapshots and states of all nodes, and checks every
//! step against the reference model in `history`.
//!
//! In an upgrade, it also switches nodes between the old and the new *program* (the two releases of the application).
//! After a switch, the program loads the node's snapshot and replays the log. The Raft node keeps running, so a run
//! depends only on its seed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{Mutex, MutexGuard};
use raft_core::state_machine::ApplyError;
use raft_core::testing::dice::Dice;
use raft_core::types::LogIndex;

use super::Report;
use super::compatibility::{ProgramPair, ReplyComparator};
use super::history::{Comparable, Entry, Finding, History, Subject, decode_entry, wrong_snapshot};
use super::node::{Observer, Process};
use super::rollout::{Program, Rollout};
use crate::application::Application;

/// RNG stream id for generating commands, distinct from the simulator's streams.
const STREAM: u64 = 0xC0DE << 32;

/// The application that nodes run before the upgrade.
pub(super) struct OldProgram<Old: Application, A: Application> {
    pub(super) subject: Arc<Subject<Old>>,
    pub(super) replies: ReplyComparator<Old, A>,
}

/// The oracle for one run. `Old` is unused unless the run tests an upgrade.
pub(super) struct Oracle<Old: Application, A: Application> {
    record: Mutex<Record<Old, A>>,
    next_process_id: AtomicU64,
}

struct Record<Old: Application, A: Application> {
    dice: Dice,
    /// Encoded commands, indexed by command number.
    commands: Vec<Arc<[u8]>>,
    /// The new program's reference model.
    new: History<A>,
    upgrade: Option<UpgradeState<Old, A>>,
    /// Each snapshot and the program that wrote it, keyed by the number of commands it covers.
    snapshots: BTreeMap<usize, (Vec<u8>, Program)>,
    /// The running processes, keyed by id.
    nodes: BTreeMap<u64, Node<Old, A>>,
    report: Report,
    /// The first failed check.
    finding: Option<Finding>,
}

struct UpgradeState<Old: Application, A: Application> {
    /// The old program's reference model. No longer updated once the version is raised.
    old: History<Old>,
    replies: ReplyComparator<Old, A>,
    rollout: Rollout,
}

/// The application in one simulated process.
struct Node<Old, A> {
    state: State<Old, A>,
    /// The number of commands applied.
    position: usize,
    /// The position of the most recent snapshot written or loaded.
    snapshot: Option<usize>,
    is_restored: bool,
}

enum State<Old, A> {
    Old(Old),
    New(A),
}

impl<Old, A> Node<Old, A> {
    const fn program(&self) -> Program {
        match self.state {
            State::Old(_) => Program::Old,
            State::New(_) => Program::New,
        }
    }
}

impl<Old: Comparable, A: Comparable> UpgradeState<Old, A> {
    fn pair<'a>(&'a self, new: &'a History<A>) -> ProgramPair<'a, Old, A> {
        ProgramPair { old: &self.old, new, replies_match: &self.replies }
    }
}

impl<Old: Application, A: Application> Oracle<Old, A> {
    fn record(&self) -> MutexGuard<'_, Record<Old, A>> {
        self.record.lock()
    }
}

impl<Old: Comparable, A: Comparable> Oracle<Old, A> {
    pub(super) fn new(subject: Arc<Subject<A>>, old: Option<&OldProgram<Old, A>>, seed: u64) -> Self {
        let upgrade = old.map(|old| UpgradeState {
            old: History::new(Arc::clone(&old.subject)),
            replies: Arc::clone(&old.replies),
            rollout: Rollout::new(seed),
        });
        let record = Record {
            dice: Dice::new(seed, STREAM),
            commands: Vec::new(),
            new: History::new(subject),
            upgrade,
            snapshots: BTreeMap::new(),
            nodes: BTreeMap::new(),
            report: Report::default(),
            finding: None,
        };
        Self { record: Mutex::new(record), next_process_id: AtomicU64::new(0) }
    }

    pub(super) fn finding(&self) -> Option<Finding> {
        self.record().finding.clone()
    }

    pub(super) fn add_to(&self, report: &mut Report) {
        let record = self.record();
        report.commands += record.new.log.len() as u64;
        report.restores += record.report.restores;
        report.upgrades +=
            u64::from(record.upgrade.as_ref().is_some_and(|it| it.rollout.is_version_raised()));
        report.returns += record.report.returns;
        report.restores_from_old += record.report.restores_from_old;
        report.restores_from_new += record.report.restores_from_new;
        report.late_commands += record.report.late_commands;
    }

    /// Applies the whole log to a new state, and compares the results.
    pub(super) fn check_replay(&self) -> Result<(), Finding> {
        let record = self.record();
        record.new.replay(record.new.log.len())
    }

    /// Runs a check unless one has already failed. The first failure is kept, and halts each node at its next command.
    fn check(
        &self,
        check: impl FnOnce(&mut Record<Old, A>) -> Result<(), Finding>,
    ) -> Result<(), ApplyError> {
        let mut record = self.record();
        if record.finding.is_none() {
            record.finding = check(&mut record).err();
        }
        record.finding.as_ref().map_or(Ok(()), |finding| Err(finding.description.as_str().into()))
    }
}

impl<Old: Comparable, A: Comparable> Record<Old, A> {
    fn old(&self) -> &History<Old> {
        &self.upgrade.as_ref().expect("only an upgrade has nodes with the old program").old
    }

    fn generate(&mut self) -> Result<Vec<u8>, Finding> {
        if let Some(upgrade) = &mut self.upgrade {
            if !upgrade.rollout.is_version_raised() {
                // Check a command from each program on every proposal, so that short upgrades still get good coverage.
                let pair = upgrade.pair(&self.new);
                let (old, new) = (pair.old_command(&mut self.dice)?, pair.new_command(&mut self.dice)?);
                let proposer = self.nodes.values().nth(self.dice.place(self.nodes.len()));
                return Ok(new.filter(|_| proposer.map(Node::program) == Some(Program::New)).unwrap_or(old));
            }
            if upgrade.rollout.is_late(self.new.log.len()) {
                return upgrade.pair(&self.new).old_command(&mut self.dice);
            }
        }
        Ok(self.new.generate(&mut self.dice)?.1)
    }

    /// Adds a newly committed command to the reference models.
    fn extend(&mut self, entry: Entry) -> Result<(), Finding> {
        let position = self.new.log.len();
        self.new.append(entry.clone())?;
        match &mut self.upgrade {
            Some(upgrade) if upgrade.rollout.is_version_raised() => {
                self.report.late_commands += u64::from(decode_entry::<A>(&entry)?.0 < A::VERSION);
            }
            Some(upgrade) => {
                upgrade.old.append(entry).map_err(Finding::in_old_program)?;
                upgrade.pair(&self.new).check_step(position)?;
            }
            None => {}
        }
        self.new.check_invariants(position)?;
        // The old program's digest may be unreliable, because a new version is the cure.
        self.new.check_digest()
    }

    fn start(&self, program: Program) -> Node<Old, A> {
        let state = match program {
            Program::Old => State::Old(self.old().initial_state()),
            Program::New => State::New(self.new.initial_state()),
        };
        Node { state, position: 0, snapshot: None, is_restored: false }
    }

    fn with_node(
        &mut self,
        id: u64,
        act: impl FnOnce(&mut Self, &mut Node<Old, A>) -> Result<(), Finding>,
    ) -> Result<(), Finding> {
        let mut node = self.nodes.remove(&id).expect("a process has a state until the first finding");
        act(self, &mut node)?;
        self.nodes.insert(id, node);
        Ok(())
    }

    fn apply(&self, node: &mut Node<Old, A>, position: usize) -> Result<(), Finding> {
        node.position = position + 1;
        match &mut node.state {
            State::Old(state) => {
                self.old().apply_and_check(state, position, node.is_restored).map_err(Finding::in_old_program)
            }
            State::New(state) => self.new.apply_and_check(state, position, node.is_restored),
        }
    }

    fn freeze(&mut self, node: &mut Node<Old, A>, position: usize) -> Result<(), Finding> {
        let is_old = self.upgrade.as_ref().is_some_and(|upgrade| upgrade.rollout.is_old_at(position));
        let version = if is_old { Old::VERSION } else { A::VERSION };
        let bytes = match &node.state {
            State::Old(state) => self.old().checked_snapshot(state, version).map_err(Finding::in_old_program),
            State::New(state) => self.new.checked_snapshot(state, version),
        };
        self.snapshots.insert(position, (bytes?, node.program()));
        node.snapshot = Some(position);
        Ok(())
    }

    fn restore(&mut self, node: &mut Node<Old, A>, position: usize) -> Result<(), Finding> {
        let (bytes, writer) = &self.snapshots[&position];
        let loaded = match node.program() {
            Program::Old => self.old().load(bytes).map(State::Old),
            Program::New => self.new.load(bytes).map(State::New),
        };
        let state = loaded.map_err(|error| wrong_snapshot(&error))?;
        *node = Node { state, position, snapshot: Some(position), is_restored: true };
        self.report.restores += 1;
        match (writer, node.program()) {
            (Program::Old, Program::New) => self.report.restores_from_old += 1,
            (Program::New, Program::Old) => self.report.restores_from_new += 1,
            _ => {}
        }
        Ok(())
    }

    /// Takes the next step of the upgrade, if one is due.
    fn continue_upgrade(&mut self) -> Result<(), Finding> {
        let Some(UpgradeState { rollout, .. }) = &mut self.upgrade else { return Ok(()) };
        let running = self.nodes.iter().map(|(id, node)| (*id, node.program()));
        let Some((id, program)) = rollout.step(self.new.log.len(), running) else { return Ok(()) };
        let takes_snapshot = rollout.takes_snapshot();
        self.report.returns += u64::from(program == Program::Old);
        self.with_node(id, |record, node| {
            let applied = node.position;
            if takes_snapshot {
                record.freeze(node, applied)?;
            }
            if let Some(position) = std::mem::replace(node, record.start(program)).snapshot {
                record.restore(node, position)?;
            }
            (node.position..applied).try_for_each(|position| record.apply(node, position))
        })
    }
}

impl<Old: Comparable, A: Comparable> Observer for Oracle<Old, A> {
    fn generate(&self) -> u64 {
        // A failed check ends the run when a node applies its next command.
        drop(self.check(|record| record.generate().map(|bytes| record.commands.push(bytes.into()))));
        self.record().commands.len().saturating_sub(1) as u64
    }

    fn start(self: Arc<Self>) -> Box<dyn Process> {
        let id = self.next_process_id.fetch_add(1, Ordering::Relaxed);
        // A failed check ends the run when a node applies its next command.
        drop(self.check(|record| {
            if let Some(upgrade) = record.upgrade.as_ref().filter(|_| id == 0) {
                upgrade.pair(&record.new).check_start()?;
            }
            let program = record.upgrade.as_mut().map_or(Program::New, |upgrade| upgrade.rollout.start());
            record.nodes.insert(id, record.start(program));
            Ok(())
        }));
        Box::new(ProcessHandle { oracle: self, id })
    }
}

/// Connects a simulated process to its [`Node`].
struct ProcessHandle<Old: Application, A: Application> {
    oracle: Arc<Oracle<Old, A>>,
    id: u64,
}

impl<Old: Comparable, A: Comparable> Process for ProcessHandle<Old, A> {
    fn apply(&mut self, position: usize, command: usize, index: LogIndex) -> Result<(), ApplyError> {
        self.oracle.check(|record| {
            if position == record.new.log.len() {
                record.extend(Entry { bytes: Arc::clone(&record.commands[command]), index })?;
            }
            record.with_node(self.id, |record, node| record.apply(node, position))?;
            record.continue_upgrade()
        })
    }

    fn freeze(&self, position: usize) {
        // A failed check ends the run when a node applies its next command.
        drop(
            self.oracle
                .check(|record| record.with_node(self.id, |record, node| record.freeze(node, position))),
        );
    }

    fn restore(&mut self, position: usize) -> Result<(), ApplyError> {
        self.oracle.check(|record| record.with_node(self.id, |record, node| record.restore(node, position)))
    }
}

impl<Old: Application, A: Application> Drop for ProcessHandle<Old, A> {
    fn drop(&mut self) {
        let record = &mut *self.oracle.record();
        if let (Some(node), Some(upgrade)) = (record.nodes.remove(&self.id), &mut record.upgrade) {
            upgrade.rollout.stop(node.program());
        }
    }
}
