//! Tests of the rules that decide an attempt.

use std::cell::RefCell;
use std::task::{Context, Poll, Waker};

use raft_core::block::{BlockBuilder, EntryKind};
use tokio::time::timeout;

use super::*;

fn observe(tags: &Tags<u8>, term: u64, index: u64, payload: &[u8]) -> EntryId {
    let mut builder = BlockBuilder::new();
    builder.push(EntryKind::Normal, &[payload]);
    let block = builder.finish(LogIndex(index), Term(term)).unwrap();
    tags.observe(&block, <[u8]>::last_chunk);
    block.last_id()
}

/// The outcome of an attempt in term 1, sent after the entry `after` was applied.
fn outcome(tag: &Tag<u8>, after: u64) -> Poll<Settled<u8>> {
    let window = LogWindow { term: Term(1), after: LogIndex(after) };
    tag.poll_settled(window, &Context::from_waker(Waker::noop()))
}

#[test]
fn only_the_proposing_process_keeps_a_reply() {
    let local = Tags::new(7);
    let other = Tags::new(8);
    let tag = local.next();
    let foreign = other.next();
    assert_eq!(tag.bytes(), [7, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0]);
    assert_eq!(postcard::to_vec(&tag.attempt(Term(3))).unwrap(), [3, 7, 1, 1]);
    let id = observe(&local, 1, 1, &tag.bytes());
    observe(&other, 1, 1, &tag.bytes());
    assert!(local.offer(Applied { id, reply: 5 }).is_none());
    assert!(other.offer(Applied { id, reply: 5 }).is_some());
    assert_eq!(outcome(&tag, 0), Poll::Ready(Settled::Applied(Applied { id, reply: 5 })));
    assert_eq!(outcome(&foreign, 0), Poll::Pending);
    drop(tag);
    assert!(local.offer(Applied { id, reply: 5 }).is_some(), "nobody waits for the reply");
}

#[test]
fn only_an_entry_of_a_later_term_supersedes_an_attempt() {
    let tags = Tags::new(7);
    let lost = tags.next();
    let applied = tags.next();
    observe(&tags, 1, 1, &applied.bytes());
    assert_eq!(outcome(&lost, 0), Poll::Pending);
    observe(&tags, 2, 2, b"");
    assert_eq!(outcome(&lost, 0), Poll::Ready(Settled::Superseded));
    assert_eq!(outcome(&applied, 0), Poll::Pending, "the reply is not offered yet");
}

#[test]
fn a_snapshot_hides_only_the_attempts_that_were_sent_before_it_was_loaded() {
    let tags = Tags::new(7);
    let tag = tags.next();
    observe(&tags, 1, 1, b"");
    observe(&tags, 2, 9, b"");
    assert_eq!(outcome(&tag, 7), Poll::Ready(Settled::Unknown));
    assert_eq!(outcome(&tag, 8), Poll::Ready(Settled::Superseded));
}

#[tokio::test(start_paused = true)]
async fn in_doubt_command_is_resent_with_exponential_backoff() {
    let began = Instant::now();
    let resent = RefCell::new(Vec::new());
    let send = || async {
        resent.borrow_mut().push(began.elapsed().as_millis());
        Forwarded::Unknown
    };
    timeout(Duration::from_secs(2), resend(send)).await.unwrap_err();
    assert_eq!(resent.take(), [20, 40, 80, 160, 320, 640, 1280]);
}

#[test]
fn a_leader_admits_a_command_once_in_its_term() {
    let (tags, leader) = (Tags::<()>::new(7), Admissions::default());
    let (first, second) = (tags.next(), tags.next());
    let (early, late) = (first.attempt(Term(2)), second.attempt(Term(2)));
    assert!(leader.admit(early) && leader.admit(late) && !leader.admit(early));
    leader.withdraw(late);
    drop(first);
    assert!(leader.admit(second.attempt(Term(2))), "a withdrawn attempt can be retried");
    assert!(!leader.admit(early), "a command that is no longer pending is refused");
    assert!(leader.admit(second.attempt(Term(3))) && !leader.admit(late));
}
