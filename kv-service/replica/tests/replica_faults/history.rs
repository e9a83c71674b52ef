//! Judges the callers' history against the final journal, and exports it for `xtask/porcupine`.

use std::collections::BTreeMap;
use std::time::Duration;

use kv_service_replica::ProposeError;
use serde_json::json;

use crate::Violation;
use crate::applications::Tail;
use crate::corruption::Corruption;
use crate::tally::Tally;

#[derive(Debug)]
pub(crate) enum Operation {
    /// The result is `None` if the call was interrupted, or its session has expired.
    Write {
        id: u64,
        result: Option<Result<Tail, ProposeError>>,
    },
    LinearizableRead(Tail),
    SerializableRead(Tail),
}

#[derive(Debug)]
pub(crate) struct Call {
    /// The replica at which the call has ended.
    pub(crate) replica: Option<usize>,
    pub(crate) began: Duration,
    pub(crate) ended: Duration,
    pub(crate) operation: Operation,
}

/// A call that took effect, and its place in the journal.
struct Effect<'a> {
    call: &'a Call,
    seen: Tail,
    written: Option<u64>,
    /// A write with an unknown outcome may take effect after it has returned.
    is_unknown: bool,
}

impl Effect<'_> {
    /// The only possible order: the reads of a tail precede the write that replaces it.
    const fn rank(&self) -> (usize, bool) {
        (self.seen.length, self.written.is_some())
    }

    const fn is_serializable(&self) -> bool {
        matches!(self.call.operation, Operation::SerializableRead(_))
    }
}

pub(crate) struct History<'a> {
    effects: Vec<Effect<'a>>,
    journal: &'a [u64],
}

fn violation(rule: &'static str, call: &Call, text: &str) -> Violation {
    Violation { rule, detail: format!("{text}: {call:?}") }
}

impl<'a> History<'a> {
    /// Checks each write against the table of results in `docs/library.md`.
    pub(crate) fn new(calls: &'a [Call], journal: &'a [u64], tally: &Tally) -> Result<Self, Violation> {
        let mut positions = BTreeMap::<u64, Vec<usize>>::new();
        for (position, id) in journal.iter().enumerate() {
            positions.entry(*id).or_default().push(position);
        }
        let mut effects = Vec::new();
        for call in calls {
            match &call.operation {
                Operation::LinearizableRead(seen) | Operation::SerializableRead(seen) => {
                    tally.count("reads");
                    effects.push(Effect { call, seen: *seen, written: None, is_unknown: false });
                }
                Operation::Write { id, result } => {
                    let applied = positions.remove(id).unwrap_or_default();
                    tally.count(classify(call, result.as_ref(), applied.len())?);
                    let Some(position) = applied.first() else { continue };
                    let reply = result.and_then(Result::ok);
                    let seen = reply.unwrap_or_else(|| Tail::of(&journal[..*position]));
                    if seen.length != *position {
                        return Err(violation("TrueReplies", call, &format!("applied at {position}")));
                    }
                    effects.push(Effect { call, seen, written: Some(*id), is_unknown: reply.is_none() });
                }
            }
        }
        if !positions.is_empty() {
            return Err(Violation { rule: "TrueReplies", detail: format!("nobody wrote {positions:?}") });
        }
        if let Some(leak) = effects.iter().find(|effect| effect.seen.corruption == Corruption::Outvoted) {
            return Err(violation("WrongStateIsSilent", leak.call, "an outvoted state has answered"));
        }
        effects.sort_by_key(Effect::rank);
        Ok(Self { effects, journal })
    }

    /// Checks that every call saw a prefix of the journal, and that the journal's order respects real time.
    pub(crate) fn check_linearizable(&self, tally: &Tally) -> Result<(), Violation> {
        // The call that ended first, among those of a higher rank.
        let mut first_ended: Option<&Call> = None;
        for equals in self.effects.chunk_by(|one, other| one.rank() == other.rank()).rev() {
            for effect in equals {
                if self.journal.get(..effect.seen.length).map(Tail::of) != Some(effect.seen) {
                    return Err(violation("TrueReplies", effect.call, "the journal never had this tail"));
                }
                let Some(missed) = first_ended.filter(|later| later.ended < effect.call.began) else {
                    continue;
                };
                if !effect.is_serializable() {
                    return Err(violation("Linearizable", effect.call, &format!("a call missed {missed:?}")));
                }
                tally.count("stale serializable reads");
            }
            let binding = equals.iter().filter(|effect| !effect.is_unknown && !effect.is_serializable());
            first_ended = binding.map(|effect| effect.call).chain(first_ended).min_by_key(|call| call.ended);
        }
        Ok(())
    }

    /// Checks that no replica's local read misses what that replica has answered before, even across a restart.
    pub(crate) fn check_local_order(&self) -> Result<(), Violation> {
        // For each replica, the call that ended first, among those that saw a longer journal.
        let mut first_ended = BTreeMap::<Option<usize>, &Call>::new();
        for equals in self.effects.chunk_by(|one, other| one.rank() == other.rank()).rev() {
            for read in equals.iter().filter(|effect| effect.is_serializable()).map(|effect| effect.call) {
                if let Some(missed) = first_ended.get(&read.replica).filter(|later| later.ended < read.began)
                {
                    return Err(violation(
                        "NeverBackInTime",
                        read,
                        &format!("a local read missed {missed:?}"),
                    ));
                }
            }
            for call in equals.iter().filter(|effect| !effect.is_unknown).map(|effect| effect.call) {
                let first = first_ended.entry(call.replica).or_insert(call);
                if call.ended < first.ended {
                    *first = call;
                }
            }
        }
        Ok(())
    }

    /// Describes the run as swaps and reads of one register. The journal only supplies hints for the writes with an
    /// unknown outcome: whether they were applied, and which value they replaced. Hints can only exclude orders.
    pub(crate) fn porcupine_lines(&self, seed: u64) -> String {
        let run_end = self.effects.iter().map(|effect| effect.call.ended).max().unwrap_or_default();
        let line = |effect: &Effect<'_>| {
            let mut steps = vec![json!({ "read": effect.seen.last.map(|id| id.to_string()) })];
            steps.extend(effect.written.map(|id| json!({ "put": id.to_string() })));
            let ended = if effect.is_unknown { run_end } else { effect.call.ended };
            let call = json!({
                "key": format!("seed-{seed}"),
                "began_ns": effect.call.began.as_nanos(),
                "ended_ns": ended.as_nanos(),
                "revision": 0,
                "is_unknown": effect.is_unknown,
                "is_serializable": effect.is_serializable(),
                "steps": steps,
            });
            format!("{call}\n")
        };
        self.effects.iter().map(line).collect()
    }
}

/// Names the outcome of a write that was applied `times` times, unless its result forbids that number.
fn classify(
    call: &Call,
    result: Option<&Result<Tail, ProposeError>>,
    times: usize,
) -> Result<&'static str, Violation> {
    let broken = |rule| Err(violation(rule, call, &format!("a write was applied {times} times")));
    match (result, times) {
        (Some(Ok(_)), 1) => Ok("writes acknowledged"),
        (Some(Ok(_)), _) => broken("ExactlyOnce"),
        (Some(Err(ProposeError::Unknown)), 0) => Ok("writes unknown and not applied"),
        (Some(Err(ProposeError::Unknown)), 1) => Ok("writes unknown and applied"),
        (None, 0 | 1) => Ok("writes interrupted"),
        (Some(Err(ProposeError::Unknown)) | None, _) => broken("AtMostOnce"),
        (Some(Err(ProposeError::TooNew { .. })), 0) => Ok("writes refused as too new"),
        (Some(Err(_)), 0) => Ok("writes refused"),
        (Some(Err(_)), _) => broken("NeverApplied"),
    }
}
