//! A cluster of three raft-core drivers for the single-threaded benchmark.

use std::cell::RefCell;
use std::rc::Rc;

use raft_core::driver::{Driver, Event, Outcome};
use raft_core::storage::LogEvent;
use raft_core::transport::TransportEvent;
use raft_core::{Ticket, Time};

use super::parts::{LEADER, MemoryLog, Network, NoSnapshots, Queue, configuration, parts};
use crate::rounds::Cluster;
use crate::workload::Tally;

type Inbox<E> = Rc<RefCell<Vec<E>>>;

impl<E> Queue<E> for Inbox<E> {
    fn push(&self, event: E) -> bool {
        self.borrow_mut().push(event);
        true
    }
}

struct Core {
    driver: Driver<MemoryLog<Inbox<LogEvent>>, Network<Inbox<TransportEvent>>, NoSnapshots, Tally>,
    log_events: Inbox<LogEvent>,
    inbox: Inbox<TransportEvent>,
    /// Whether the driver has received inputs since its last flush.
    has_news: bool,
}

pub(crate) struct Cores {
    cores: [Core; 3],
    outcomes: Vec<Outcome<usize>>,
    now: Time,
    last_ticket: u64,
    /// The latest reply from the leader's state machine.
    reply: usize,
}

impl Core {
    fn new(at: usize, inboxes: &[Inbox<TransportEvent>; 3]) -> Self {
        let log_events = Inbox::default();
        let parts = parts(at, Rc::clone(&log_events), inboxes.clone());
        let driver = Driver::new(Time::ZERO, parts).expect("valid options");
        Self { driver, log_events, inbox: Rc::clone(&inboxes[at]), has_news: true }
    }

    /// Passes all pending messages to the driver, then reports the resulting log writes as durable.
    fn turn(&mut self, now: Time) {
        for event in self.inbox.borrow_mut().drain(..) {
            self.driver.handle(now, Event::Transport(event));
            self.has_news = true;
        }
        while std::mem::take(&mut self.has_news) {
            self.driver.flush(now);
            for event in self.log_events.borrow_mut().drain(..) {
                self.driver.handle(now, Event::Log(event));
                self.has_news = true;
            }
        }
    }
}

impl Cores {
    /// Lets the leader act on its new inputs, and delivers messages until none are left.
    fn deliver(&mut self) {
        self.cores[LEADER].has_news = true;
        loop {
            for core in &mut self.cores {
                core.turn(self.now);
            }
            if self.cores.iter().all(|core| core.inbox.borrow().is_empty()) {
                break;
            }
        }
        self.cores[LEADER].driver.drain_outcomes(&mut self.outcomes);
        for outcome in self.outcomes.drain(..) {
            if let Outcome::Proposal { result, .. } = outcome {
                self.reply = result.expect("the leader commits each proposal").reply;
            }
        }
    }
}

impl Cluster for Cores {
    fn new() -> Self {
        let inboxes = Default::default();
        let cores = [0, 1, 2].map(|at| Core::new(at, &inboxes));
        let mut cluster = Self { cores, outcomes: Vec::new(), now: Time::ZERO, last_ticket: 0, reply: 0 };
        cluster.cores[LEADER].driver.initialize(Time::ZERO, Ticket(0), configuration());
        cluster.cores[LEADER].driver.handle(Time::ZERO, Event::Tick);
        cluster.deliver();
        cluster
    }

    fn round(&mut self, commands: impl Iterator<Item = Vec<u8>>) -> usize {
        for command in commands {
            self.last_ticket += 1;
            self.cores[LEADER].driver.propose(self.now, Ticket(self.last_ticket), &[&command]);
        }
        self.deliver();
        self.reply
    }

    fn finish(&mut self) -> [Tally; 3] {
        self.now = self.cores[LEADER].driver.next_deadline();
        self.cores[LEADER].driver.handle(self.now, Event::Tick);
        self.deliver();
        self.cores.each_ref().map(|core| *core.driver.state().expect("no background job has the state"))
    }
}
