//! Asks the listed nodes for the id that an operator has reserved for this node. [`roster`](crate::replica::roster)
//! has the rules with which the leader answers.

use std::sync::Arc;

use bytes::Bytes;
use raft_core::types::NodeId;
use raft_net::connector::Connector;
use raft_net::{Local, greet};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::{GREETING_PAUSE, GREETING_TIMEOUT, REMINDER, others};
use crate::replica::Profile;
use crate::replica::calls::{Calls, Message};
use crate::replica::remedies::ADD_AGAIN;
use crate::replica::roster::{CLAIM_TAG, ClaimAnswer, Denial};

/// Returns the id under which the node must run, or the reason why it must not run.
pub(super) async fn claim(
    local: &Local,
    profile: &Profile,
    connector: &Arc<dyn Connector>,
) -> Result<NodeId, String> {
    let head =
        postcard::to_stdvec(&(CLAIM_TAG, profile.applicant(local))).map_err(|error| error.to_string())?;
    let request = Message { head: head.into(), tail: Bytes::new() };
    let calls = Calls::new(local.clone(), Arc::clone(connector));
    // Without a reservation, other nodes can still create a cluster, or wait for `kvctl member add`.
    let mut needs_answer = profile.like_etcd && !local.join.contains(&local.peer_address);
    let mut remind_at = Instant::now();
    loop {
        let ask = |address: &String| ask(calls.clone(), address.clone(), request.clone());
        let mut asking: JoinSet<_> = others(local).map(ask).collect();
        while let Some(answer) = asking.join_next().await {
            match answer.ok().flatten() {
                Some(ClaimAnswer::Decided(Ok(id))) => return Ok(id),
                Some(ClaimAnswer::Decided(Err(denial))) => return denied(local, profile, &denial),
                Some(ClaimAnswer::Open { is_reserved }) => needs_answer |= is_reserved || profile.like_etcd,
                Some(ClaimAnswer::NoCluster) | None => {}
            }
        }
        if !needs_answer {
            return Ok(local.node_id);
        }
        if remind_at <= Instant::now() {
            explain_wait(local, connector).await;
            remind_at = Instant::now() + REMINDER;
        }
        sleep(GREETING_PAUSE).await;
    }
}

async fn ask(calls: Calls, address: String, request: Message) -> Option<ClaimAnswer> {
    let answer = calls.call(&address, None, request, sleep(GREETING_TIMEOUT)).await.ok()?;
    postcard::from_bytes(&answer.message.tail).ok()
}

fn denied(local: &Local, profile: &Profile, denial: &Denial) -> Result<NodeId, String> {
    let address = &local.peer_address;
    Err(match denial {
        Denial::NotFound | Denial::AddressTaken { .. } if !profile.like_etcd => return Ok(local.node_id),
        Denial::NotFound => format!(
            "the cluster has no member with the peer address {address}: run etcdctl member add first, and start this \
             node with the variables that it prints"
        ),
        Denial::AddressTaken { .. } => format!(
            "{denial}, with another data folder. This node at {address} lacks that member's votes and writes, so it \
             cannot take its place. Put back that folder in its latest state, never an older copy. Otherwise, \
             {ADD_AGAIN}"
        ),
        _ => format!("{denial}; correct that, and start this node again"),
    })
}

async fn explain_wait(local: &Local, connector: &Arc<dyn Connector>) {
    let explain = |address: &String| {
        let (connector, address, local) = (Arc::clone(connector), address.clone(), local.clone());
        async move {
            let why = greet(&*connector, &address, &local, GREETING_TIMEOUT).await.err();
            let why =
                why.map_or_else(|| "it has no leader, or an older program".to_owned(), |why| why.to_string());
            tracing::warn!(
                "waiting: the node listed as {address} cannot tell this node its reserved id: {why}"
            );
        }
    };
    others(local).map(explain).collect::<JoinSet<_>>().join_all().await;
}
