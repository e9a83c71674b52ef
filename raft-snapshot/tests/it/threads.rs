//! Tests of the store on its own thread.

use std::assert_matches;
use std::io;
use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Arc, Mutex};

use raft_core::fs::StdFs;
use raft_core::snapshot::{SnapshotOffer, SnapshotView};
use raft_core::storage::{Sink, SnapshotEvent, SnapshotStore};
use raft_core::types::Term;
use raft_snapshot::{SnapshotFiles, SnapshotThread};

use crate::support::*;

/// A store on its own thread, in a new directory on a real disk.
struct Threaded {
    store: Option<SnapshotThread<StdFs>>,
    events: Receiver<SnapshotEvent>,
    _directory: tempfile::TempDir,
}

impl Threaded {
    fn start() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let (sender, events) = mpsc::channel();
        let sender = Mutex::new(sender);
        let sink: Sink<SnapshotEvent> = Arc::new(move |event| sender.lock().unwrap().send(event).unwrap());
        let (files, _) = SnapshotFiles::open(directory.path(), StdFs, SMALL, sink).unwrap();
        Self { store: Some(SnapshotThread::spawn(files).unwrap()), events, _directory: directory }
    }

    fn store(&mut self) -> &mut SnapshotThread<StdFs> {
        self.store.as_mut().unwrap()
    }

    fn create(&mut self, index: u64) -> SnapshotEvent {
        self.store().create(meta_at(index), Box::new(State(state_at(index))));
        self.events.recv().unwrap()
    }
}

/// A view whose `write_to` notifies the test, and then blocks until the test releases it.
struct BlockingView(Sender<()>, Mutex<Receiver<()>>);

impl BlockingView {
    fn new() -> (Self, Receiver<()>, Sender<()>) {
        let (started_tx, started_rx) = mpsc::channel();
        let (release_tx, release_rx) = mpsc::channel();
        (Self(started_tx, Mutex::new(release_rx)), started_rx, release_tx)
    }
}

impl SnapshotView for BlockingView {
    fn write_to(&self, out: &mut dyn io::Write) -> io::Result<()> {
        self.0.send(()).unwrap();
        self.1.lock().unwrap().recv().map_err(io::Error::other)?;
        out.write_all(&state_at(10))
    }
}

#[test]
fn the_store_on_a_thread_behaves_like_the_store_without_one() {
    let mut threaded = Threaded::start();
    let mut plain = Store::open(&disk());
    let SnapshotEvent::Created(info) = threaded.create(10) else { panic!() };
    assert_eq!(info, plain.create(10));
    assert_eq!(threaded.store().latest(), Some(info.clone()));
    let mut state = Vec::new();
    threaded.store().reader().unwrap().1.read_to_end(&mut state).unwrap();
    assert_eq!(state, state_at(10));
    assert_eq!(threaded.store().source().unwrap().0, info);

    let (info, mut source) = remote_snapshot(20);
    let mut sink = threaded.store().sink(&SnapshotOffer { term: Term(3), info: info.clone() });
    transfer(&info, &mut *source, &mut *sink).unwrap();
    threaded.store().publish(info.clone());
    assert_matches!(threaded.events.recv().unwrap(), SnapshotEvent::Published(published) if published == info);
    assert_eq!(threaded.store().latest(), Some(info));
}

#[test]
fn after_a_panic_of_a_view_the_thread_continues_with_the_next_job() {
    struct Panicking;
    impl SnapshotView for Panicking {
        fn write_to(&self, _: &mut dyn io::Write) -> io::Result<()> {
            panic!("the view panics")
        }
    }
    let mut threaded = Threaded::start();
    threaded.store().create(meta_at(10), Box::new(Panicking));
    assert!(reason(&threaded.events.recv().unwrap()).contains("the view panics"));
    assert_matches!(threaded.create(20), SnapshotEvent::Created(_));
}

#[test]
fn a_slow_view_delays_no_call_and_too_many_jobs_fail_at_once() {
    let mut threaded = Threaded::start();
    let (slow, started_rx, release_tx) = BlockingView::new();
    threaded.store().create(meta_at(10), Box::new(slow));
    started_rx.recv().unwrap();
    for index in (20..).step_by(10).take(17) {
        threaded.store().create(meta_at(index), Box::new(State(state_at(index))));
    }
    assert!(threaded.store().latest().is_none());
    assert!(reason(&threaded.events.recv().unwrap()).contains("16 jobs are already waiting"));
    release_tx.send(()).unwrap();
    for index in (10..).step_by(10).take(17) {
        let event = threaded.events.recv().unwrap();
        assert_matches!(event, SnapshotEvent::Created(info) if info.meta.last.index.0 == index);
    }
}

#[test]
fn dropping_the_store_aborts_the_current_job_and_fails_the_waiting_ones() {
    struct Endless(Sender<()>);
    impl SnapshotView for Endless {
        fn write_to(&self, out: &mut dyn io::Write) -> io::Result<()> {
            self.0.send(()).unwrap();
            (0..100_000).try_for_each(|_| out.write_all(&[7; 1000]))
        }
    }
    let mut threaded = Threaded::start();
    let (started_tx, started_rx) = mpsc::channel();
    threaded.store().create(meta_at(10), Box::new(Endless(started_tx)));
    threaded.store().create(meta_at(20), Box::new(State(state_at(20))));
    started_rx.recv().unwrap();
    drop(threaded.store.take());
    let reasons: Vec<_> = threaded.events.iter().map(|event| reason(&event)).collect();
    assert_eq!(reasons.len(), 2, "{reasons:?}");
    assert!(reasons.iter().all(|reason| reason.contains("the store is closing")), "{reasons:?}");
}

#[test]
fn jobs_that_wait_before_the_thread_starts_are_done_first() {
    let (sender, events) = mpsc::channel();
    let sender = Mutex::new(sender);
    let sink: Sink<SnapshotEvent> = Arc::new(move |event| sender.lock().unwrap().send(event).unwrap());
    let (mut files, _) = SnapshotFiles::open(DIR.as_ref(), disk(), SMALL, sink).unwrap();
    files.create(meta_at(10), Box::new(State(state_at(10))));
    let mut store = SnapshotThread::spawn(files).unwrap();
    store.create(meta_at(20), Box::new(State(state_at(20))));
    for index in [10, 20] {
        assert_matches!(events.recv().unwrap(), SnapshotEvent::Created(info) if info.meta.last.index.0 == index);
    }
}
