//! The owners of the simulated leases compete for one lock.
//!
//! Each holder writes twice with its fencing token (its key's create revision): after acquiring the lock, and after
//! losing it. The second write must fail. It simulates a holder that was suspended and has not noticed the loss.

use kv_client::command::{
    Command, Comparison, KeyValues, Operation, Order, Outcome, Put, RangeQuery, SortBy, Target, Transaction,
};
use kv_client::model::Model;

use super::commands::encode;
use crate::store::Store;

/// The key that the lock protects.
const GUARDED_KEY: &[u8] = b"guarded";

#[derive(Debug, Default)]
pub(super) struct Lock {
    /// The encoded entries that no leader has proposed yet.
    pub(super) pending: Vec<Vec<u8>>,
    /// The key and the fencing token of the current lock holder.
    holder: Option<(Vec<u8>, u64)>,
    /// The newest revision at which the candidates have read the lock.
    seen_revision: u64,
    /// How many writes by former holders the store rejected.
    pub(super) refused: u64,
}

impl Lock {
    /// Makes the owner of a new lease a candidate for the lock. The candidate's key is derived from
    /// the lease id, so a later lease that reuses the id also reuses the key.
    pub(super) fn join(&mut self, lease: u64) {
        let key = format!("x/{lease}").into_bytes();
        let put = Operation::Put(Put { key: &key, value: Some(b""), lease: Some(lease), previous: false });
        self.send(Transaction::of(put).when(Comparison::absent(&key)));
    }

    /// Reads the lock holder (the candidate with the oldest key) from one node's `store`. If the
    /// holder has changed, checks that the previous holder's key was deleted.
    pub(super) fn poll_holder(&mut self, store: &Store, model: &Model) -> Result<(), String> {
        if store.stats().revision <= self.seen_revision {
            return Ok(());
        }
        self.seen_revision = store.stats().revision;
        let order = Order { by: SortBy::CreateRevision, descending: false };
        let page =
            store.range(&RangeQuery { start: b"x/".to_vec(), order, limit: 1, ..RangeQuery::default() });
        let oldest = KeyValues::new(&page.records).flatten().next();
        let holder = oldest.map(|pair| (pair.key.to_vec(), pair.meta.create_revision));
        if holder == self.holder {
            return Ok(());
        }
        let former = std::mem::replace(&mut self.holder, holder.clone());
        if let Some((key, token)) = &former
            && let Some((_, Some((meta, _)))) = model.versions[key].last()
            && meta.create_revision == *token
        {
            return Err(format!("the lock passed to {holder:?}, but {former:?} still holds it"));
        }
        for (key, token) in [former, holder].into_iter().flatten() {
            let fence = Comparison::equal(&key, Target::CreateRevision(token));
            self.send(Transaction::of(Operation::put(GUARDED_KEY, b"")).when(fence));
        }
        Ok(())
    }

    /// Checks that only the holder changes the protected key.
    pub(super) fn check(&mut self, transaction: &Transaction<'_>, outcome: Outcome) -> Result<(), String> {
        let [Comparison { target: Target::CreateRevision(token), .. }] = transaction.compare[..] else {
            return Ok(());
        };
        let is_stale = self.holder.as_ref().is_none_or(|(_, held)| *held != token);
        if is_stale && matches!(outcome, Outcome::Ran { succeeded: true, .. }) {
            return Err(format!(
                "a write with the token {token} succeeded, but the holder is {:?}",
                self.holder
            ));
        }
        self.refused += u64::from(is_stale);
        Ok(())
    }

    fn send(&mut self, transaction: Transaction<'_>) {
        self.pending.push(encode(None, 0, &Command::Transaction(transaction)));
    }
}
