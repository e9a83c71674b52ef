//! Tests that the judge accepts correct runs, and detects each kind of violation in a falsified record.

mod calls;
mod grpc;
mod isolation;
mod leases;
mod locks;
mod probes;
mod restores;
mod revisions;
mod watches;

use std::assert_matches;
use std::time::Duration;

use kv_client::command::{Command, Operation, Outcome as Executed, Put, Transaction, TransactionResult};
use kv_client::model::Model;

use super::judge;
use crate::record::{Call, Changes, Outcome, Protocol, Record, Source, difference, pairs};

/// A synthetic recording of calls to a correct store. Each call takes one second, and begins one second after
/// the end of the previous call.
struct Run {
    model: Model,
    record: Record,
}

impl Run {
    fn new() -> Self {
        let record = Record { history: vec![Changes::new()], oldest: 1, ..Record::default() };
        Self { model: Model::default(), record }
    }

    /// Executes a command without recording a call.
    fn execute(&mut self, command: &Command<'_>) -> (Executed, Outcome) {
        let before = pairs(&self.model);
        let reply = self.model.apply(None, 0, command);
        let after = pairs(&self.model);
        if after != before {
            self.record.history.push(difference(&before, &after));
        }
        let result = match (command, &reply.outcome) {
            (Command::Transaction(transaction), Executed::Ran { succeeded, .. }) => {
                TransactionResult::decode(transaction, *succeeded, &reply.results).unwrap()
            }
            _ => TransactionResult { succeeded: true, results: Vec::new() },
        };
        (reply.outcome, Outcome::Answered { revision: reply.revision, term: 1, result })
    }

    /// Executes a transaction and records the correct answer.
    fn call(&mut self, transaction: &Transaction<'_>) -> &mut Call {
        let parsed = Command::Transaction(transaction.clone());
        let mut command = Vec::new();
        parsed.encode(&mut command).unwrap();
        let (executed, outcome) = self.execute(&parsed);
        assert_matches!(executed, Executed::Ran { .. }, "{transaction:?}: {executed:?}");
        let began = Duration::from_secs(2 * self.record.calls.len() as u64);
        self.record.calls.push(Call {
            caller: 0,
            protocol: Protocol::Native,
            command,
            source: Source::Cluster,
            min_revision: 0,
            began,
            ended: began + Duration::from_secs(1),
            outcome,
        });
        self.record.calls.last_mut().unwrap()
    }

    fn put(&mut self, key: &str, value: &str) {
        self.call(&Transaction::of(Operation::put(key.as_bytes(), value.as_bytes())));
    }
}

fn leased_put<'a>(key: &'a [u8], value: &'a [u8], lease: u64) -> Transaction<'a> {
    Transaction::of(Operation::Put(Put { key, value: Some(value), lease: Some(lease), previous: false }))
}

/// The name of a test case, the change that makes the record wrong, and a substring of the expected violation
/// message.
type Case = (&'static str, fn(&mut Run), &'static str);

/// Checks that `judge` accepts the run that `correct` returns. Then corrupts a fresh run with each of
/// `cases`, and checks that `judge` reports the expected violation.
fn check(correct: fn() -> Run, cases: &[Case]) {
    assert_eq!(judge(&correct().record), [""; 0]);
    for (name, corrupt, expected) in cases {
        let mut run = correct();
        corrupt(&mut run);
        let violations = judge(&run.record);
        assert!(violations.iter().any(|found| found.contains(expected)), "{name}: {violations:#?}");
    }
}
