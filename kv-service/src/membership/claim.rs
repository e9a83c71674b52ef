//! Asks the cluster for the id that `member add` reserved for this node. The leader decides by the rules in
//! [`roster`](super::roster).

use bytes::Bytes;
use raft_net::connector::Connector;
use raft_net::{Dialer, Local};

use super::roster::{Applicant, CLAIM_TAG, ClaimAnswer, Denial};
use crate::node::bootstrap::{MAX_GREETING_TIMEOUT, Reservation};
use crate::node::calls::{Message, call_once};

/// Returns `None` if the node at `address` does not respond, or knows no members.
pub(super) async fn claim(
    connector: &dyn Connector,
    local: &Local,
    applicant: &Applicant,
    address: &str,
) -> Option<Reservation> {
    let request =
        Message { head: postcard::to_vec(&(CLAIM_TAG, applicant)).ok()?.into(), tail: Bytes::new() };
    let stream = Dialer::new(connector, local, MAX_GREETING_TIMEOUT).open_stream(address).await.ok()?;
    let response = call_once(stream, &request, MAX_GREETING_TIMEOUT).await?;
    Some(match postcard::from_bytes(&response.tail).ok()? {
        ClaimAnswer::Decided(Ok(id)) => Reservation::Granted(id),
        ClaimAnswer::Decided(Err(Denial::NotFound)) => Reservation::Missing,
        ClaimAnswer::Decided(Err(Denial::AddressTaken { id, name })) => Reservation::Taken { id, name },
        ClaimAnswer::Decided(Err(denial @ Denial::NameTaken(_))) => Reservation::Denied(format!(
            "{denial} (if this node replaces that member, remove it with etcdctl member remove)"
        )),
        ClaimAnswer::Decided(Err(denial)) => Reservation::Denied(denial.to_string()),
        ClaimAnswer::Open { is_reserved } => Reservation::Undecided { is_reserved },
        ClaimAnswer::NoCluster => return None,
    })
}
