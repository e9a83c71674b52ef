//! Clients that never retry, and require their requests to survive leader changes.

use std::time::Duration;

use kv_client::etcd::etcdserverpb::{AlarmRequest, AlarmResponse, AlarmType, alarm_request::AlarmAction};
use kv_client::grpc::GrpcError;

use super::Client;
use super::keys::read_all;
use crate::simulation::testkit::etcd_client::requests::transaction;
use crate::simulation::testkit::etcd_client::{Failure, calls::Attempt};
use crate::simulation::whole_node::ledger::require;

/// The nodes' request timeout. It outlasts the faults, so a quorum always elects a leader in time.
pub(in crate::simulation::whole_node) const PATIENT_TIMEOUT: Duration = Duration::from_secs(25);

/// Shorter than the default request timeout.
const REFUSAL_TIME: Duration = Duration::from_secs(8);

impl Client {
    /// Requires reads to wait out an election, unless their node dies.
    pub(super) async fn read_patiently(&mut self) {
        let node = self.any_node();
        let request = transaction([read_all(0, false)]);
        let attempt =
            Attempt { endpoint: &self.endpoints[node], needs_leader: false, timeout: PATIENT_TIMEOUT };
        let result = attempt.transact(&request).await;
        let ledger = self.ledger.borrow();
        let has_died = !ledger.is_healthy && matches!(result, Err(Failure::Grpc(GrpcError::Connection(_))));
        require!(
            ledger,
            result.is_ok() || has_died,
            "ReadCompletes",
            "a read on node {node} failed: {result:?}"
        );
    }

    /// Requires a read to succeed or fail well before its deadline.
    pub(super) async fn read_promptly(&mut self) {
        let node = self.any_node();
        let attempt = Attempt { endpoint: &self.endpoints[node], needs_leader: false, timeout: REFUSAL_TIME };
        let result = attempt.transact(&transaction([read_all(0, false)])).await;
        let is_prompt = !matches!(result, Err(Failure::Timeout));
        require!(self.ledger.borrow(), is_prompt, "RefusalArrives", "a read on node {node} hangs");
    }

    /// Raises the `NOSPACE` alarm, and then requires each write to fail long before its deadline.
    pub(super) async fn write_without_space(&mut self) {
        let alarm = AlarmRequest {
            action: AlarmAction::Activate.into(),
            member_id: 1,
            alarm: AlarmType::Nospace.into(),
        };
        while self
            .attempt_on_any()
            .call::<AlarmResponse>("etcdserverpb.Maintenance/Alarm", &alarm)
            .await
            .is_err()
        {
            self.sleep_up_to(100).await;
        }
        while self.in_fault_phase() {
            let node = self.any_node();
            let request = transaction([self.put("k/refused".into(), 0)]);
            let attempt =
                Attempt { endpoint: &self.endpoints[node], needs_leader: false, timeout: REFUSAL_TIME };
            let result = attempt.transact(&request).await;
            let is_prompt = !matches!(result, Err(Failure::Timeout));
            require!(self.ledger.borrow(), is_prompt, "RefusalArrives", "a write on node {node} hangs");
            self.ledger.borrow_mut().count("writes without space");
            self.sleep_up_to(20).await;
        }
    }

    pub(super) async fn write_patiently(&mut self) {
        let node = self.any_node();
        let has_tags = self.ledger.borrow().allows_tags();
        let snapshot_loads = self.ledger.borrow().snapshot_loads[node];
        // After a linearizable read, the node knows the cluster version.
        if self.transact(node, &transaction([read_all(0, false)])).await.is_err() {
            return;
        }
        for _ in 0..4 {
            let request = transaction([self.put("k/patient".into(), 0), read_all(0, false)]);
            let start_revision = self.revision();
            let start_term = self.ledger.borrow().term;
            let attempt = Attempt {
                endpoint: &self.endpoints[node],
                needs_leader: false,
                timeout: 2 * PATIENT_TIMEOUT,
            };
            let result = attempt.transact(&request).await;
            let mut ledger = self.ledger.borrow_mut();
            match result {
                Ok(response) => ledger.check_transaction(start_revision, &request, response),
                Err(_) if !has_tags => return ledger.count("failed writes before cluster version 6"),
                Err(Failure::Grpc(error)) if !matches!(error, GrpcError::Status { .. }) => {
                    return ledger.count("writes on lost connections");
                }
                Err(failure) => {
                    let may_be_skipped = ledger.snapshot_loads[node] > snapshot_loads;
                    require!(
                        ledger,
                        may_be_skipped,
                        "WriteCompletes",
                        "a write on node {node} failed: {failure}"
                    );
                    return ledger.count("writes that a snapshot may have skipped");
                }
            }
            if has_tags && ledger.term > start_term {
                ledger.count("writes across a leader change");
            }
        }
    }
}
