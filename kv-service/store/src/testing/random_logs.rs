//! Generates random logs.

use std::sync::LazyLock;

use kv_client::command::{
    CommandError, Comparison, Deadline, Delete, KeyRange, Keys, Order, Put, Query, RangeQuery, Relation,
    RevisionBounds, SortBy, Target,
};
use proptest::prelude::*;
use proptest::test_runner::TestCaseError;

use super::*;

/// The description of a random log entry.
#[derive(Clone, Debug)]
pub(crate) struct Step {
    /// In a `CloseSession` command, the session id is a random placeholder, which [`for_each_step`] replaces with the
    /// id of a session.
    command: Command<'static>,
    /// The parts of the session tag: a number that selects the session, the sequence number, and
    /// how far the lowest unacknowledged sequence number is below it.
    tag: Option<(u8, u64, u64)>,
    time: u64,
}

const VALUES: [&[u8]; 7] = [b"", b"0", b"-17", b"9223372036854775807", b"text", b"+5", &[b'v'; 300]];

/// Short and long keys that share prefixes.
pub(crate) static KEYS: LazyLock<Vec<Vec<u8>>> = LazyLock::new(|| {
    let padding = |number: u8| vec![b'-'; if number.is_multiple_of(3) { 29 } else { 0 }];
    (0..12).map(|number| [&b"k"[..], &padding(number), number.to_string().as_bytes()].concat()).collect()
});

fn key() -> impl Strategy<Value = &'static [u8]> {
    (0..KEYS.len()).prop_map(|number| &KEYS[number][..])
}

fn value() -> impl Strategy<Value = &'static [u8]> {
    prop::sample::select(&VALUES[..])
}

fn keys() -> impl Strategy<Value = Keys<'static>> {
    let range = (key(), key()).prop_map(|(start, end)| Keys::Range(KeyRange { start, end }));
    prop_oneof![3 => key().prop_map(Keys::One), 1 => range]
}

fn comparison() -> impl Strategy<Value = Comparison<'static>> {
    let relation =
        prop::sample::select(vec![Relation::Equal, Relation::NotEqual, Relation::Less, Relation::Greater]);
    let target = prop_oneof![
        (0u64..4).prop_map(Target::Version),
        (0u64..20).prop_map(Target::CreateRevision),
        (0u64..20).prop_map(Target::ModRevision),
        (0u64..2).prop_map(Target::Lease),
        value().prop_map(Target::Value),
    ];
    (keys(), relation, target).prop_map(|(keys, relation, target)| Comparison { keys, relation, target })
}

fn query() -> impl Strategy<Value = Query> {
    let revision = || prop_oneof![3 => Just(0), 1 => 0u64..30];
    let by = vec![SortBy::Key, SortBy::Version, SortBy::CreateRevision, SortBy::ModRevision, SortBy::Value];
    let order =
        (prop::sample::select(by), any::<bool>()).prop_map(|(by, descending)| Order { by, descending });
    let bounds = prop_oneof![
        2 => Just([0; 4]),
        1 => [0u64..20, 0..20, 0..20, 0..20],
    ];
    let bounds = bounds.prop_map(|[least_mod, most_mod, least_create, most_create]| RevisionBounds {
        least_mod,
        most_mod,
        least_create,
        most_create,
    });
    let range = (key(), key(), revision(), 0u32..6, order, bounds, any::<[bool; 2]>()).prop_map(
        |(start, end, revision, limit, order, bounds, [keys_only, total])| {
            let (start, end, after) = (start.to_vec(), end.to_vec(), Vec::new());
            Query::Range(RangeQuery { start, end, after, revision, limit, order, keys_only, total, bounds })
        },
    );
    prop_oneof![
        (key(), revision()).prop_map(|(key, revision)| Query::Get { key: key.to_vec(), revision }),
        range
    ]
}

fn operation() -> impl Strategy<Value = Operation<'static>> {
    let lease = prop_oneof![8 => Just(Some(0)), 2 => Just(None), 2 => (1u64..9).prop_map(Some)];
    let put = (key(), prop::option::weighted(0.8, value()), lease, any::<bool>());
    let put =
        put.prop_map(|(key, value, lease, previous)| Operation::Put(Put { key, value, lease, previous }));
    let delete = (keys(), any::<bool>());
    prop_oneof![
        8 => put,
        3 => delete.prop_map(|(keys, previous)| Operation::Delete(Delete { keys, previous })),
        3 => (key(), value()).prop_map(|(key, value)| Operation::Append { key, value }),
        3 => (key(), any::<i64>()).prop_map(|(key, delta)| Operation::Increment { key, delta }),
        3 => query().prop_map(Operation::Read),
    ]
}

pub(crate) fn transaction() -> impl Strategy<Value = Transaction<'static>> {
    let transaction_of = |operation: BoxedStrategy<Operation<'static>>| {
        let list = |max_len| prop::collection::vec(operation.clone(), 0..max_len);
        let parts = (prop::collection::vec(comparison(), 0..3), list(4), list(3));
        parts.prop_map(|(compare, then, or_else)| Transaction { compare, then, or_else })
    };
    let nested = transaction_of(operation().boxed()).prop_map(Operation::Transaction);
    prop_oneof![
        3 => operation().prop_map(Transaction::of),
        3 => transaction_of(prop_oneof![5 => operation(), 1 => nested].boxed()),
    ]
}

/// Creates random logs. The logs use few sessions and sequence numbers, so that many requests are
/// repeated, late, or use an unknown session. No transaction changes a key twice.
pub(crate) fn logs() -> impl Strategy<Value = Vec<Step>> {
    let command = prop_oneof![
        20 => transaction().prop_map(Command::Transaction),
        1 => (0u64..60).prop_map(|revision| Command::Compact { revision }),
        2 => Just(Command::OpenSession),
        1 => any::<u8>().prop_map(|choice| Command::CloseSession { session: choice.into() }),
        3 => (0u64..9, 500u64..502).prop_map(|(lease, ttl_ms)| Command::GrantLease { lease, ttl_ms }),
        1 => (1u64..9).prop_map(|lease| Command::RevokeLease { lease }),
        1 => (0u64..3, prop::collection::vec((1u64..9, 0u64..3), 0..4)).prop_map(|(term, leases)| Command::ExpireLeases { term, leases }),
        1 => (0u64..3, prop::collection::vec((1u64..9, 0u64..3, 0u64..2), 0..4)).prop_map(|(term, deadlines)| {
            let deadline = |(lease, granted, at)| Deadline { lease, granted, at };
            Command::SetDeadlines { term, deadlines: deadlines.into_iter().map(deadline).collect() }
        }),
        1 => (0u64..1000).prop_map(|idle_since| Command::EndSessions { idle_since }),
        1 => (0u64..60).prop_map(|to| Command::SkipRevisions { to }),
    ];
    let tag = prop::option::weighted(0.7, (any::<u8>(), 0u64..12, 0u64..5));
    let step = (command, tag, 0u64..1000).prop_map(|(command, tag, time)| Step { command, tag, time });
    let is_valid = |step: &Step| {
        !matches!(
            step.command.encode(&mut Vec::new()),
            Err(CommandError::ChangedTwice { .. } | CommandError::Limit { .. })
        )
    };
    prop::collection::vec(step, 0..100).prop_map(move |mut steps| {
        steps.retain(is_valid);
        steps
    })
}

/// Calls `visit` with the tag, time and command of each step. The session id in a tag is the index
/// of an earlier `OpenSession` entry, or the unknown id 9999.
pub(crate) fn for_each_step(
    log: &[Step],
    mut visit: impl FnMut(Option<SessionTag>, u64, &Command<'_>) -> Result<(), TestCaseError>,
) -> Result<(), TestCaseError> {
    let (mut sessions, mut grants) = (vec![9999], [0u64; 9]);
    // Lease commands include the index of the entry that granted the lease. This closure returns that index if `below`
    // is 0 or 1, and a deliberately wrong index if it is 2.
    let grant_index =
        |grants: &[u64; 9], lease: u64, below: u64| grants[lease as usize].saturating_sub(below / 2);
    for (step, index) in log.iter().zip(1u64..) {
        let session = |choice: u8| sessions[usize::from(choice) % sessions.len()];
        let tag = step.tag.map(|(choice, sequence, below)| SessionTag {
            session: session(choice),
            sequence,
            lowest_unacknowledged: sequence.saturating_sub(below),
        });
        match &step.command {
            Command::CloseSession { session: choice } => {
                visit(tag, step.time, &Command::CloseSession { session: session(*choice as u8) })?;
            }
            Command::ExpireLeases { term, leases } => {
                let granted = |&(lease, below): &(u64, u64)| (lease, grant_index(&grants, lease, below));
                let leases = leases.iter().map(granted).collect();
                visit(tag, step.time, &Command::ExpireLeases { term: *term, leases })?;
            }
            Command::SetDeadlines { term, deadlines } => {
                let resolve_grant = |&deadline: &Deadline| Deadline {
                    granted: grant_index(&grants, deadline.lease, deadline.granted),
                    ..deadline
                };
                let deadlines = deadlines.iter().map(resolve_grant).collect();
                visit(tag, step.time, &Command::SetDeadlines { term: *term, deadlines })?;
            }
            command => visit(tag, step.time, command)?,
        }
        if let Command::GrantLease { lease, .. } = step.command {
            grants[lease as usize] = index;
        }
        if step.command == Command::OpenSession {
            sessions.push(index);
        }
    }
    Ok(())
}

pub(crate) fn entries(log: &[Step]) -> Vec<Entry> {
    let mut entries = Vec::new();
    for_each_step(log, |tag, time, command| {
        entries.push(Entry::command(tag, time, command));
        Ok(())
    })
    .unwrap();
    entries
}
