//! Tests complete, resumed, refused and interrupted snapshot transfers. The transport must report the result exactly once
//! to the sender and, if the offer was accepted, to the receiver.

use super::TransportSentence as Sentence;
use super::files::{Failing, Look, Sink, Source, offer};
use super::{Checked, Session, TransportHarness, id};
use crate::snapshot::SnapshotOffer;
use crate::testing::lock;
use crate::transport::{TransferId, Transport, TransportEvent};

pub(super) fn check<H: TransportHarness>(fresh: &mut impl FnMut() -> H) -> Checked {
    for length in [0, 1, 700, 9_000] {
        whole(Session::cluster("a snapshot that is accepted", fresh(), 2), length)?;
    }
    resumed(Session::cluster("a partly received snapshot", fresh(), 2))?;
    refused(Session::cluster("a snapshot that is refused", fresh(), 2))?;
    let broken = [Failing::Have, Failing::Write(0), Failing::Write(5), Failing::Finish];
    for fails in broken {
        failing(Session::cluster("a receiver whose disk fails", fresh(), 2), None, Some(fails))?;
    }
    failing(Session::cluster("a sender whose snapshot file is corrupt", fresh(), 2), Some(6), None)?;
    second(Session::cluster("two snapshots to one peer", fresh(), 2))?;
    unknown_peer(Session::cluster("a snapshot to an unknown peer", fresh(), 2))?;
    cut(Session::cluster("a snapshot over a link that breaks", fresh(), 2))
}

impl<H: TransportHarness> Session<H> {
    fn offer(&mut self, to: u64, offer: &SnapshotOffer, broken: Option<u64>) {
        let source = Source { info: offer.info.clone(), broken };
        self.harness.transport(1).send_snapshot(id(to), offer.clone(), Box::new(source));
    }

    /// Offers a snapshot to node 2, which must receive this offer and no other.
    fn begin(&mut self, expected: &SnapshotOffer, broken: Option<u64>) -> Checked<TransferId> {
        self.offer(2, expected, broken);
        let told = self.told(2);
        let offered = told.iter().filter_map(|event| match event {
            TransportEvent::SnapshotOffered { from, transfer, offer } => Some((from.get(), *transfer, offer)),
            _ => None,
        });
        match offered.collect::<Vec<_>>()[..] {
            [(1, transfer, offer)] if offer == expected => Ok(transfer),
            ref other => {
                let found = format!("node 2 was offered {other:?}, not {expected:?}");
                Err(self.check.failure(Sentence::FileArrives, found))
            }
        }
    }

    /// Checks that each node is notified of the result exactly once, and returns whether the transfer completed. Pass
    /// `None` for `look` if the offer was not accepted: the transfer must then fail, and only the sender is notified.
    fn ends(&mut self, offer: &SnapshotOffer, look: Option<&Look>) -> Checked<bool> {
        let (sent, received) = (ends(&self.told(1), 2, offer), ends(&self.told(2), 1, offer));
        let found = format!(
            "the reported transfer results were {sent:?} on the sender and {received:?} on the receiver"
        );
        let is_once = sent.len() == 1 && received.len() == usize::from(look.is_some());
        self.check.require(is_once, Sentence::EndsOnce, found)?;
        let finished = look.is_some_and(|look| lock(look).finished);
        let claims_complete = received.contains(&true) || sent[0];
        let found = format!(
            "`complete` was {sent:?} on the sender and {received:?} on the receiver, although the sink had not \
             finished"
        );
        self.check.require(finished || !claims_complete, Sentence::TruthfulEnd, found)?;
        let more = ends(&self.told(1), 2, offer).len() + ends(&self.told(2), 1, offer).len();
        self.check.require(
            more == 0,
            Sentence::EndsOnce,
            format!("{more} extra transfer results were reported later"),
        )?;
        Ok(sent[0] && received.iter().all(|complete| *complete))
    }
}

/// Collects the `complete` flags from the end-of-transfer events for the given snapshot and peer.
fn ends(told: &[TransportEvent], peer: u64, of: &SnapshotOffer) -> Vec<bool> {
    let end = |event: &TransportEvent| match event {
        TransportEvent::SnapshotSent { to, info, complete } if *to == id(peer) && *info == of.info => {
            Some(*complete)
        }
        TransportEvent::SnapshotReceived { from, offer, complete } if *from == id(peer) && offer == of => {
            Some(*complete)
        }
        _ => None,
    };
    told.iter().filter_map(end).collect()
}

fn expect_whole<H: TransportHarness>(
    session: &mut Session<H>,
    offer: &SnapshotOffer,
    have: &[u64],
) -> Checked<Vec<u64>> {
    let transfer = session.begin(offer, None)?;
    let (sink, look) = Sink::new(&offer.info, have, None);
    session.harness.transport(2).accept_snapshot(transfer, sink);
    let complete = session.ends(offer, Some(&look))?;
    let written = lock(&look).written.clone();
    let found =
        format!("the transfer of {} bytes failed after chunks {written:?} were written", offer.info.length);
    session.check.require(complete, Sentence::FileArrives, found)?;
    Ok(written)
}

fn whole<H: TransportHarness>(mut session: Session<H>, length: u64) -> Checked {
    for index in [20, 30] {
        expect_whole(&mut session, &offer(index, length), &[])?;
    }
    session.talks(1, 2, 1)
}

fn resumed<H: TransportHarness>(mut session: Session<H>) -> Checked {
    let offer = offer(20, 9_000);
    let mut written = expect_whole(&mut session, &offer, &[0, 3, 4, 12])?;
    written.sort_unstable();
    let found =
        format!("a sink that already had chunks 0, 3, 4 and 12 (of 13 chunks) was sent chunks {written:?}");
    session.check.require(written == [1, 2, 5, 6, 7, 8, 9, 10, 11], Sentence::FileArrives, found)
}

fn refused<H: TransportHarness>(mut session: Session<H>) -> Checked {
    let offer = offer(20, 9_000);
    for _ in 0..2 {
        let transfer = session.begin(&offer, None)?;
        session.harness.transport(2).refuse_snapshot(transfer);
        session.ends(&offer, None)?;
    }
    expect_whole(&mut session, &offer, &[]).map(drop)
}

fn failing<H: TransportHarness>(
    mut session: Session<H>,
    broken: Option<u64>,
    fails: Option<Failing>,
) -> Checked {
    let offer = offer(20, 9_000);
    let transfer = session.begin(&offer, broken)?;
    let (sink, look) = Sink::new(&offer.info, &[], fails);
    session.harness.transport(2).accept_snapshot(transfer, sink);
    let complete = session.ends(&offer, Some(&look))?;
    session.check.require(!complete, Sentence::TruthfulEnd, "a failed transfer is reported as complete")?;
    expect_whole(&mut session, &offer, &[])?;
    session.talks(1, 2, 1)
}

fn second<H: TransportHarness>(mut session: Session<H>) -> Checked {
    let (first, second) = (offer(20, 9_000), offer(30, 8_000));
    let transfer = session.begin(&first, None)?;
    session.offer(2, &second, None);
    let told = session.told(1);
    let ended = ends(&told, 2, &second);
    let offered = session.told(2).iter().any(|event| matches!(event, TransportEvent::SnapshotOffered { .. }));
    let other = !ends(&told, 2, &first).is_empty();
    let found = format!(
        "the second transfer reported the results {ended:?} (offered to the receiver: {offered}, first transfer \
         ended: {other})"
    );
    session.check.require(ended == [false] && !offered && !other, Sentence::OneAtATime, found)?;
    let (sink, look) = Sink::new(&first.info, &[], None);
    session.harness.transport(2).accept_snapshot(transfer, sink);
    let complete = session.ends(&first, Some(&look))?;
    session.check.require(
        complete,
        Sentence::OneAtATime,
        "starting a second transfer made the first transfer fail",
    )?;
    expect_whole(&mut session, &second, &[]).map(drop)
}

fn unknown_peer<H: TransportHarness>(mut session: Session<H>) -> Checked {
    let offer = offer(20, 9_000);
    session.offer(9, &offer, None);
    let ends = ends(&session.told(1), 9, &offer);
    session.check.require(ends == [false], Sentence::EndsOnce, format!("the transfer results are {ends:?}"))
}

/// The link breaks twice: first before the offer arrives, and then before the receiver accepts an offer.
fn cut<H: TransportHarness>(mut session: Session<H>) -> Checked {
    let offer = offer(20, 9_000);
    session.harness.set_link(1, 2, false);
    session.quiet();
    session.offer(2, &offer, None);
    session.ends(&offer, None)?;
    session.harness.set_link(1, 2, true);
    session.quiet();
    let transfer = session.begin(&offer, None)?;
    session.harness.set_link(1, 2, false);
    let (sink, look) = Sink::new(&offer.info, &[], None);
    session.harness.transport(2).accept_snapshot(transfer, sink);
    let complete = session.ends(&offer, Some(&look))?;
    let found = "an interrupted transfer is reported as complete";
    session.check.require(!complete, Sentence::TruthfulEnd, found)?;
    session.harness.set_link(1, 2, true);
    session.quiet();
    expect_whole(&mut session, &offer, &[]).map(drop)
}
