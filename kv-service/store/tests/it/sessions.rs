use std::assert_matches;

use kv_client::command::{Comparison, SESSION_WINDOW, Target};
use kv_service_store::MAX_SESSIONS;

use super::*;

const APPEND: Operation<'static> = Operation::Append { key: b"k", value: b"x" };

fn open(store: &mut Store) -> u64 {
    match apply(store, &Command::OpenSession) {
        Outcome::SessionOpened { session } => session,
        other => panic!("{other:?}"),
    }
}

/// Appends one byte to the key `k`.
fn append(store: &mut Store, session: u64, sequence: u64, lowest_unacknowledged: u64) -> Applied {
    let tag = SessionTag { session, sequence, lowest_unacknowledged };
    apply_entry(store, Entry::command(Some(tag), 0, &single_op(APPEND)))
}

fn append_reply(length: u64, revision: u64) -> Applied {
    let outcome = Outcome::Ran { succeeded: true, dropped: false };
    Applied { outcome, results: Bytes::copy_from_slice(&length.to_le_bytes()), revision }
}

#[test]
fn the_id_of_a_session_is_the_index_of_its_entry() {
    let mut store = Store::new();
    apply_all(&mut store, &[Entry::no_op(), Entry::no_op()]);
    assert_eq!(open(&mut store), 3);
    assert_eq!(store.stats().sessions, 1);
}

#[test]
fn a_duplicate_request_gets_the_first_reply_and_is_not_applied_again() {
    let mut store = Store::new();
    let session = open(&mut store);
    assert_eq!(append(&mut store, session, 1, 1), append_reply(1, 2));
    assert_eq!(append(&mut store, session, 2, 1), append_reply(2, 3));
    assert_eq!(append(&mut store, session, 1, 1), append_reply(1, 2));
    assert_eq!(append(&mut store, session, 2, 2), append_reply(2, 3));
    assert_eq!(value(&store, b"k").unwrap(), b"xx");
}

#[test]
fn requests_in_flight_may_arrive_in_any_order() {
    let mut store = Store::new();
    let session = open(&mut store);
    assert_eq!(append(&mut store, session, 9, 4), append_reply(1, 2));
    assert_eq!(append(&mut store, session, 4, 4), append_reply(2, 3));
    assert_eq!(append(&mut store, session, 6, 4), append_reply(3, 4));
    assert_eq!(append(&mut store, session, 9, 4), append_reply(1, 2));
}

#[test]
fn requests_below_the_lowest_unacknowledged_one_are_refused() {
    let mut store = Store::new();
    let session = open(&mut store);
    append(&mut store, session, 5, 5);
    let stale = Applied { outcome: Outcome::SequenceStale { lowest: 5 }, results: Bytes::new(), revision: 2 };
    assert_eq!(append(&mut store, session, 4, 1), stale);
    assert_eq!(append(&mut store, session, 6, 2), append_reply(2, 3));
    assert_eq!(append(&mut store, session, 4, 1).outcome, stale.outcome);
    assert_eq!(append(&mut store, session, 5, 1), append_reply(1, 2));
}

#[test]
fn acknowledged_replies_are_removed() {
    let mut store = Store::new();
    let session = open(&mut store);
    for sequence in 0..SESSION_WINDOW {
        append(&mut store, session, sequence, 0);
    }
    let full = snapshot(&store).len();
    append(&mut store, session, SESSION_WINDOW, SESSION_WINDOW);
    // The snapshot loses the acknowledged replies, but gains the history record of the last append.
    let (reply_bytes, change_bytes) = (55, 45 + SESSION_WINDOW as usize + 1);
    assert_eq!(snapshot(&store).len(), full + change_bytes - reply_bytes * (SESSION_WINDOW as usize - 1));
}

#[test]
fn the_reply_to_a_failed_condition_is_stored_too() {
    let mut store = Store::new();
    let session = open(&mut store);
    let tag = Some(SessionTag { session, sequence: 1, lowest_unacknowledged: 1 });
    let create =
        Transaction::of(Operation::put(b"k", b"v")).when(Comparison::equal(b"k", Target::Version(9)));
    let entry = Entry::command(tag, 0, &Command::Transaction(create));
    let first = apply_entry(&mut store, entry.clone());
    assert_eq!(first.outcome, Outcome::Ran { succeeded: false, dropped: false });
    apply(&mut store, &put(b"k", b"other"));
    assert_eq!(apply_entry(&mut store, entry), first);
}

#[test]
fn large_results_are_not_stored_for_duplicate_requests() {
    let mut store = Store::new();
    let session = open(&mut store);
    apply(&mut store, &put(b"k", &[7; 2000]));
    let tag = Some(SessionTag { session, sequence: 1, lowest_unacknowledged: 1 });
    let entry = Entry::command(tag, 0, &single_op(Operation::get(b"k")));
    let first = apply_entry(&mut store, entry.clone());
    assert!(first.results.len() > 2000);
    let again = apply_entry(&mut store, entry);
    assert_eq!(again.outcome, Outcome::Ran { succeeded: true, dropped: true });
    assert_eq!((again.results.len(), again.revision), (0, first.revision));
}

#[test]
fn requests_of_unknown_and_closed_sessions_are_refused() {
    let mut store = Store::new();
    let unknown = |session| Outcome::SessionUnknown { session };
    assert_eq!(append(&mut store, 77, 1, 1).outcome, unknown(77));
    let session = open(&mut store);
    append(&mut store, session, 1, 1);
    assert_eq!(apply(&mut store, &Command::CloseSession { session }), Outcome::Done);
    assert_eq!(append(&mut store, session, 1, 1).outcome, unknown(session));
    assert_eq!(apply(&mut store, &Command::CloseSession { session }), unknown(session));
    assert_eq!(value(&store, b"k").unwrap(), b"x");
    assert_eq!(store.stats().sessions, 0);
}

#[test]
fn a_request_can_close_its_own_session() {
    let mut store = Store::new();
    let session = open(&mut store);
    let tag = Some(SessionTag { session, sequence: 1, lowest_unacknowledged: 1 });
    let close = Entry::command(tag, 0, &Command::CloseSession { session });
    assert_eq!(apply_entry(&mut store, close.clone()).outcome, Outcome::Done);
    assert_eq!(apply_entry(&mut store, close).outcome, Outcome::SessionUnknown { session });
}

/// Opens a session at the given cluster time.
fn open_at(store: &mut Store, time: u64) -> u64 {
    match apply_entry(store, Entry::command(None, time, &Command::OpenSession)).outcome {
        Outcome::SessionOpened { session } => session,
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_new_session_evicts_the_least_recently_used_one() {
    let mut store = Store::new();
    let busy = open_at(&mut store, 10);
    let [first, second] = [20, 20].map(|time| open_at(&mut store, time));
    for _ in 3..MAX_SESSIONS {
        open_at(&mut store, 30);
    }
    let tag = |session, sequence| Some(SessionTag { session, sequence, lowest_unacknowledged: 1 });
    apply_entry(&mut store, Entry::command(tag(busy, 1), 40, &single_op(APPEND)));
    assert_eq!(store.stats().sessions, MAX_SESSIONS);
    for (evicted, survivor) in [(first, second), (second, busy)] {
        open_at(&mut store, 50);
        assert_eq!(store.stats().sessions, MAX_SESSIONS);
        let request = |session| Entry::command(tag(session, 1), 0, &single_op(APPEND));
        let mut copy = restored(&snapshot(&store));
        for store in [&mut copy, &mut store] {
            assert_eq!(
                apply_entry(store, request(evicted)).outcome,
                Outcome::SessionUnknown { session: evicted },
                "the request must be refused"
            );
        }
        assert_matches!(apply_entry(&mut copy, request(survivor)).outcome, Outcome::Ran { .. });
        assert_eq!(store.checkpoint().hash, restored(&snapshot(&store)).checkpoint().hash);
    }
}
