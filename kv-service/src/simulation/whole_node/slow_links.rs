//! Large values on links with little bandwidth or a long RTT. The scenarios check these rules:
//!
//! * `WritesResume`: after a burst, writes succeed again within a time proportional to the backlog.
//! * `BoundedTraffic`: the nodes send at most one and a half times the bytes that replication needs.
//! * `PromptRenewals`: lease renewals do not wait for the backlog.
//! * `TransferCompletes`: a write that keeps making progress succeeds, in roughly the link's transfer time.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use futures_util::FutureExt;
use raft_core::RoleName;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use super::ledger::{Ledger, Violation, require};
use super::network::{NODES, Shape, client_address};
use super::world::World;
use crate::config::Config;
use crate::simulation::testkit::etcd_client::calls::{Attempt, RENEW_EVERY};
use crate::simulation::testkit::etcd_client::requests::{put, transaction};
use crate::simulation::testkit::etcd_client::{Endpoint, Failure, Stream};

const SECOND: Duration = Duration::from_secs(1);
const CLIENT: usize = NODES;

/// 1 Mbit/s, in bytes per second.
const MBIT: usize = 125_000;
const LARGE_BYTES: usize = 1_400_000;
const BURST_VALUES: usize = 4;

/// The interval between background writes, which use a tenth of the bandwidth.
const WRITE_INTERVAL: Duration = Duration::from_millis(200);

/// The maximum request latency on links without a backlog.
const MAX_LATENCY: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Load {
    BurstAtLeader,
    BurstAtFollower,
    /// A follower briefly loses its leader while it forwards a large value.
    MissedHeartbeats,
    /// One request takes longer to arrive than the default request timeout.
    SlowUpload,
    /// Large requests on a fast link with a long RTT.
    DistantClient,
}

impl Load {
    pub(super) fn configure(self, config: &mut Config) {
        // Avoid snapshots, which would inflate the measured replication traffic.
        config.snapshots.every_bytes = 1 << 30;
        config.log.segment_bytes = 4 << 20;
        if self == Self::MissedHeartbeats {
            config.service.request_timeout = 60 * SECOND;
        }
    }
}

type Task = JoinHandle<Result<(), Failure>>;

struct Run<'a> {
    world: &'a mut World,
    endpoint: Endpoint,
    /// The total size of the values written so far.
    written: usize,
}

pub(super) fn run(world: &mut World, load: Load) -> Result<(), Violation> {
    // Give the nodes time to open their peer streams.
    run_for(world, 4 * SECOND)?;
    let leader = world.nodes.iter().position(|node| {
        node.handle().is_some_and(|handle| handle.observe().borrow().role == RoleName::Leader)
    });
    let leader = leader.expect("a cluster without faults keeps its leader");
    let node = if matches!(load, Load::BurstAtFollower | Load::MissedHeartbeats) {
        (leader + 1) % 3
    } else {
        leader
    };
    let endpoint = Endpoint::new(world.network.connector(CLIENT), client_address(node));
    let mut run = Run { world, endpoint, written: 0 };
    run.transfer(100, MAX_LATENCY)?;
    let queue_bytes = run.world.dice.pick(&[64 << 10, 8 << 20]);
    let round_trip = Duration::from_millis(run.world.dice.pick(&[30, 150]));
    let bytes_per_second = run.world.dice.pick(&[1, 5, 20]) * MBIT;
    let shape = Shape { bytes_per_second, round_trip, queue_bytes };
    tracing::info!(?shape, leader, node, "the links become slow");
    match load {
        Load::BurstAtLeader => run.burst(shape, 1),
        Load::BurstAtFollower => run.burst(shape, 2),
        Load::MissedHeartbeats => {
            run.shape_peers(Shape { bytes_per_second: MBIT, ..shape });
            let write = run.write(LARGE_BYTES, 30 * SECOND);
            run_for(run.world, 2 * SECOND)?;
            // Block the link for slightly longer than the maximum randomised election timeout.
            run.world.network.block(&[(leader, node)], true);
            run_for(run.world, Duration::from_millis(1100))?;
            run.world.network.block(&[(leader, node)], false);
            run.require_success(write, "TransferCompletes")
        }
        Load::SlowUpload => {
            run.world.network.shape(CLIENT, node, Shape { bytes_per_second: 2 * MBIT / 5, ..shape });
            run.transfer(LARGE_BYTES, 35 * SECOND)
        }
        Load::DistantClient => {
            // The RTT is long enough to dominate the random delays of the disks and of the other links.
            let distant = Shape { bytes_per_second: 1000 * MBIT, round_trip: SECOND, queue_bytes };
            run.shape_peers(Shape { round_trip: Duration::ZERO, queue_bytes: 8 << 20, ..distant });
            run.world.network.shape(CLIENT, node, distant);
            run.transfer(LARGE_BYTES, 5 * distant.round_trip / 2)?;
            run.transfer(LARGE_BYTES, 3 * distant.round_trip / 2)
        }
    }
}

fn run_for(world: &mut World, time: Duration) -> Result<(), Violation> {
    let end = world.now + time;
    while world.now < end {
        world.step()?;
    }
    Ok(())
}

/// Renews a lease for `time`. Fails if a renewal is late.
async fn renew(endpoint: Endpoint, ledger: Rc<RefCell<Ledger>>, time: Duration) -> Result<(), Failure> {
    let end = Instant::now() + time;
    let lease = Attempt { endpoint: &endpoint, needs_leader: false, timeout: MAX_LATENCY }.grant(10).await?;
    let mut stream = Stream::keep_alive(&endpoint).await?;
    while Instant::now() < end {
        ledger.borrow_mut().record_renewal(lease.id);
        stream.renew(lease.id);
        let renewed = stream.next(Instant::now() + MAX_LATENCY).await?;
        renewed.filter(|renewed| renewed.ttl > 0).ok_or(Failure::Timeout)?;
        sleep(RENEW_EVERY).await;
    }
    Ok(())
}

impl Run<'_> {
    fn shape_peers(&self, shape: Shape) {
        for (a, b) in [(0, 1), (0, 2), (1, 2)] {
            self.world.network.shape(a, b, shape);
        }
    }

    /// Starts a put of a unique value.
    fn write(&mut self, bytes: usize, timeout: Duration) -> Task {
        self.written += bytes;
        let mut value = self.written.to_string().into_bytes();
        value.resize(bytes, b'.');
        let request = transaction([put("key".into(), value.into(), 0, false)]);
        let endpoint = self.endpoint.clone();
        self.world.clients.spawn(async move {
            Attempt { endpoint: &endpoint, needs_leader: false, timeout }.transact(&request).await.map(drop)
        })
    }

    fn require_success(&mut self, task: Task, rule: &'static str) -> Result<(), Violation> {
        self.world.run_until("a client finishes", |_| task.is_finished())?;
        let result = task.now_or_never().unwrap().unwrap();
        let mut ledger = self.world.ledger.borrow_mut();
        require!(ledger, result.is_ok(), rule, "the request failed with {result:?}");
        ledger.count(rule);
        ledger.result()
    }

    fn transfer(&mut self, bytes: usize, timeout: Duration) -> Result<(), Violation> {
        let write = self.write(bytes, timeout);
        self.require_success(write, "TransferCompletes")
    }

    fn write_steadily(&mut self, shape: Shape, time: Duration) -> Result<Vec<Task>, Violation> {
        let end = self.world.now + time;
        let mut writes = Vec::new();
        while self.world.now < end {
            writes.push(self.write(shape.bytes_in(WRITE_INTERVAL) / 10, MAX_LATENCY));
            run_for(self.world, WRITE_INTERVAL)?;
        }
        Ok(writes)
    }

    /// Adds a burst to a steady load. A value crosses `hops` links in sequence before it is committed.
    fn burst(&mut self, shape: Shape, hops: usize) -> Result<(), Violation> {
        self.shape_peers(shape);
        let backlog_secs = (hops * BURST_VALUES * LARGE_BYTES) as f64 / shape.bytes_per_second as f64;
        let recovery = Duration::from_secs_f64(1.5 * backlog_secs) + MAX_LATENCY;
        let ledger = Rc::clone(&self.world.ledger);
        let renewals = self.world.clients.spawn(renew(self.endpoint.clone(), ledger, MAX_LATENCY + recovery));
        self.write_steadily(shape, MAX_LATENCY)?;
        for _ in 0..BURST_VALUES {
            drop(self.write(LARGE_BYTES, recovery));
        }
        self.write_steadily(shape, recovery)?;
        for write in self.write_steadily(shape, 3 * SECOND)? {
            self.require_success(write, "WritesResume")?;
        }
        let sent = self.world.network.shaped_bytes();
        // The last hop counts twice, because the leader sends to two followers.
        let needed = (hops + 1) * self.written;
        require!(
            self.world.ledger.borrow(),
            2 * sent <= 3 * needed,
            "BoundedTraffic",
            "the nodes sent {sent} bytes, but replication needs only {needed}, on {shape:?}"
        );
        self.require_success(renewals, "PromptRenewals")
    }
}
