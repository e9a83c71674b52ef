use bytes::Bytes;
use kv_client::{Change, Update, Versioned};

use super::*;
use crate::record::{Received, WatchLog};

/// Returns a correct run. Revision 2 sets `a1`, 3 sets `b1`, 4 sets `a1` and `a2`, and 5 deletes
/// `a1`.
fn correct() -> Run {
    with_puts_of(b"a1", b"a2")
}

/// Like [`correct`], with this order of the operations in revision 4.
fn with_puts_of(first: &[u8], second: &[u8]) -> Run {
    let mut run = Run::new();
    run.put("a1", "1");
    run.put("b1", "2");
    run.call(&Transaction::of(Operation::put(first, b"3")).then(Operation::put(second, b"3")));
    run.call(&Transaction::of(Operation::delete(b"a1")));
    for (home, prefix) in ["", "a"].into_iter().enumerate() {
        let history = (1..).zip(&run.record.history);
        let updates = history.filter_map(|(revision, changes)| update(revision, changes, prefix));
        let received = updates.map(|update| (Duration::from_secs(1), Received::Update(update))).collect();
        run.record.watched.push(WatchLog { protocol: Protocol::Native, home, prefix, received });
    }
    run
}

fn update(revision: u64, changes: &Changes, prefix: &str) -> Option<Update> {
    let matching = changes.iter().filter(|(key, _)| key.starts_with(prefix.as_bytes()));
    let changes = matching.map(|(key, version)| Change {
        key: Bytes::copy_from_slice(key),
        new: version.as_ref().map(|(meta, value)| Versioned { bytes: value.clone().into(), meta: *meta }),
        previous: None,
    });
    let changes: Vec<_> = changes.collect();
    (!changes.is_empty()).then_some(Update { revision, changes })
}

/// Returns all updates and errors that the watcher of the prefix `a` has received.
fn received(run: &mut Run) -> &mut Vec<(Duration, Received)> {
    &mut run.record.watched[1].received
}

/// Returns the update at revision 4 that the watcher of the prefix `a` has received.
fn second_update(run: &mut Run) -> &mut Update {
    match &mut received(run)[1].1 {
        Received::Update(update) => update,
        other => panic!("{other:?}"),
    }
}

fn duplicate_update(run: &mut Run) {
    let again = received(run)[1].clone();
    received(run).insert(2, again);
}

fn report_compacted(run: &mut Run) {
    received(run)[1].1 = Received::Compacted { first: 5 };
}

fn fail(run: &mut Run) {
    received(run)[1].1 = Received::Error("no route".to_owned());
}

#[test]
fn detects_each_watch_violation() {
    let cases: [Case; 11] = [
        ("a missing revision", |run| drop(received(run).remove(1)), "missed revision 4: it returned 5"),
        ("a repeated revision", duplicate_update, "returned revision 4 after revision 4"),
        ("a wrong order", |run| received(run).swap(0, 1), "missed revision 2: it returned 4"),
        ("the end is missing", |run| drop(received(run).pop()), "never returned revision 5"),
        (
            "a part of a revision",
            |run| drop(second_update(run).changes.pop()),
            "returned wrong changes at revision 4",
        ),
        (
            "an old value",
            |run| second_update(run).changes[0].new.as_mut().unwrap().bytes = "1".into(),
            "returned wrong changes at revision 4",
        ),
        (
            "a key twice",
            |run| {
                let change = second_update(run).changes[0].clone();
                second_update(run).changes.insert(0, change);
            },
            "returned wrong changes at revision 4",
        ),
        (
            "a change of another key",
            |run| second_update(run).revision = 3,
            "revision 3, which changed none of its keys",
        ),
        ("a refused watch without a compaction", report_compacted, "although its changes were not compacted"),
        ("a failed watch", fail, "failed at 1.0000 s: no route"),
        (
            "another watcher has seen the revision",
            |run| drop(received(run).remove(1)),
            "watch of \"\" from n1: a1 = 3, a2 = 3 at 1.0000 s",
        ),
    ];
    check(correct, &cases);
}

#[test]
fn grpc_watches_use_operation_order_and_native_watches_use_key_order() {
    let over_grpc = || {
        let mut run = with_puts_of(b"a2", b"a1");
        run.record.watched[1].protocol = Protocol::Grpc;
        second_update(&mut run).changes.reverse();
        run
    };
    let wrong = "returned wrong changes at revision 4";
    let cases: [Case; 2] = [
        ("sorted over gRPC", |run| second_update(run).changes.reverse(), wrong),
        ("unsorted in native frames", |run| run.record.watched[1].protocol = Protocol::Native, wrong),
    ];
    check(over_grpc, &cases);
}

/// Adds a progress report after the first update, which has revision 2.
fn report_progress(run: &mut Run, revision: u64) {
    received(run).insert(1, (Duration::from_secs(1), Received::Progress { revision }));
}

#[test]
fn detects_each_false_progress_report() {
    let reported = || {
        let mut run = correct();
        report_progress(&mut run, 3);
        run
    };
    let cases: [Case; 3] = [
        ("a skipped change", |run| report_progress(run, 4), "missed revision 4: it was told of progress"),
        (
            "a step back",
            |run| report_progress(run, 1),
            "progress to revision 1 at 1.0000 s (expected 2 to 5)",
        ),
        (
            "a future revision",
            |run| received(run).push((Duration::ZERO, Received::Progress { revision: 6 })),
            "(expected 5 to 5)",
        ),
    ];
    check(reported, &cases);
}

#[test]
fn a_watch_continues_after_a_compaction() {
    let mut run = correct();
    report_compacted(&mut run);
    run.record.oldest = 4;
    assert_eq!(judge(&run.record), [""; 0]);
}
