//! Tests the removal of a leader.

use kv_client::protocol::{Answer, MemberChange, Reason};
use raft_core::RoleName;
use raft_core::configuration;
use raft_core::node::Observation;
use raft_core::transport::TransportEvent;
use tokio::sync::mpsc;

use super::*;

/// A network of two nodes. The network drops the first `TimeoutNow` message, so that the transfer
/// of leadership takes some time.
struct Wire {
    from: NodeId,
    to: mpsc::Sender<TransportEvent>,
    has_lost_order: bool,
}

impl Transport for Wire {
    fn send(&mut self, to: NodeId, message: Message) -> Result<(), SendError> {
        if matches!(message, Message::TimeoutNow(_)) && !std::mem::replace(&mut self.has_lost_order, true) {
            return Ok(());
        }
        let event = TransportEvent::Message { from: self.from, message };
        self.to.try_send(event).map_err(|_full| SendError::Unavailable { to })
    }

    fn set_configuration(&mut self, _configuration: &Arc<Configuration>) {}

    fn set_cluster(&mut self, _cluster_id: ClusterId) {}

    fn send_snapshot(&mut self, _to: NodeId, _offer: SnapshotOffer, _source: Box<dyn ChunkSource>) {}

    fn accept_snapshot(&mut self, _transfer: TransferId, _sink: Box<dyn ChunkSink>) {}

    fn refuse_snapshot(&mut self, _transfer: TransferId) {}
}

fn is_without(seen: &Observation, node: NodeId) -> bool {
    seen.configuration_committed
        && seen.configuration.as_ref().is_some_and(|members| members.member(node).is_none())
}

// This test uses the real clock, because the consensus module also uses the real clock.
#[tokio::test]
async fn the_removal_of_a_leader_is_answered_after_it_has_stopped_leading() {
    let [first, second] = [1, 2].map(|id| NodeId::new(id).expect("it is not 0"));
    let [one, other] = [node::channels(), node::channels()];
    let [to_first, to_second] = [&one, &other].map(|(sinks, _)| sinks.transport.clone());
    let wire = |from, to| Wire { from, to, has_lost_order: false };
    let leader = consensus(first, wire(first, to_second.clone()), one);
    let _follower = consensus(second, wire(second, to_first), other);
    found(&leader, first, 1).await;
    let cluster_id = leader.observe().borrow().cluster_id.expect("it was founded");
    to_second.send(TransportEvent::Greeted { cluster_id }).await.expect("the node runs");
    leader.change_members(vec![configuration::MemberChange::Put(voter(second))]).await.expect("both agree");

    let mut observed = leader.observe();
    let node = Node::serve(first, leader);
    let (mut client, _served) = node.connect().await;
    let changes = vec![MemberChange::Remove { id: first.get() }];
    let body = Body::ChangeMembers { changes, force: true };
    client
        .write_all(&frame(&encode_head(&Request { id: 1, deadline_ms: 0, user: None, body: body.clone() })))
        .await
        .unwrap();
    // Another client repeats the request, as if it had lost the response.
    let (mut other_client, _served) = node.connect().await;
    observed.wait_for(|seen| is_without(seen, first)).await.expect("the node runs");
    let again = frame(&encode_head(&Request { id: 1, deadline_ms: 0, user: None, body }));
    let refused = loop {
        other_client.write_all(&again).await.unwrap();
        let refused = reply(&mut other_client).await.result;
        if refused != Err(Refusal::NotApplied(Reason::Transferring)) {
            break refused;
        }
    };
    assert_ne!(observed.borrow().role, RoleName::Leader, "{refused:?}");
    assert_eq!(reply(&mut client).await.result, Ok(Answer::MembersChanged));
    assert_ne!(observed.borrow().role, RoleName::Leader);
}
