use std::assert_matches;

use bytes::Bytes;
use proptest::prelude::*;

use super::records::{Page, Record};
use super::*;
use crate::layout::Reader;
use crate::model::Model;

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn encoded(command: &Command<'_>) -> Vec<u8> {
    let mut bytes = Vec::new();
    command.encode(&mut bytes).unwrap();
    bytes
}

/// Commands with their encoded bytes, for each kind that a client can send.
fn samples() -> Vec<(Command<'static>, String)> {
    let single = |operation| Command::Transaction(Transaction::of(operation));
    let range = Keys::Range(KeyRange { start: b"a", end: b"b" });
    let keep = Put { key: b"k", value: None, lease: None, previous: true };
    let leased = Operation::Put(Put { key: b"k", value: Some(b""), lease: Some(7), previous: false });
    let nested = Transaction::of(Operation::delete(b"n")).when(Comparison {
        keys: range,
        relation: Relation::Less,
        target: Target::CreateRevision(9),
    });
    let transaction = Transaction::default()
        .when(Comparison::equal(b"k", Target::Value(b"old")))
        .when(Comparison { keys: Keys::One(b"k"), relation: Relation::NotEqual, target: Target::Lease(3) })
        .then(Operation::put(b"k", b"new"))
        .or_else(Operation::Transaction(nested));
    let absent = Transaction::of(Operation::put(b"k", b"v")).when(Comparison::absent(b"k"));
    let grant = Command::GrantLease { lease: 3, ttl_ms: 1000 };
    let join = |parts: &[&str]| parts.concat();
    vec![
        (single(Operation::put(b"k", b"val")), join(&["0101", "01", "00", "01006b", "0300000076616c"])),
        (single(Operation::Put(keep)), join(&["0101", "01", "07", "01006b"])),
        (single(leased), join(&["0101", "01", "08", "0700000000000000", "01006b", "00000000"])),
        (single(Operation::delete(b"k")), join(&["0101", "02", "00", "00", "01006b"])),
        (
            single(Operation::Delete(Delete { keys: range, previous: true })),
            join(&["0101", "02", "01", "01", "010061", "010062"]),
        ),
        (
            single(Operation::Append { key: b"k", value: b"more" }),
            join(&["0101", "03", "01006b", "040000006d6f7265"]),
        ),
        (
            single(Operation::Increment { key: b"k", delta: -2 }),
            join(&["0101", "04", "feffffffffffffff", "01006b"]),
        ),
        (single(Operation::get(b"k")), join(&["0101", "05", "04000000", "00016b00"])),
        (
            Command::Transaction(absent),
            join(&[
                "0102",
                "0100",
                concat!("00", "01006b", "00", "00", "0000000000000000"),
                "0100",
                concat!("01", "00", "01006b", "0100000076"),
                "0000",
            ]),
        ),
        (
            Command::Transaction(transaction),
            join(&[
                "0102",
                "0200",
                concat!("00", "01006b", "00", "04", "030000006f6c64"),
                concat!("00", "01006b", "01", "03", "0300000000000000"),
                "0100",
                concat!("01", "00", "01006b", "030000006e6577"),
                "0100",
                concat!("06", "0100", "01", "010061", "010062", "02", "01", "0900000000000000"),
                concat!("0100", "02", "00", "00", "01006e", "0000"),
            ]),
        ),
        (Command::Compact { revision: 12 }, join(&["0103", "0c00000000000000"])),
        (Command::OpenSession, "0104".to_owned()),
        (Command::CloseSession { session: 12 }, join(&["0105", "0c00000000000000"])),
        (grant, join(&["0106", "0300000000000000", "e803000000000000"])),
        (Command::RevokeLease { lease: 3 }, join(&["0107", "0300000000000000"])),
        (Command::SkipRevisions { to: 9 }, join(&["010c", "0900000000000000"])),
    ]
}

#[test]
fn the_format_of_commands_has_not_changed() {
    for (command, golden) in samples() {
        assert_eq!(hex(&encoded(&command)), golden, "{command:?}");
    }
}

#[test]
fn the_format_of_leader_only_commands_has_not_changed() {
    let (lease, granted) = (3, 4);
    let deadline = Deadline { lease, granted, at: 5 };
    for (command, golden) in [
        (
            Command::ExpireLeases { term: 2, leases: vec![(lease, granted)] },
            concat!("0108", "0200000000000000", "0300000000000000", "0400000000000000"),
        ),
        (
            Command::SetDeadlines { term: 2, deadlines: vec![deadline] },
            concat!("0109", "0200000000000000", "0300000000000000", "0400000000000000", "0500000000000000"),
        ),
        (Command::EndSessions { idle_since: 6 }, concat!("010a", "0600000000000000")),
    ] {
        let bytes = encoded(&command);
        assert_eq!(hex(&bytes), golden, "{command:?}");
        assert_eq!(Command::parse(&bytes), Ok(command));
        assert_eq!(Command::validate(&bytes), Err(CommandError::OnlyByLeader { kind: bytes[1] }));
    }
}

#[test]
fn the_format_of_watch_events_has_not_changed() {
    let meta = KeyMeta { create_revision: 1, mod_revision: 2, version: 2, lease: 0 };
    let new = KeyValue { meta, key: b"k", value: b"v" };
    let previous = KeyValue { meta: KeyMeta { mod_revision: 1, version: 1, ..meta }, key: b"k", value: b"" };
    let changes = [
        ChangeRecord { new, previous: None },
        ChangeRecord { new, previous: Some(previous) },
        ChangeRecord::deletion(3, b"k"),
    ];
    let mut bytes = Vec::new();
    changes.iter().for_each(|change| change.encode(&mut bytes));
    let [one, two] = ["0100000000000000", "0200000000000000"];
    let zeros = "0".repeat(16);
    let new = [one, two, two, &zeros, "0100", "01000000", "6b", "76"].concat();
    let previous = [one, one, one, &zeros, "0100", "00000000", "6b"].concat();
    let deletion = [&zeros, "0300000000000000", &zeros, &zeros, "0100", "00000000", "6b"].concat();
    assert_eq!(hex(&bytes), ["00", &new, "01", &new, &previous, "00", &deletion].concat());
    assert_eq!(ChangeRecords::new(&bytes).collect::<Result<Vec<_>, _>>().unwrap(), changes);
}

#[test]
fn an_encoded_command_is_parsed_and_a_truncated_one_is_refused() {
    for (command, _) in &samples() {
        let mut bytes = encoded(command);
        assert_eq!(Command::validate(&bytes).as_ref(), Ok(command));
        for length in 0..bytes.len() {
            let error = Command::parse(&bytes[..length]).unwrap_err();
            assert_matches!(error, CommandError::Truncated { .. }, "{command:?} at {length}: {error}");
        }
        bytes.extend([0, 0]);
        assert_eq!(Command::parse(&bytes), Err(CommandError::TrailingBytes { found: 2 }));
    }
}

#[test]
fn only_unknown_versions_kinds_and_tags_count_as_newer() {
    let assert_newer = |bytes: &[u8], field, found| {
        assert_eq!(Command::parse(bytes), Err(CommandError::Newer { field, found }));
    };
    assert_newer(&[2, 1], Field::Version, 2);
    assert_newer(&[1, 13], Field::Kind, 13);
    assert_newer(&[1, 1, 7], Field::Operation, 7);
    assert_newer(&[1, 1, 1, 16], Field::Flags, 16);
    assert_newer(&[1, 1, 2, 2], Field::Flags, 2);
    assert_newer(&[1, 1, 2, 0, 2], Field::Keys, 2);
    assert_newer(&[1, 2, 1, 0, 0, 1, 0, b'k', 4], Field::Relation, 4);
    assert_newer(&[1, 2, 1, 0, 0, 1, 0, b'k', 0, 6], Field::Target, 6);
    assert!(CommandError::Newer { field: Field::Kind, found: 9 }.is_newer());
    assert!(!CommandError::Truncated { field: Field::Kind }.is_newer());
}

#[test]
fn encoding_and_validation_check_limits_but_parsing_does_not() {
    let long_key = [b'k'; MAX_KEY_BYTES + 1];
    let long_value = vec![0; MAX_VALUE_BYTES + 1];
    let put = |key, value| Transaction::of(Operation::put(key, value));
    let expecting = |value| put(b"k", b"").when(Comparison::equal(b"k", Target::Value(value)));
    let many = |count| Transaction { then: vec![Operation::get(b"k"); count], ..Transaction::default() };
    let deep = |depth| (1..depth).fold(many(1), |inner, _| Transaction::of(Operation::Transaction(inner)));
    let cases = [
        (put(b"", b""), Field::Key, 0, 1, 4096),
        (put(&long_key, b""), Field::Key, 4097, 1, 4096),
        (put(b"k", &long_value), Field::Value, 1_572_865, 0, 1_572_864),
        (expecting(&long_value), Field::Expected, 1_572_865, 0, 1_572_864),
        (many(1025), Field::Operations, 1025, 0, 1024),
        (deep(9), Field::Depth, 9, 1, 8),
    ];
    for (transaction, field, found, least, most) in cases {
        let mut out = Vec::new();
        let error = CommandError::Limit { field, found, least, most };
        assert_eq!(Command::Transaction(transaction).encode(&mut out), Err(error));
        assert!(out.is_empty());
    }
    assert!(Command::validate(&encoded(&Command::Transaction(deep(8)))).is_ok());
    let empty_key = [&[1, 1, 4][..], &[0; 8], &[0, 0]].concat();
    assert!(Command::parse(&empty_key).is_ok());
    let error = Command::validate(&empty_key).unwrap_err();
    assert_eq!(error.to_string(), "key is 0 bytes (expected 1 to 4096)");
}

#[test]
fn a_comparison_and_a_put_of_maximum_length_are_within_the_limit() {
    let value = vec![0; MAX_VALUE_BYTES];
    let key = [0; MAX_KEY_BYTES];
    let longest =
        Transaction::of(Operation::put(&key, &value)).when(Comparison::equal(&key, Target::Value(&value)));
    assert!(encoded(&Command::Transaction(longest)).len() <= MAX_COMMAND_BYTES);
}

/// `then` and `or_else` may change the same key, because only one of the two branches runs.
#[test]
fn a_transaction_changes_each_key_at_most_once() {
    let put = || Operation::put(b"k", b"v");
    let delete = |start, end| {
        Operation::Delete(Delete { keys: Keys::Range(KeyRange { start, end }), previous: false })
    };
    let nested = |operation| Operation::Transaction(Transaction::of(operation));
    let check = |operations: Vec<_>| {
        let command = Command::Transaction(Transaction { then: operations, ..Transaction::default() });
        command.encode(&mut Vec::new())
    };
    for twice in [
        vec![put(), put()],
        vec![put(), Operation::delete(b"k")],
        vec![delete(b"a", b"z"), put()],
        vec![put(), nested(Operation::Increment { key: b"k", delta: 1 })],
        vec![nested(put()), nested(Operation::Append { key: b"k", value: b"" })],
        vec![Operation::Transaction(Transaction::of(put()).then(Operation::delete(b"k")))],
    ] {
        assert_eq!(check(twice), Err(CommandError::ChangedTwice { key: "k".to_owned() }));
    }
    assert!(check(vec![delete(b"a", b"c"), delete(b"b", b"d"), put(), Operation::get(b"k")]).is_ok());
    let either = Transaction::of(put()).when(Comparison::absent(b"k")).or_else(Operation::delete(b"k"));
    assert!(check(vec![Operation::Transaction(either)]).is_ok());
}

/// Without a limit for results, a short transaction could make every node allocate gigabytes of
/// memory.
#[test]
fn results_that_are_too_long_are_not_collected() {
    let meta = KeyMeta { create_revision: 1, mod_revision: 1, version: 1, lease: 0 };
    let value = vec![0; MAX_VALUE_BYTES];
    let mut results = ResultWriter::default();
    for _ in 0..100 {
        results.one(Some(KeyValue { meta, key: b"k", value: &value }));
        results.many(&value);
    }
    assert!(results.is_too_long());
    assert!(results.into_bytes().len() <= MAX_RESULT_BYTES + 2 * MAX_VALUE_BYTES);
}

/// Applies transactions to the reference model of the store, and decodes their results.
#[test]
fn decoded_results_match_the_operations_that_ran() {
    let mut model = Model::default();
    let mut run = |transaction: Transaction<'static>| {
        let reply = model.apply(None, 0, &Command::Transaction(transaction.clone()));
        let Outcome::Ran { succeeded, dropped: false } = reply.outcome else { panic!("{reply:?}") };
        TransactionResult::decode(&transaction, succeeded, &reply.results)
    };
    let meta = KeyMeta { create_revision: 2, mod_revision: 2, version: 1, lease: 0 };
    let record = |key, value| Record { key: Bytes::from_static(key), value: Bytes::from_static(value), meta };
    let first = Transaction::of(Operation::put(b"a", b"1"))
        .then(Operation::Append { key: b"b", value: b"xyz" })
        .then(Operation::Increment { key: b"n", delta: -7 })
        .then(Operation::get(b"b"))
        .then(Operation::get(b"none"));
    let results = vec![
        OperationResult::Put { previous: None },
        OperationResult::Appended { length: 3 },
        OperationResult::Incremented { value: -7 },
        OperationResult::Found(Some(record(b"b", b"xyz"))),
        OperationResult::Found(None),
    ];
    assert_eq!(run(first), Ok(TransactionResult { succeeded: true, results }));
    let nested = Transaction::of(Operation::get(b"a")).when(Comparison::absent(b"a")).or_else(
        Operation::Read(Query::Range(RangeQuery { limit: 1, total: true, ..RangeQuery::default() })),
    );
    let second = Transaction::of(Operation::Put(Put { key: b"a", value: None, lease: None, previous: true }))
        .then(Operation::Delete(Delete { keys: Keys::One(b"b"), previous: true }))
        .then(Operation::Transaction(nested));
    let rewritten = Record { meta: KeyMeta { mod_revision: 3, version: 2, ..meta }, ..record(b"a", b"1") };
    let page = Page { records: vec![rewritten], more: true, total: 2 };
    let inner = TransactionResult { succeeded: false, results: vec![OperationResult::Page(page)] };
    let results = vec![
        OperationResult::Put { previous: Some(record(b"a", b"1")) },
        OperationResult::Deleted { count: 1, previous: vec![record(b"b", b"xyz")] },
        OperationResult::Transaction(inner),
    ];
    assert_eq!(run(second), Ok(TransactionResult { succeeded: true, results }));
    let increment = Transaction::of(Operation::Increment { key: b"n", delta: 1 });
    for length in [0, 7, 9] {
        let bytes = Bytes::from(vec![0; length]);
        assert_eq!(TransactionResult::decode(&increment, true, &bytes), Err(ResultsError));
    }
}

#[test]
fn the_format_of_the_envelope_has_not_changed() {
    let tag = Some(SessionTag { session: 5, sequence: 9, lowest_unacknowledged: 8 });
    let envelope = Envelope { tag, user: UserId(7), cluster_time_micros: 1_000_000 };
    let golden = concat!(
        "0100",
        "0500000000000000",
        "0900000000000000",
        "0100",
        "0700000000000000",
        "40420f0000000000"
    );
    assert_eq!(hex(&envelope.to_bytes()), golden);
    let entry = [&envelope.to_bytes()[..], b"command"].concat();
    assert_eq!(Envelope::split(&entry), Ok((envelope, &b"command"[..])));
    let bare = Envelope { cluster_time_micros: 3, ..Envelope::default() };
    assert_eq!(Envelope::split(&bare.to_bytes()), Ok((bare, &b""[..])));
}

#[test]
fn a_truncated_or_newer_envelope_is_refused() {
    let bytes = Envelope::default().to_bytes();
    for length in 0..ENVELOPE_BYTES {
        assert_eq!(
            Envelope::split(&bytes[..length]),
            Err(CommandError::Truncated { field: Field::Envelope })
        );
    }
    for (at, field) in [(0, Field::EnvelopeVersion), (1, Field::EnvelopeFlags)] {
        let mut newer = bytes;
        newer[at] = 4;
        assert_eq!(Envelope::split(&newer), Err(CommandError::Newer { field, found: 4 }));
    }
}

#[test]
fn a_session_tag_names_a_session_and_stays_within_the_window() {
    let check = |session, sequence, lowest_unacknowledged| {
        SessionTag { session, sequence, lowest_unacknowledged }.check().is_ok()
    };
    assert!(check(1, 0, 0) && check(1, 1023, 0) && check(1, u64::MAX, u64::MAX));
    assert!(!check(0, 1, 1), "session 0");
    assert!(!check(1, 1024, 0), "beyond the window");
    assert!(!check(1, 4, 5), "below the window");
    let mut bytes = Envelope::default().to_bytes();
    bytes[10] = 1;
    assert_matches!(Envelope::split(&bytes), Err(CommandError::SessionTag { session: 0, .. }));
}

#[test]
fn the_format_of_outcomes_has_not_changed() {
    let outcomes = [
        Outcome::Done,
        Outcome::Ran { succeeded: true, dropped: false },
        Outcome::SessionOpened { session: 5 },
        Outcome::KeyMissing,
        Outcome::NotANumber,
        Outcome::Overflow,
        Outcome::ValueTooLong { length: 7, most: 8 },
        Outcome::LeaseUnknown { lease: 9 },
        Outcome::Compacted { oldest: 2 },
        Outcome::FutureRevision { newest: 3 },
        Outcome::SessionUnknown { session: 10 },
        Outcome::SequenceStale { lowest: 11 },
        Outcome::Malformed,
        Outcome::LeaseGranted { lease: 12 },
        Outcome::LeaseExists { lease: 13 },
        Outcome::CopiesTooMuch { bytes: 7, most: 8 },
        Outcome::Access(AccessError::Denied),
    ];
    for (code, outcome) in (0..).zip(outcomes) {
        let bytes = outcome.to_bytes();
        assert_eq!(bytes[0], code, "{outcome:?}");
        assert_eq!(Outcome::read(&mut Reader::new(&bytes)), Some(outcome));
        assert_eq!(Outcome::read(&mut Reader::new(&bytes[..16])), None);
    }
    assert_eq!(hex(&outcomes[1].to_bytes()), concat!("01", "0100000000000000", "0000000000000000"));
    assert_eq!(hex(&outcomes[6].to_bytes()), concat!("06", "0700000000000000", "0800000000000000"));
    for unknown in [[17; 1].as_slice(), &[16, 14], &[0, 1], &[1, 2]] {
        let mut bytes = [0; Outcome::BYTES];
        bytes[..unknown.len()].copy_from_slice(unknown);
        assert_eq!(Outcome::read(&mut Reader::new(&bytes)), None);
    }
}

proptest! {
    #[test]
    fn random_bytes_never_make_the_parser_panic(bytes: Vec<u8>, kind in 0u8..=12) {
        let with_head = [&[1, kind][..], &bytes].concat();
        for bytes in [&bytes, &with_head] {
            if let Ok(command) = Command::validate(bytes) {
                prop_assert_eq!(&encoded(&command), bytes);
            }
        }
    }

    #[test]
    fn the_range_of_a_prefix_holds_exactly_the_keys_that_begin_with_it(
        prefix in prop::collection::vec(prop::sample::select(vec![0u8, 1, 254, 255]), 0..4),
        key in prop::collection::vec(prop::sample::select(vec![0u8, 1, 254, 255]), 1..6),
    ) {
        let end = prefix_end(&prefix);
        let range = KeyRange { start: &prefix, end: &end };
        prop_assert_eq!(range.contains(&key), key.starts_with(&prefix));
    }
}

#[test]
fn appended_results_count_their_skipped_values() {
    let mut nested = ResultWriter::default();
    nested.skip_many(100);
    let length = nested.length();
    let mut results = ResultWriter::default();
    results.append(nested);
    assert_eq!(results.length(), length);
    assert!(!results.is_complete());
}
