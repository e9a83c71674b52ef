//! Estimates how long a command takes, so that the node can move slow ones off the consensus thread. See
//! [`StateMachine::cost`](raft_core::state_machine::StateMachine::cost).
//!
//! Each visited key costs 1, and copying or comparing values costs extra. Estimating is cheap because it stops at a limit.

use std::collections::BTreeMap;

use kv_client::command::{
    Command, Keys as Selection, Operation, Properties, Query, RangeQuery, RevisionBounds, SortBy, Target,
    Transaction, UserId,
};
use raft_core::block::EntryRef;
use raft_core::state_machine::LONG_COST;

use super::keys::{Keys, Version};
use super::query::{Length, TINY_BYTES, TINY_KEYS, range_of};
use super::state::State;
use super::{MAX_SESSIONS, Store, entry, transaction};

/// Copying this many bytes costs as much as visiting one key.
const BYTES_PER_COST: u64 = 1024;

/// Hashing a value is this many times as fast as copying it.
const HASH_SPEEDUP: u64 = 8;

/// A write hashes the value that it replaces if that version has no stored digest, which is slow only if the value is
/// large. Estimating this cost takes a lookup per put, so it is included only if the total size of the store's large
/// values exceeds this threshold.
const HASH_COST_THRESHOLD_BYTES: u64 = 16 << 20;

/// Comparing this many permissions or sessions costs as much as visiting one key.
const COMPARISONS_PER_COST: u64 = 64;

/// The cost of removing a session with the maximum number of replies.
const SESSION_COST: u64 = 8;

/// A [wide transaction](Transaction::encode_wide), which has higher size limits, is assumed to be slow if its encoding
/// is larger than this. Even parsing it for an estimate could take too long.
const SLOW_WIDE_BYTES: usize = 16 << 10;

/// An upper bound on the sessions opened, or leases granted, in one batch.
const MAX_IN_BATCH: u64 = 2048;

/// How many compacted changes are freed at a time on the consensus thread.
pub(super) const INLINE_RELEASE_BATCH: usize = 1024;
/// How many compacted changes are freed at a time on a background thread.
pub(super) const BACKGROUND_RELEASE_BATCH: usize = 8192;

pub(super) fn entry_cost(state: &State, entry: &EntryRef<'_>, saves_access: bool) -> u64 {
    let Ok((envelope, _, command)) = entry::split(entry.payload) else { return 1 };
    let check_steps = state.access.check_cost(envelope.user);
    let mut estimate = Estimate { check_steps, ..Estimate::new(&state.keys, LONG_COST) };
    let depends_on_keys = Command::may_take_long(command);
    if entry::is_transaction(command) && !depends_on_keys && !estimate.counts_hashes() {
        return 1 + check_steps / COMPARISONS_PER_COST;
    }
    if Command::is_wide(command) && command.len() > SLOW_WIDE_BYTES {
        return LONG_COST;
    }
    let Ok(command) = Command::parse_wide(command) else { return 1 };
    let (keys, sessions) = (&state.keys, state.sessions.len());
    let cost = match &command {
        Command::Transaction(transaction) => estimate.transaction(transaction).cost(),
        Command::RevokeLease { lease } => estimate.revoke_leases([*lease]).cost(),
        Command::ExpireLeases { leases, .. } => {
            estimate.revoke_leases(leases.iter().map(|(id, _)| *id)).cost()
        }
        Command::SetDeadlines { deadlines, .. } => deadlines.len() as u64,
        // The store scans for a free id, starting at the log index. Earlier entries in the batch may take free ids.
        Command::GrantLease { lease: 0, .. } => {
            let end = entry.id.index.0 + 2 * LONG_COST + MAX_IN_BATCH;
            keys.leases.iter_from(entry.id.index.0).take_while(|lease| lease.id < end).count() as u64 / 2
        }
        Command::OpenSession if sessions + MAX_IN_BATCH >= MAX_SESSIONS => sessions / COMPARISONS_PER_COST,
        Command::OpenSession | Command::GrantLease { .. } => 1,
        Command::CloseSession { .. } => SESSION_COST,
        Command::EndSessions { .. } => (1 + sessions) * SESSION_COST,
        Command::Compact { .. } if keys.count_compacted() >= BACKGROUND_RELEASE_BATCH => LONG_COST,
        Command::Compact { .. } => LONG_COST / 4,
        Command::SkipRevisions { .. } => 2 + (keys.count_changes_after(0) + keys.count_compacted()) as u64,
        Command::ChangeAccess { .. } if saves_access => LONG_COST,
        Command::ChangeAccess { .. } => 2 + state.access.size(LONG_COST as usize),
    };
    // A cost above 1 tells the node that earlier entries can change the estimate.
    cost.max(1 + u64::from(depends_on_keys))
}

/// Whether a read-only transaction costs less than [`LONG_COST`].
pub(super) fn is_quick(keys: &Keys, transaction: &Transaction<'_>) -> bool {
    Estimate { read_only: true, ..Estimate::new(keys, LONG_COST) }.transaction(transaction).cost() < LONG_COST
}

/// Whether a read-only transaction stays within [`TINY_KEYS`] and [`TINY_BYTES`].
pub(super) fn is_tiny(keys: &Keys, transaction: &Transaction<'_>) -> bool {
    let mut estimate = Estimate { read_only: true, ..Estimate::new(keys, TINY_KEYS as u64 + 1) };
    estimate.transaction(transaction);
    !estimate.is_at_limit() && estimate.bytes <= TINY_BYTES as u64
}

impl Store {
    /// Conservatively estimates how many existing keys are visited by the comparisons and reads of a transaction.
    /// Counts only the costlier branch, and ignores writes. Takes O(log n) time per range.
    ///
    /// Each KiB of compared values counts as one more key. For a read that sorts by value, the size of the values is
    /// estimated from a sample.
    pub fn visits(&self, transaction: &Transaction<'_>) -> u64 {
        let keys = &self.state.keys;
        let compared = transaction.compare.iter().map(|comparison| {
            let bytes = if let Target::Value(value) = comparison.target { value.len() as u64 } else { 0 };
            count(keys, comparison.keys) * (1 + bytes / BYTES_PER_COST)
        });
        let operation_visits = |operation: &Operation<'_>| match operation {
            Operation::Read(Query::Get { .. }) => 1,
            Operation::Read(Query::Range(query)) if query.order.by == SortBy::Value => {
                let bytes = keys.mean_value_bytes(range_of(query), query.revision);
                range_visits(keys, query, None) * (1 + bytes / BYTES_PER_COST)
            }
            Operation::Read(Query::Range(query)) => range_visits(keys, query, stops_after(query)),
            Operation::Transaction(nested) => self.visits(nested),
            _ => 0,
        };
        let branch_visits =
            |operations: &[Operation<'_>]| operations.iter().map(operation_visits).sum::<u64>();
        compared.sum::<u64>() + branch_visits(&transaction.then).max(branch_visits(&transaction.or_else))
    }

    /// Like [`visits`](Self::visits), but for reads of keys that the transaction itself writes. Includes both branches.
    pub fn written_key_visits(transaction: &Transaction<'_>) -> u64 {
        let (mut written, mut reads, mut stack) = (Vec::new(), Vec::new(), vec![transaction]);
        while let Some(Transaction { then, or_else, .. }) = stack.pop() {
            for operation in then.iter().chain(or_else) {
                match (operation, operation.properties()) {
                    (Operation::Transaction(nested), _) => stack.push(nested),
                    (Operation::Read(Query::Range(query)), _) => reads.push(query),
                    (_, Some(Properties { grows: true, keys: Selection::One(key), value, .. })) => {
                        written.push((key, 1 + value.len() as u64 / BYTES_PER_COST));
                    }
                    _ => {}
                }
            }
        }
        written.sort_unstable();
        let max_cost = written.iter().map(|(_, cost)| *cost).max().unwrap_or(1);
        let visits = |query: &RangeQuery| {
            let from_start = &written[written.partition_point(|(key, _)| **key < *query.start)..];
            let count = from_start.partition_point(|(key, _)| range_of(query).contains(key)) as u64;
            let cost_per_key = if query.order.by == SortBy::Value { max_cost } else { 1 };
            stops_after(query).map_or(count, |limit| limit.min(count)) * cost_per_key
        };
        reads.into_iter().map(visits).sum()
    }

    /// Returns an upper bound on the value bytes that a transaction copies. Includes both branches.
    pub fn copied_bytes(&self, transaction: &Transaction<'_>) -> u64 {
        let (mut by_key, mut stack) = (BTreeMap::<&[u8], (u64, u64)>::new(), vec![transaction]);
        while let Some(Transaction { then, or_else, .. }) = stack.pop() {
            for operation in then.iter().chain(or_else) {
                if let Operation::Transaction(nested) = operation {
                    stack.push(nested);
                } else if let Some(Properties { keys: Selection::One(key), copies_value, value, .. }) =
                    operation.properties()
                {
                    let (copies, written) = by_key.entry(key).or_default();
                    *copies += u64::from(copies_value);
                    *written += value.len() as u64;
                }
            }
        }
        by_key
            .into_iter()
            .map(|(key, (copies, written))| copies * (written + total_bytes(self.state.keys.get(key))))
            .sum()
    }

    /// Returns the size of the values that a transaction would return now. May be as slow as running the transaction.
    pub fn result_length(&self, transaction: &Transaction<'_>) -> Length {
        transaction::result_length(&self.state.keys, transaction)
    }

    /// Whether a read-only transaction costs less than `LONG_COST`.
    pub fn is_quick(&self, transaction: &Transaction<'_>) -> bool {
        is_quick(&self.state.keys, transaction)
    }

    /// Returns the cost of renewing a lease, including the permission check.
    pub fn renewal_cost(&self, user: UserId, lease: u64) -> u64 {
        1 + lease_check_cost(&self.state.keys, self.access().check_cost(user), lease)
    }
}

/// The cost of a lease's permission check, which visits at most one key per permission.
fn lease_check_cost(keys: &Keys, check_steps: u64, lease: u64) -> u64 {
    match check_steps {
        0 => 0,
        steps => steps.min(keys.leases.key_count(lease) as u64) * (1 + steps / COMPARISONS_PER_COST),
    }
}

fn count(keys: &Keys, selection: Selection<'_>) -> u64 {
    match selection {
        Selection::One(_) => 1,
        Selection::Range(range) => keys.count_visited(range, 0).0,
    }
}

/// Returns the number of existing keys after which a query stops, or `None` if it can visit its whole range.
fn stops_after(query: &RangeQuery) -> Option<u64> {
    let stops = query.limit > 0 && query.order.by == SortBy::Key && query.bounds == RevisionBounds::default();
    stops.then_some(query.limit.into())
}

/// Returns the maximum number of keys that a query visits, if it stops after `limit` existing keys.
fn range_visits(keys: &Keys, query: &RangeQuery, limit: Option<u64>) -> u64 {
    let (live, deleted) = keys.count_visited(range_of(query), query.revision);
    // At an earlier revision, the query also visits the keys that did not exist then.
    let later_changes = if query.revision == 0 { 0 } else { keys.count_changes_after(query.revision) as u64 };
    let visits_for_total = if query.total { later_changes.min(live + deleted) } else { 0 };
    limit.map_or(live, |limit| live.min(limit + later_changes)) + deleted + visits_for_total
}

struct Estimate<'a> {
    keys: &'a Keys,
    max_visits: u64,
    /// Whether the transaction is read-only. If not, writes may change which keys fall within a range's limit.
    read_only: bool,
    /// How many roles and permissions are scanned to check the user's access to one key.
    check_steps: u64,
    visits: u64,
    bytes: u64,
    /// The keys and bytes that the transaction has written so far. Its later reads can visit them.
    written_keys: u64,
    written_bytes: u64,
}

impl<'a> Estimate<'a> {
    const fn new(keys: &'a Keys, max: u64) -> Self {
        Self {
            keys,
            max_visits: max,
            read_only: false,
            check_steps: 0,
            visits: 0,
            bytes: 0,
            written_keys: 0,
            written_bytes: 0,
        }
    }

    const fn cost(&self) -> u64 {
        self.visits + self.bytes / BYTES_PER_COST
    }

    const fn is_at_limit(&self) -> bool {
        self.visits >= self.max_visits
    }

    const fn counts_hashes(&self) -> bool {
        self.keys.large_bytes > HASH_COST_THRESHOLD_BYTES
    }

    /// Adds an operation that visits `count` keys. Returns `false` once `max_visits` is reached.
    fn visit(&mut self, count: u64) -> bool {
        self.visits += count.max(1) + self.check_steps / COMPARISONS_PER_COST;
        !self.is_at_limit()
    }

    /// Adds the cost of both branches, `then` and `or_else`. Which branch runs is not known yet,
    /// because earlier entries of the same batch can change the compared keys.
    fn transaction(&mut self, transaction: &Transaction<'_>) -> &Self {
        for comparison in &transaction.compare {
            if self.visit(count(self.keys, comparison.keys)) && matches!(comparison.target, Target::Value(_))
            {
                self.bytes += total_bytes(self.keys.select(&comparison.keys));
            }
        }
        for operation in transaction.then.iter().chain(&transaction.or_else) {
            match operation {
                _ if self.is_at_limit() => break,
                Operation::Read(Query::Get { key, revision }) => {
                    self.visit(1);
                    self.bytes += self.written_bytes + total_bytes(self.keys.get_at(key, *revision));
                }
                Operation::Read(Query::Range(query)) => self.range(query),
                Operation::Transaction(nested) => _ = self.transaction(nested),
                write => self.write(write.properties().expect("only a transaction has no properties")),
            }
        }
        self
    }

    fn range(&mut self, query: &RangeQuery) {
        let (keys, range, limit) =
            (self.keys, range_of(query), stops_after(query).filter(|_| self.read_only));
        if !self.visit(range_visits(keys, query, limit) + self.written_keys) {
            return;
        }
        let reads_values = !query.keys_only || query.order.by == SortBy::Value;
        let length = |version: &Version| {
            if reads_values { total_bytes([version]) } else { version.key().len() as u64 }
        };
        let read: u64 = match limit.map(|limit| limit as usize) {
            None => keys.range(range, &[], query.revision).map(length).sum(),
            Some(limit) => keys.scan_by_key(query).flatten().take(limit).map(length).sum(),
        };
        self.bytes += self.written_bytes + read;
    }

    fn write(&mut self, write: Properties<'_>) {
        if !self.visit(count(self.keys, write.keys)) {
            return;
        }
        if write.returns_values || write.copies_value {
            self.bytes += total_bytes(self.keys.select(&write.keys));
        } else if self.counts_hashes() {
            self.bytes += total_bytes(self.keys.select(&write.keys)) / HASH_SPEEDUP;
        }
        self.written_keys += u64::from(write.grows);
        self.written_bytes += write.value.len() as u64;
        self.visits += write.lease.map_or(0, |lease| lease_check_cost(self.keys, self.check_steps, lease));
    }

    fn revoke_leases(&mut self, ids: impl IntoIterator<Item = u64>) -> &Self {
        let keys = self.keys;
        for id in ids {
            if !self
                .visit(1 + keys.leases.key_count(id) as u64 + lease_check_cost(keys, self.check_steps, id))
            {
                break;
            }
            if self.counts_hashes() {
                self.bytes +=
                    total_bytes(keys.leases.keys_of(id).filter_map(|key| keys.get(key))) / HASH_SPEEDUP;
            }
        }
        self
    }
}

fn total_bytes<'a>(versions: impl IntoIterator<Item = &'a Version>) -> u64 {
    versions.into_iter().map(|version| (version.key().len() + version.value().len()) as u64).sum()
}
