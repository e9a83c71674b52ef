//! Replays each etcd revision as one command in the new cluster, so that revision numbers match.
//!
//! Transactions are pipelined and may arrive out of order. Each is therefore guarded by a comparison that succeeds only
//! once the previous transaction has been applied. A transaction that arrives too early changes nothing and is resent.
//! The client's session keeps a transaction from being applied twice.

use std::collections::{BTreeSet, HashSet};
use std::ops::Bound::{Excluded, Unbounded};

use anyhow::{Result, ensure};
use bytes::Bytes;
use futures_util::future::join_all;
use kv_client::Client;
use kv_client::command::{
    Comparison, Delete, KeyRange, Keys, MAX_KEY_BYTES, Operation, Put, RangeQuery, Target, Transaction,
};
use kv_client::etcd::mvccpb::KeyValue;

use super::{MAX_BATCH_BYTES, MAX_BATCH_CHANGES, RESTORE_REMEDY, operation};

/// The maximum number of transactions in flight.
const MAX_IN_FLIGHT: usize = 256;

/// A put, or the deletion of a key.
pub(super) struct Change {
    pub(super) is_put: bool,
    pub(super) pair: KeyValue,
}

/// Whether a revision may be too big for one request, and so must be replayed using [`find_revoked_lease`] or [`apply_large`].
pub(super) fn is_large(revision: &[Change]) -> bool {
    revision.len() > MAX_BATCH_CHANGES || size(revision) > MAX_BATCH_BYTES
}

fn size(revision: &[Change]) -> usize {
    revision.iter().map(|Change { pair, .. }| pair.key.len() + pair.value.len()).sum()
}

/// Checks that the new cluster's revision matches etcd's.
pub(super) fn check_revision(actual: u64, expected: i64) -> Result<()> {
    ensure!(
        actual == expected.cast_unsigned(),
        "the new cluster is at revision {actual}, but should be at revision {expected} to match etcd. Another \
         client wrote to the new cluster, one of its leases expired, or a revision was too large for its \
         --history-size or --quota. To recover, {RESTORE_REMEDY}"
    );
    Ok(())
}

/// Builds one guarded transaction per revision, stopping at the first revision that cannot join the pipeline.
fn build_chain<'a>(revisions: &[&'a [Change]]) -> Vec<Transaction<'a>> {
    let (mut chain, mut compare, mut changed, mut bytes) = (Vec::new(), Vec::new(), HashSet::new(), 0);
    for revision in revisions.iter().take(MAX_IN_FLIGHT).take_while(|revision| !is_large(revision)) {
        let Some((last, others)) = revision.split_last() else { break };
        bytes += size(revision);
        if bytes > MAX_BATCH_BYTES {
            break;
        }
        let then = revision.iter().map(|change| operation(change.is_put, &change.pair)).collect();
        chain.push(Transaction { compare, then, or_else: Vec::new() });
        changed.extend(others.iter().map(|change| &change.pair.key[..]));
        let KeyValue { key, mod_revision, .. } = &last.pair;
        compare = match (last.is_put, changed.insert(&key[..])) {
            (true, _) => vec![Comparison::equal(key, Target::ModRevision(mod_revision.cast_unsigned()))],
            (false, true) => vec![Comparison::absent(key)],
            // The key changed earlier in this chain and may already be absent, so its absence is not a safe guard.
            (false, false) => break,
        };
    }
    chain
}

/// Applies one pipelined batch of revisions and returns how many were applied. The first must not be large.
pub(super) async fn apply_pipelined(client: &Client, revisions: &[&[Change]]) -> Result<usize> {
    let sent = build_chain(revisions).into_iter().map(|transaction| client.wide_transaction(transaction));
    let mut applied = 0;
    for response in join_all(sent).await {
        let response = response?;
        if !response.value.succeeded {
            break;
        }
        check_revision(response.revision, revisions[applied][0].pair.mod_revision)?;
        applied += 1;
    }
    Ok(applied)
}

/// Returns the lease whose revocation makes exactly these changes, if there is one.
pub(super) async fn find_revoked_lease(client: &Client, revision: &[Change]) -> Result<Option<u64>> {
    if revision.iter().any(|change| change.is_put) {
        return Ok(None);
    }
    // The key may be too long for a read request, so start a scan at a prefix of the key and skip ahead to it.
    let key = &revision[0].pair.key;
    let start = key[..key.len().min(MAX_KEY_BYTES)].to_vec();
    let mut scan = client.scan(RangeQuery { start, keys_only: true, ..RangeQuery::default() });
    let mut first = scan.next().await?;
    while first.as_ref().is_some_and(|record| record.key < key) {
        first = scan.next().await?;
    }
    let Some(lease @ 1..) = first.map(|record| record.meta.lease) else { return Ok(None) };
    let (_, keys) = client.show_lease(lease).await?;
    Ok(keys.iter().eq(revision.iter().map(|change| &change.pair.key)).then_some(lease))
}

/// Applies a large revision as one transaction. Deletes of adjacent keys become one range delete, and unchanged values
/// are omitted if the revision has too many bytes. That keeps the transaction about as small as the request that etcd
/// received.
pub(super) async fn apply_large(client: &Client, revision: &[Change]) -> Result<()> {
    let written = revision.iter().filter(|change| change.is_put).map(|change| &change.pair.key[..]).collect();
    let mut keys = AdjacencyChecker { client, written, page: Vec::new() };
    // Each entry is a change, plus a range end if it starts a run of adjacent deletes.
    let mut runs = vec![(&revision[0], None)];
    for (before, change) in revision.iter().zip(&revision[1..]) {
        let key = &change.pair.key;
        let extends_run =
            !before.is_put && !change.is_put && keys.are_adjacent(&before.pair.key, key).await?;
        match runs.last_mut() {
            Some((_, end)) if extends_run => *end = Some([&key[..], &[0]].concat()),
            _ => runs.push((change, None)),
        }
    }
    let (mut then, omit_unchanged) = (Vec::new(), size(revision) > MAX_BATCH_BYTES);
    for (Change { is_put, pair }, end) in &runs {
        then.push(match (operation(*is_put, pair), end) {
            (_, Some(end)) => Operation::Delete(Delete {
                keys: Keys::Range(KeyRange { start: &pair.key, end }),
                previous: false,
            }),
            (Operation::Put(put), _) if omit_unchanged && keeps_value(client, pair).await? => {
                Operation::Put(Put { value: None, ..put })
            }
            (single, None) => single,
        });
    }
    let response = client.wide_transaction(Transaction { then, ..Transaction::default() }).await?;
    check_revision(response.revision, revision[0].pair.mod_revision)
}

/// Whether `pair` is the next version of the stored key and leaves its value unchanged.
async fn keeps_value(client: &Client, pair: &KeyValue) -> Result<bool> {
    let targets = [
        Target::CreateRevision(pair.create_revision.cast_unsigned()),
        Target::Version((pair.version - 1).cast_unsigned()),
        Target::Value(&pair.value),
    ];
    comparisons_hold(client, targets.map(|target| Comparison::equal(&pair.key, target)).into()).await
}

/// Checks that the new cluster holds these values. Compares on the server, as a value may not fit in a response.
pub(super) async fn check_values(client: &Client, mut pairs: &[KeyValue]) -> Result<()> {
    while let Some(first) = pairs.first() {
        let mut bytes = 0;
        let fits = |pair: &&KeyValue| {
            bytes += pair.key.len() + pair.value.len();
            bytes <= MAX_BATCH_BYTES
        };
        let (group, rest) = pairs.split_at(pairs.iter().take_while(fits).count().max(1));
        let compare = group.iter().map(|pair| Comparison::equal(&pair.key, Target::Value(&pair.value)));
        ensure!(
            comparisons_hold(client, compare.collect()).await?,
            "the clusters differ starting at key \"{}\" or at a later key",
            first.key.escape_ascii()
        );
        pairs = rest;
    }
    Ok(())
}

async fn comparisons_hold(client: &Client, compare: Vec<Comparison<'_>>) -> Result<bool> {
    Ok(client.wide_transaction(Transaction { compare, ..Transaction::default() }).await?.value.succeeded)
}

/// Checks whether keys are adjacent in the new cluster.
struct AdjacencyChecker<'a> {
    client: &'a Client,
    /// The keys that the revision itself sets.
    written: BTreeSet<&'a [u8]>,
    /// The most recently read page of keys.
    page: Vec<Bytes>,
}

impl AdjacencyChecker<'_> {
    /// Whether `right` follows `left`, with no key between them.
    async fn are_adjacent(&mut self, left: &[u8], right: &[u8]) -> Result<bool> {
        let written = self.written.range::<[u8], _>((Excluded(left), Unbounded)).next();
        if right <= left || written.is_some_and(|key| *key < right) {
            return Ok(false);
        }
        if !matches!(&self.page[..], [first, .., last] if first <= left && left < last) {
            let query = RangeQuery { after: left.to_vec(), keys_only: true, ..RangeQuery::default() };
            let records = self.client.range(query).await?.value.records;
            self.page = vec![Bytes::copy_from_slice(left)];
            self.page.extend(records.into_iter().map(|record| record.key));
        }
        Ok(self.page.get(self.page.partition_point(|key| key <= left)).is_some_and(|key| key == right))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_chain_ends_after_deleting_a_key_that_it_already_changed() {
        let changes = [(true, "a", 5), (false, "b", 6), (false, "a", 7), (true, "c", 8)].map(
            |(is_put, key, mod_revision)| Change {
                is_put,
                pair: KeyValue { key: key.into(), mod_revision, ..KeyValue::default() },
            },
        );
        let revisions: Vec<_> = changes.chunks(1).collect();
        let guards: Vec<_> =
            build_chain(&revisions).into_iter().map(|transaction| transaction.compare).collect();
        assert_eq!(
            guards,
            [vec![], vec![Comparison::equal(b"a", Target::ModRevision(5))], vec![Comparison::absent(b"b")]]
        );
    }
}
