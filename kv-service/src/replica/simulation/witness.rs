//! Compares the replies and states of all nodes of one run, and finds the cause of a difference.
//!
//! The witness applies each command to a state of its own, which no snapshot ever replaces. Each node must get the
//! same reply and the same state.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use raft_core::state_machine::ApplyError;
use raft_core::testing::dice::Dice;
use raft_core::types::LogIndex;

use super::node::{Observer, Process};
use super::{Cause, Report, Transition};
use crate::replica::application::Application;
use crate::replica::encoding::{UNSUPPORTED, encode};
use crate::replica::ending::panic_text;

/// The stream of random numbers for commands, which the simulator does not use.
const STREAM: u64 = 0xC0DE << 32;

/// How often the witness repeats a log before it blames a snapshot. A hash map can have the same order by chance.
const REPEATS: usize = 16;

/// The maximum length of a value in a description, in characters.
const SHOWN: usize = 600;

const NOT_DETERMINISTIC: &str = "`apply` and the initial state must depend only on the commands. Do not iterate a \
    HashMap or HashSet (use a BTreeMap), and do not read a clock, a random number or the environment: put such values \
    into the command";

const WRONG_SNAPSHOT: &str = "Serialize and Deserialize must keep every field, so look for #[serde(skip)] and for \
    hand-written implementations";

type Invariant<A> = (String, Box<dyn Fn(&Transition<'_, A>) -> bool + Send + Sync>);
type Generator<A> = Box<dyn Fn(&mut Dice, &A) -> <A as Application>::Command + Send + Sync>;

/// The application under test.
pub(super) struct Subject<A: Application> {
    pub(super) initial: Box<dyn Fn() -> A + Send + Sync>,
    pub(super) command: Generator<A>,
    pub(super) invariants: Vec<Invariant<A>>,
}

#[derive(Clone, Debug)]
pub(super) struct Finding {
    pub(super) cause: Cause,
    pub(super) description: String,
}

impl Finding {
    pub(super) fn panic(text: &str) -> Self {
        Self {
            cause: Cause::Panic,
            description: format!(
                "code outside `apply` panics, such as a generator, an invariant or serde: {text}"
            ),
        }
    }
}

pub(super) struct Witness<A: Application> {
    subject: Arc<Subject<A>>,
    record: Mutex<Record<A>>,
}

struct Record<A: Application> {
    dice: Dice,
    /// The encoded commands, by their numbers.
    commands: Vec<Vec<u8>>,
    state: A,
    log: Vec<Step<A>>,
    /// The encoded snapshots, by the number of commands that they contain.
    snapshots: BTreeMap<usize, Vec<u8>>,
    restores: u64,
    finding: Option<Finding>,
}

/// An applied command, with the expected results.
struct Step<A: Application> {
    command: usize,
    index: LogIndex,
    reply: A::Reply,
    state: A,
}

/// The bounds that the comparisons and their descriptions need.
pub(super) trait Comparable:
    Application<Command: Debug, Reply: Debug + PartialEq> + Debug + PartialEq
{
}

impl<A: Application<Command: Debug, Reply: Debug + PartialEq> + Debug + PartialEq> Comparable for A {}

impl<A: Comparable> Witness<A> {
    pub(super) fn new(subject: Arc<Subject<A>>, seed: u64) -> Self {
        let (dice, state) = (Dice::new(seed, STREAM), (subject.initial)());
        let (commands, log, snapshots) = (Vec::new(), Vec::new(), BTreeMap::new());
        Self {
            subject,
            record: Mutex::new(Record { dice, commands, state, log, snapshots, restores: 0, finding: None }),
        }
    }

    fn record(&self) -> MutexGuard<'_, Record<A>> {
        // A panic ends the run, and only `finding` is read afterwards.
        self.record.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn finding(&self) -> Option<Finding> {
        self.record().finding.clone()
    }

    pub(super) fn add_to(&self, report: &mut Report) {
        let record = self.record();
        report.commands += record.log.len() as u64;
        report.restores += record.restores;
    }

    /// Applies the whole log to a new state, and compares the results.
    pub(super) fn repeat(&self) -> Result<(), Finding> {
        let record = self.record();
        record.repeat(&self.subject, record.log.len())
    }

    /// Runs a check. The first finding halts each node that applies another command.
    fn check(&self, check: impl FnOnce(&mut Record<A>) -> Result<(), Finding>) -> Result<(), ApplyError> {
        let mut record = self.record();
        if record.finding.is_none() {
            record.finding = check(&mut record).err();
        }
        record.finding.as_ref().map_or(Ok(()), |finding| Err(finding.description.as_str().into()))
    }
}

impl<A: Comparable> Record<A> {
    fn command(&self, number: usize) -> A::Command {
        postcard::from_bytes(&self.commands[number]).expect("`encode` has decoded the same bytes")
    }

    fn apply(&self, state: &mut A, command: usize, index: LogIndex) -> Result<A::Reply, Finding> {
        catch_unwind(AssertUnwindSafe(|| state.apply_at(A::VERSION, self.command(command)))).map_err(|panic| {
            let description = format!(
                "the application panics in entry {index} (command: {}): {}\nSuch a command would stop every replica, also after a \
                 restart. Return a reply that refuses the command",
                shown(&self.command(command)),
                panic_text(&*panic)
            );
            Finding { cause: Cause::Panic, description }
        })
    }

    /// Applies a command that no node has applied yet to the state of the witness.
    fn extend(&mut self, subject: &Subject<A>, command: usize, index: LogIndex) -> Result<(), Finding> {
        let mut state = self.state.clone();
        let reply = self.apply(&mut state, command, index)?;
        #[expect(clippy::eq_op, reason = "a value with a NaN differs from itself")]
        if reply != reply || state != state {
            let description = format!(
                "after entry {index}, the state or the reply is not equal to itself, so the simulation cannot compare \
                 it: look for a NaN\n  state: {}\n  reply: {}",
                shown(&state),
                shown(&reply)
            );
            return Err(Finding { cause: Cause::Invariant, description });
        }
        let transition =
            Transition { before: &self.state, command: &self.command(command), reply: &reply, after: &state };
        if let Some((name, _)) = subject.invariants.iter().find(|(_, holds)| !holds(&transition)) {
            let description = format!(
                "the invariant \"{name}\" does not hold after entry {index} (command: {}, reply: {})\n  before: {}\n  after:  {}",
                shown(&self.command(command)),
                shown(&reply),
                shown(&self.state),
                shown(&state)
            );
            return Err(Finding { cause: Cause::Invariant, description });
        }
        self.log.push(Step { command, index, reply, state: state.clone() });
        self.state = state;
        Ok(())
    }

    /// Applies the command at `position` to `state`. Describes the difference to the expected results, if any.
    fn compare(&self, state: &mut A, position: usize) -> Result<Option<String>, Finding> {
        let step = &self.log[position];
        let reply = self.apply(state, step.command, step.index)?;
        let (what, one, other) = match () {
            () if reply != step.reply => ("replies", shown(&step.reply), shown(&reply)),
            () if *state != step.state => ("states", shown(&step.state), shown(state)),
            () => return Ok(None),
        };
        let (index, command) = (step.index, shown(&self.command(step.command)));
        Ok(Some(format!(
            "two replicas have different {what} after entry {index} (command: {command})\n  one:   {one}\n  other: {other}"
        )))
    }

    /// Applies the first `length` commands to a new state.
    fn repeat(&self, subject: &Subject<A>, length: usize) -> Result<(), Finding> {
        let mut state = (subject.initial)();
        (0..length).try_for_each(|position| {
            self.compare(&mut state, position)?.map_or(Ok(()), |difference| Err(nondeterminism(&difference)))
        })
    }
}

fn nondeterminism(difference: &str) -> Finding {
    let description = format!("the application is not deterministic: {difference}\n{NOT_DETERMINISTIC}");
    Finding { cause: Cause::Nondeterminism, description }
}

fn wrong_snapshot(what: &str) -> Finding {
    Finding {
        cause: Cause::Snapshot,
        description: format!("the snapshot is wrong: {what}\n{WRONG_SNAPSHOT}. {UNSUPPORTED}"),
    }
}

fn shown(value: &impl Debug) -> String {
    let text = format!("{value:?}");
    match text.char_indices().nth(SHOWN) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text,
    }
}

impl<A: Comparable> Observer for Witness<A> {
    fn generate(&self) -> u64 {
        // A failed check ends the run when a node applies its next command.
        drop(self.check(|record| {
            let command = (self.subject.command)(&mut record.dice, &record.state);
            record.commands.push(encode(&command).map_err(|error| Finding {
                cause: Cause::Encoding,
                description: format!(
                    "postcard cannot encode and decode the command {}: {error}. {UNSUPPORTED}",
                    shown(&command)
                ),
            })?);
            Ok(())
        }));
        self.record().commands.len().saturating_sub(1) as u64
    }

    fn start(self: Arc<Self>) -> Box<dyn Process> {
        Box::new(Node { state: (self.subject.initial)(), witness: self, is_restored: false })
    }
}

/// The application in one simulated process.
struct Node<A: Application> {
    witness: Arc<Witness<A>>,
    state: A,
    is_restored: bool,
}

impl<A: Comparable> Process for Node<A> {
    fn apply(&mut self, position: usize, command: usize, index: LogIndex) -> Result<(), ApplyError> {
        let subject = &self.witness.subject;
        self.witness.check(|record| {
            if position == record.log.len() {
                record.extend(subject, command, index)?;
            }
            let Some(difference) = record.compare(&mut self.state, position)? else { return Ok(()) };
            if !self.is_restored {
                return Err(nondeterminism(&difference));
            }
            (0..REPEATS).try_for_each(|_| record.repeat(subject, position + 1))?;
            Err(wrong_snapshot(&format!("after one of them has loaded a snapshot, {difference}")))
        })
    }

    fn freeze(&self, position: usize) {
        // A failed check ends the run when a node applies its next command.
        drop(self.witness.check(|record| {
            let bytes =
                encode(&self.state).map_err(|error| wrong_snapshot(&format!("postcard fails: {error}")))?;
            let loaded: A = postcard::from_bytes(&bytes).expect("`encode` has decoded the same bytes");
            if loaded != self.state {
                let (saved, loaded) = (shown(&self.state), shown(&loaded));
                return Err(wrong_snapshot(&format!(
                    "a loaded state differs from the saved one\n  saved:  {saved}\n  loaded: {loaded}"
                )));
            }
            record.snapshots.insert(position, bytes);
            Ok(())
        }));
    }

    fn restore(&mut self, position: usize) -> Result<(), ApplyError> {
        self.witness.check(|record| {
            self.state = postcard::from_bytes(&record.snapshots[&position])
                .expect("`freeze` has decoded the same bytes");
            self.is_restored = true;
            record.restores += 1;
            Ok(())
        })
    }
}
