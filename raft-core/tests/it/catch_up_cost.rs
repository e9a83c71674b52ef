//! Tests that, with default options, a returning member receives entries or a snapshot, whichever is smaller.

use raft_core::Options;
use raft_core::block::ROW_BYTES;
use raft_core::driver::SnapshotPolicy;

use crate::support::ledger::{CLEAR, transient};
use crate::support::{DriverNode, Network, Settings};

const LARGE_COMMAND_BYTES: usize = 20_000;
const SMALL_COMMAND_BYTES: usize = 10;

/// More than the default `retained_entries`.
const MANY_ENTRIES: usize = 9_000;

/// What the large commands during an outage do to the store.
#[derive(Clone, Copy, Debug)]
enum Workload {
    Overwrites,
    Grows,
    GrowsAndShrinks,
}

/// Three members, of which node 1 leads.
struct Cluster {
    net: Network<DriverNode>,
    /// The size of each entry that the test has proposed.
    entry_bytes: Vec<u64>,
}

impl Cluster {
    fn new() -> Self {
        let settings = Settings { options: Options::default(), policy: SnapshotPolicy::default() };
        let mut net = Network::with_settings(3, settings);
        net.elect(1);
        Self { net, entry_bytes: Vec::new() }
    }

    /// All members have a snapshot of a store of about `bytes`.
    fn with_store(bytes: usize) -> Self {
        let mut cluster = Self::new();
        cluster.write(&"x".repeat(LARGE_COMMAND_BYTES), bytes / LARGE_COMMAND_BYTES);
        cluster.snapshot();
        cluster
    }

    fn write(&mut self, command: &str, count: usize) {
        for number in 0..count {
            self.net.node(1).proposes(command);
            self.entry_bytes.push((command.len() + ROW_BYTES) as u64);
            if command.len() >= LARGE_COMMAND_BYTES || number % 256 == 0 {
                self.net.deliver();
            }
        }
        self.net.heartbeats(1, 2);
    }

    /// Returns the size of the leader's new snapshot.
    fn snapshot(&mut self) -> u64 {
        (1..=3).for_each(|number| self.net.node(number).driver.trigger_snapshot());
        self.net.heartbeats(1, 2);
        self.net.node(1).driver.snapshot_bytes()
    }

    fn start_outage(&mut self) {
        self.net.isolate(3);
        self.net.heartbeats(1, 12);
    }

    /// Returns the bytes that node 3 receives until it has caught up.
    fn end_outage(&mut self) -> u64 {
        let before = self.net.node(3).received_bytes();
        self.net.heal();
        self.net.heartbeats(1, 8);
        assert_eq!(self.net.node(3).applied(), self.net.node(1).applied());
        assert!(self.net.node(3).commands() == self.net.node(1).commands());
        self.net.node(3).received_bytes() - before
    }

    /// The index before the leader's first entry.
    fn base(&mut self) -> u64 {
        self.net.node(1).driver.raft().status().base.index.0
    }
}

fn check_outage(store_bytes: usize, workload: Workload, large_bytes: usize, small_entries: usize) {
    let mut cluster = Cluster::with_store(store_bytes);
    cluster.start_outage();
    let first_missed = cluster.entry_bytes.len();
    let large = match workload {
        Workload::Overwrites => transient(LARGE_COMMAND_BYTES),
        Workload::Grows | Workload::GrowsAndShrinks => "x".repeat(LARGE_COMMAND_BYTES),
    };
    cluster.write(&large, large_bytes / LARGE_COMMAND_BYTES);
    if matches!(workload, Workload::GrowsAndShrinks) {
        cluster.write(CLEAR, 1);
    }
    cluster.write(&transient(SMALL_COMMAND_BYTES), small_entries);
    let snapshot = cluster.snapshot();
    let covered = cluster.entry_bytes.len();
    cluster.write(&transient(SMALL_COMMAND_BYTES), 100);

    let sent = cluster.end_outage();
    let sizes = &cluster.entry_bytes;
    let missed: u64 = sizes[first_missed..].iter().sum();
    let retained: u64 =
        sizes[..covered].iter().rev().take(Options::default().retained_entries as usize).sum();
    let after_snapshot: u64 = sizes[covered..].iter().sum();
    assert!(
        sent <= 3 * missed.min(snapshot) + retained + after_snapshot,
        "{workload:?} in a store of {store_bytes} bytes: sent {sent}, missed {missed}, snapshot {snapshot}"
    );
}

fn check_outages(store_bytes: usize) {
    check_outage(store_bytes, Workload::Overwrites, 0, 10);
    check_outage(store_bytes, Workload::Overwrites, 0, MANY_ENTRIES);
    for large_bytes in [100_000, 1_000_000, 8_000_000] {
        for workload in [Workload::Overwrites, Workload::Grows, Workload::GrowsAndShrinks] {
            check_outage(store_bytes, workload, large_bytes, MANY_ENTRIES);
        }
    }
}

#[test]
fn an_outage_in_an_empty_store_costs_about_the_cheaper_way() {
    check_outages(0);
}

#[test]
fn an_outage_in_a_small_store_costs_about_the_cheaper_way() {
    check_outages(400_000);
}

#[test]
fn an_outage_in_a_large_store_costs_about_the_cheaper_way() {
    check_outages(4_000_000);
}

#[test]
fn the_first_entry_goes_so_that_a_new_member_starts_from_the_snapshot() {
    let mut cluster = Cluster::new();
    cluster.write(&"x".repeat(100), 2 * MANY_ENTRIES);
    cluster.snapshot();
    assert!((1..MANY_ENTRIES as u64).contains(&cluster.base()), "{}", cluster.base());
}

#[test]
fn extra_entries_are_kept_only_after_the_older_snapshot_and_while_there_is_space() {
    let mut cluster = Cluster::with_store(1_000_000);
    let older = cluster.net.node(1).applied();
    cluster.write(&transient(SMALL_COMMAND_BYTES), MANY_ENTRIES);
    cluster.snapshot();
    assert_eq!(cluster.base(), older);
    let now = cluster.net.node(1).now;
    cluster.net.node(1).driver.set_low_disk_space(now, true);
    assert_eq!(cluster.base(), older + MANY_ENTRIES as u64);
}

#[test]
fn entries_from_before_a_restart_are_not_kept_as_if_they_were_small() {
    let mut cluster = Cluster::with_store(0);
    cluster.start_outage();
    cluster.write(&transient(LARGE_COMMAND_BYTES), 200);
    cluster.write(&transient(SMALL_COMMAND_BYTES), MANY_ENTRIES);
    cluster.net.restart(1);
    cluster.net.elect(1);
    cluster.net.heartbeats(1, 12);
    cluster.snapshot();
    assert!(cluster.end_outage() < 1_000);
}
