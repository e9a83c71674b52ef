//! Checks that every member would take part in the takeover, and has the same data.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::time::Duration;

use anyhow::{Result, bail};
use bytes::Bytes;
use futures_util::future::join_all;
use kv_client::command::{KeyMeta, KeyValue};
use kv_client::etcd::etcdserverpb::{Member as Listed, RangeRequest};
use kv_client::etcd::mvccpb;
use raft_net::connector::Connector;
use tokio::time::timeout;

use super::PreflightError;
use super::etcd::{Credentials, Etcd, RequestError};
use crate::backup::etcd::directory::Member;
use crate::node::bootstrap::etcd_cluster_id;
use crate::store::Store;
use crate::takeover::plan::{PeerStatus, Position, Report};
use crate::takeover::{checks, comparison, peers};

const PROBE_TIMEOUT: Duration = Duration::from_secs(15);

/// Page size limits for range requests, since etcd builds each response in memory.
const PAGE_BYTES: usize = 1 << 20;
const PAGE_KEYS: usize = 5000;

/// etcd's marker for the lowest key, and for a range without an end.
const UNBOUNDED: &[u8] = b"\0";

/// Compares the member list in etcd's files with the list that the running etcd reports.
pub(super) fn check_list(position: &Position, listed: &[Listed]) -> Result<()> {
    let describe = |id: u64, urls: &[String]| format!("{id:x}={}", urls.join(","));
    let recorded: BTreeSet<_> =
        position.members.iter().map(|member| describe(member.id, &member.peer_urls)).collect();
    let live: BTreeSet<_> = listed.iter().map(|member| describe(member.id, &member.peer_ur_ls)).collect();
    if recorded != live {
        bail!(
            "the running etcd lists the members {live:?}, but its data directory records {recorded:?}: remove \
             any member that never started, or migrate by restoring a snapshot"
        );
    }
    // A member that never started has no name yet.
    let others = listed.iter().filter(|member| member.id != position.member_id && !member.name.is_empty());
    checks::unique_names(others.map(|member| &*member.name).chain([&*position.name]))
}

/// Connects to the other members as the takeover would: at their first peer URLs, with this member's peer certificate.
pub(super) async fn check_reachable(connector: &dyn Connector, position: &Position) -> Result<()> {
    let others = position.members.iter().filter(|member| member.id != position.member_id);
    join_all(others.map(|member| probe(connector, member, position))).await.into_iter().collect()
}

async fn probe(connector: &dyn Connector, member: &Member, position: &Position) -> Result<()> {
    let address = member.address().unwrap_or_default();
    let result = timeout(PROBE_TIMEOUT, etcd_cluster_id(connector, &address)).await;
    let problem = match result.unwrap_or_else(|_| Err(ErrorKind::TimedOut.into())) {
        Ok(id) if id == position.cluster_id => return Ok(()),
        Ok(id) => format!("that address belongs to cluster {id:x}"),
        Err(error) => error.to_string(),
    };
    // The member may already be running kvd and waiting for this member, so try the takeover protocol.
    let report = Report { position: position.clone(), applied_term: None, prepared: None, is_fenced: false };
    if let PeerStatus::Report(_) = peers::exchange_reports(connector, member, &report).await {
        return Ok(());
    }
    bail!(
        "cannot reach {} at {address} ({problem}), and the takeover needs every member. Start that member, or \
         check its peer URL and certificate. If it is gone for good, run etcdctl member remove {:x}",
        member.label(),
        member.id
    )
}

/// Compares the converted keys with those that a member serves at the same revision, and describes the result.
pub(super) async fn compare(
    member: &Listed,
    credentials: &Credentials,
    store: &Store,
) -> Result<String, PreflightError> {
    let name = &member.name;
    let urls: Vec<_> = member.client_ur_ls.iter().filter_map(|url| url.parse().ok()).collect();
    // A failed connection is not an error, because members need not be able to reach each other's client ports.
    let etcd = match Etcd::connect(&urls, credentials, Some(member.id)).await {
        Ok(etcd) => etcd,
        Err(error) => {
            return Ok(format!(
                "note: cannot connect to {name} ({error}), so its keys will not be compared until the takeover"
            ));
        }
    };
    let revision = store.stats().revision;
    let difference = match first_difference(&etcd, store).await {
        Ok(None) => return Ok(format!("{name} has the same keys")),
        Ok(Some(key)) => format!("{name} differs from this member at revision {revision}, in key {key:?}"),
        // This is divergence, not lag. The read is linearizable, so the other member had already applied every entry
        // that `store` includes.
        Err(RequestError::FutureRevision(_)) => {
            format!("this member is at revision {revision}, which {name} does not have")
        }
        Err(error) => {
            return Err(PreflightError::Outdated(format!("cannot read the keys of {name}: {error}")));
        }
    };
    Err(PreflightError::NotReady(format!(
        "etcd's members have diverged: {difference}. {}",
        comparison::REMEDY
    )))
}

/// Returns the first key that differs. Each page request has an explicit range end, because etcd scans its index to the
/// end of the range regardless of the limit.
async fn first_difference(etcd: &Etcd, store: &Store) -> Result<Option<String>, RequestError> {
    let mut keys = store.keys().peekable();
    let mut start = UNBOUNDED;
    loop {
        let mut ours = Vec::new();
        let mut bytes = 0;
        while let Some(pair) = keys.next_if(|_| bytes < PAGE_BYTES && ours.len() < PAGE_KEYS) {
            bytes += pair.key.len() + pair.value.len();
            ours.push(pair);
        }
        let end = keys.peek().map(|pair| pair.key);
        let request = RangeRequest {
            key: Bytes::copy_from_slice(start),
            range_end: Bytes::copy_from_slice(end.unwrap_or(UNBOUNDED)),
            limit: ours.len() as i64 + 1,
            revision: store.stats().revision.cast_signed(),
            ..RangeRequest::default()
        };
        let page = etcd.range(&request).await?;
        let theirs: Vec<_> = page.kvs.iter().map(key_value).collect();
        let common_prefix_len = ours.iter().zip(&theirs).take_while(|(ours, theirs)| ours == theirs).count();
        if let Some(key) = [ours.get(common_prefix_len), theirs.get(common_prefix_len)]
            .into_iter()
            .flatten()
            .map(|pair| pair.key)
            .min()
        {
            return Ok(Some(String::from_utf8_lossy(key).into_owned()));
        }
        match end {
            Some(end) => start = end,
            None => return Ok(None),
        }
    }
}

fn key_value(pair: &mvccpb::KeyValue) -> KeyValue<'_> {
    let meta = KeyMeta {
        create_revision: pair.create_revision.cast_unsigned(),
        mod_revision: pair.mod_revision.cast_unsigned(),
        version: pair.version.cast_unsigned(),
        lease: pair.lease.cast_unsigned(),
    };
    KeyValue { meta, key: &pair.key, value: &pair.value }
}
