//! Answers requests about leases, on the leader.

use std::sync::Arc;

use kv_client::command::{Keys, MAX_KEY_BYTES, Outcome, UserId};
use kv_client::protocol::{Answer, LeaseStatus, Refusal, encode_head};
use raft_core::RoleName;
use raft_core::node::Consistency;
use raft_core::types::Term;

use super::Service;
use super::reply::Reply;
use crate::store::{Lease, Store};
use crate::tasks::lease_expiry::LeaseTimes;

/// No key comes after this one. A request for the keys after it gets only the status of a lease, for which the user
/// needs no permission.
pub(crate) const AFTER_ALL_KEYS: [u8; MAX_KEY_BYTES] = [u8::MAX; MAX_KEY_BYTES];

/// The node adds no more keys to an answer once its keys have this total length, in bytes.
const PAGE_BYTES: usize = 1 << 20;

/// The maximum number of leases in an answer.
const MOST_LISTED: usize = 30_000;

impl Service {
    /// Returns the status of a lease, and some of its keys.
    pub(super) fn show_lease(self: &Arc<Self>, lease: u64, after: Vec<u8>, user: UserId, reply: Reply) {
        let service = Arc::clone(self);
        tokio::spawn(async move {
            let answered = match service.lease(lease, after, user).await {
                Ok((answer, keys)) => service.answered(Ok(answer), keys.into()),
                Err(refusal) => service.refused(refusal),
            };
            reply.send(answered);
        });
    }

    async fn lease(&self, id: u64, after: Vec<u8>, user: UserId) -> Result<(Answer, Vec<u8>), Refusal> {
        let (store, now) = self.store_of_leader().await?;
        let times = self.parts.shared.leases.clone();
        let show = move || {
            let rights = store.access().rights(user)?;
            let Some(lease) = store.lease(id) else {
                return Ok((Answer::Applied(Outcome::LeaseUnknown { lease: id }), Vec::new()));
            };
            let (mut page, mut more) = (Vec::new(), false);
            for key in store.keys_of_lease(id).filter(|key| after.is_empty() || *key > &after[..]) {
                if page.len() >= PAGE_BYTES {
                    more = true;
                    break;
                }
                rights.read(Keys::One(key))?;
                let length = u16::try_from(key.len()).expect("keys are within their limit");
                page.extend_from_slice(&length.to_le_bytes());
                page.extend_from_slice(key);
            }
            Ok((Answer::Lease { status: status(&store, &times, now, lease), more }, page))
        };
        // Counting the keys of the lease can take long, so another thread creates the answer.
        tokio::task::spawn_blocking(show).await.map_err(|_stopping| Refusal::Busy)?.map_err(Refusal::Access)
    }

    /// Lists up to [`MOST_LISTED`] leases whose ids are greater than `after`, in ascending order. As in
    /// etcd, the user must be allowed to read all their keys.
    pub(super) fn list_leases(self: &Arc<Self>, after: u64, user: UserId, reply: Reply) {
        let service = Arc::clone(self);
        tokio::spawn(async move {
            let answered = match service.leases(after, user).await {
                Ok(leases) => service.answered(Ok(Answer::Leases), encode_head(&leases).into()),
                Err(refusal) => service.refused(refusal),
            };
            reply.send(answered);
        });
    }

    async fn leases(&self, after: u64, user: UserId) -> Result<Vec<LeaseStatus>, Refusal> {
        let (store, now) = self.store_of_leader().await?;
        let times = self.parts.shared.leases.clone();
        let list = move || {
            store.access().rights(user)?;
            let following = store.leases().skip_while(|lease| after != 0 && lease.id <= after);
            let listed =
                |lease: Lease| store.may_list(user, lease.id).map(|()| status(&store, &times, now, lease));
            following.take(MOST_LISTED).map(listed).collect::<Result<Vec<_>, _>>()
        };
        // Counting the keys of the leases can take long, so another thread creates the list.
        tokio::task::spawn_blocking(list).await.map_err(|_stopping| Refusal::Busy)?.map_err(Refusal::Access)
    }

    /// Returns a copy of the leader's store, and the cluster time in microseconds.
    async fn store_of_leader(&self) -> Result<(Store, u64), Refusal> {
        let term = self.own_term()?;
        let store = self.parts.node.read(Consistency::Linearizable, Store::clone).await;
        let store = store.map_err(|error| self.read_refusal(error))?;
        self.seen.note(store.stats().revision, store.stats().applied_index);
        Ok((store, self.parts.shared.clock.micros(term)))
    }

    /// Returns the term in which this node leads, or a refusal that names the leader.
    pub(super) fn own_term(&self) -> Result<Term, Refusal> {
        let observation = self.observed.borrow();
        if observation.role == RoleName::Leader {
            return Ok(observation.term);
        }
        let leader = observation.leader;
        drop(observation);
        Err(self.not_leader(leader))
    }
}

fn status(store: &Store, times: &LeaseTimes, now: u64, Lease { id, ttl_ms, .. }: Lease) -> LeaseStatus {
    let left = times.end(id).map(|end| end.saturating_sub(now) / 1000);
    let keys = store.keys_of_lease(id).count() as u64;
    LeaseStatus { lease: id, ttl_ms, left_ms: left.unwrap_or(ttl_ms), keys }
}
