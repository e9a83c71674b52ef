//! Tests message delivery and loss reporting.

use std::time::Duration;

use super::TransportRule as Rule;
use super::{
    CLUSTER, Check, CheckResult, OTHER_CLUSTER, Session, TransportHarness, append, heartbeat, id, messages,
};
use crate::raft::message::{
    AppendEntriesResponse, AppendOutcome, Committed, Message, ReadIndex, ReadIndexResponse, ReadProof,
    Repair, RepairResponse, RequestVote, RequestVoteResponse, TimeoutNow,
};
use crate::time::Time;
use crate::transport::{SendError, Transport, TransportEvent};
use crate::types::{EntryId, LogIndex, Term};

/// The maximum number of messages that `flood` sends, and the approximate size of each command in bytes. The
/// total must be enough to fill any transport's send queue.
const FLOOD: (u64, usize) = (20_000, 500);

pub(super) fn check<H: TransportHarness>(new_harness: &mut impl FnMut() -> H) -> CheckResult {
    delivery(Session::cluster("every kind of message between all nodes", new_harness(), 3))?;
    cluster_isolation(Session::in_clusters(
        "two clusters on one network",
        new_harness(),
        &[CLUSTER, CLUSTER, OTHER_CLUSTER],
    ))?;
    greeting(Session {
        check: Check("a node that belongs to no cluster yet".into()),
        harness: new_harness(),
    })?;
    unknown_peer(Session::cluster("peers that no configuration lists", new_harness(), 3))?;
    flood(Session::cluster("overflowing the send queue", new_harness(), 2))?;
    broken_link(Session::cluster("a connection that breaks", new_harness(), 2))
}

/// One message of each kind, tagged with `number` to tell the links apart.
fn every_kind(number: u64) -> Vec<Message> {
    let (term, last_entry) = (Term(number), EntryId::new(Term(1), LogIndex(number)));
    let append_response = |outcome, hole| {
        let response = AppendEntriesResponse { term, outcome, hole, read_seq: 1, sent_at: Time::ZERO };
        Message::AppendEntriesResponse(response)
    };
    vec![
        Message::RequestVote(RequestVote { term, last_entry, pre: true, forced: false }),
        Message::RequestVote(RequestVote { term, last_entry, pre: false, forced: true }),
        Message::RequestVoteResponse(RequestVoteResponse { term, granted: true, pre: false }),
        append(number, 0),
        append(number, 5_000),
        append_response(AppendOutcome::Matched { match_index: LogIndex(number) }, None),
        append_response(
            AppendOutcome::Conflict { prev_index: LogIndex(number), hint: last_entry },
            Some(LogIndex(3)),
        ),
        append_response(AppendOutcome::SnapshotLost { base: last_entry }, Some(LogIndex(1))),
        heartbeat(number),
        Message::Committed(Committed { term, leader_commit: LogIndex(number) }),
        Message::TimeoutNow(TimeoutNow { term, expires_at: Time::ZERO + Duration::from_millis(number) }),
        Message::ReadIndex(ReadIndex { term, request: u64::MAX - number, proof: ReadProof::Lease }),
        Message::ReadIndexResponse(ReadIndexResponse { term, request: number, index: None }),
        Message::Repair(Repair { term, entry: last_entry }),
        Message::RepairResponse(RepairResponse {
            term,
            blocks: append(number, 100).blocks().to_vec().into(),
        }),
    ]
}

fn delivery<H: TransportHarness>(mut session: Session<H>) -> CheckResult {
    // Each link has different messages, so that the suite detects a message with a wrong sender or receiver.
    let sent = |from: u64, to: u64| every_kind(from * 10 + to);
    let links = [(1, 2), (1, 3), (2, 1), (2, 3), (3, 1), (3, 2)];
    for (from, to) in links {
        for message in sent(from, to) {
            session.must_send(from, to, message)?;
        }
    }
    session.harness.run();
    for receiver in 1..=3 {
        let got = messages(&session.harness.events(receiver));
        for (from, message) in &got {
            let link = links.into_iter().find(|&(from, to)| sent(from, to).contains(message));
            let found = format!("node {receiver} got {message:?} from node {from}, sent on link {link:?}");
            session.check.require(link.is_some(), Rule::Unaltered, &found)?;
            session.check.require(link == Some((*from, receiver)), Rule::Sender, found)?;
        }
        for (from, to) in links.into_iter().filter(|(_, to)| *to == receiver) {
            let missing = sent(from, to).into_iter().find(|message| !got.contains(&(from, message.clone())));
            let found = format!("node {to} never received this message from node {from}: {missing:?}");
            session.check.require(missing.is_none(), Rule::Arrives, found)?;
        }
    }
    Ok(())
}

/// Nodes 1 and 2 belong to one cluster, and node 3 belongs to another. All configurations list all three
/// nodes. The transport must not deliver messages between the clusters.
fn cluster_isolation<H: TransportHarness>(mut session: Session<H>) -> CheckResult {
    for (from, to) in [(1, 3), (2, 3), (3, 1), (3, 2)] {
        for message in [heartbeat(from), append(from, 10)] {
            // The transport may refuse the message, but must not deliver it.
            let _refused = session.send(from, to, message);
        }
    }
    session.harness.run();
    for number in 1..=3 {
        let got = messages(&session.harness.events(number));
        let found = format!("node {number} got {got:?}");
        session.check.require(got.is_empty(), Rule::OtherCluster, found)?;
    }
    session.expect_delivery(1, 2, 1)
}

fn greeting<H: TransportHarness>(mut session: Session<H>) -> CheckResult {
    session.harness.start(1, Some(CLUSTER));
    session.harness.start(2, None);
    session.configure(1, 1..=2);
    session.harness.run();
    // A transport may refuse messages before the nodes are connected. The suite therefore retries, as a
    // driver does.
    for number in 0..3 {
        let _refused = session.send(1, 2, heartbeat(number));
        session.harness.run();
    }
    let events = session.harness.events(2);
    let greeted = events
        .iter()
        .position(|event| matches!(event, TransportEvent::Greeted { cluster_id } if *cluster_id == CLUSTER));
    let first = events.iter().position(|event| matches!(event, TransportEvent::Message { .. }));
    let is_greeted_first = greeted.is_some() && greeted < first;
    session.check.require(is_greeted_first, Rule::Greeted, format!("the node received {events:?}"))?;
    session.harness.transport(2).set_cluster(CLUSTER);
    session.configure(2, 1..=2);
    session.run_and_discard_events();
    session.expect_delivery(2, 1, 9)
}

fn unknown_peer<H: TransportHarness>(mut session: Session<H>) -> CheckResult {
    let expect = |session: &mut Session<H>, to: u64| {
        let found = session.send(1, to, heartbeat(1));
        let is_refused = matches!(found, Err(SendError::UnknownPeer { to: named }) if named == id(to));
        let found = format!("sending to node {to} returned {found:?}");
        session.check.require(is_refused, Rule::UnknownPeer, found)
    };
    expect(&mut session, 9)?;
    // Make node 3 unknown to node 1. Each must drop the other from its configuration, or node 3 would open a connection
    // that node 1 can use.
    session.configure(3, [3]);
    session.run_and_discard_events();
    session.configure(1, 1..=2);
    session.run_and_discard_events();
    expect(&mut session, 3)?;
    session.configure(3, 1..=3);
    session.configure(1, 1..=3);
    session.run_and_discard_events();
    session.expect_delivery(1, 3, 2)
}

/// Sends entries while the network is stalled. Once its queue is full, the transport must reject entries but still accept
/// a heartbeat.
fn flood<H: TransportHarness>(mut session: Session<H>) -> CheckResult {
    let (max_messages, bytes) = FLOOD;
    let Some(refused) = (0..max_messages).find_map(|number| session.send(1, 2, append(number, bytes)).err())
    else {
        let found =
            format!("{max_messages} messages of {bytes} bytes or more were queued without hitting a limit");
        return Err(session.check.failure(Rule::Bounded, found));
    };
    let found = format!("a full queue was reported as {refused:?}");
    let is_unavailable = matches!(refused, SendError::Unavailable { to } if to == id(2));
    session.check.require(is_unavailable, Rule::Told, found)?;
    let sent = session.send(1, 2, heartbeat(1));
    let found = format!("sending a heartbeat with the entry queue full returned {sent:?}");
    session.check.require(sent.is_ok(), Rule::Lanes, found)?;
    let got = messages(&session.run_and_take_events(2));
    let heartbeat_at = got.iter().position(|(_, message)| *message == heartbeat(1));
    let found = format!(
        "{} messages arrived from a full queue, with the heartbeat at position {heartbeat_at:?}",
        got.len()
    );
    session.check.require(heartbeat_at.is_some() && got.len() >= 2, Rule::Arrives, found)
}

/// Sends messages over a broken link. The transport must report that they are lost.
fn broken_link<H: TransportHarness>(mut session: Session<H>) -> CheckResult {
    session.harness.set_link(1, 2, false);
    let mut errors = Vec::new();
    for number in 0..20 {
        errors.extend(session.send(1, 2, heartbeat(number)).err());
        session.harness.run();
    }
    let unreachable = session
        .harness
        .events(1)
        .into_iter()
        .any(|event| matches!(event, TransportEvent::Unreachable { peer } if peer == id(2)));
    let got = messages(&session.harness.events(2));
    let found = format!("node 2 received {got:?} while the link was down");
    session.check.require(got.is_empty(), Rule::Told, found)?;
    let found = "twenty messages to an unreachable peer were dropped silently";
    session.check.require(!errors.is_empty() || unreachable, Rule::Told, found)?;
    session.harness.set_link(1, 2, true);
    session.run_and_discard_events();
    session.expect_delivery(1, 2, 99)
}
