//! Combines faults that rarely coincide by chance.
//!
//! Some rules can break only if several faults coincide. For example, a lease can fail only with the largest
//! allowed difference between clocks, a leader that is cut off, and voters that have just restarted. Random
//! plans rarely combine these faults, so some seeds focus on one such combination.

use std::time::Duration;

use super::bandwidth::Bandwidth;
use super::nemesis::{Fault, FaultPlan};
use super::plan::{DRIFT_PERMILLE, Plan, Range};
use crate::marks::Mark;
use crate::options::Lease;
use crate::testing::dice::Dice;

impl Plan {
    /// Biases the plan towards the fault combination selected by `focus`, which the caller draws from `0..16`. Values of
    /// 12 and above leave the plan unchanged.
    pub(super) fn focus_on(&mut self, focus: u64, dice: &mut Dice) {
        let timeout = self.election_timeout();
        match focus {
            0 | 1 => self.focus_on_leases(dice, timeout),
            2..5 => self.focus_on_late_messages(dice, timeout),
            5 => self.focus_on_membership(dice, timeout),
            6 => self.focus_on_corruption(dice, timeout),
            7 => self.focus_on_slow_disks(dice, timeout),
            8 => self.focus_on_snapshots(dice, timeout),
            9 => self.focus_on_unequal_disks(dice, timeout),
            10 => self.focus_on_snapshot_requests(dice, timeout),
            11 => self.focus_on_low_bandwidth(dice, timeout),
            _ => {}
        }
    }

    /// Tests lease reads on partitioned leaders while voters restart and clocks drift.
    ///
    /// Messages and disks are fast, so that an election can finish within the duration of a lease. Writes are
    /// rare, because replicating a write can reveal the new term to the old leader. Writes also reduce the
    /// number of reads, because a client sends no reads while it waits for a write.
    fn focus_on_leases(&mut self, dice: &mut Dice, timeout: Duration) {
        self.setup.voters = dice.pick(&[3, 3, 3, 5]);
        self.setup.learners = 0;
        self.setup.options.lease = Some(Lease { max_drift_permille: DRIFT_PERMILLE });
        self.setup.options.heartbeat_interval = timeout / dice.pick(&[2, 2, 10]);
        self.network.delay.max = timeout / 200;
        self.network.late_permille = dice.pick(&[0, 0, 50]);
        self.network.late = Range { min: timeout / 10, max: timeout };
        self.network.loss_permille = 0;
        self.disk.sync.max = timeout / 1000;
        self.disk.late_permille = 0;
        let clients = &mut self.clients;
        (clients.count, clients.think_time.max, clients.request_timeout) = (8, timeout / 5, timeout * 3);
        (clients.read_permille, clients.lease_permille) = (dice.pick(&[970, 990]), 1000);
        self.faults.clear();
        self.set_fault(Fault::Depose, timeout * 5);
        self.set_fault(Fault::ClockRate, timeout * 5);
        match dice.below(4) {
            0 => self.set_fault(Fault::Transfer, timeout * 2),
            1 => self.focus_on_reverted_terms(timeout),
            _ => self.set_fault(Fault::Reboot, timeout),
        }
    }

    /// Delays `TimeoutNow` messages, so that they can reach a voter after a power failure has reverted the
    /// voter to an earlier term.
    fn focus_on_reverted_terms(&mut self, timeout: Duration) {
        self.network.ordered = false;
        self.network.late_permille = 200;
        self.disk.sync.max = timeout / 4;
        self.set_fault(Fault::Transfer, timeout);
        self.set_fault(Fault::Reboot, timeout);
    }

    /// Delays some messages and their duplicates for a long time. By the time they arrive, the sender may
    /// have restarted, or may have been re-elected in a later term.
    fn focus_on_late_messages(&mut self, dice: &mut Dice, timeout: Duration) {
        self.network.ordered = false;
        self.network.delay.max = timeout / 20;
        (self.network.late_permille, self.network.duplicate_permille) = (dice.pick(&[20, 200]), 300);
        self.network.late = Range { min: timeout, max: timeout * 4 };
        self.network.loss_permille = 0;
        self.disk.sync.max = timeout / dice.pick(&[4, 100]);
        let clients = &mut self.clients;
        (clients.count, clients.think_time.max) = (8, timeout / 10);
        clients.read_permille = dice.pick(&[300, 950]);
        self.setup.voters = dice.pick(&[3, 3, 5]);
        self.set_fault(Fault::Reboot, timeout * 2);
        self.set_fault(Fault::Depose, timeout * 4);
        self.set_fault(Fault::Clog, timeout * 2);
    }

    /// Requests frequent membership changes, including on leaders that are partitioned or newly elected.
    ///
    /// The number of voters is even. Two competing changes that each add or remove one voter can then lead to
    /// configurations whose quorums do not overlap.
    fn focus_on_membership(&mut self, dice: &mut Dice, timeout: Duration) {
        self.setup.voters = dice.pick(&[2, 4, 4, 4, 6]);
        self.setup.learners = dice.pick(&[1, 2]);
        self.network.delay.max = timeout / 15;
        self.disk.sync.max = timeout / dice.pick(&[4, 20]);
        self.set_fault(Fault::Members, timeout * 2);
        self.set_fault(Fault::Depose, timeout * 3);
        self.set_fault(Fault::Reboot, timeout * 4);
    }

    /// Corrupts disks while nodes restart and leaders change.
    fn focus_on_corruption(&mut self, dice: &mut Dice, timeout: Duration) {
        self.setup.voters = dice.pick(&[3, 3, 5]);
        self.network.delay.max = timeout / 50;
        self.set_fault(Fault::Damage, timeout);
        self.set_fault(Fault::Reboot, timeout);
        self.set_fault(Fault::Partition, timeout * 3);
    }

    /// Makes some fsyncs so slow that the cluster can elect a new leader before they complete.
    fn focus_on_slow_disks(&mut self, dice: &mut Dice, timeout: Duration) {
        self.network.delay.max = timeout / 50;
        self.disk.sync.max = timeout / 20;
        (self.disk.late_permille, self.disk.late) = (dice.pick(&[50, 200]), timeout * 5);
        self.clients.burst_permille = 400;
        self.set_fault(Fault::Partition, timeout * 3);
        self.set_fault(Fault::Reboot, timeout * 4);
    }

    /// Slows some disks for the whole fault injection phase, so that their nodes give up leadership. Other faults are
    /// made rare, because a leader needs several seconds to measure its disk latency.
    fn focus_on_unequal_disks(&mut self, dice: &mut Dice, timeout: Duration) {
        self.setup.voters = dice.pick(&[3, 5]);
        self.network.delay.max = timeout / 200;
        self.disk.sync.max = timeout / 100;
        self.disk.delays = vec![timeout / 3; self.setup.voters / 2];
        for fault in &mut self.faults {
            (fault.every.min, fault.every.max) = (fault.every.min * 8, fault.every.max * 8);
        }
    }

    /// Keeps the logs short and the network unreliable, so that slow followers need snapshots.
    fn focus_on_snapshots(&mut self, dice: &mut Dice, timeout: Duration) {
        self.setup.policy.every_bytes = 400;
        let options = &mut self.setup.options;
        (options.cache_bytes, options.max_applying_bytes) = (0, dice.pick(&[1, 500]));
        options.retained_entries = dice.pick(&[0, 5]);
        self.network.delay.max = timeout / 50;
        self.network.loss_permille = dice.pick(&[5, 30]);
        self.disk.sync.max = timeout / dice.pick(&[4, 20]);
        self.set_fault(Fault::Partition, timeout * 3);
        self.set_fault(Fault::Reboot, timeout * 4);
    }

    /// Injects a lasting fault into a voter just as a follower starts waiting for a new snapshot, so that the quorum may
    /// depend on that follower.
    fn focus_on_snapshot_requests(&mut self, dice: &mut Dice, timeout: Duration) {
        self.focus_on_snapshots(dice, timeout);
        self.setup.voters = 3;
        self.setup.policy.every_bytes = dice.pick(&[1_500, 6_000]);
        self.final_mark = Some(Mark::SnapshotRequested);
    }

    /// Limits link bandwidth so that entries queue up. Other faults then occur while messages are still waiting in the
    /// queues.
    fn focus_on_low_bandwidth(&mut self, dice: &mut Dice, timeout: Duration) {
        let byte_time = timeout / dice.pick(&[1_000, 4_000]);
        self.network.bandwidth = Some(Bandwidth { byte_time, queue_limit: timeout * dice.pick(&[1, 4]) });
        self.clients.max_padding = 200;
        self.clients.burst_permille = 100;
    }

    /// Sets the average time between two faults of this kind to about `every`.
    fn set_fault(&mut self, fault: Fault, every: Duration) {
        self.faults.retain(|plan| plan.fault != fault);
        self.faults.push(FaultPlan { fault, every: Range { min: every / 8, max: every * 2 } });
    }
}
