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
    dropped_timeout_now: bool,
}

impl Transport for Wire {
    fn send(&mut self, to: NodeId, message: Message) -> Result<(), SendError> {
        if matches!(message, Message::TimeoutNow(_))
            && !std::mem::replace(&mut self.dropped_timeout_now, true)
        {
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

fn is_removed(observation: &Observation, node: NodeId) -> bool {
    observation.configuration_committed
        && observation.configuration.as_ref().is_some_and(|members| members.member(node).is_none())
}

// This test uses the real clock, because the consensus module also uses the real clock.
#[tokio::test]
async fn a_leader_steps_down_before_acknowledging_its_own_removal() {
    let [first, second] = [1, 2].map(|id| NodeId::new(id).expect("it is not 0"));
    let [first_channels, second_channels] = [node::channels(), node::channels()];
    let [to_first, to_second] = [&first_channels, &second_channels].map(|(sinks, _)| sinks.transport.clone());
    let wire = |from, to| Wire { from, to, dropped_timeout_now: false };
    let leader = start_consensus(first, wire(first, to_second.clone()), first_channels);
    let _follower = start_consensus(second, wire(second, to_first), second_channels);
    bootstrap(&leader, first, 1).await;
    let cluster_id = leader.observe().borrow().cluster_id.expect("the cluster is bootstrapped");
    to_second.send(TransportEvent::Greeted { cluster_id }).await.expect("the node runs");
    leader
        .change_members(vec![configuration::MemberChange::Put(voter(second))])
        .await
        .expect("the second voter is added");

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
    observed.wait_for(|observation| is_removed(observation, first)).await.expect("the node runs");
    let retry = frame(&encode_head(&Request { id: 1, deadline_ms: 0, user: None, body }));
    let result = loop {
        other_client.write_all(&retry).await.unwrap();
        let result = reply(&mut other_client).await.result;
        if result != Err(Refusal::NotApplied(Reason::Transferring)) {
            break result;
        }
    };
    assert_ne!(observed.borrow().role, RoleName::Leader, "{result:?}");
    assert_eq!(reply(&mut client).await.result, Ok(Answer::MembersChanged));
    assert_ne!(observed.borrow().role, RoleName::Leader);
}
