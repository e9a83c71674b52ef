//! Serves lease lookups and listings on the leader, which tracks the remaining TTLs.

use std::sync::Arc;

use kv_client::command::{AccessError, Keys, MAX_KEY_BYTES, Outcome, UserId};
use kv_client::protocol::{Answer, LeaseStatus, Refusal, encode_head};
use raft_core::RoleName;
use raft_core::node::Consistency;
use raft_core::types::Term;

use crate::limits::{MAX_INLINE_LEASE_ITEMS, MAX_LEASE_PAGE_BYTES, MAX_LEASES_PER_PAGE};
use crate::service::reply::Reply;
use crate::service::{Client, Service, Work};
use crate::store::{Lease, Store};
use crate::tasks::lease_expiry::LeaseTimes;
use crate::tasks::workers::spawn;

/// A cursor that sorts after every key. Pass it to fetch a lease's status without its keys, which requires no permission.
pub(crate) const AFTER_ALL_KEYS: [u8; MAX_KEY_BYTES] = [u8::MAX; MAX_KEY_BYTES];

impl Service {
    /// Responds with a lease's status and one page of its keys.
    pub(in crate::service) fn show_lease(
        self: &Arc<Self>,
        lease: u64,
        after: Vec<u8>,
        user: UserId,
        reply: Reply,
    ) {
        let service = Arc::clone(self);
        spawn(async move {
            let response = async {
                match service.lease(lease, after, user, reply.client()).await {
                    Ok((answer, keys)) => service.response(Ok(answer), keys.into()),
                    Err(refusal) => service.refused(refusal),
                }
            };
            reply.send_when_ready(response).await;
        });
    }

    async fn lease(
        &self,
        id: u64,
        after: Vec<u8>,
        user: UserId,
        client: &Client,
    ) -> Result<(Answer, Vec<u8>), Refusal> {
        let wants_keys = after != AFTER_ALL_KEYS;
        let size = move |store: &Store| if wants_keys { store.count_keys_of_lease(id) } else { 0 };
        let times = self.parts.shared.leases.clone();
        let show = move |store: &Store, now| {
            let rights = store.access().rights(user)?;
            let Some(lease) = store.lease(id) else {
                return Ok((Answer::Applied(Outcome::LeaseUnknown { lease: id }), Vec::new()));
            };
            let (mut page, mut more) = (Vec::new(), false);
            for key in store.keys_of_lease_after(id, &after).take_while(|_| wants_keys) {
                if page.len() >= MAX_LEASE_PAGE_BYTES {
                    more = true;
                    break;
                }
                rights.read(Keys::One(key))?;
                let length = u16::try_from(key.len()).expect("keys are within their limit");
                page.extend_from_slice(&length.to_le_bytes());
                page.extend_from_slice(key);
            }
            Ok((Answer::Lease { status: status(store, &times, now, lease), more }, page))
        };
        self.read_leases(client, size, show).await
    }

    /// Lists up to [`MAX_LEASES_PER_PAGE`] leases whose ids are greater than `after`, in ascending order. As in
    /// etcd, the user must be allowed to read all their keys.
    pub(in crate::service) fn list_leases(self: &Arc<Self>, after: u64, user: UserId, reply: Reply) {
        let service = Arc::clone(self);
        spawn(async move {
            let response = async {
                match service.leases(after, user, reply.client()).await {
                    Ok(leases) => service.response(Ok(Answer::Leases), encode_head(&leases).into()),
                    Err(refusal) => service.refused(refusal),
                }
            };
            reply.send_when_ready(response).await;
        });
    }

    async fn leases(&self, after: u64, user: UserId, client: &Client) -> Result<Vec<LeaseStatus>, Refusal> {
        let times = self.parts.shared.leases.clone();
        let list = move |store: &Store, now| {
            store.access().rights(user)?;
            let following = store.leases_from(after).skip_while(|lease| after != 0 && lease.id <= after);
            let to_status =
                |lease: Lease| store.may_list(user, lease.id).map(|()| status(store, &times, now, lease));
            following.take(MAX_LEASES_PER_PAGE).map(to_status).collect::<Result<Vec<_>, _>>()
        };
        self.read_leases(client, |store| store.stats().leases, list).await
    }

    /// Responds with the granters that `user` may know. Every member has them, so the request is never forwarded to a
    /// leader whose release may not know it.
    pub(in crate::service) fn show_lease_owners(
        self: &Arc<Self>,
        leases: Vec<u64>,
        user: UserId,
        reply: Reply,
    ) {
        let service = Arc::clone(self);
        self.workers().spawn(async move {
            let find = async {
                service.catch_up().await?;
                let _permit = service.permit(reply.client(), Work::Read).await;
                let store = service.clone_store().await?;
                let owners = store.lease_owners(user, &leases).map_err(Refusal::Access)?;
                Ok(service.response(Ok(Answer::Access), encode_head(&owners).into()))
            };
            reply
                .send_when_ready(async { find.await.unwrap_or_else(|refusal| service.refused(refusal)) })
                .await;
        });
    }

    /// Calls `read` with the leader's store and the cluster time in microseconds. `size` returns the number of keys or
    /// leases that `read` can visit. If that number exceeds [`MAX_INLINE_LEASE_ITEMS`], `read` waits for a
    /// `Work::LongRead` permit and runs on another thread.
    async fn read_leases<T: Send + 'static>(
        &self,
        client: &Client,
        size: impl FnOnce(&Store) -> u64 + Send + 'static,
        read: impl FnOnce(&Store, u64) -> Result<T, AccessError> + Send + 'static,
    ) -> Result<T, Refusal> {
        let (term, clock) = (self.leader_term()?, self.parts.shared.clock.clone());
        let read = move |store: &Store| (read(store, clock.micros(term)), store.stats());
        let read_if_short = move |store: &Store| {
            if size(store) <= MAX_INLINE_LEASE_ITEMS { Ok(read(store)) } else { Err(read) }
        };
        let result = self.parts.node.read(Consistency::Linearizable, read_if_short).await;
        let (outcome, stats) = match result.map_err(|error| self.read_refusal(error))? {
            Ok(result) => result,
            Err(read) => {
                let permit = self.permit(client, Work::LongRead).await;
                // Copy after the wait, so that queued requests do not pin old state in memory.
                let store = self.clone_store().await?;
                let result = tokio::task::spawn_blocking(move || (read(&store), permit));
                result.await.map_err(|_stopping| Refusal::Busy)?.0
            }
        };
        self.last_reported.record(stats.revision, stats.applied_index);
        outcome.map_err(Refusal::Access)
    }

    /// Returns the term in which this node leads, or a refusal that names the leader.
    pub(in crate::service) fn leader_term(&self) -> Result<Term, Refusal> {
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
    let remaining_ms = times.expiry(id).map(|end| end.saturating_sub(now) / 1000);
    let keys = store.count_keys_of_lease(id);
    LeaseStatus { lease: id, ttl_ms, left_ms: remaining_ms.unwrap_or(ttl_ms), keys }
}
