//! Checks that the lock never had two holders at the same time.
//!
//! The check uses revisions instead of wall-clock times, so a suspended lock holder is not a special case. A
//! *candidate* is a client that has created a key to queue for the lock. At each revision, the candidate with
//! the lowest create revision holds the lock. A *fenced* write is conditional on a candidate's key. If a
//! fenced write succeeds, that candidate must have held the lock at the write's revision.
//!
//! The responses to the gRPC calls `Lock` and `Campaign` contain a revision, at which the caller must hold the
//! lock. After that revision, only the caller's `Unlock` or the end of its lease may delete its key.

use kv_client::command::{Keys, Transaction};

use super::calls::ReturnedRevisions;
use crate::clients::LOCK;
use crate::record::{Call, History, LockHold, Outcome, Record, Source, text};

/// A candidate for the lock, with the revisions between which its key existed.
struct Candidate<'a> {
    key: &'a [u8],
    /// The revision at which the key was created. This revision is the fencing token.
    token: u64,
    /// The revision at which the key was deleted.
    end: u64,
}

pub(super) fn judge(record: &Record) -> Vec<String> {
    let candidates = candidates(&record.history);
    let calls: Vec<_> = record.calls.iter().filter(|call| call.source == Source::Cluster).collect();
    let returned = ReturnedRevisions::from_calls(&calls);
    let holds = record.holds.iter().filter_map(|hold| {
        let violation = check_hold(hold, &candidates, &record.history, &returned).err()?;
        let call = if hold.is_campaign { "Campaign" } else { "Lock" };
        Some(format!("{violation}\n{call} of gRPC client {}: {hold:?}", hold.holder))
    });
    holds.chain(record.calls.iter().filter_map(|call| check_fenced_write(call, &candidates).err())).collect()
}

fn check_hold(
    hold: &LockHold,
    candidates: &[Candidate<'_>],
    history: &History,
    returned: &ReturnedRevisions<'_>,
) -> Result<(), String> {
    let LockHold { acquired_revision: won, .. } = *hold;
    let known_at = |time| returned.before(time).map_or(0, |(revision, _)| revision);
    if won < known_at(hold.began) {
        return Err(format!("a client got the lock at revision {won}, which was old when its call began"));
    }
    let holder = candidates.iter().find(|candidate| candidate.token <= won && won < candidate.end);
    let Some(&Candidate { end, .. }) = holder.filter(|holder| holder.key == hold.key) else {
        let holder = holder.map_or_else(|| "no client".to_owned(), |holder| text(holder.key));
        return Err(format!("a client got the lock at revision {won}, but the holder was {holder}"));
    };
    if hold.unlock_revision.is_some_and(|unlocked| unlocked < end) {
        return Err("the key of a holder still existed after its Unlock".to_owned());
    }
    // A gRPC contender's lease has a second key, so a single deletion cannot be a lease expiry or revocation.
    let is_deleted_alone = history.get(end as usize - 1).is_some_and(|changes| changes.len() == 1);
    if is_deleted_alone && hold.unlock_began.is_none_or(|unlocking| end <= known_at(unlocking)) {
        return Err(format!("revision {end} deletes the key of a holder that had not released the lock"));
    }
    Ok(())
}

/// Returns all candidates in the order of their fencing tokens.
fn candidates(history: &History) -> Vec<Candidate<'_>> {
    let mut candidates: Vec<Candidate<'_>> = Vec::new();
    for (revision, changes) in (1..).zip(history) {
        for (key, version) in changes.iter().filter(|(key, _)| is_candidate(key)) {
            match version {
                Some((meta, _)) if meta.create_revision == revision => {
                    candidates.push(Candidate { key, token: revision, end: u64::MAX });
                }
                Some(_) => {}
                None => {
                    let open = candidates.iter_mut().rev().find(|candidate| candidate.key == key);
                    open.into_iter().for_each(|candidate| candidate.end = revision);
                }
            }
        }
    }
    candidates
}

/// Whether the key belongs to a candidate for the lock.
fn is_candidate(key: &[u8]) -> bool {
    key.strip_prefix(LOCK.as_bytes()).is_some_and(|rest| rest.starts_with(b"/"))
}

/// If the transaction is conditional on the key of a lock candidate, returns that key. The key identifies the
/// candidate uniquely.
fn fence_key<'a>(transaction: &Transaction<'a>) -> Option<&'a [u8]> {
    transaction.compare.iter().find_map(|comparison| match comparison.keys {
        Keys::One(key) if is_candidate(key) => Some(key),
        _ => None,
    })
}

fn check_fenced_write(call: &Call, candidates: &[Candidate<'_>]) -> Result<(), String> {
    let Outcome::Answered { revision, result, .. } = &call.outcome else { return Ok(()) };
    let transaction = call.transaction();
    let Some(key) = fence_key(&transaction).filter(|_| result.succeeded) else { return Ok(()) };
    // A write that creates revision `r` evaluates its conditions at revision `r - 1`.
    let evaluated_at = revision - u64::from(call.has_changed());
    let mut present =
        candidates.iter().filter(|candidate| candidate.token <= evaluated_at && evaluated_at < candidate.end);
    let holder = present.next();
    if holder.is_some_and(|holder| holder.key == key) {
        return Ok(());
    }
    let holder = holder.map_or_else(
        || "no client".to_owned(),
        |Candidate { key, token, .. }| format!("{} with token {token}", text(key)),
    );
    let violation = if present.any(|candidate| candidate.key == key) {
        "the lock had two holders"
    } else {
        "a call with a stale fencing token succeeded"
    };
    Err(format!(
        "{violation}: at revision {evaluated_at}, the holder was {holder}, but the fencing check passed for {}:\n{call}",
        text(key)
    ))
}
