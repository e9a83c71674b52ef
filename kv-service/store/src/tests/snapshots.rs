use std::assert_matches;
use std::io;

use kv_client::command::{Delete, Keys};

use super::*;
use crate::RestoreError;

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// A store with two keys and two sessions. One of the sessions has a reply. The history starts at
/// revision 2.
fn sample() -> Store {
    let mut store = Store::new();
    let tag = SessionTag { session: 1, sequence: 6, lowest_unacknowledged: 5 };
    let log = [
        Entry::command(None, 10, &Command::OpenSession),
        Entry::command(None, 20, &put(b"b", b"text")),
        Entry::command(Some(tag), 30, &single_op(Operation::Increment { key: b"a", delta: -4 })),
        Entry::command(None, 25, &Command::OpenSession),
        Entry::command(None, 0, &Command::Compact { revision: 2 }),
    ];
    apply_all(&mut store, &log);
    store
}

fn restore_error(bytes: &[u8]) -> RestoreError {
    let mut store = sample();
    let error = store.restore(&mut &bytes[..]).unwrap_err();
    assert_eq!(snapshot(&store), snapshot(&Store::new()), "the store is empty after a failed restore");
    *error.downcast().unwrap()
}

#[test]
fn the_format_of_snapshots_has_not_changed() {
    let store = sample();
    let golden = [
        // Header: applied index 5, revision 3, oldest revision 2, cluster time 30.
        concat!(
            "010120000000",
            "0500000000000000",
            "0300000000000000",
            "0200000000000000",
            "1e00000000000000"
        ),
        // The key at revision 2: create_revision, mod_revision, version, lease, lengths, key and
        // value.
        concat!(
            "02012b000000",
            "0200000000000000",
            "0200000000000000",
            "0100000000000000",
            "0000000000000000"
        ),
        concat!("0100", "04000000", "62", "74657874"),
        // The change at revision 3, which sets the key `a`.
        concat!(
            "050129000000",
            "0300000000000000",
            "0300000000000000",
            "0100000000000000",
            "0000000000000000"
        ),
        concat!("0100", "02000000", "61", "2d34"),
        // Session 1: no user, lowest sequence number 5, last active at 30. Session 1 has one reply to
        // request 6 at revision 3: the transaction ran, and its result is -4.
        concat!(
            "030120000000",
            "0100000000000000",
            "0000000000000000",
            "0500000000000000",
            "1e00000000000000"
        ),
        concat!("040131000000", "0100000000000000", "0600000000000000", "0300000000000000"),
        concat!("01", "0100000000000000", "0000000000000000", "fcffffffffffffff"),
        // Session 4, which has no replies.
        concat!(
            "030120000000",
            "0400000000000000",
            "0000000000000000",
            "0000000000000000",
            "1e00000000000000"
        ),
        // End: one key, one change, no lease, two sessions, one reply, and the state hash.
        concat!(
            "ff0138000000",
            "0100000000000000",
            "0100000000000000",
            "0000000000000000",
            "0200000000000000",
            "0100000000000000"
        ),
        "48c4e0319b794a478804fc07746ffaee",
    ]
    .concat();
    assert_eq!(hex(&snapshot(&store)), golden);
}

#[test]
fn a_snapshot_contains_the_users_and_roles() {
    let mut store = sample();
    let added = AccessChange::AddUser { name: "ann".to_owned(), password: None };
    let command = Command::ChangeAccess { secret: Box::new([7; 32]), change: Box::new(added) };
    assert_eq!(apply(&mut store, &command), Outcome::Done);
    let restored = restored(&snapshot(&store));
    assert!(restored.access().find("ann").is_some());
    assert_eq!((restored.access(), restored.checkpoint()), (store.access(), store.checkpoint()));
}

#[test]
fn a_snapshot_with_any_byte_changed_is_refused() {
    let bytes = snapshot(&sample());
    for at in 0..bytes.len() {
        let mut changed = bytes.clone();
        changed[at] ^= 0x10;
        restore_error(&changed);
    }
}

#[test]
fn a_header_with_a_counter_that_could_overflow_is_refused() {
    let format_0 = [&[1, 1, 24, 0, 0, 0][..], &[0; 24]].concat();
    for (bytes, counters) in [
        (format_0, vec![0, 1]),
        (snapshot(&sample()), vec![0, 1, 2]),
        (snapshot(&store_of_version_2()), vec![0, 1, 2, 4, 5]),
    ] {
        for counter in counters {
            let mut changed = bytes.clone();
            changed[6 + 8 * counter..][..8].fill(u8::MAX);
            assert_matches!(restore_error(&changed), RestoreError::Unfit { number: 0, .. }, "{counter}");
        }
    }
}

#[test]
fn a_snapshot_with_missing_or_additional_bytes_is_refused() {
    let mut bytes = snapshot(&sample());
    for length in 0..bytes.len() {
        let error = restore_error(&bytes[..length]);
        assert_matches!(
            &error,
            RestoreError::Read { source, .. } if source.kind() == io::ErrorKind::UnexpectedEof,
            "{length}: {error}"
        );
    }
    bytes.push(1);
    assert_matches!(restore_error(&bytes), RestoreError::TrailingBytes { index: LogIndex(5) });
}

#[test]
fn the_error_for_an_unknown_record_contains_its_kind() {
    let bytes = snapshot(&sample());
    let header = 38;
    let mut newer_kind = bytes.clone();
    newer_kind[header] = 15;
    assert_matches!(restore_error(&newer_kind), RestoreError::Newer { number: 1, kind: 15, version: 1 });
    let mut newer_version = bytes;
    newer_version[header + 1] = 2;
    let error = restore_error(&newer_version);
    assert_matches!(error, RestoreError::Newer { number: 1, kind: 2, version: 2 });
    assert_eq!(
        error.to_string(),
        "snapshot record 1: kind 2 version 2 is unknown (written by a newer release; upgrade this binary)"
    );
}

fn records_of(store: &Store) -> Vec<Vec<u8>> {
    let bytes = snapshot(store);
    let mut records = Vec::new();
    let mut rest = bytes.as_slice();
    while let Some(length) = rest.get(2..6) {
        let length = 6 + u32::from_le_bytes(*length.first_chunk().unwrap()) as usize;
        records.push(rest[..length].to_vec());
        rest = &rest[length..];
    }
    records
}

#[test]
fn a_replaced_record_appears_once_before_its_key_first_changes() {
    let mut store = sample();
    let delete = single_op(Operation::Delete(Delete { keys: Keys::One(b"b"), previous: false }));
    for command in [put(b"b", b"second"), delete, put(b"b", b"third")] {
        apply(&mut store, &command);
    }
    let records = records_of(&store);
    assert_eq!(records.iter().map(|record| record[0]).collect::<Vec<_>>()[..6], [1, 5, 9, 5, 6, 5]);
    // Kind 9 (`REPLACED`) holds a key as it was before its first change in the history: here, `b` at revision 2. Its
    // body has the same layout as that of a `KEY` record.
    let golden =
        ["09012b000000", "0200000000000000", "0200000000000000", "0100000000000000", "0000000000000000"];
    assert_eq!(hex(&records[2]), golden.concat() + "0100040000006274657874");
    assert_eq!(records_of(&restored(&records.concat())), records);
    let mut too_new = records.clone();
    too_new[2][14] = 3;
    assert_matches!(restore_error(&too_new.concat()), RestoreError::Unfit { kind: 9, .. });
    for late in 3..6 {
        let mut moved = records.clone();
        moved[2..=late].rotate_left(1);
        let error = restore_error(&moved.concat());
        assert_matches!(error, RestoreError::Unfit { kind: 9, .. }, "{late}: {error}");
    }
}

#[test]
fn records_in_the_wrong_order_are_refused() {
    let mut records = records_of(&sample());
    assert_eq!(records.iter().map(|record| record[0]).collect::<Vec<_>>(), [1, 2, 5, 3, 4, 3, 255]);
    for (left, right) in [(0, 1), (1, 2), (2, 3), (3, 4)] {
        let mut swapped = records.clone();
        swapped.swap(left, right);
        let error = restore_error(&swapped.concat());
        assert_matches!(error, RestoreError::Unfit { .. }, "{left}: {error}");
    }
    records.remove(1);
    let error = restore_error(&records.concat());
    assert_matches!(error, RestoreError::Unfit { .. } | RestoreError::Counts { .. });
}

#[test]
fn an_empty_store_round_trips() {
    let empty = Store::new();
    assert_eq!(snapshot(&restored(&snapshot(&empty))), snapshot(&empty));
}

#[test]
fn a_write_error_is_returned() {
    struct Full;
    impl io::Write for Full {
        fn write(&mut self, _: &[u8]) -> io::Result<usize> {
            Err(io::ErrorKind::StorageFull.into())
        }
        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }
    assert_eq!(sample().freeze().write_to(&mut Full).unwrap_err().kind(), io::ErrorKind::StorageFull);
}

#[test]
fn the_old_state_is_freed_before_a_snapshot_is_read() {
    /// An empty reader that asserts, when it is read, that the old state has already been freed.
    struct Probe(std::sync::Weak<Access>);
    impl io::Read for Probe {
        fn read(&mut self, _buffer: &mut [u8]) -> io::Result<usize> {
            assert_eq!(self.0.strong_count(), 0);
            Ok(0)
        }
    }
    let mut store = sample();
    let (bytes, probe) = (snapshot(&store), Probe(std::sync::Arc::downgrade(&store.state.access)));
    store.restore(&mut io::Read::chain(probe, &bytes[..])).unwrap();
}
