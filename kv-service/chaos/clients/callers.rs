//! The clients that make random reads and writes.

use std::time::Duration;

use kv_client::command::{
    Comparison, Keys, Operation, OperationResult, Query, RangeQuery, Relation, Target, Transaction,
};
use kv_client::protocol::Consistency;
use kv_client::{ReadOptions, Record as Register};
use raft_core::rng::Rng;

use super::{Recorder, encode};
use crate::record::Record;

/// The number of keys of each type. A key's first letter is its type: `r` for a register (overwritten by
/// puts), `l` for a list (appended to), `c` for a counter, and `a` for an account (used in transfers).
pub(super) const KEYS_PER_TYPE: u64 = 5;
/// The number of changes after which a list is deleted.
const MAX_LIST_CHANGES: u64 = 40;
/// The longest pause between two calls, in microseconds.
pub(super) const MAX_PAUSE_US: u64 = 10_000;

pub(super) struct Caller {
    recorder: Recorder,
    rng: Rng,
    /// The highest revision that this caller has seen.
    revision: u64,
    /// The register key that this caller read last, with its value. The next compare-and-swap expects that
    /// value.
    register: Option<Register>,
}

impl Caller {
    pub(super) const fn new(recorder: Recorder, rng: Rng) -> Self {
        Self { recorder, rng, revision: 1, register: None }
    }

    /// Makes calls until the run is stopped. Returns their record.
    pub(super) async fn run(mut self) -> Record {
        while !self.recorder.shared.is_stopped() {
            let (command, read_options) =
                if self.rng.below(2) == 0 { (self.write(), None) } else { self.read() };
            if let Some((revision, result)) = self.recorder.call(command, read_options).await {
                self.revision = self.revision.max(revision);
                if let Some(OperationResult::Found(Some(record))) = result.results.first()
                    && record.key.starts_with(b"r")
                {
                    self.register = Some(record.clone());
                }
            }
            tokio::time::sleep(Duration::from_micros(self.rng.below(MAX_PAUSE_US))).await;
        }
        Record { calls: self.recorder.close().await, ..Record::default() }
    }

    fn key(&mut self, kind: char) -> String {
        format!("{kind}{}", self.rng.below(KEYS_PER_TYPE))
    }

    /// Returns a random write. Its values contain a unique number, so the checker (module `judge`) can tell
    /// which call wrote them.
    fn write(&mut self) -> Vec<u8> {
        let id = self.recorder.shared.next_id();
        let (value, token, delta) = (id.to_string(), format!("{id};"), id.cast_signed());
        let [register, list, counter, from, to] = ['r', 'l', 'c', 'a', 'a'].map(|kind| self.key(kind));
        let put = Operation::put(register.as_bytes(), value.as_bytes());
        let append = Operation::Append { key: list.as_bytes(), value: token.as_bytes() };
        let increment = |key, delta| Operation::Increment { key, delta };
        let transaction = match self.rng.below(12) {
            0 | 1 => Transaction::of(put),
            2 => Transaction::of(append),
            3 | 4 => Transaction::of(increment(counter.as_bytes(), delta)),
            5 | 6 => return self.compare_and_swap(&value),
            // Tests atomicity. The increment fails if the list contains items, because a list is not a
            // number. The store must then also discard the put in the same transaction.
            7 => Transaction::of(put).then(increment(list.as_bytes(), delta)),
            8 | 9 => {
                let keys = Keys::One(list.as_bytes());
                let target = Target::Version(MAX_LIST_CHANGES);
                Transaction::of(append)
                    .when(Comparison { keys, relation: Relation::Less, target })
                    .or_else(Operation::delete(list.as_bytes()))
                    .or_else(put)
            }
            _ if from == to => Transaction::of(put).then(append),
            // This transaction moves an amount between two accounts, so the sum of all accounts
            // stays 0.
            _ => Transaction::of(increment(from.as_bytes(), -delta))
                .then(increment(to.as_bytes(), delta))
                .then(Operation::Read(Query::Range(range("a", "b")))),
        };
        encode(transaction)
    }

    /// Returns a compare-and-swap on the key in `self.register`. The swap succeeds if the key still has the
    /// value that this caller last read.
    fn compare_and_swap(&self, value: &str) -> Vec<u8> {
        let (key, comparison) = match &self.register {
            Some(Register { key, value, .. }) => (&key[..], Comparison::equal(key, Target::Value(value))),
            None => (&b"r0"[..], Comparison::absent(b"r0")),
        };
        let put = Transaction::of(Operation::put(key, value.as_bytes()));
        encode(put.when(comparison).or_else(Operation::get(key)))
    }

    /// Returns a random read with its options. The options are `None` if the read is sent as a
    /// transaction.
    fn read(&mut self) -> (Vec<u8>, Option<ReadOptions>) {
        let kind = ['r', 'r', 'l', 'c', 'a'][self.rng.below(5) as usize];
        let (key, other) = (self.key(kind), self.key('r'));
        if self.rng.below(10) == 0 {
            let both = Transaction::of(Operation::get(key.as_bytes()));
            return (encode(both.then(Operation::get(other.as_bytes()))), None);
        }
        let consistency = match self.rng.below(10) {
            0..5 => Consistency::Linearizable,
            5..7 => Consistency::Lease,
            _ => Consistency::Serializable,
        };
        let min_revision = if self.rng.below(3) == 0 { self.revision } else { 0 };
        let past = self.revision.saturating_sub(self.rng.below(1000)).max(1);
        let revision = if self.rng.below(5) == 0 { past } else { 0 };
        let query = match self.rng.below(10) {
            0 => Query::Range(RangeQuery { revision, ..range("", "") }),
            1 | 2 => Query::Range(RangeQuery { revision, ..range("a", "b") }),
            _ => Query::Get { key: key.into(), revision },
        };
        let options = ReadOptions { consistency, min_revision, revision };
        (encode(Transaction::of(Operation::Read(query))), Some(options))
    }
}

pub(super) fn range(start: &str, end: &str) -> RangeQuery {
    RangeQuery { start: start.into(), end: end.into(), ..RangeQuery::default() }
}
