use kv_client::command::{Comparison, Query, Target};

use super::*;

fn append(value: &[u8]) -> Transaction<'_> {
    Transaction::of(Operation::Append { key: b"l", value })
}

fn get(key: &[u8]) -> Transaction<'_> {
    Transaction::of(Operation::get(key))
}

/// Returns a correct run. Revision 2 is a put, 3 and 4 are appends, 5 is a transfer between two accounts, and
/// 6 is a compare-and-swap.
fn correct() -> Run {
    let mut run = Run::new();
    let node = Source::Process { node: 1, start: 1 };
    run.call(&get(b"r"));
    run.call(&Transaction::of(Operation::put(b"r", b"1")));
    run.call(&get(b"r")).source = node;
    run.call(&append(b"2;"));
    run.call(&append(b"3;")).outcome = Outcome::Unknown("lost reply".to_owned());
    run.call(&get(b"l")).source = node;
    let transfer = Transaction::of(Operation::Increment { key: b"a", delta: -4 });
    run.call(&transfer.then(Operation::Increment { key: b"b", delta: 4 }));
    for value in [b"5", b"6"] {
        let swap = Transaction::of(Operation::put(b"r", value));
        run.call(&swap.when(Comparison::equal(b"r", Target::Value(b"1"))).or_else(Operation::get(b"r")));
    }
    run.call(&Transaction::of(Operation::Read(Query::Get { key: b"r".to_vec(), revision: 2 })));
    run
}

#[test]
fn detects_each_serializability_violation() {
    let cases: [Case; 15] = [
        ("the last write is lost", |run| drop(run.record.history.pop()), "the history ends at revision 5"),
        (
            "a write is lost, and another one has its revision",
            |run| drop(run.record.history.remove(2)),
            "other changes",
        ),
        ("an append is applied twice", |run| duplicate_append(run, b"2;"), "must not exist (l = 2;3;2;)"),
        (
            "an unknown append is applied twice",
            |run| duplicate_append(run, b"3;"),
            "must not exist (l = 2;3;3;)",
        ),
        ("half a transaction", |run| drop(run.record.history[4].remove(&b"a"[..])), "other changes (b = 4)"),
        ("a write comes back", |run| run.record.calls[3].outcome = refused(), "must not exist (l = 2;)"),
        (
            "a write has an effect before its call",
            |run| run.record.calls[4].began = late(),
            "must not exist (l = 2;3;)",
        ),
        (
            "a stale read",
            |run| run.record.calls[0].began = late(),
            "older revision than an earlier, completed call",
        ),
        (
            "a stale read of one process",
            stale_serializable_read,
            "older revision than an earlier, completed call",
        ),
        ("an answer below the minimum", |run| run.record.calls[2].min_revision = 3, "older than revision 3"),
        ("a wrong value", wrong_value, "wrong answer"),
        (
            "a failed comparison that holds",
            |run| set_revision(&mut run.record.calls[8], 2),
            "should have changed",
        ),
        ("one revision for two writes", |run| set_revision(&mut run.record.calls[3], 2), "the same revision"),
        ("a key disappears without a lease", |run| delete(run, b"l"), "must not exist (l deleted)"),
        (
            "a candidate has the key of another lease",
            |run| queue_for_lock(run, b"lock/b", 10),
            "must not exist (lock/b = )",
        ),
    ];
    check(correct, &cases);
}

#[test]
fn accepts_unknown_outcomes_and_stale_reads_after_a_restart() {
    let mut run = correct();
    let calls = &mut run.record.calls;
    // Two writes have an unknown outcome. The store never applies `lost`. `calls[4]` begins first, but the
    // store applies it only after several other calls.
    let mut lost = calls[4].clone();
    lost.command.clone_from(&calls[1].command);
    calls.push(lost);
    calls[4].began = Duration::ZERO;
    let mut stale = calls[2].clone();
    (stale.began, stale.ended) = (Duration::from_secs(90), Duration::from_secs(91));
    stale.source = Source::Process { node: 1, start: 2 };
    calls.push(stale);
    assert_eq!(judge(&run.record), [""; 0]);
}

/// Simulates a duplicate: applies an append again, without recording a client call.
fn duplicate_append(run: &mut Run, value: &[u8]) {
    run.execute(&Command::Transaction(append(value)));
}

fn delete(run: &mut Run, key: &[u8]) {
    run.execute(&Command::Transaction(Transaction::of(Operation::delete(key))));
}

fn queue_for_lock(run: &mut Run, key: &[u8], lease: u64) {
    run.execute(&Command::GrantLease { lease, ttl_ms: 1000 });
    run.execute(&Command::Transaction(leased_put(key, b"", lease)));
}

fn stale_serializable_read(run: &mut Run) {
    (run.record.calls[2].began, run.record.calls[2].ended) = (late(), late());
}

fn wrong_value(run: &mut Run) {
    run.record.calls[2].command = run.record.calls[5].command.clone();
}

fn set_revision(call: &mut Call, new: u64) {
    if let Outcome::Answered { revision, .. } = &mut call.outcome {
        *revision = new;
    }
}

fn refused() -> Outcome {
    Outcome::NotApplied("no leader".to_owned())
}

const fn late() -> Duration {
    Duration::from_secs(99)
}
