use kv_client::command::{Comparison, OperationResult, Target};

use super::*;

const FIRST: &[u8] = b"lock/1";
const SECOND: &[u8] = b"lock/2";

/// Returns a correct run. Two candidates create their keys at the revisions 2 and 3. The first candidate
/// writes and releases the lock. Then the first candidate tries to write again with its stale fencing token,
/// and the second candidate writes.
fn correct() -> Run {
    let mut run = Run::new();
    for (lease, key) in [(1, FIRST), (2, SECOND)] {
        run.execute(&Command::GrantLease { lease, ttl_ms: 1000 });
        run.execute(&Command::Transaction(leased_put(key, b"", lease)));
    }
    run.call(&write(FIRST, 2, b"1"));
    run.execute(&Command::RevokeLease { lease: 1 });
    run.put("other", "0");
    run.call(&write(FIRST, 2, b"2"));
    run.call(&write(SECOND, 3, b"3"));
    run
}

fn write<'a>(key: &'a [u8], token: u64, value: &'a [u8]) -> Transaction<'a> {
    let put = Transaction::of(Operation::put(b"guarded", value));
    put.when(Comparison::equal(key, Target::CreateRevision(token))).or_else(Operation::get(b"guarded"))
}

fn accept_stale_token(run: &mut Run) {
    if let Outcome::Answered { result, .. } = &mut run.record.calls[2].outcome {
        *result =
            TransactionResult { succeeded: true, results: vec![OperationResult::Put { previous: None }] };
    }
}

/// Changes the run so that the second candidate writes before the first candidate has released the
/// lock.
fn overlap_holders(run: &mut Run) {
    *run = Run::new();
    for (lease, key) in [(1, FIRST), (2, SECOND)] {
        run.execute(&Command::GrantLease { lease, ttl_ms: 1000 });
        run.execute(&Command::Transaction(leased_put(key, b"", lease)));
    }
    run.call(&write(FIRST, 2, b"1"));
    run.call(&write(SECOND, 3, b"2"));
    run.call(&write(FIRST, 2, b"3"));
}

#[test]
fn detects_each_lock_violation() {
    let cases: [Case; 2] = [
        ("two holders", overlap_holders, "the lock had two holders: at revision 4, the holder was lock/1"),
        (
            "an old token",
            accept_stale_token,
            "a call with a stale fencing token succeeded: at revision 5, the holder was lock/2",
        ),
    ];
    check(correct, &cases);
}
