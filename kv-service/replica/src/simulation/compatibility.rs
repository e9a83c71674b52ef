//! Compatibility checks for a simulated upgrade. The old and the new *program* (the two `Application` types) must be
//! able to share a cluster at the old version. Each failure names the mistake and its fix.
//!
//! Their state types differ, so each program loads the other's snapshot and compares the result with its own state.
//! This happens after every command, whether or not a node takes a snapshot there.

use std::sync::Arc;

use raft_core::testing::dice::Dice;

use super::Cause;
use super::history::{
    Comparable, Finding, History, REPLAYS, apply, decode_entry, entry_bytes, panic_in_apply, save,
};
use super::text::{contrast, is_short, name, sorted, truncated_debug};
use crate::application::{Application, codec, shapes};
use crate::encoding::PostcardError;

/// How many old commands must decode in the new program before an unknown variant is diagnosed as a new command.
const OLD_COMMAND_SAMPLES: usize = 256;

const CONVERT_COMMAND: &str = "keep the old type of the commands, and convert it from and to the new type in \
    `OldVersion::commands`. Its `to_old` must return `None` for each command that the old type cannot express";

const REFUSE_COMMAND: &str = "let `to_old` in `OldVersion::commands` return `None` for this command, so that `execute` \
    refuses it until all replicas have the new program";

const CONVERT_STATE: &str = "keep the old type of the state, and convert it from and to the new type in \
    `OldVersion::state`. Both directions must keep all data";

/// Decides whether the two programs' replies to a command are equivalent.
pub(super) type ReplyComparator<Old, A> =
    Arc<dyn Fn(&<Old as Application>::Reply, &<A as Application>::Reply) -> bool + Send + Sync>;

/// Both programs, after they have applied the same commands.
pub(super) struct ProgramPair<'a, Old: Application, A: Application> {
    pub(super) old: &'a History<Old>,
    pub(super) new: &'a History<A>,
    pub(super) replies_match: &'a ReplyComparator<Old, A>,
}

impl<Old: Comparable, A: Comparable> ProgramPair<'_, Old, A> {
    /// Formats a finding. `remedy` follows a lead-in such as "In the new program,", so it starts in lower case.
    fn incompatibility(cause: Cause, problem: &str, values: &[(&str, String)], remedy: &str) -> Finding {
        let width = values.iter().map(|(label, _)| label.len()).max().unwrap_or(0);
        let line =
            |(label, value): &(&str, String)| format!("\n  {label}: {:1$}{value}", "", width - label.len());
        let lines: String = values.iter().map(line).collect();
        let (version, next) = (Old::VERSION, Old::VERSION.saturating_add(1));
        let lead_in = if A::VERSION == version && cause != Cause::InitialState {
            format!("Both programs have version {version}. Raise `Application::VERSION` to {next}. Then")
        } else {
            "In the new program,".to_owned()
        };
        Finding { cause, description: format!("{problem}{lines}\n{lead_in} {remedy}") }
    }

    /// Compares the types' shapes, as a replica does at startup. Round-trip checks alone can miss a type change, because
    /// a program may misread a value yet re-encode it to the same bytes.
    pub(super) fn check_shapes() -> Result<(), Finding> {
        if cfg!(panic = "abort") {
            return Ok(());
        }
        let Some((old, new)) = shapes::<Old>(Old::VERSION).zip(shapes::<A>(Old::VERSION)) else {
            return Ok(());
        };
        let (cause, misread, remedy) =
            match (old.command_changes(&new).misread(), old.state_changes(&new).misread()) {
                (Some(misread), _) => (Cause::ChangedCommand, misread, CONVERT_COMMAND),
                (None, Some(misread)) => (Cause::ChangedState, misread, CONVERT_STATE),
                (None, None) => return Ok(()),
            };
        let problem =
            format!("a type has changed, so the new program misreads the data of the old one: {misread}");
        Err(Self::incompatibility(cause, &problem, &[], remedy))
    }

    /// Checks the versions and the initial states.
    pub(super) fn check_start(&self) -> Result<(), Finding> {
        let (old, new) = (Old::VERSION, A::VERSION);
        if new < old {
            let problem = format!("the new program has version {new}, but the old program has version {old}");
            let remedy = "raise `Application::VERSION`, or pass the earlier program to `upgrade_from`";
            return Err(Self::incompatibility(Cause::Version, &problem, &[], remedy));
        }
        if new > old && A::old_version(old).is_none() {
            let problem = format!(
                "the new program has version {new} and no conversions for version {old}, so it cannot replay the \
                 existing log"
            );
            let remedy =
                "implement `Application::old_version`. That is necessary even if no type has changed";
            return Err(Self::incompatibility(Cause::Version, &problem, &[], remedy));
        }
        if self.have_same_state("at the start").or_else(|finding| self.fail_with_root_cause(finding))? {
            return Ok(());
        }
        self.fail_with_root_cause(Self::incompatibility(
            Cause::InitialState,
            "the programs have different initial states, so a new replica that applies the log from its start differs \
             from the others",
            &self.states(),
            "start with the converted initial state of the old program, and make the change with a command",
        ))
    }

    /// Fails with `finding`, unless either program also fails in isolation, in which case that failure is reported.
    fn fail_with_root_cause<T>(&self, finding: Finding) -> Result<T, Finding> {
        self.old.check_in_isolation().map_err(Finding::in_old_program)?;
        self.new.check_in_isolation()?;
        Err(finding)
    }

    fn states(&self) -> [(&'static str, String); 2] {
        let (old, new) = (self.old.state(), self.new.state());
        // Long states need the same type, or their texts differ from the start.
        let [old, new] = match save(old, Old::VERSION).and_then(|bytes| self.new.load(&bytes)) {
            Ok(converted) if !(is_short(old) && is_short(new)) => contrast(&converted, new),
            _ => [truncated_debug(old), truncated_debug(new)],
        };
        [("old state", old), ("new state", new)]
    }

    /// Compares the states by having each program load the other's snapshot. Returns an error if they differ because of
    /// a conversion bug, and `false` if they differ for another reason.
    fn have_same_state(&self, when: &str) -> Result<bool, Finding> {
        let (old, new) = (self.old.state(), self.new.state());
        let state_finding = |problem: &str, more: (&str, String), remedy: &str| {
            let [old, new] = self.states();
            Self::incompatibility(Cause::ChangedState, problem, &[old, new, more], remedy)
        };
        let unreadable = |reader: &str, writer: &str, error| {
            let problem = format!(
                "a state field or variant was added, removed or moved: {when}, the {reader} program cannot load a \
                 snapshot written by the {writer} program, so a replica with such a snapshot cannot start"
            );
            state_finding(&problem, ("error", error), CONVERT_STATE)
        };
        let downgrade = |state: &A| {
            let loaded = save(state, Old::VERSION).and_then(|bytes| self.old.load(&bytes));
            loaded.map_err(|error| unreadable("old", "new", error))
        };
        let upgraded = save(old, Old::VERSION).and_then(|bytes| self.new.load(&bytes));
        let upgraded = upgraded.map_err(|error| unreadable("new", "old", error))?;
        let downgraded = downgrade(new)?;
        if upgraded == *new && downgraded == *old {
            return Ok(true);
        }
        let round_tripped = downgrade(&upgraded)?;
        if round_tripped != *old {
            let problem = format!(
                "the conversions of the state lose or change data: {when}, the old state differs after the new program \
                 has loaded and saved it"
            );
            return Err(state_finding(
                &problem,
                ("saved again", truncated_debug(&round_tripped)),
                CONVERT_STATE,
            ));
        }
        if sorted(old) == sorted(new) {
            let problem = format!(
                "state fields or variants were reordered: {when}, the new program loads the wrong values from a \
                 snapshot written by the old program"
            );
            return Err(state_finding(&problem, ("loaded", truncated_debug(&upgraded)), CONVERT_STATE));
        }
        if downgraded == *old && !self.new.log.is_empty() {
            let problem = format!(
                "a command of the old version changes a new field of the state: {when}, the new program has data that a \
                 snapshot of the old version lacks, so a replica that loads the snapshot differs from the others"
            );
            let remedy = "change the new field only if `apply_at` gets the new version, or compute the field in \
                          `from_old` of `OldVersion::state`";
            return Err(state_finding(&problem, ("loaded", truncated_debug(&upgraded)), remedy));
        }
        Ok(false)
    }

    /// Compares both programs' results for the latest command, at `position`.
    pub(super) fn check_step(&self, position: usize) -> Result<(), Finding> {
        let (old, new) = (&self.old.log[position], &self.new.log[position]);
        let (old_command, new_command) =
            (decode_entry::<Old>(&old.entry)?.1, decode_entry::<A>(&new.entry)?.1);
        let index = new.entry.index;
        let when = format!("after entry {index} (command: {})", truncated_debug(&new_command));
        let differing =
            match self.have_same_state(&when).or_else(|finding| self.fail_with_root_cause(finding))? {
                false => "states",
                true if !(self.replies_match)(&old.reply, &new.reply) => "replies",
                true => return Ok(()),
            };
        let [old_state, new_state] = self.states();
        let values = [
            ("state before", truncated_debug(self.old.state_at(position))),
            ("old command", truncated_debug(&old_command)),
            ("new command", truncated_debug(&new_command)),
            ("old reply", truncated_debug(&old.reply)),
            ("new reply", truncated_debug(&new.reply)),
            old_state,
            new_state,
        ];
        if Self::is_misread(&old_command, &new_command) {
            let problem = format!(
                "the programs read entry {index} as different commands, and have different {differing} afterwards: a \
                 field or variant of the command was moved, removed or inserted before others, or a conversion is \
                 wrong"
            );
            let remedy =
                format!("{CONVERT_COMMAND}. If both commands mean the same, a rule in `apply` has changed");
            return self.fail_with_root_cause(Self::incompatibility(
                Cause::ChangedCommand,
                &problem,
                &values,
                &remedy,
            ));
        }
        let problem = format!(
            "a rule in `apply` has changed: the programs have different {differing} after entry {index}, so a replica that \
             applies the log with the new program loses or changes an acknowledged result"
        );
        let remedy = format!(
            "implement `apply_at`, and keep the old rule if its `version` is {}. If the two commands or the two \
             states above are not what you expect, correct their conversion instead",
            Old::VERSION
        );
        self.fail_with_root_cause(Self::incompatibility(Cause::ChangedRule, &problem, &values, &remedy))
    }

    /// Whether the two programs appear to have decoded the same entry as different commands.
    fn is_misread(old: &Old::Command, new: &A::Command) -> bool {
        let is_unconverted = codec::<Old>().encode(old, Old::VERSION) == codec::<A>().encode(new, A::VERSION);
        let round_tripped =
            entry_bytes::<A>(new, Old::VERSION).and_then(|bytes| codec::<Old>().decode(&bytes).ok());
        is_unconverted && sorted(old) != sorted(new)
            || round_tripped.is_none_or(|(_, round_tripped)| sorted(&round_tripped) != sorted(old))
    }

    /// Generates an entry with the old program, and checks that the new program can decode it.
    pub(super) fn old_command(&self, dice: &mut Dice) -> Result<Vec<u8>, Finding> {
        let (command, bytes) = self.old.generate(dice).map_err(Finding::in_old_program)?;
        let Err(reason) = codec::<A>().decode(&bytes) else { return Ok(bytes) };
        Err(Self::incompatibility(
            Cause::ChangedCommand,
            "a command has a new field, or a field or variant was removed or moved: the new program cannot read a \
             command written by the old program, so it cannot replay the existing log",
            &[("old command", truncated_debug(&command)), ("error", format!("the command {reason}"))],
            CONVERT_COMMAND,
        ))
    }

    /// Generates an old-version entry with the new program, and checks that the old program can decode it. Returns `None`
    /// if `execute` would reject the command.
    pub(super) fn new_command(&self, dice: &mut Dice) -> Result<Option<Vec<u8>>, Finding> {
        let (command, native) = self.new.generate(dice)?;
        let Some(bytes) = entry_bytes::<A>(&command, Old::VERSION) else { return Ok(None) };
        let Err(reason) = codec::<Old>().decode(&bytes) else {
            return self.check_conversion(&command, &native, &bytes).map(|()| Some(bytes));
        };
        // Rule out a changed field first, since misaligned bytes can also look like an unknown variant.
        (0..OLD_COMMAND_SAMPLES).try_for_each(|_| self.old_command(dice).map(drop))?;
        let values = [("new command", truncated_debug(&command)), ("error", format!("the command {reason}"))];
        Err(if reason.contains(&PostcardError::Rejected.to_string()) {
            let problem = "a new command is proposed before the cluster version is raised: the old program cannot read \
                 it, so no replica can roll back to that program";
            Self::incompatibility(Cause::NewCommand, problem, &values, REFUSE_COMMAND)
        } else {
            let problem = "the fields of a command have changed: the old program cannot read the new format, so \
                        replicas running the old program halt at this command";
            Self::incompatibility(Cause::ChangedCommand, problem, &values, CONVERT_COMMAND)
        })
    }

    /// Checks that a command has the same effect after conversion to the old type and back. It compares effects because
    /// commands need not implement `PartialEq`, and two different commands may be equivalent. `native` is the command's
    /// new-version entry, and `converted` is its old-version entry.
    fn check_conversion(&self, command: &A::Command, native: &[u8], converted: &[u8]) -> Result<(), Finding> {
        let decode = |bytes| {
            codec::<A>().decode(bytes).map(|(_, command)| command).map_err(|reason| Finding {
                cause: Cause::Encoding,
                description: format!("the command {} {reason}", truncated_debug(command)),
            })
        };
        let effect = |bytes| {
            let mut state = self.new.state().clone();
            match apply(&mut state, A::VERSION, decode(bytes)?) {
                Ok(reply) => Ok((reply, state)),
                Err(text) => Err(panic_in_apply("the new program", &decode(bytes)?, &text)),
            }
        };
        let round_tripped = decode(converted)?;
        if entry_bytes::<A>(&round_tripped, A::VERSION).as_deref() == Some(native) {
            return Ok(());
        }
        let (intended, actual) = (effect(native)?, effect(converted)?);
        for _ in 0..REPLAYS {
            // Ignore nondeterministic commands here. They are reported when the nodes apply them.
            if intended == actual || effect(native)? != intended {
                return Ok(());
            }
        }
        let values = [
            ("command", truncated_debug(command)),
            ("converted", truncated_debug(&round_tripped)),
            ("state before", truncated_debug(self.new.state())),
            ("reply and state", truncated_debug(&intended)),
            ("with the conversion", truncated_debug(&actual)),
        ];
        self.fail_with_root_cause(if name(command) == name(&round_tripped) {
            let problem = "the conversion of a command loses or changes a field: while the cluster has the old version, \
                 `execute` applies a different command from the one passed to it";
            Self::incompatibility(Cause::ChangedCommand, problem, &values, CONVERT_COMMAND)
        } else {
            let problem = "`to_old` turns a new command into one with a different effect: while the cluster has the old \
                 version, `execute` applies a different command from the one passed to it";
            Self::incompatibility(Cause::NewCommand, problem, &values, REFUSE_COMMAND)
        })
    }
}
