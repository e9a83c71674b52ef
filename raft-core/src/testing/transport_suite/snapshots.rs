//! Tests snapshot transfers: complete, resumed, refused and broken. Both nodes must learn the result exactly
//! once.

use super::TransportSentence as Sentence;
use super::files::{Failing, Look, Sink, Source, lock, offer};
use super::{Checked, Session, TransportFailure, TransportHarness, id};
use crate::snapshot::SnapshotOffer;
use crate::transport::{TransferId, Transport, TransportEvent};

pub(super) fn check<H: TransportHarness>(fresh: &mut impl FnMut() -> H) -> Checked {
    for length in [0, 1, 700, 9_000] {
        whole(Session::cluster("a snapshot that is accepted", fresh(), 2), length)?;
    }
    resumed(Session::cluster("a snapshot that is partly there", fresh(), 2))?;
    refused(Session::cluster("a snapshot that is refused", fresh(), 2))?;
    let broken = [Failing::Have, Failing::Write(0), Failing::Write(5), Failing::Finish];
    for fails in broken {
        sink_fails(Session::cluster("a receiver whose disk fails", fresh(), 2), fails)?;
    }
    source_fails(Session::cluster("a sender whose file is damaged", fresh(), 2))?;
    second(Session::cluster("two snapshots to one peer", fresh(), 2))?;
    unknown_peer(Session::cluster("a snapshot to an unknown peer", fresh(), 2))?;
    cut(Session::cluster("a snapshot over a link that breaks", fresh(), 2))
}

impl<H: TransportHarness> Session<H> {
    fn offer(&mut self, to: u64, offer: &SnapshotOffer, broken: Option<u64>) {
        let source = Source { info: offer.info.clone(), broken };
        self.harness.transport(1).send_snapshot(id(to), offer.clone(), Box::new(source));
    }

    /// Checks that node 2 receives this offer and no other.
    fn offered(&mut self, expected: &SnapshotOffer) -> Result<TransferId, TransportFailure> {
        let told = self.told(2);
        let offered = told.iter().filter_map(|event| match event {
            TransportEvent::SnapshotOffered { from, transfer, offer } => Some((from.get(), *transfer, offer)),
            _ => None,
        });
        match offered.collect::<Vec<_>>()[..] {
            [(1, transfer, offer)] if offer == expected => Ok(transfer),
            ref other => {
                let found = format!("node 2 was offered {other:?}, not {expected:?}");
                Err(self.failure(Sentence::FileArrives, found))
            }
        }
    }

    /// Checks that both nodes learn the result exactly once. The receiver learns the result only if it has
    /// accepted the offer. Returns whether the transfer was complete.
    fn ends(
        &mut self,
        offer: &SnapshotOffer,
        accepted: bool,
        look: Option<&Look>,
    ) -> Result<bool, TransportFailure> {
        let (sent, received) = (ends(&self.told(1), 2, offer), ends(&self.told(2), 1, offer));
        if sent.len() != 1 || received.len() != usize::from(accepted) {
            let found = format!("the sender was told of ends {sent:?}, the receiver of {received:?}");
            return Err(self.failure(Sentence::EndsOnce, found));
        }
        let finished = look.is_some_and(|look| lock(look).finished);
        let is_untrue = (received.contains(&true) || sent[0]) && !finished;
        if is_untrue {
            let found = format!("complete is {sent:?} and {received:?}, but the sink has not finished");
            return Err(self.failure(Sentence::TruthfulEnd, found));
        }
        let more = ends(&self.told(1), 2, offer).len() + ends(&self.told(2), 1, offer).len();
        if more > 0 {
            return Err(self.failure(Sentence::EndsOnce, format!("{more} more ends are told later")));
        }
        Ok(sent[0] && received.iter().all(|complete| *complete))
    }
}

/// For each event in `told` that reports the end of this transfer with `peer`: whether the transfer was
/// complete.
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
) -> Result<Vec<u64>, TransportFailure> {
    session.offer(2, offer, None);
    let transfer = session.offered(offer)?;
    let (sink, look) = Sink::new(&offer.info, have, None);
    session.harness.transport(2).accept_snapshot(transfer, sink);
    let complete = session.ends(offer, true, Some(&look))?;
    let received = lock(&look).clone();
    if !complete || !received.finished {
        let found = format!(
            "of {} bytes, {} chunks arrive: complete {complete}",
            offer.info.length,
            received.written.len()
        );
        return Err(session.failure(Sentence::FileArrives, found));
    }
    Ok(received.written)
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
    if written != [1, 2, 5, 6, 7, 8, 9, 10, 11] {
        let found = format!("the sink had chunks 0, 3, 4 and 12 of 13, and got {written:?}");
        return Err(session.failure(Sentence::FileArrives, found));
    }
    Ok(())
}

fn refused<H: TransportHarness>(mut session: Session<H>) -> Checked {
    let offer = offer(20, 9_000);
    for _ in 0..2 {
        session.offer(2, &offer, None);
        let transfer = session.offered(&offer)?;
        session.harness.transport(2).refuse_snapshot(transfer);
        if session.ends(&offer, false, None)? {
            return Err(session.failure(Sentence::TruthfulEnd, "a refused transfer is reported as complete"));
        }
    }
    expect_whole(&mut session, &offer, &[]).map(drop)
}

fn expect_failure<H: TransportHarness>(
    session: &mut Session<H>,
    broken: Option<u64>,
    fails: Option<Failing>,
) -> Checked {
    let offer = offer(20, 9_000);
    session.offer(2, &offer, broken);
    let transfer = session.offered(&offer)?;
    let (sink, look) = Sink::new(&offer.info, &[], fails);
    session.harness.transport(2).accept_snapshot(transfer, sink);
    if session.ends(&offer, true, Some(&look))? {
        return Err(session.failure(Sentence::TruthfulEnd, "a failed transfer is reported as complete"));
    }
    Ok(())
}

fn sink_fails<H: TransportHarness>(mut session: Session<H>, fails: Failing) -> Checked {
    expect_failure(&mut session, None, Some(fails))?;
    expect_whole(&mut session, &offer(20, 9_000), &[])?;
    session.talks(1, 2, 1)
}

fn source_fails<H: TransportHarness>(mut session: Session<H>) -> Checked {
    expect_failure(&mut session, Some(6), None)?;
    expect_whole(&mut session, &offer(20, 9_000), &[])?;
    session.talks(1, 2, 1)
}

fn second<H: TransportHarness>(mut session: Session<H>) -> Checked {
    let (first, second) = (offer(20, 9_000), offer(30, 8_000));
    session.offer(2, &first, None);
    let transfer = session.offered(&first)?;
    session.offer(2, &second, None);
    let told = session.told(1);
    let ended = ends(&told, 2, &second);
    let offered = session.told(2).iter().any(|event| matches!(event, TransportEvent::SnapshotOffered { .. }));
    let other = !ends(&told, 2, &first).is_empty();
    if ended != [false] || offered || other {
        let found = format!(
            "the second ends with {ended:?}, was offered: {offered}, and the first ended by it: {other}"
        );
        return Err(session.failure(Sentence::OneAtATime, found));
    }
    let (sink, look) = Sink::new(&first.info, &[], None);
    session.harness.transport(2).accept_snapshot(transfer, sink);
    if !session.ends(&first, true, Some(&look))? {
        return Err(session.failure(Sentence::OneAtATime, "the second transfer has broken the first one"));
    }
    expect_whole(&mut session, &second, &[]).map(drop)
}

fn unknown_peer<H: TransportHarness>(mut session: Session<H>) -> Checked {
    let offer = offer(20, 9_000);
    session.offer(9, &offer, None);
    match ends(&session.told(1), 9, &offer)[..] {
        [false] => Ok(()),
        ref ends => Err(session.failure(Sentence::EndsOnce, format!("its ends are {ends:?}"))),
    }
}

/// The link breaks twice: first before the offer arrives, and then before the receiver accepts an offer.
fn cut<H: TransportHarness>(mut session: Session<H>) -> Checked {
    let offer = offer(20, 9_000);
    session.harness.set_link(1, 2, false);
    session.quiet();
    session.offer(2, &offer, None);
    if session.ends(&offer, false, None)? {
        return Err(
            session.failure(Sentence::TruthfulEnd, "a transfer on a broken link is reported as complete")
        );
    }
    session.harness.set_link(1, 2, true);
    session.quiet();
    session.offer(2, &offer, None);
    let transfer = session.offered(&offer)?;
    session.harness.set_link(1, 2, false);
    let (sink, look) = Sink::new(&offer.info, &[], None);
    session.harness.transport(2).accept_snapshot(transfer, sink);
    if session.ends(&offer, true, Some(&look))? {
        return Err(session.failure(Sentence::TruthfulEnd, "an interrupted transfer is reported as complete"));
    }
    session.harness.set_link(1, 2, true);
    session.quiet();
    expect_whole(&mut session, &offer, &[]).map(drop)
}
