//! Helpers for the backup fuzz targets: sample logs, and a check for restored stores.

use kv_client::command::{
    AccessChange, Comparison, Deadline, Delete, Envelope, KeyRange, Keys, Operation, PasswordHash,
    Permission, Put, Query, ROOT, RangeQuery, Relation, SessionTag, Target,
};
use raft_core::block::{BlockBuilder, EntryKind};
use raft_core::types::Term;

use super::*;

/// Checks that a node can load the snapshot of a store.
pub fn check_snapshot(store: &Store) {
    let (mut snapshot, mut loaded) = (Vec::new(), Store::new());
    store.freeze().write_to(&mut snapshot).expect("writing to a Vec cannot fail");
    loaded.restore(&mut &snapshot[..]).expect("a node loads its own snapshot");
    assert_eq!(loaded.checkpoint(), store.checkpoint());
}

pub fn empty_store(cluster_version: u32) -> Store {
    Store::with_state(State { cluster_version, ..State::default() })
}

/// Builds a block starting at index `first`. Panics if `payloads` is empty.
pub fn block(first: u64, payloads: &[impl AsRef<[u8]>]) -> Block {
    let mut block = BlockBuilder::new();
    payloads.iter().for_each(|payload| block.push(EntryKind::Normal, &[payload.as_ref()]));
    block.finish(LogIndex(first), Term(1)).expect("the block has an entry")
}

/// Returns the payloads of three sample logs, which exercise keys, leases and users. Every put writes `value`.
pub fn sample_logs(value: &[u8]) -> [Vec<Vec<u8>>; 3] {
    let (single_op, keys) =
        (|operation| Command::Transaction(Transaction::of(operation)), Keys::Range(KeyRange::default()));
    let transaction = Transaction {
        compare: vec![Comparison { keys, relation: Relation::Less, target: Target::Version(9) }],
        then: vec![
            Operation::Increment { key: b"n", delta: 1 },
            Operation::Read(Query::Range(RangeQuery::default())),
        ],
        or_else: vec![Operation::Append { key: b"a", value: b"more" }],
    };
    let with_keys = [
        single_op(Operation::put(b"a", value)),
        single_op(Operation::put(b"b", value)),
        Command::Transaction(transaction),
        single_op(Operation::Delete(Delete { keys: Keys::One(b"a"), previous: true })),
        Command::Compact { revision: 3 },
    ];
    let with_leases = [
        Command::GrantLease { lease: 7, ttl_ms: 1000 },
        single_op(Operation::Put(Put { key: b"a", value: Some(value), lease: Some(7), previous: true })),
        Command::SetDeadlines { term: 1, deadlines: vec![Deadline { lease: 7, granted: 2, at: 5 }] },
        Command::ExpireLeases { term: 1, leases: vec![(7, 1)] },
        Command::SkipRevisions { to: 9 },
    ];
    let password = Some(PasswordHash { iterations: 1, salt: [1; 16], hash: [2; 32] });
    let permission = Permission { start: b"a".to_vec(), end: Vec::new(), read: true, write: false };
    let with_users = [
        AccessChange::AddUser { name: ROOT.into(), password },
        AccessChange::AddRole { name: "r".into() },
        AccessChange::Permit { role: "r".into(), permission },
        AccessChange::GrantRole { user: ROOT.into(), role: ROOT.into() },
        AccessChange::Enable,
    ];
    let with_users =
        with_users.map(|change| Command::ChangeAccess { secret: Box::default(), change: Box::new(change) });
    let encode = |(command, sequence): (Command<'_>, u64)| {
        let tag =
            (sequence % 2 == 1).then_some(SessionTag { session: 1, sequence, lowest_unacknowledged: 1 });
        let mut payload = Envelope { tag, ..Envelope::default() }.to_bytes().to_vec();
        let is_wide = matches!(&command, Command::Transaction(txn) if txn.then.len() > 1);
        let encoded = if is_wide { command.encode_wide(&mut payload) } else { command.encode(&mut payload) };
        encoded.expect("the samples are valid");
        payload
    };
    [with_keys, with_leases, with_users]
        .map(|log| [Command::OpenSession].into_iter().chain(log).zip(0..).map(encode).collect())
}
