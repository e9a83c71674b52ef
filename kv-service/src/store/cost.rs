//! Estimates how long a command takes, see [`StateMachine::cost`](raft_core::StateMachine::cost).
//!
//! Each key that a command visits costs 1. The values that it copies or compares cost extra. The
//! estimate itself is fast, because it stops when it has reached [`LONG_COST`].

use kv_client::command::{
    Command, KeyRange, Keys as Selection, Operation, Properties, Query, SortBy, Target, Transaction,
};
use raft_core::state_machine::LONG_COST;

use super::state::State;

/// Copying this many bytes costs as much as visiting one key.
const BYTES_PER_COST: u64 = 1024;

pub(super) fn of_command(state: &State, command: &Command<'_>) -> u64 {
    let mut estimate = Estimate { state, cost: 0 };
    match command {
        Command::Transaction(transaction) => estimate.transaction(transaction),
        Command::RevokeLease { lease } => estimate.lease(*lease),
        Command::ExpireLeases { leases, .. } => leases.iter().for_each(|(lease, _)| estimate.lease(*lease)),
        _ => {}
    }
    estimate.cost
}

pub(super) fn of_transaction(state: &State, transaction: &Transaction<'_>) -> u64 {
    let mut estimate = Estimate { state, cost: 0 };
    estimate.transaction(transaction);
    estimate.cost
}

struct Estimate<'a> {
    state: &'a State,
    cost: u64,
}

impl Estimate<'_> {
    /// Adds the cost of both branches, `then` and `or_else`. Which branch runs is not known yet,
    /// because earlier entries of the same batch can change the compared keys.
    fn transaction(&mut self, transaction: &Transaction<'_>) {
        for comparison in &transaction.compare {
            self.keys(comparison.keys, matches!(comparison.target, Target::Value(_)).then_some(0));
        }
        for operation in transaction.then.iter().chain(&transaction.or_else) {
            match operation {
                Operation::Read(Query::Get { key, revision }) => {
                    self.keys(Selection::One(key), Some(*revision))
                }
                Operation::Read(Query::Range(query)) => {
                    let range = KeyRange { start: &query.start, end: &query.end };
                    let reads_values = !query.keys_only || query.order.by == SortBy::Value;
                    self.keys(Selection::Range(range), reads_values.then_some(query.revision));
                }
                Operation::Transaction(nested) => self.transaction(nested),
                write => self.write(write.properties().expect("only a transaction has no properties")),
            }
        }
    }

    fn write(&mut self, write: Properties<'_>) {
        self.keys(write.keys, (write.returns_values || write.copies_value).then_some(0));
        // With access control, the store checks the user's permission for all keys of the lease.
        if let Some(lease) = write.lease.filter(|_| self.state.access.is_enabled()) {
            self.lease(lease);
        }
    }

    /// Adds the cost of visiting the selected keys. If the command reads their values, `read_at`
    /// is the revision of these values, or 0 for the newest one.
    fn keys(&mut self, selection: Selection<'_>, read_at: Option<u64>) {
        let keys = &self.state.keys;
        self.cost += match selection {
            Selection::One(_) => 1,
            Selection::Range(range) => keys.count_with_deleted(range) as u64,
        };
        let Some(revision) = read_at.filter(|_| self.cost < LONG_COST) else { return };
        let bytes = match selection {
            Selection::One(key) => keys.get_at(key, revision).map_or(0, |found| found.value().len()),
            Selection::Range(range) => {
                keys.range(range, &[], revision).map(|found| found.value().len()).sum()
            }
        };
        self.cost += bytes as u64 / BYTES_PER_COST;
    }

    fn lease(&mut self, lease: u64) {
        let left = LONG_COST.saturating_sub(self.cost) as usize;
        self.cost += self.state.keys.leases.keys_of(lease).take(left).count() as u64;
    }
}
