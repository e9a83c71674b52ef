//! The commands of the simulated clients.

use kv_client::command::{
    Command, Comparison, Delete, Envelope, KeyRange, Keys, Operation, Put, Query, RangeQuery, Relation,
    SessionTag, Target, Transaction,
};
use raft_core::testing::cluster::Command as Drawn;
use raft_core::testing::dice::Dice;
use raft_core::types::LogIndex;

/// Keys that hold account balances. Transfers move amounts between them.
const ACCOUNTS: [&[u8]; 4] = [b"a0", b"a1", b"a2", b"a3"];
const LISTS: [&[u8]; 2] = [b"l0", b"l1"];

/// Turns a command that the simulator generated into a log entry, stamped with the cluster time `time`.
///
/// Client 0 uses no session. Every other client opens a session with its first command. Until the session is open, the
/// client's later commands are encoded as empty entries, which are invalid.
pub(super) fn entry(time: u64, drawn: Drawn, session: Option<LogIndex>) -> Vec<u8> {
    let Drawn { client, seq, padding, .. } = drawn;
    let sequence = u64::from(seq);
    let tag = match (client, seq, session) {
        (0, ..) => None,
        (_, 1, _) => return encode(None, time, &Command::OpenSession),
        (.., None) => return Vec::new(),
        (.., Some(LogIndex(session))) => {
            Some(SessionTag { session, sequence, lowest_unacknowledged: sequence })
        }
    };
    let mut dice = Dice::new(sequence, client.into());
    let text = format!("{client}.{seq};{}", "x".repeat((padding / 8).into()));
    encode(tag, time, &random_command(&mut dice, sequence, text.as_bytes()))
}

pub(super) fn encode(tag: Option<SessionTag>, cluster_time_micros: u64, command: &Command<'_>) -> Vec<u8> {
    let mut entry = Envelope { tag, cluster_time_micros, ..Envelope::default() }.to_bytes().to_vec();
    command.encode(&mut entry).unwrap();
    entry
}

fn random_command<'a>(dice: &mut Dice, sequence: u64, text: &'a [u8]) -> Command<'a> {
    let (account, list) = (dice.place(ACCOUNTS.len()), dice.pick(&LISTS));
    let (from, to) = (ACCOUNTS[account], ACCOUNTS[(account + 1) % ACCOUNTS.len()]);
    let delta = 1 + i64::try_from(dice.below(100)).unwrap();
    let transfer = Transaction::of(Operation::Increment { key: from, delta: -delta })
        .then(Operation::Increment { key: to, delta });
    let all_lists = Delete { keys: Keys::Range(KeyRange { start: b"l", end: b"m" }), previous: false };
    let lease = dice.below(3);
    Command::Transaction(match dice.below(10) {
        0..4 => transfer.then(Operation::Append { key: list, value: text }),
        4..7 => {
            let zero = Target::Value(b"0");
            let is_overdrawn = Comparison { keys: Keys::One(from), relation: Relation::Less, target: zero };
            transfer.when(is_overdrawn).or_else(Operation::put(b"rich", text)).or_else(Operation::get(from))
        }
        7 => Transaction::of(Operation::Delete(all_lists)).then(Operation::put(b"cleared", text)),
        8 if sequence.is_multiple_of(3) => return Command::GrantLease { lease: 1 + lease, ttl_ms: 500 },
        9 if sequence.is_multiple_of(12) => return Command::RevokeLease { lease: 1 + lease },
        9 if sequence.is_multiple_of(5) => {
            let put = Put { key: list, value: Some(text), lease: Some(1 + lease), previous: false };
            Transaction::of(Operation::Put(put))
        }
        8 => {
            let past = RangeQuery {
                revision: sequence * dice.below(6),
                total: true,
                limit: 2,
                ..RangeQuery::default()
            };
            Transaction::of(Operation::put(list, text)).then(Operation::Read(Query::Range(past)))
        }
        _ => return Command::Compact { revision: sequence * (1 + dice.below(4)) },
    })
}
