//! Tests the upgrade simulation on a job queue. `Queue`'s type parameters select the command type, the counters in the
//! state, and the planted bug (`KIND`, one of the constants below).

use std::collections::HashMap;
use std::fmt::Debug;
use std::marker::PhantomData;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::simulation::{Cause, Dice, Simulation, Upgrade};
use crate::{Application, OldVersion};

/// The program has version 1.
const UNVERSIONED: u8 = 0;
/// The program has version 1, and refuses duplicate jobs.
const UNVERSIONED_RULE: u8 = 1;
/// This program and the following ones have version 2, and refuse duplicate jobs.
const CORRECT: u8 = 2;
// The three `UNCHECKED_*` programs change their behaviour without checking the command's version.
const UNCHECKED_RULE: u8 = 3;
const UNCHECKED_REPLY: u8 = 4;
const UNCHECKED_FIELD: u8 = 5;
const NO_OLD_VERSION: u8 = 6;
const UNCONVERTED_COMMAND: u8 = 7;
const UNCONVERTED_STATE: u8 = 8;
const TO_OLD_ACCEPTS_ALL: u8 = 9;
const FROM_OLD_CHANGES_COMMAND: u8 = 10;
const TO_OLD_LOSES_STATE: u8 = 11;
const ITERATES_HASH_MAP: u8 = 12;

trait Data: Clone + Debug + PartialEq + Serialize + DeserializeOwned + Send + 'static {}

impl<T: Clone + Debug + PartialEq + Serialize + DeserializeOwned + Send + 'static> Data for T {}

/// What a command does, independent of its type and encoding.
#[derive(Clone, Copy)]
enum Action {
    Add { owner: u8, job: u8, urgent: bool },
    Take(u8),
    Cancel(u8),
    Clear,
}

trait Command: Data {
    /// Returns `None` if the type cannot express the action.
    fn from_action(action: Action) -> Option<Self>;
    fn action(&self) -> Action;
}

/// Defines a command enum. Each `[action] = [command]` pair maps an `Action` to a variant and back.
macro_rules! command {
    ($name:ident $variants:tt $([$($action:tt)*] = [$($command:tt)*]),*) => {
        #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
        enum $name $variants

        impl Command for $name {
            fn from_action(action: Action) -> Option<Self> {
                $(if let Action::$($action)* = action { return Some(Self::$($command)*); })*
                None
            }

            fn action(&self) -> Action {
                match *self { $(Self::$($command)* => Action::$($action)*),* }
            }
        }
    };
}

command!(First { Add { owner: u8, job: u8 }, Take(u8), Cancel(u8) }
    [Add { owner, job, urgent: false }] = [Add { owner, job }], [Take(o)] = [Take(o)], [Cancel(o)] = [Cancel(o)]);
command!(WithClear { Add { owner: u8, job: u8 }, Take(u8), Cancel(u8), Clear }
    [Add { owner, job, urgent: false }] = [Add { owner, job }], [Take(o)] = [Take(o)], [Cancel(o)] = [Cancel(o)],
    [Clear] = [Clear]);
command!(WithUrgent { Add { owner: u8, job: u8, urgent: bool }, Take(u8), Cancel(u8) }
    [Add { owner, job, urgent }] = [Add { owner, job, urgent }], [Take(o)] = [Take(o)], [Cancel(o)] = [Cancel(o)]);
command!(WithBoth { Clear, Add { urgent: bool, owner: u8, job: u8 }, Take(u8), Cancel(u8) }
    [Add { owner, job, urgent }] = [Add { owner, job, urgent }], [Take(o)] = [Take(o)], [Cancel(o)] = [Cancel(o)],
    [Clear] = [Clear]);
command!(SwappedFields { Add { job: u8, owner: u8 }, Take(u8), Cancel(u8) }
    [Add { owner, job, urgent: false }] = [Add { owner, job }], [Take(o)] = [Take(o)], [Cancel(o)] = [Cancel(o)]);
command!(SwappedVariants { Add { owner: u8, job: u8 }, Cancel(u8), Take(u8) }
    [Add { owner, job, urgent: false }] = [Add { owner, job }], [Take(o)] = [Take(o)], [Cancel(o)] = [Cancel(o)]);
command!(WithoutCancel { Add { owner: u8, job: u8 }, Take(u8) }
    [Add { owner, job, urgent: false }] = [Add { owner, job }], [Take(o)] = [Take(o)]);

/// The counters in the state. A type ignores the counters that it lacks.
trait Counters: Data + Default {
    fn get(&mut self, name: &str) -> Option<&mut u32>;

    fn increment(&mut self, name: &str) {
        self.get(name).into_iter().for_each(|counter| *counter += 1);
    }

    fn convert<T: Counters>(mut self) -> T {
        let mut other = T::default();
        for name in ["taken", "cancelled"] {
            if let (Some(from), Some(to)) = (self.get(name), other.get(name)) {
                *to = *from;
            }
        }
        other
    }
}

macro_rules! counters {
    ($module:ident: $($field:ident),*) => {
        mod $module {
            #[derive(Clone, Debug, Default, PartialEq, serde::Serialize, serde::Deserialize)]
            pub(super) struct Totals { $($field: u32),* }

            impl super::Counters for Totals {
                fn get(&mut self, name: &str) -> Option<&mut u32> {
                    match name { $(stringify!($field) => Some(&mut self.$field),)* _ => None }
                }
            }
        }
    };
}

counters!(first: taken, cancelled);
counters!(added: taken, cancelled, added);
counters!(swapped: cancelled, taken);
counters!(removed: taken);

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(bound = "T: Counters")]
struct Queue<C, T, const KIND: u8> {
    /// The jobs of each owner. Each replica encodes the map in a different order.
    jobs: HashMap<u8, Vec<u8>>,
    totals: T,
    #[serde(skip)]
    command: Marker<C>,
}

/// Like `PhantomData`, but its `Debug` output omits the type name, so that both programs' states print alike.
#[derive(Clone, PartialEq)]
struct Marker<C>(PhantomData<C>);

impl<C> Default for Marker<C> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<C> Debug for Marker<C> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("_")
    }
}

type Old = Queue<First, first::Totals, UNVERSIONED>;

impl<C: Command, T: Counters, const KIND: u8> Queue<C, T, KIND> {
    fn from_parts(jobs: HashMap<u8, Vec<u8>>, totals: T) -> Self {
        Self { jobs, totals, command: Marker::default() }
    }

    fn new() -> Self {
        Self::from_parts(HashMap::new(), T::default())
    }

    fn generate(dice: &mut Dice, _queue: &Self) -> C {
        loop {
            let (owner, job, urgent) = (dice.below(4) as u8, dice.below(6) as u8, dice.chance(200));
            let (add, take) = (Action::Add { owner, job, urgent }, Action::Take(owner));
            let action = dice.pick(&[add, add, add, add, take, take, Action::Cancel(owner)]);
            if let Some(command) = C::from_action(if dice.chance(30) { Action::Clear } else { action }) {
                return command;
            }
        }
    }

    fn from_old(command: First) -> C {
        let action = match command.action() {
            Action::Add { owner, job, .. } => {
                Action::Add { owner, job, urgent: KIND == FROM_OLD_CHANGES_COMMAND }
            }
            action => action,
        };
        C::from_action(action).expect("a program with conversions has each old command")
    }

    fn to_old(command: &C) -> Option<First> {
        First::from_action(match (KIND, command.action()) {
            (TO_OLD_ACCEPTS_ALL, Action::Add { owner, job, .. }) => Action::Add { owner, job, urgent: false },
            (TO_OLD_ACCEPTS_ALL, Action::Clear) => Action::Cancel(0),
            (_, action) => action,
        })
    }
}

impl<C: Command, T: Counters, const KIND: u8> Application for Queue<C, T, KIND> {
    type Command = C;
    type Reply = Option<u8>;
    const VERSION: u32 = if KIND < CORRECT { 1 } else { 2 };

    fn apply(&mut self, command: C) -> Option<u8> {
        self.apply_at(Self::VERSION, command)
    }

    fn apply_at(&mut self, version: u32, command: C) -> Option<u8> {
        let rejects_duplicates = version >= 2 || KIND == UNVERSIONED_RULE || KIND == UNCHECKED_RULE;
        match command.action() {
            Action::Add { owner, job, urgent } => {
                let jobs = self.jobs.entry(owner).or_default();
                if rejects_duplicates && jobs.contains(&job) {
                    return None;
                }
                jobs.insert(if urgent { 0 } else { jobs.len() }, job);
                if version >= 2 || KIND == UNCHECKED_FIELD {
                    self.totals.increment("added");
                }
                Some(if KIND == UNCHECKED_REPLY { owner } else { job })
            }
            Action::Take(_) if KIND == ITERATES_HASH_MAP && self.jobs.len() > 1 => {
                self.jobs.keys().next().copied()
            }
            Action::Take(owner) => {
                self.totals.increment("taken");
                self.jobs.get_mut(&owner).filter(|jobs| !jobs.is_empty()).map(|jobs| jobs.remove(0))
            }
            Action::Cancel(owner) => {
                self.totals.increment("cancelled");
                self.jobs.remove(&owner)?.pop()
            }
            Action::Clear => {
                self.jobs.clear();
                None
            }
        }
    }

    fn old_version(_version: u32) -> Option<OldVersion<Self>> {
        let old = match KIND {
            NO_OLD_VERSION => return None,
            UNCONVERTED_COMMAND => {
                OldVersion::commands(|command: C| command, |command: &C| Some(command.clone()))
            }
            _ => OldVersion::commands(Self::from_old, Self::to_old),
        };
        let to_old = |queue: &Self| {
            let totals = if KIND == TO_OLD_LOSES_STATE { T::default() } else { queue.totals.clone() };
            Old::from_parts(queue.jobs.clone(), totals.convert())
        };
        Some(match KIND {
            UNCONVERTED_STATE => old,
            _ => old.state(|old: Old| Self::from_parts(old.jobs, old.totals.convert()), to_old),
        })
    }
}

fn upgrade<C: Command, T: Counters, const KIND: u8>() -> Upgrade<Old, Queue<C, T, KIND>> {
    Simulation::new(Queue::new, Queue::generate).upgrade_from(Old::new, Old::generate)
}

/// Asserts that seeds 0 and 1 each fail with `cause`, and with a description containing all `fragments`.
#[track_caller]
fn assert_fails<O, A>(upgrade: impl Fn() -> Upgrade<O, A>, cause: Cause, fragments: &[&str])
where
    O: Application<Command: Debug, Reply: Debug + PartialEq> + Data,
    A: Application<Command: Debug, Reply: Debug + PartialEq> + Data,
{
    let chart = tempfile::NamedTempFile::new().expect("the temporary directory is writable");
    for seed in 0..2 {
        let failure = upgrade().seeds(seed..seed + 1).chart(chart.path()).run().expect_err("the run fails");
        let has_all_fragments = fragments.iter().all(|fragments| failure.description.contains(fragments));
        assert!(failure.cause == cause && has_all_fragments, "{:?}: {failure}", failure.cause);
    }
}

const RAISE_VERSION_HINT: &str = "Raise `Application::VERSION` to 2";

#[test]
#[ignore = "slow"]
fn correct_upgrade_passes_with_rollbacks_and_snapshots_in_both_directions() {
    let run = || {
        let upgrade = upgrade::<WithBoth, added::Totals, CORRECT>().transition("no new duplicate", |step| {
            let WithBoth::Add { owner, job, .. } = step.command else { return true };
            let is_known = step.before.jobs.get(owner).is_some_and(|jobs| jobs.contains(job));
            step.reply.is_none() == (is_known && step.version == 2)
        });
        upgrade.seeds(7..11).run()
    };
    let report = run().unwrap();
    assert!(report.upgrades >= 3 && report.returns > 0 && report.late_commands > 0, "{report:?}");
    assert!(report.restores_from_old > 0 && report.restores_from_new > 0 && report.crashes > 0, "{report:?}");
    assert_eq!(run(), Ok(report));
}

#[test]
fn an_unchanged_program_passes_without_a_new_version() {
    type Second = Queue<WithBoth, added::Totals, CORRECT>;
    let again = Simulation::new(Second::new, Second::generate).upgrade_from(Second::new, Second::generate);
    assert_eq!(again.seeds(0..1).run().unwrap().upgrades, 1);
}

#[test]
fn changed_rule_is_diagnosed() {
    let rule = "a rule in `apply` has changed";
    assert_fails(
        upgrade::<First, first::Totals, UNVERSIONED_RULE>,
        Cause::ChangedRule,
        &[rule, "Add {", RAISE_VERSION_HINT],
    );
    assert_fails(
        upgrade::<WithBoth, added::Totals, UNCHECKED_RULE>,
        Cause::ChangedRule,
        &[rule, "`apply_at`"],
    );
    assert_fails(
        upgrade::<First, first::Totals, UNCHECKED_REPLY>,
        Cause::ChangedRule,
        &["different replies"],
    );
}

#[test]
fn new_command_is_diagnosed() {
    let fragments = ["a new command is proposed", "Clear", "return `None`", RAISE_VERSION_HINT];
    assert_fails(upgrade::<WithClear, first::Totals, UNVERSIONED>, Cause::NewCommand, &fragments);
    assert_fails(
        upgrade::<WithClear, first::Totals, UNCONVERTED_COMMAND>,
        Cause::NewCommand,
        &fragments[..3],
    );
    assert_fails(
        upgrade::<WithClear, first::Totals, TO_OLD_ACCEPTS_ALL>,
        Cause::NewCommand,
        &["Clear", "Cancel(0)"],
    );
}

#[test]
fn changed_command_is_diagnosed() {
    let (cause, fragments) =
        (Cause::ChangedCommand, ["has a new field", "Add {", "`OldVersion::commands`", RAISE_VERSION_HINT]);
    assert_fails(upgrade::<WithUrgent, first::Totals, UNVERSIONED>, cause, &fragments);
    assert_fails(upgrade::<WithUrgent, first::Totals, UNCONVERTED_COMMAND>, cause, &fragments[..3]);
    assert_fails(upgrade::<WithUrgent, first::Totals, TO_OLD_ACCEPTS_ALL>, cause, &["loses", "urgent: true"]);
    assert_fails(
        upgrade::<WithUrgent, first::Totals, FROM_OLD_CHANGES_COMMAND>,
        cause,
        &["conversion", "urgent: true"],
    );
    assert_fails(upgrade::<WithoutCancel, first::Totals, UNVERSIONED>, cause, &["removed", "Cancel("]);
    assert_fails(
        upgrade::<SwappedFields, first::Totals, UNVERSIONED>,
        cause,
        &["as different commands", "Add { job"],
    );
    assert_fails(upgrade::<SwappedVariants, first::Totals, UNVERSIONED>, cause, &["Take(", "Cancel("]);
}

#[test]
fn changed_state_is_diagnosed() {
    let (cause, fragments) =
        (Cause::ChangedState, ["cannot load", "added: 0", "`OldVersion::state`", RAISE_VERSION_HINT]);
    assert_fails(upgrade::<First, added::Totals, UNVERSIONED>, cause, &fragments);
    assert_fails(upgrade::<First, added::Totals, UNCONVERTED_STATE>, cause, &fragments[..3]);
    assert_fails(
        upgrade::<First, added::Totals, UNCHECKED_FIELD>,
        cause,
        &["changes a new field", "added: 1"],
    );
    assert_fails(upgrade::<First, added::Totals, TO_OLD_LOSES_STATE>, cause, &["lose or change data"]);
    assert_fails(upgrade::<First, removed::Totals, UNVERSIONED>, cause, &["cannot load", "removed"]);
    assert_fails(upgrade::<First, removed::Totals, CORRECT>, cause, &["lose or change data", "cancelled: 1"]);
    assert_fails(upgrade::<First, swapped::Totals, UNVERSIONED>, cause, &["were reordered"]);
}

#[test]
fn wrong_initial_state_or_version_is_diagnosed() {
    type New = Queue<First, first::Totals, CORRECT>;
    let filled = || New::from_parts(HashMap::from([(1, vec![2])]), first::Totals::default());
    let starts_filled = || Simulation::new(filled, New::generate).upgrade_from(Old::new, Old::generate);
    assert_fails(starts_filled, Cause::InitialState, &["different initial states", "{1: [2]}"]);
    assert_fails(
        upgrade::<First, first::Totals, NO_OLD_VERSION>,
        Cause::Version,
        &["`Application::old_version`"],
    );
    let backwards = || Simulation::new(Old::new, Old::generate).upgrade_from(New::new, New::generate);
    assert_fails(backwards, Cause::Version, &["the old program has version 2"]);
}

#[test]
fn nondeterminism_is_not_blamed_on_the_upgrade() {
    assert_fails(
        upgrade::<First, first::Totals, ITERATES_HASH_MAP>,
        Cause::Nondeterminism,
        &["not deterministic"],
    );
}

#[test]
fn replies_of_different_types_are_compared_only_on_request() {
    #[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
    struct Highest<R>(u8, PhantomData<R>);

    impl<R: Data + From<u8>> Application for Highest<R> {
        type Command = u8;
        type Reply = R;

        fn apply(&mut self, bid: u8) -> R {
            self.0 = self.0.max(bid);
            self.0.into()
        }
    }

    let upgrade = || {
        Simulation::new(Highest::<f64>::default, |dice, _| dice.below(200) as u8)
            .upgrade_from(Highest::<u8>::default, |dice, _| dice.below(200) as u8)
    };
    assert_eq!(upgrade().seeds(0..1).run().unwrap().upgrades, 1);
    let negated = || upgrade().replies(|old, new| f64::from(*old) == -new);
    assert_fails(negated, Cause::ChangedRule, &["different replies"]);
}

/// Stores the last command verbatim, so a program with different types writes back the bytes that it read.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Last<T>(Option<T>);

impl<T: Data> Application for Last<T> {
    type Command = T;
    type Reply = ();

    fn apply(&mut self, command: T) {
        self.0 = Some(command);
    }
}

fn retyped<O: Data, N: Data>(old: fn(u64) -> O, new: fn(u64) -> N) -> Upgrade<Last<O>, Last<N>> {
    Simulation::new(|| Last(None), move |dice, _| new(dice.below(100)))
        .upgrade_from(|| Last(None), move |dice, _| old(dice.below(100)))
}

#[test]
#[ignore = "slow"]
fn type_change_is_diagnosed_even_if_the_bytes_round_trip() {
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    enum Role {
        Member,
        Guest,
    }
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    enum Inserted {
        Member,
        Admin,
        Guest,
    }
    let signed = || retyped(|number| number, u64::cast_signed);
    assert_fails(signed, Cause::ChangedCommand, &["`command` was u64, but is now i64", RAISE_VERSION_HINT]);
    let inserted = || retyped(|_| Role::Guest, |_| Inserted::Admin);
    assert_fails(inserted, Cause::ChangedCommand, &["the variant `Guest` of `command` has changed position"]);
    assert_eq!(retyped(|number| number as u32, |number| number).seeds(0..1).run().map(drop), Ok(()));
}

#[test]
fn skipped_variant_is_diagnosed() {
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    enum Order {
        Deposit(u64),
        Withdraw(u64),
    }
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    enum Skipping {
        #[serde(skip)]
        #[expect(dead_code, reason = "only its position matters")]
        Tick,
        Deposit(u64),
        Withdraw(u64),
    }
    assert_fails(
        || retyped(Order::Deposit, Skipping::Deposit),
        Cause::Encoding,
        &["Deposit(", "#[serde(skip)]"],
    );
}
