//! A cluster with a preferred leader. The scenarios check these rules:
//!
//! * `PreferredLeads`: a healthy preferred member leads within a minute, and then stays the leader.
//! * `NoClientError`: a client of another member sees no error meanwhile.
//! * `FewTransfers`: a member that fails whenever it leads receives at most five transfers in ten minutes.
//! * `UnfitStaysFollower`: a member that would be a bad leader receives no transfer.

use std::time::Duration;

use futures_util::FutureExt;
use raft_core::RoleName;
use tokio::task::JoinHandle;

use super::ledger::{Violation, require};
use super::machine::TICK;
use super::network::{NODES, Shape, client_address};
use super::world::World;
use crate::simulation::testkit::etcd_client::calls::Attempt;
use crate::simulation::testkit::etcd_client::requests::{put, transaction};
use crate::simulation::testkit::etcd_client::{Endpoint, Failure};

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_mins(1);
const WRITE_INTERVAL: Duration = Duration::from_millis(250);

/// How long a write takes on a slow disk.
const SLOW_WRITE: Duration = Duration::from_millis(400);

const PREFERRED: usize = 0;
/// The member that the client uses. It is never preferred.
const GATEWAY: usize = 2;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Story {
    /// The preferred member, which is in a distant region, restarts twice: under load, and in an idle cluster.
    Restart,
    /// All members restart in turn, and two of them are preferred.
    RollingRestart,
    /// The worst case for each fault: it strikes only while the member leads.
    SlowDisk,
    FlappingLink,
    CrashLoop,
    /// The member has a slow disk, then a full one, and then cannot reach one follower.
    Unfit,
}

impl Story {
    pub(super) fn is_preferred(self, node: usize) -> bool {
        node == PREFERRED || self == Self::RollingRestart && node != GATEWAY
    }
}

struct Run<'a> {
    world: &'a mut World,
    endpoint: Endpoint,
    is_idle: bool,
    has_slow_disk: bool,
    writes: Vec<JoinHandle<Result<(), Failure>>>,
    /// The number of transfers to `PREFERRED` that have begun.
    transfers: usize,
    is_transferring: bool,
}

pub(super) fn run(world: &mut World, story: Story) -> Result<(), Violation> {
    let endpoint = Endpoint::new(world.network.connector(NODES), client_address(GATEWAY));
    let mut run = Run {
        world,
        endpoint,
        is_idle: false,
        has_slow_disk: false,
        writes: Vec::new(),
        transfers: 0,
        is_transferring: false,
    };
    run.run_for(2 * SECOND)?;
    run.move_leader_to(GATEWAY)?;
    match story {
        Story::Restart => run.restarts(),
        Story::RollingRestart => run.rolling_restart(),
        Story::SlowDisk | Story::FlappingLink | Story::CrashLoop => run.fail_while_leading(story),
        Story::Unfit => run.unfit(),
    }
}

impl Run<'_> {
    fn leads(&self, node: usize) -> bool {
        self.world.nodes[node].handle().is_some_and(|node| node.observe().borrow().role == RoleName::Leader)
    }

    fn step(&mut self) -> Result<(), Violation> {
        let now = self.world.now;
        let is_due = |interval: Duration| now.as_millis().is_multiple_of(interval.as_millis());
        self.world.nodes[PREFERRED].disk_hangs = self.has_slow_disk && !is_due(SLOW_WRITE);
        if !self.is_idle && is_due(WRITE_INTERVAL) {
            let request = transaction([put("key".into(), format!("{now:?}").into(), 0, false)]);
            let endpoint = self.endpoint.clone();
            self.writes.push(self.world.clients.spawn(async move {
                let attempt = Attempt { endpoint: &endpoint, needs_leader: true, timeout: 2 * SECOND };
                attempt.transact(&request).await.map(drop)
            }));
        }
        self.world.step()?;
        let mut nodes = self.world.nodes.iter().filter_map(|node| node.handle());
        let is_transferring = nodes.any(|node| {
            node.observe().borrow().transferring_to.is_some_and(|to| to.get() == PREFERRED as u64 + 1)
        });
        self.transfers += usize::from(is_transferring && !self.is_transferring);
        self.is_transferring = is_transferring;
        Ok(())
    }

    fn run_for(&mut self, time: Duration) -> Result<(), Violation> {
        (0..time.as_millis() / TICK.as_millis()).try_for_each(|_| self.step())
    }

    /// Runs for at most a minute, until `is_reached` holds.
    fn run_until(&mut self, rule: &'static str, is_reached: impl Fn(&Self) -> bool) -> Result<(), Violation> {
        let deadline = self.world.now + MINUTE;
        while !is_reached(self) {
            require!(self.world.ledger.borrow(), self.world.now < deadline, rule, "a minute has passed");
            self.step()?;
        }
        Ok(())
    }

    fn move_leader_to(&mut self, node: usize) -> Result<(), Violation> {
        let (id, _) = self.world.nodes[node].identity();
        for other in &self.world.nodes {
            other.spawn_admin(async move |other| _ = other.transfer_leadership(Some(id)).await);
        }
        self.run_until("Progress", |run| run.leads(node))
    }

    fn start(&mut self, node: usize) {
        let seed = self.world.dice.next_u64();
        self.world.nodes[node].start(&self.world.network, seed, self.world.now);
    }

    fn restart(&mut self, node: usize) -> Result<(), Violation> {
        self.world.nodes[node].stop();
        self.run_until("Progress", |run| !run.world.nodes[node].is_running())?;
        let downtime = self.world.dice.between(SECOND, 10 * SECOND);
        self.run_for(downtime)?;
        self.start(node);
        Ok(())
    }

    fn require_no_client_error(&mut self) -> Result<(), Violation> {
        self.is_idle = true;
        self.run_for(3 * SECOND)?;
        for write in self.writes.drain(..) {
            let result = write.now_or_never().unwrap().unwrap();
            require!(self.world.ledger.borrow(), result.is_ok(), "NoClientError", "{result:?}");
        }
        self.world.ledger.borrow().result()
    }

    fn restarts(&mut self) -> Result<(), Violation> {
        let round_trip = Duration::from_millis(self.world.dice.pick(&[0, 60, 150]));
        let distant = Shape { bytes_per_second: 100 << 20, round_trip, queue_bytes: 8 << 20 };
        self.world.network.shape(PREFERRED, 1, distant);
        self.world.network.shape(PREFERRED, GATEWAY, distant);
        self.run_until("PreferredLeads", |run| run.leads(PREFERRED))?;
        for _ in 0..2 {
            self.restart(PREFERRED)?;
            self.run_until("PreferredLeads", |run| run.leads(PREFERRED))?;
            self.require_no_client_error()?;
        }
        Ok(())
    }

    fn rolling_restart(&mut self) -> Result<(), Violation> {
        let has_preferred_leader = |run: &Self| run.leads(PREFERRED) || run.leads(1);
        self.run_until("PreferredLeads", has_preferred_leader)?;
        let first = self.world.dice.place(3);
        for turn in 0..3 {
            self.restart((first + turn) % 3)?;
            let pause = self.world.dice.between(2 * SECOND, 30 * SECOND);
            self.run_for(pause)?;
        }
        self.run_until("PreferredLeads", has_preferred_leader)?;
        self.run_for(SECOND)?;
        let term = self.world.ledger.borrow().term;
        self.run_for(2 * MINUTE)?;
        let ledger = self.world.ledger.borrow();
        require!(ledger, ledger.term == term, "PreferredLeads", "the leader changed after term {term}");
        ledger.result()
    }

    fn fail_while_leading(&mut self, story: Story) -> Result<(), Violation> {
        let links = [(PREFERRED, 1), (1, PREFERRED), (PREFERRED, GATEWAY), (GATEWAY, PREFERRED)];
        let end = self.world.now + 10 * MINUTE;
        while self.world.now < end {
            self.step()?;
            if !self.leads(PREFERRED) {
                continue;
            }
            match story {
                Story::SlowDisk => self.has_slow_disk = true,
                Story::FlappingLink => self.world.network.block(&links, true),
                _ => self.world.nodes[PREFERRED].lose_power(&mut self.world.dice),
            }
            while self.world.now < end && !self.leads(1) && !self.leads(GATEWAY) {
                self.step()?;
            }
            match story {
                Story::SlowDisk => self.has_slow_disk = false,
                Story::FlappingLink => self.world.network.block(&links, false),
                _ => self.start(PREFERRED),
            }
            self.run_for(SECOND)?;
        }
        let transfers = self.transfers;
        let ledger = self.world.ledger.borrow();
        require!(ledger, (3..=5).contains(&transfers), "FewTransfers", "{transfers} transfers");
        ledger.result()
    }

    fn unfit(&mut self) -> Result<(), Violation> {
        self.has_slow_disk = true;
        self.require_no_transfer("a slow disk")?;
        self.has_slow_disk = false;
        self.world.nodes[PREFERRED].fs.set_capacity(Some(0));
        self.require_no_transfer("a full disk")?;
        self.world.nodes[PREFERRED].fs.set_capacity(None);
        let links = [(PREFERRED, 1), (1, PREFERRED)];
        self.world.network.block(&links, true);
        self.require_no_transfer("a broken link")?;
        self.world.network.block(&links, false);
        self.run_until("PreferredLeads", |run| run.leads(PREFERRED))?;
        self.require_no_client_error()
    }

    fn require_no_transfer(&mut self, fault: &str) -> Result<(), Violation> {
        self.run_for(MINUTE / 2)?;
        let ledger = self.world.ledger.borrow();
        require!(ledger, self.transfers == 0, "UnfitStaysFollower", "a transfer to a member with {fault}");
        ledger.result()
    }
}
