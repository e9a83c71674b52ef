//! The simulation's reference model: the expected replies and states of one `Application` type (a *program*) in one
//! run.
//!
//! A `History` applies every command to its own copy of the state, and never restores from a snapshot. Every node running
//! the program must produce the same replies and states.

use std::fmt::Debug;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use kv_service_node::proposals::TAG_BYTES;
use raft_core::state_machine::StateMachine;
use raft_core::testing::dice::Dice;
use raft_core::types::LogIndex;

use super::text::{contrast, truncated_debug};
use super::{Cause, Transition};
use crate::application::{Application, Simple, codec};
use crate::comparison::sample::fingerprint_of;
use crate::encoding::{append_trailer, encode};
use crate::ending::panic_message;
use crate::frozen_state::{encoded, snapshot_view};

/// The number of replays used to rule out nondeterminism. One is not enough, because a hash map can have the same
/// iteration order twice by chance.
pub(super) const REPLAYS: usize = 16;

const NOT_DETERMINISTIC: &str = "`apply` and the initial state must depend only on the commands. Do not iterate a \
    HashMap or HashSet (use a BTreeMap), and do not read a clock, a random number or the environment: put such values \
    into the command";

const WRONG_SNAPSHOT: &str = "The encoding must keep every field, so look for #[serde(skip)] and for hand-written \
    implementations";

const SHARED_STATE: &str = "Replicas cannot compare such states. Store the data directly instead of behind `Arc<Mutex<_>>`, \
    or copy it in `Clone`";

const STABLE_DIGEST: &str = "Use a BTreeMap or BTreeSet instead of a HashMap or HashSet, or implement `state_digest` so \
    that it ignores their order and the fields that are not encoded";

type Invariant<A> = (String, Box<dyn Fn(&Transition<'_, A>) -> bool + Send + Sync>);
type Generator<A> = Box<dyn Fn(&mut Dice, &A) -> <A as Application>::Command + Send + Sync>;

/// A program under test.
pub(super) struct Subject<A: Application> {
    pub(super) initial: Box<dyn Fn() -> A + Send + Sync>,
    pub(super) command: Generator<A>,
    pub(super) invariants: Vec<Invariant<A>>,
}

/// A failed check.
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

    pub(super) fn with_effect(self, effect: &Self) -> Self {
        Self { description: format!("{}\nIn this run, {}", self.description, effect.description), ..self }
    }

    pub(super) fn in_old_program(self) -> Self {
        Self { description: format!("in the old program, {}", self.description), ..self }
    }
}

/// An application whose states and replies can be compared and printed.
pub(super) trait Comparable:
    Application<Command: Debug, Reply: Debug + PartialEq> + Debug + PartialEq
{
}

impl<A: Application<Command: Debug, Reply: Debug + PartialEq> + Debug + PartialEq> Comparable for A {}

/// A committed command, encoded as in a real log.
#[derive(Clone)]
pub(super) struct Entry {
    pub(super) bytes: Arc<[u8]>,
    pub(super) index: LogIndex,
}

/// An applied command, with the expected results.
pub(super) struct Step<A: Application> {
    pub(super) entry: Entry,
    pub(super) reply: A::Reply,
    state: A,
}

pub(super) struct History<A: Application> {
    subject: Arc<Subject<A>>,
    initial: A,
    pub(super) log: Vec<Step<A>>,
}

impl<A: Comparable> History<A> {
    pub(super) fn new(subject: Arc<Subject<A>>) -> Self {
        Self { initial: (subject.initial)(), subject, log: Vec::new() }
    }

    /// Creates a node's initial state.
    pub(super) fn initial_state(&self) -> A {
        (self.subject.initial)()
    }

    /// The newest state.
    pub(super) fn state(&self) -> &A {
        self.state_at(self.log.len())
    }

    /// The state after the first `position` commands.
    pub(super) fn state_at(&self, position: usize) -> &A {
        position.checked_sub(1).map_or(&self.initial, |last| &self.log[last].state)
    }

    /// Generates a command, and returns it with its log entry encoded at `A::VERSION`.
    pub(super) fn generate(&self, dice: &mut Dice) -> Result<(A::Command, Vec<u8>), Finding> {
        let command = (self.subject.command)(dice, self.state());
        encode(&command).map_err(|error| Finding {
            cause: Cause::Encoding,
            description: format!(
                "cannot encode and decode the command {}: {error}",
                truncated_debug(&command)
            ),
        })?;
        let bytes = entry_bytes::<A>(&command, A::VERSION)
            .expect("every command exists in the program's own version");
        Ok((command, bytes))
    }

    /// Applies a command that no node has applied yet.
    pub(super) fn append(&mut self, entry: Entry) -> Result<(), Finding> {
        let before = encoded(self.state(), A::VERSION);
        let mut state = self.state().clone();
        let reply = apply_entry(&mut state, &entry)?;
        self.check_unchanged(before, &entry)?;
        #[expect(clippy::eq_op, reason = "a value with a NaN differs from itself")]
        if reply != reply || state != state {
            let description = format!(
                "after entry {}, the state or the reply is not equal to itself, so the simulation cannot compare \
                 it: look for a NaN\n  state: {}\n  reply: {}",
                entry.index,
                truncated_debug(&state),
                truncated_debug(&reply)
            );
            return Err(Finding { cause: Cause::Invariant, description });
        }
        self.log.push(Step { entry, reply, state });
        Ok(())
    }

    /// Checks that applying `entry` to a clone has left the newest state as it was encoded `before`.
    fn check_unchanged(&self, before: Option<Vec<u8>>, entry: &Entry) -> Result<(), Finding> {
        let Some((before, after)) =
            before.zip(encoded(self.state(), A::VERSION)).filter(|(before, after)| before != after)
        else {
            return Ok(());
        };
        // Equal states may have different bytes.
        let (Ok(before), Ok(after)) = (self.load(&before), self.load(&after)) else { return Ok(()) };
        if before == after {
            return Ok(());
        }
        let [before, after] = contrast(&before, &after);
        let description = format!(
            "clones of the state share mutable data: entry {} (command: {}) has changed an earlier clone\n  before: \
             {before}\n  after:  {after}\n{SHARED_STATE}",
            entry.index,
            truncated_debug(&decode_entry::<A>(entry)?.1)
        );
        Err(Finding { cause: Cause::SharedState, description })
    }

    /// Checks that a copy of the newest state has the same digest. A copy that is not equal fails at the next snapshot.
    pub(super) fn check_digest(&self) -> Result<(), Finding> {
        let state = self.state();
        let Some(copy) = encoded(state, A::VERSION).and_then(|bytes| self.load(&bytes).ok()) else {
            return Ok(());
        };
        let digests = fingerprint_of(state, A::VERSION).zip(fingerprint_of(&copy, A::VERSION));
        if digests.is_some_and(|(one, other)| one.differs_from(other)) && copy == *state {
            let description = format!(
                "a decoded copy of the state is equal, but has another digest, so comparing replicas would prove nothing: {}\n{STABLE_DIGEST}",
                truncated_debug(state)
            );
            return Err(Finding { cause: Cause::Digest, description });
        }
        Ok(())
    }

    pub(super) fn check_invariants(&self, position: usize) -> Result<(), Finding> {
        let Step { entry, reply, state: after } = &self.log[position];
        let (before, (version, command)) = (self.state_at(position), decode_entry::<A>(entry)?);
        let transition = Transition { before, command: &command, version, reply, after };
        let Some((name, _)) = self.subject.invariants.iter().find(|(_, holds)| !holds(&transition)) else {
            return Ok(());
        };
        let [before, after] = contrast(before, after);
        let mut description = format!(
            "the invariant \"{name}\" does not hold after entry {} (command: {}, reply: {})\n  before: {before}\n  after:  {after}",
            entry.index,
            truncated_debug(&command),
            truncated_debug(reply)
        );
        if version < A::VERSION {
            description += &format!(
                "\nThe command has the old version {version}. If only the new rules keep the invariant, use `transition`, \
                 and check its `version`"
            );
        }
        Err(Finding { cause: Cause::Invariant, description })
    }

    /// Applies the command at `position` to `state`, and describes any deviation from the expected results.
    fn compare(&self, state: &mut A, position: usize) -> Result<Option<String>, Finding> {
        let step = &self.log[position];
        let reply = apply_entry(state, &step.entry)?;
        let (what, [one, other]) = match () {
            () if reply != step.reply => ("replies", contrast(&step.reply, &reply)),
            () if *state != step.state => ("states", contrast(&step.state, state)),
            () => return Ok(None),
        };
        let (index, command) = (step.entry.index, truncated_debug(&decode_entry::<A>(&step.entry)?.1));
        Ok(Some(format!(
            "two replicas have different {what} after entry {index} (command: {command})\n  one:   {one}\n  other: {other}"
        )))
    }

    /// Applies the command at `position` to a node's state. Attributes any mismatch to nondeterminism or a bad snapshot.
    pub(super) fn apply_and_check(
        &self,
        state: &mut A,
        position: usize,
        is_restored: bool,
    ) -> Result<(), Finding> {
        let Some(difference) = self.compare(state, position)? else { return Ok(()) };
        if !is_restored {
            return Err(nondeterminism(&difference));
        }
        (0..REPLAYS).try_for_each(|_| self.replay(position + 1))?;
        Err(wrong_snapshot(&format!("after one of them has loaded a snapshot, {difference}")))
    }

    /// Replays the first `length` commands from the initial state, and checks that the results match.
    pub(super) fn replay(&self, length: usize) -> Result<(), Finding> {
        let mut state = self.initial_state();
        (0..length).try_for_each(|position| {
            self.compare(&mut state, position)?.map_or(Ok(()), |difference| Err(nondeterminism(&difference)))
        })
    }

    /// Checks this program in isolation: replay must be deterministic, and the latest state must survive a snapshot.
    pub(super) fn check_in_isolation(&self) -> Result<(), Finding> {
        (0..REPLAYS).try_for_each(|_| self.replay(self.log.len()))?;
        self.checked_snapshot(self.state(), A::VERSION).map(drop)
    }

    /// Writes a snapshot, and checks that this program loads the same state from it.
    pub(super) fn checked_snapshot(&self, state: &A, version: u32) -> Result<Vec<u8>, Finding> {
        let bytes = save(state, version).map_err(|error| wrong_snapshot(&error))?;
        let loaded = self.load(&bytes).map_err(|error| wrong_snapshot(&error))?;
        if loaded != *state {
            let [saved, loaded] = contrast(state, &loaded);
            return Err(wrong_snapshot(&format!(
                "a loaded state differs from the saved one\n  saved:  {saved}\n  loaded: {loaded}"
            )));
        }
        Ok(bytes)
    }

    pub(super) fn load(&self, mut snapshot: &[u8]) -> Result<A, String> {
        let mut machine = Simple(self.initial.clone());
        machine.restore(&mut snapshot).map_err(|error| error.to_string())?;
        Ok(machine.0)
    }
}

/// Returns the snapshot that a replica writes in a cluster of this version.
pub(super) fn save<A: Application>(state: &A, version: u32) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::new();
    snapshot_view(state, version).write_to(&mut bytes).map_err(|error| error.to_string())?;
    Ok(bytes)
}

/// Returns the entry that `execute` proposes in a cluster of this version, or `None` if it refuses the command.
pub(super) fn entry_bytes<A: Application>(command: &A::Command, version: u32) -> Option<Vec<u8>> {
    let mut bytes = codec::<A>().encode(command, version).ok()?;
    append_trailer(&mut bytes, version, [0xA5; TAG_BYTES]);
    Some(bytes)
}

/// Returns the version and the command of an entry.
pub(super) fn decode_entry<A: Application>(entry: &Entry) -> Result<(u32, A::Command), Finding> {
    codec::<A>().decode(&entry.bytes).map_err(|reason| Finding {
        cause: Cause::Encoding,
        description: format!("the command in entry {} {reason}", entry.index),
    })
}

fn apply_entry<A: Comparable>(state: &mut A, entry: &Entry) -> Result<A::Reply, Finding> {
    let (version, command) = decode_entry::<A>(entry)?;
    apply(state, version, command).or_else(|text| {
        Err(panic_in_apply(&format!("entry {}", entry.index), &decode_entry::<A>(entry)?.1, &text))
    })
}

/// Applies a command, returning the panic message as an error if it panics.
pub(super) fn apply<A: Application>(
    state: &mut A,
    version: u32,
    command: A::Command,
) -> Result<A::Reply, String> {
    catch_unwind(AssertUnwindSafe(|| state.apply_at(version, command)))
        .map_err(|panic| panic_message(&*panic).to_owned())
}

pub(super) fn panic_in_apply(context: &str, command: &impl Debug, text: &str) -> Finding {
    let description = format!(
        "the application panics in {context} (command: {}): {text}\nSuch a command would stop every replica, even after a \
         restart. Return an error reply instead",
        truncated_debug(command)
    );
    Finding { cause: Cause::Panic, description }
}

fn nondeterminism(difference: &str) -> Finding {
    let description = format!("the application is not deterministic: {difference}\n{NOT_DETERMINISTIC}");
    Finding { cause: Cause::Nondeterminism, description }
}

pub(super) fn wrong_snapshot(what: &str) -> Finding {
    Finding {
        cause: Cause::Snapshot,
        description: format!("the snapshot is wrong: {what}\n{WRONG_SNAPSHOT}"),
    }
}
