//! Runs a transaction in three steps:
//!
//! 1. **Plan:** evaluate the comparisons, including nested ones, and list the operations to run.
//! 2. **Check:** find operations that cannot succeed.
//! 3. **Execute:** make the changes and encode the results.
//!
//! Invariant (all or nothing): only the third step changes the state. The checks against the earlier state stay valid during
//! that step, because a transaction changes each key at most once. Only the size of the results is unknown in advance. If
//! they might be too large, the transaction first clones the keys, in constant time, so that it can roll back.
//!
//! A *wide* transaction follows etcd's rules and can change a key several times. It therefore always keeps a clone, and
//! checks each write again just before executing it.

use kv_client::command::{
    Comparison, Delete, Keys as Selection, MAX_COPIED_BYTES, MAX_RESULT_BYTES, MAX_VALUE_BYTES, Operation,
    Outcome, Put, Query, ResultWriter, Transaction,
};
use smallvec::SmallVec;

use super::Activity;
use super::keys::{Draft, Keys, Stamp, Version};
use super::query::Length;

/// Result size limit for a write under `LongResults::Unpaged`, in bytes.
pub const MAX_UNPAGED_BYTES: usize = 256 << 20;

/// What happens if the results of a transaction are longer than [`MAX_RESULT_BYTES`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LongResults {
    /// The transaction runs, and returns no results.
    Dropped,
    /// The transaction is rejected and changes nothing.
    Refused,
    /// Results are returned in full, without pagination, up to this many bytes. Beyond that, the transaction is rejected.
    Unpaged(usize),
}

impl LongResults {
    const fn max_bytes(self) -> usize {
        if let Self::Unpaged(bytes) = self { bytes } else { MAX_RESULT_BYTES }
    }
}

/// How a transaction runs.
pub(super) struct Rules<'a> {
    pub(super) long_results: LongResults,
    /// Whether the transaction follows etcd's rules and may change a key several times. See
    /// [`Transaction::encode_wide`].
    pub(super) is_wide: bool,
    /// Whether the cluster version is at least 3.
    pub(super) is_version_3: bool,
    /// Results above this size are measured but not built or returned. The effect of the transaction is the same.
    pub(super) max_built_bytes: usize,
    /// Returns false to cancel a read-only transaction.
    pub(super) is_wanted: &'a dyn Fn() -> bool,
    /// The stamp of the revision, if the command creates one.
    pub(super) stamp: Stamp,
}

impl Rules<'_> {
    pub(super) const fn new(long_results: LongResults) -> Self {
        Self {
            long_results,
            is_wide: false,
            is_version_3: false,
            max_built_bytes: usize::MAX,
            is_wanted: &|| true,
            stamp: Stamp::UNKNOWN,
        }
    }

    const fn max_copied(&self) -> u64 {
        match self.long_results {
            LongResults::Unpaged(bytes) if self.is_version_3 => bytes as u64,
            _ => MAX_COPIED_BYTES,
        }
    }
}

/// One step of a transaction's execution plan. The steps are in the same order as their results.
enum Step<'t> {
    Run(&'t Operation<'t>),
    /// A nested transaction starts. The flag is true if its comparisons hold.
    EnterNested(bool),
}

type Plan<'t> = SmallVec<Step<'t>, 2>;

/// Runs a transaction. Returns its outcome and the encoded results.
pub(super) fn run(
    keys: &mut Keys,
    transaction: &Transaction<'_>,
    rules: &Rules<'_>,
    activity: &Activity,
) -> (Outcome, Vec<u8>) {
    let (mut steps, long_results, mut copied) = (Plan::new(), rules.long_results, 0);
    let succeeded = plan(keys, transaction, rules, &mut steps);
    let mut check = |keys: &Keys, operation: &Operation<'_>| {
        check_operation(keys, operation)
            .or_else(|| check_copy_limit(keys, operation, &mut copied, rules.max_copied()))
    };
    let failure = match rules.is_wide {
        true => first_failure_in_etcd_order(keys, &steps),
        false => operations(&steps).find_map(|operation| check(keys, operation)),
    };
    if let Some(failure) = failure {
        return (failure, Vec::new());
    }
    // Reads of earlier revisions must not see the changes of this transaction, so they use a copy
    // of the keys.
    let reads_past =
        |step: &Step<'_>| matches!(step, Step::Run(Operation::Read(query)) if query.revision() != 0);
    let past = steps.iter().any(reads_past).then(|| keys.clone());
    let rollback_copy = (rules.is_wide
        || long_results != LongResults::Dropped && may_exceed_limit(keys, &steps))
    .then(|| keys.clone());
    let mut draft = keys.draft();
    let mut results = ResultWriter::with_limit(long_results.max_bytes()).keeping(rules.max_built_bytes);
    draft.keeps_order = rules.is_version_3;
    draft.stamp = rules.stamp.clone();
    for step in &steps {
        match step {
            // The results are already too long and will be dropped, so further reads are pointless.
            Step::Run(Operation::Read(_)) if results.is_too_long() || !(rules.is_wanted)() => {}
            Step::Run(Operation::Read(query)) => {
                let past = past.as_ref().filter(|_| query.revision() != 0);
                read(past.unwrap_or(keys), query, long_results, &mut results);
            }
            Step::Run(operation) => {
                if rules.is_wide
                    && let Some(failure) = check(keys, operation)
                {
                    *keys = rollback_copy.expect("a wide transaction keeps a copy");
                    return (failure, Vec::new());
                }
                perform(keys, &mut draft, operation, &mut results);
            }
            Step::EnterNested(succeeded) => results.succeeded(*succeeded),
        }
    }
    keys.commit(draft);
    if results.is_too_long()
        && let Some(rollback_copy) = rollback_copy
    {
        *keys = rollback_copy;
        let outcome =
            Outcome::CopiesTooMuch { bytes: results.length() as u64, most: long_results.max_bytes() as u64 };
        return (outcome, Vec::new());
    }
    activity.count(transaction.compare.len(), operations(&steps));
    let dropped = results.is_too_long() || !results.is_complete();
    (Outcome::Ran { succeeded, dropped }, if dropped { Vec::new() } else { results.into_bytes() })
}

/// Estimates the size of a transaction's results from the current state, ignoring the transaction's own writes.
pub(super) fn result_length(keys: &Keys, transaction: &Transaction<'_>) -> Length {
    let mut steps = Plan::new();
    plan(keys, transaction, &Rules::new(LongResults::Dropped), &mut steps);
    let mut sum = Length::default();
    for operation in operations(&steps) {
        let max = MAX_UNPAGED_BYTES.saturating_sub(sum.bytes);
        let length = match operation {
            Operation::Read(query) if check_revision(keys, query.revision()).is_some() => continue,
            Operation::Read(Query::Range(query)) => keys.unpaged_length(query, max),
            Operation::Read(Query::Get { key, revision }) => {
                Length::measure(keys.get_at(key, *revision).map(Version::pair), max)
            }
            Operation::Put(Put { key, previous: true, .. }) => {
                Length::measure(keys.get(key).map(Version::pair), max)
            }
            Operation::Delete(Delete { keys: selection, previous: true }) => {
                Length::measure(keys.select(selection).map(Version::pair), max)
            }
            _ => continue,
        };
        sum.bytes += length.bytes;
        sum.records += length.records;
    }
    sum
}

fn operations<'t>(steps: &Plan<'t>) -> impl Iterator<Item = &'t Operation<'t>> {
    steps.iter().filter_map(|step| if let Step::Run(operation) = step { Some(*operation) } else { None })
}

/// Whether the results might exceed the size limit. That requires either several values or one larger than
/// [`MAX_VALUE_BYTES`].
fn may_exceed_limit(keys: &Keys, steps: &Plan<'_>) -> bool {
    // Count the values that the transaction returns. A single ordinary value always fits, so only a total above 1 can
    // exceed the limit. A range or an oversized value can exceed it alone, and therefore counts as 2.
    let key_weight = |key: &[u8], revision| {
        let may_be_oversized = revision != 0 || keys.large_bytes > MAX_VALUE_BYTES as u64;
        let is_oversized = |found: &Version| found.value().len() > MAX_VALUE_BYTES;
        1 + usize::from(may_be_oversized && keys.get_at(key, revision).is_some_and(is_oversized))
    };
    let weight = |operation: &Operation<'_>| match operation {
        Operation::Read(Query::Range(_))
        | Operation::Delete(Delete { keys: Selection::Range(_), previous: true }) => 2,
        Operation::Read(Query::Get { key, revision }) => key_weight(key, *revision),
        Operation::Put(Put { key, previous: true, .. })
        | Operation::Delete(Delete { keys: Selection::One(key), previous: true }) => key_weight(key, 0),
        Operation::Put(_)
        | Operation::Delete(_)
        | Operation::Append { .. }
        | Operation::Increment { .. }
        | Operation::Transaction(_) => 0,
    };
    operations(steps).map(weight).sum::<usize>() > 1
}

/// Returns the failure that etcd 3.5 would report. etcd checks all puts before any read, and checks a put's key before
/// its lease.
fn first_failure_in_etcd_order(keys: &Keys, steps: &Plan<'_>) -> Option<Outcome> {
    let put_failure = |operation: &Operation<'_>| match operation {
        Operation::Put(Put { key, value: None, .. }) if keys.get(key).is_none() => Some(Outcome::KeyMissing),
        Operation::Put(_) => check_operation(keys, operation),
        _ => None,
    };
    let mut reads = operations(steps).filter(|operation| matches!(operation, Operation::Read(_)));
    operations(steps).find_map(put_failure).or_else(|| reads.find_map(|read| check_operation(keys, read)))
}

/// Adds the steps of a transaction to the plan. Returns whether its comparisons hold.
fn plan<'t>(keys: &Keys, transaction: &'t Transaction<'_>, rules: &Rules<'_>, steps: &mut Plan<'t>) -> bool {
    let succeeded =
        transaction.compare.iter().all(|comparison| (rules.is_wanted)() && holds(keys, comparison));
    for operation in transaction.branch(succeeded) {
        if let Operation::Transaction(nested) = operation {
            let at = steps.len();
            steps.push(Step::EnterNested(false));
            steps[at] = Step::EnterNested(plan(keys, nested, rules, steps));
        } else {
            steps.push(Step::Run(operation));
        }
    }
    succeeded
}

fn holds(keys: &Keys, comparison: &Comparison<'_>) -> bool {
    let mut versions = keys.select(&comparison.keys).peekable();
    if versions.peek().is_none() {
        return comparison.holds(None);
    }
    versions.all(|version| comparison.holds(Some((version.meta(), version.value()))))
}

/// Returns the reason why an operation cannot succeed, or `None` if it can succeed.
fn check_operation(keys: &Keys, operation: &Operation<'_>) -> Option<Outcome> {
    match operation {
        Operation::Put(Put { key, value, lease, .. }) => match lease {
            Some(lease @ 1..) if !keys.leases.contains(*lease) => {
                Some(Outcome::LeaseUnknown { lease: *lease })
            }
            _ if value.is_some() && lease.is_some() => None,
            _ => keys.get(key).is_none().then_some(Outcome::KeyMissing),
        },
        Operation::Append { key, value } => {
            let length = keys.get(key).map_or(0, |old| old.value().len()) + value.len();
            let (length, max) = (length as u64, MAX_VALUE_BYTES as u64);
            (length > max).then_some(Outcome::ValueTooLong { length, most: max })
        }
        Operation::Increment { key, delta } => incremented_value(keys.get(key), *delta).err(),
        Operation::Read(query) => check_revision(keys, query.revision()),
        Operation::Delete(_) | Operation::Transaction(_) => None,
    }
}

/// Returns the length of the existing value that an operation copies, in bytes.
fn copied_by(keys: &Keys, operation: &Operation<'_>) -> u64 {
    let copying = operation.properties().filter(|properties| properties.copies_value);
    copying.map_or(0, |copying| keys.select(&copying.keys).map(|old| old.value().len() as u64).sum())
}

/// Adds the length of the existing value that an operation copies to `copied`. Returns an error if
/// the sum is greater than `max`.
fn check_copy_limit(keys: &Keys, operation: &Operation<'_>, copied: &mut u64, max: u64) -> Option<Outcome> {
    *copied += copied_by(keys, operation);
    (*copied > max).then_some(Outcome::CopiesTooMuch { bytes: *copied, most: max })
}

/// Returns the reason why a revision cannot be read, or `None` if it can be read. The revision 0
/// means the newest revision.
pub(super) fn check_revision(keys: &Keys, revision: u64) -> Option<Outcome> {
    let (oldest, newest) = (keys.oldest_revision(), keys.revision());
    match revision {
        0 => None,
        _ if revision < oldest => Some(Outcome::Compacted { oldest }),
        _ if revision > newest => Some(Outcome::FutureRevision { newest }),
        _ => None,
    }
}

/// Performs an operation that has passed the checks in `check_operation` and `check_copy_limit`, and encodes its result.
fn perform(keys: &mut Keys, draft: &mut Draft, operation: &Operation<'_>, results: &mut ResultWriter) {
    match operation {
        Operation::Put(Put { key, value, lease, previous }) => {
            let old = keys.put(draft, key, *value, *lease);
            if *previous {
                results.one(old.map(Version::pair));
            }
        }
        Operation::Delete(delete) => perform_delete(keys, draft, delete, results),
        Operation::Append { key, value } => {
            let value = [keys.get(key).map_or(&[][..], Version::value), value].concat();
            keys.put(draft, key, Some(&value), None);
            results.number(value.len() as u64);
        }
        Operation::Increment { key, delta } => {
            let sum =
                incremented_value(keys.get(key), *delta).expect("the check has calculated the same sum");
            keys.put(draft, key, Some(sum.to_string().as_bytes()), None);
            results.number(sum.cast_unsigned());
        }
        Operation::Read(_) | Operation::Transaction(_) => unreachable!("the caller handles these steps"),
    }
}

fn read(keys: &Keys, query: &Query, long_results: LongResults, results: &mut ResultWriter) {
    match query {
        Query::Get { key, revision } => {
            results.one(keys.get_at(key, *revision).map(Version::pair));
        }
        Query::Range(query) => {
            let measured = match long_results {
                LongResults::Unpaged(max) if !results.keeps(usize::MAX) => {
                    Some(keys.unpaged_length(query, max).bytes)
                }
                _ => None,
            };
            if let Some(bytes) = measured.filter(|bytes| !results.keeps(*bytes)) {
                results.page(0, false);
                return results.skip_many(bytes);
            }
            let page = match long_results {
                // Truncation is harmless here: a truncated page already exceeds the result limit, so it is never
                // returned.
                LongResults::Unpaged(bytes) => keys.unpaged_range(query, bytes, measured.unwrap_or(0)),
                LongResults::Dropped | LongResults::Refused => keys.page(query),
            };
            results.page(page.total, page.more);
            results.many(&page.records);
        }
    }
}

fn perform_delete(keys: &mut Keys, draft: &mut Draft, delete: &Delete<'_>, results: &mut ResultWriter) {
    let previous = || keys.select(&delete.keys).map(Version::pair);
    // Stop measuring once the limit is exceeded, because oversized results are never returned.
    let length =
        if delete.previous { Length::measure(previous(), results.limit()) } else { Length::default() };
    let records = (delete.previous && results.keeps(length.bytes)).then(|| {
        let mut records = Vec::with_capacity(length.bytes);
        previous().take(length.records).for_each(|old| old.encode(&mut records));
        records
    });
    results.number(match delete.keys {
        Selection::One(key) => keys.delete(draft, key).is_some().into(),
        Selection::Range(range) => keys.delete_range(draft, range) as u64,
    });
    match records {
        Some(records) => results.many(&records),
        None if delete.previous => results.skip_many(length.bytes),
        None => {}
    }
}

/// Returns the sum of a value and `delta`. A missing key counts as 0.
fn incremented_value(old: Option<&Version>, delta: i64) -> Result<i64, Outcome> {
    let number = old.map_or(Some(0), |old| parse_decimal(old.value())).ok_or(Outcome::NotANumber)?;
    number.checked_add(delta).ok_or(Outcome::Overflow)
}

/// Parses a number in exactly the format in which [`i64`] is printed, without a plus sign or
/// leading zeros.
fn parse_decimal(text: &[u8]) -> Option<i64> {
    let text = str::from_utf8(text).ok()?;
    text.parse().ok().filter(|number: &i64| number.to_string() == text)
}
