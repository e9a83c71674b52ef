//! The simulated clients. All except `Role::Native` and `Role::AuditBackup` use gRPC and behave like etcd's Go client: a request may go to any member, and a
//! write with an unknown outcome is not retried.

mod backup;
mod failover;
mod impatient;
mod keys;
mod leases;
mod monotonic;
mod native;
mod operator;
mod watches;

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raft_core::testing::dice::Dice;
use raft_net::connector::Connector;
use tokio::time::sleep;

pub(super) use failover::PATIENT_TIMEOUT;

use super::ledger::{Ledger, Phase};
use super::network::{NODES, client_address};
use crate::simulation::testkit::etcd_client::{Endpoint, calls::Attempt};

/// What a client does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    /// Reads and writes a few keys.
    Keys,
    /// Waits for each write, and accepts no error from a node that keeps running.
    Patient,
    /// Reads, and accepts no error.
    PatientReader,
    /// Reads, and accepts only prompt errors.
    PromptReader,
    /// Keeps reading from each node, and accepts no revision below one that the node has already returned.
    Monotonic,
    /// Writes to a cluster that is out of space, and expects prompt errors.
    Refused,
    /// Writes large values, and deletes them in one revision.
    Bulk,
    /// Sends a slow command and, without waiting for it, reads keys and renews and revokes a lease.
    LongCommand,
    /// Compacts and defragments.
    Compact,
    Watch,
    /// Renews leases for a while.
    Renew,
    /// Creates leases, and never renews them.
    Abandon,
    /// Acquires a lock through the Lock and Campaign RPCs.
    Lock,
    /// Cancels writes, or lets them time out.
    ImpatientWriter,
    /// Cancels Lock and Campaign calls or lets them time out, and repeats some on other members.
    ImpatientCandidate,
    /// Writes, reads and watches with the native client.
    Native,
    /// Removes a member.
    Remove,
    /// Wipes a member, removes it and adds it again.
    Replace,
    EnableAuth,
    /// Reads all keys at each member.
    Audit,
    /// Writes a few times, and then pauses.
    Bursts,
    /// Waits until no member reports a problem.
    AuditBackup,
}

struct Client {
    host: usize,
    connector: Arc<dyn Connector>,
    endpoints: Vec<Endpoint>,
    ledger: Rc<RefCell<Ledger>>,
    dice: Dice,
    value_count: u64,
}

pub(super) async fn run(
    role: Role,
    host: usize,
    connector: Arc<dyn Connector>,
    ledger: Rc<RefCell<Ledger>>,
    mut dice: Dice,
) {
    let has_go_header = matches!(role, Role::Keys | Role::Monotonic) && dice.chance(500);
    let endpoint =
        |node| Endpoint::new(Arc::clone(&connector), client_address(node)).with_go_header(has_go_header);
    let endpoints = (0..NODES).map(endpoint).collect();
    let mut client = Client { host, connector, endpoints, ledger, dice, value_count: 0 };
    match role {
        Role::Watch => return client.watch().await,
        Role::Native => return client.use_native_protocol().await,
        Role::Remove => return client.remove_member().await,
        Role::Replace => return client.replace_member().await,
        Role::EnableAuth => return client.enable_authentication().await,
        Role::AuditBackup => return client.audit_backup().await,
        Role::Refused => return client.write_without_space().await,
        Role::Monotonic => return client.read_monotonically().await,
        Role::Audit => return client.audit().await,
        _ => {}
    }
    while client.in_fault_phase() {
        match role {
            Role::Keys => client.random_transaction().await,
            Role::Patient => client.write_patiently().await,
            Role::PatientReader => client.read_patiently().await,
            Role::ImpatientWriter => client.write_impatiently().await,
            Role::ImpatientCandidate => client.lock_impatiently().await,
            Role::PromptReader => client.read_promptly().await,
            Role::Bursts => client.write_burst().await,
            Role::Bulk => client.write_bulk().await,
            Role::LongCommand => client.overtake_long_command().await,
            Role::Compact => client.compact().await,
            Role::Renew => client.renew_leases().await,
            Role::Abandon => client.abandon_lease().await,
            _ => client.take_lock().await,
        }
        client.sleep_up_to(100).await;
    }
}

impl Client {
    fn in_fault_phase(&self) -> bool {
        self.ledger.borrow().phase == Phase::Faults
    }

    fn now(&self) -> Duration {
        self.ledger.borrow().now
    }

    fn revision(&self) -> i64 {
        self.ledger.borrow().revision()
    }

    fn any_node(&mut self) -> usize {
        self.dice.place(self.ledger.borrow().snapshot_loads.len())
    }

    async fn sleep_up_to(&mut self, max_millis: u64) {
        sleep(Duration::from_millis(1 + self.dice.below(max_millis))).await;
    }

    fn unique_value(&mut self) -> Bytes {
        self.value_count += 1;
        format!("{}.{};", self.host, self.value_count).into()
    }

    fn attempt_on(&mut self, node: usize) -> Attempt<'_> {
        let (needs_leader, timeout_ms) = (self.dice.chance(300), self.dice.pick(&[150, 300, 300, 600, 2500]));
        Attempt { endpoint: &self.endpoints[node], needs_leader, timeout: Duration::from_millis(timeout_ms) }
    }

    fn attempt_on_any(&mut self) -> Attempt<'_> {
        let node = self.any_node();
        self.attempt_on(node)
    }
}
