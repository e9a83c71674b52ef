//! Tests complete, resumed, refused and interrupted snapshot transfers. The transport must report the result exactly once
//! to the sender and, if the offer was accepted, to the receiver.

use super::TransportRule as Rule;
use super::files::{FailPoint, Sink, SinkHandle, Source, offer};
use super::{CheckResult, Session, TransportHarness, id};
use crate::snapshot::SnapshotOffer;
use crate::transport::{TransferId, Transport, TransportEvent};

pub(super) fn check<H: TransportHarness>(new_harness: &mut impl FnMut() -> H) -> CheckResult {
    for length in [0, 1, 700, 9_000] {
        check_accepted(Session::cluster("a snapshot that is accepted", new_harness(), 2), length)?;
    }
    check_resumed(Session::cluster("a partly received snapshot", new_harness(), 2))?;
    check_refused(Session::cluster("a snapshot that is refused", new_harness(), 2))?;
    let sink_faults = [FailPoint::Have, FailPoint::Write(0), FailPoint::Write(5), FailPoint::Finish];
    for sink_fault in sink_faults {
        check_io_failure(
            Session::cluster("a receiver whose disk fails", new_harness(), 2),
            None,
            Some(sink_fault),
        )?;
    }
    check_io_failure(
        Session::cluster("a sender whose snapshot file is corrupt", new_harness(), 2),
        Some(6),
        None,
    )?;
    check_concurrent(Session::cluster("two snapshots to one peer", new_harness(), 2))?;
    check_unknown_peer(Session::cluster("a snapshot to an unknown peer", new_harness(), 2))?;
    check_broken_link(Session::cluster("a snapshot over a link that breaks", new_harness(), 2))
}

impl<H: TransportHarness> Session<H> {
    fn offer(&mut self, to: u64, offer: &SnapshotOffer, corrupt_chunk: Option<u64>) {
        let source = Source { info: offer.info.clone(), failing_chunk: corrupt_chunk };
        self.harness.transport(1).send_snapshot(id(to), offer.clone(), Box::new(source));
    }

    /// Offers a snapshot to node 2, which must receive this offer and no other.
    fn begin(&mut self, expected: &SnapshotOffer, corrupt_chunk: Option<u64>) -> CheckResult<TransferId> {
        self.offer(2, expected, corrupt_chunk);
        let events = self.run_and_take_events(2);
        let offered = events.iter().filter_map(|event| match event {
            TransportEvent::SnapshotOffered { from, transfer, offer } => Some((from.get(), *transfer, offer)),
            _ => None,
        });
        match offered.collect::<Vec<_>>()[..] {
            [(1, transfer, offer)] if offer == expected => Ok(transfer),
            ref other => {
                let message = format!("node 2 was offered {other:?}, not {expected:?}");
                Err(self.check.failure(Rule::FileArrives, message))
            }
        }
    }

    /// Checks that each node is notified of the result exactly once, and returns whether the transfer completed. Pass
    /// `None` for `sink_state` if the offer was not accepted: the transfer must then fail, and only the sender is notified.
    fn expect_result(&mut self, offer: &SnapshotOffer, sink_state: Option<&SinkHandle>) -> CheckResult<bool> {
        let (sent, received) = (
            transfer_results(&self.run_and_take_events(1), 2, offer),
            transfer_results(&self.run_and_take_events(2), 1, offer),
        );
        let message = format!(
            "the reported transfer results were {sent:?} on the sender and {received:?} on the receiver"
        );
        let is_once = sent.len() == 1 && received.len() == usize::from(sink_state.is_some());
        self.check.require(is_once, Rule::EndsOnce, message)?;
        let finished = sink_state.is_some_and(|sink_state| sink_state.lock().finished);
        let claims_complete = received.contains(&true) || sent[0];
        let message = format!(
            "`complete` was {sent:?} on the sender and {received:?} on the receiver, although the sink had not \
             finished"
        );
        self.check.require(finished || !claims_complete, Rule::TruthfulEnd, message)?;
        let more = transfer_results(&self.run_and_take_events(1), 2, offer).len()
            + transfer_results(&self.run_and_take_events(2), 1, offer).len();
        self.check.require(
            more == 0,
            Rule::EndsOnce,
            format!("{more} extra transfer results were reported later"),
        )?;
        Ok(sent[0] && received.iter().all(|complete| *complete))
    }
}

/// Collects the `complete` flags from the end-of-transfer events for the given snapshot and peer.
fn transfer_results(events: &[TransportEvent], peer: u64, expected: &SnapshotOffer) -> Vec<bool> {
    let end = |event: &TransportEvent| match event {
        TransportEvent::SnapshotSent { to, info, complete } if *to == id(peer) && *info == expected.info => {
            Some(*complete)
        }
        TransportEvent::SnapshotReceived { from, offer, complete }
            if *from == id(peer) && offer == expected =>
        {
            Some(*complete)
        }
        _ => None,
    };
    events.iter().filter_map(end).collect()
}

/// Runs a transfer to a sink that already has the chunks in `have`, and returns the chunks that were written.
fn expect_complete<H: TransportHarness>(
    session: &mut Session<H>,
    offer: &SnapshotOffer,
    have: &[u64],
) -> CheckResult<Vec<u64>> {
    let transfer = session.begin(offer, None)?;
    let (sink, sink_state) = Sink::new(&offer.info, have, None);
    session.harness.transport(2).accept_snapshot(transfer, sink);
    let complete = session.expect_result(offer, Some(&sink_state))?;
    let written = sink_state.lock().written.clone();
    let message =
        format!("the transfer of {} bytes failed after chunks {written:?} were written", offer.info.length);
    session.check.require(complete, Rule::FileArrives, message)?;
    Ok(written)
}

fn check_accepted<H: TransportHarness>(mut session: Session<H>, length: u64) -> CheckResult {
    for index in [20, 30] {
        expect_complete(&mut session, &offer(index, length), &[])?;
    }
    session.expect_delivery(1, 2, 1)
}

fn check_resumed<H: TransportHarness>(mut session: Session<H>) -> CheckResult {
    let offer = offer(20, 9_000);
    let mut written = expect_complete(&mut session, &offer, &[0, 3, 4, 12])?;
    written.sort_unstable();
    let message =
        format!("a sink that already had chunks 0, 3, 4 and 12 (of 13 chunks) was sent chunks {written:?}");
    session.check.require(written == [1, 2, 5, 6, 7, 8, 9, 10, 11], Rule::FileArrives, message)
}

fn check_refused<H: TransportHarness>(mut session: Session<H>) -> CheckResult {
    let offer = offer(20, 9_000);
    for _ in 0..2 {
        let transfer = session.begin(&offer, None)?;
        session.harness.transport(2).refuse_snapshot(transfer);
        session.expect_result(&offer, None)?;
    }
    expect_complete(&mut session, &offer, &[]).map(drop)
}

fn check_io_failure<H: TransportHarness>(
    mut session: Session<H>,
    corrupt_chunk: Option<u64>,
    sink_fault: Option<FailPoint>,
) -> CheckResult {
    let offer = offer(20, 9_000);
    let transfer = session.begin(&offer, corrupt_chunk)?;
    let (sink, sink_state) = Sink::new(&offer.info, &[], sink_fault);
    session.harness.transport(2).accept_snapshot(transfer, sink);
    let complete = session.expect_result(&offer, Some(&sink_state))?;
    session.check.require(!complete, Rule::TruthfulEnd, "a failed transfer is reported as complete")?;
    expect_complete(&mut session, &offer, &[])?;
    session.expect_delivery(1, 2, 1)
}

fn check_concurrent<H: TransportHarness>(mut session: Session<H>) -> CheckResult {
    let (first, second) = (offer(20, 9_000), offer(30, 8_000));
    let transfer = session.begin(&first, None)?;
    session.offer(2, &second, None);
    let events = session.run_and_take_events(1);
    let ended = transfer_results(&events, 2, &second);
    let offered = session
        .run_and_take_events(2)
        .iter()
        .any(|event| matches!(event, TransportEvent::SnapshotOffered { .. }));
    let first_ended = !transfer_results(&events, 2, &first).is_empty();
    let message = format!(
        "the second transfer reported the results {ended:?} (offered to the receiver: {offered}, first transfer \
         ended: {first_ended})"
    );
    session.check.require(ended == [false] && !offered && !first_ended, Rule::OneAtATime, message)?;
    let (sink, sink_state) = Sink::new(&first.info, &[], None);
    session.harness.transport(2).accept_snapshot(transfer, sink);
    let complete = session.expect_result(&first, Some(&sink_state))?;
    session.check.require(
        complete,
        Rule::OneAtATime,
        "starting a second transfer made the first transfer fail",
    )?;
    expect_complete(&mut session, &second, &[]).map(drop)
}

fn check_unknown_peer<H: TransportHarness>(mut session: Session<H>) -> CheckResult {
    let offer = offer(20, 9_000);
    session.offer(9, &offer, None);
    let results = transfer_results(&session.run_and_take_events(1), 9, &offer);
    session.check.require(results == [false], Rule::EndsOnce, format!("the transfer results are {results:?}"))
}

/// The link breaks twice: first before the offer arrives, and then before the receiver accepts an offer.
fn check_broken_link<H: TransportHarness>(mut session: Session<H>) -> CheckResult {
    let offer = offer(20, 9_000);
    session.harness.set_link(1, 2, false);
    session.run_and_discard_events();
    session.offer(2, &offer, None);
    session.expect_result(&offer, None)?;
    session.harness.set_link(1, 2, true);
    session.run_and_discard_events();
    let transfer = session.begin(&offer, None)?;
    session.harness.set_link(1, 2, false);
    let (sink, sink_state) = Sink::new(&offer.info, &[], None);
    session.harness.transport(2).accept_snapshot(transfer, sink);
    let complete = session.expect_result(&offer, Some(&sink_state))?;
    let message = "an interrupted transfer is reported as complete";
    session.check.require(!complete, Rule::TruthfulEnd, message)?;
    session.harness.set_link(1, 2, true);
    session.run_and_discard_events();
    expect_complete(&mut session, &offer, &[]).map(drop)
}
