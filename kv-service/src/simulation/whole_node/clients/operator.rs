//! The clients that change the cluster, and the client that checks all members at the end.

use kv_client::etcd::etcdserverpb::*;
use prost::Message;

use super::{Client, keys::read_all};
use crate::simulation::testkit::etcd_client::requests::transaction;
use crate::simulation::testkit::etcd_client::{INVALID_ARGUMENT, NOT_FOUND, UNAVAILABLE};
use crate::simulation::whole_node::ledger::require;
use crate::simulation::whole_node::network::peer_address;
use crate::simulation::whole_node::replacement::REPLACED;

const MEMBER_REMOVE: &str = "etcdserverpb.Cluster/MemberRemove";

impl Client {
    /// Retries a request until it succeeds or fails with an error other than "unavailable".
    async fn call_with_retry<A: Message + Default>(&mut self, path: &str, request: &impl Message) {
        while self
            .attempt_on_any()
            .call::<A>(path, request)
            .await
            .is_err_and(|failure| failure.is_unavailable())
        {
            self.sleep_up_to(200).await;
        }
    }

    pub(super) async fn remove_member(&mut self) {
        self.sleep_up_to(10_000).await;
        let node = self.any_node();
        self.ledger.borrow_mut().removed = Some(node);
        let request = MemberRemoveRequest { id: node as u64 + 1 };
        while self.in_fault_phase() {
            let result = self.attempt_on_any().call::<MemberRemoveResponse>(MEMBER_REMOVE, &request).await;
            if matches!(result.map_err(|failure| failure.code()), Ok(_) | Err(NOT_FOUND)) {
                return self.ledger.borrow_mut().count("removed members");
            }
            self.sleep_up_to(500).await;
        }
    }

    /// Wipes the node `REPLACED` at random times, even while it is joining, and adds it to the cluster again. Returns
    /// once the faults are over and the node has rejoined.
    pub(super) async fn replace_member(&mut self) {
        let peer_ur_ls = vec![format!("http://{}", peer_address(REPLACED))];
        loop {
            if self.in_fault_phase() && self.dice.chance(100) {
                self.wipe();
            }
            self.sleep_up_to(200).await;
            let request = MemberListRequest { linearizable: true };
            let Ok(MemberListResponse { members, .. }) =
                self.attempt_on_any().call("etcdserverpb.Cluster/MemberList", &request).await
            else {
                continue;
            };
            let Some(member) = members.iter().find(|member| member.peer_ur_ls == peer_ur_ls) else {
                let add =
                    MemberAddRequest { peer_ur_ls: peer_ur_ls.clone(), is_learner: self.dice.chance(500) };
                _ = self
                    .attempt_on_any()
                    .call::<MemberAddResponse>("etcdserverpb.Cluster/MemberAdd", &add)
                    .await;
                continue;
            };
            let (id, running_id) = (member.id, self.ledger.borrow().replacement.id.map(|id| id.get()));
            if self.ledger.borrow().replacement.is_refused || running_id.is_some_and(|other| other != id) {
                self.wipe();
                if !member.name.is_empty() {
                    self.call_with_retry::<MemberRemoveResponse>(MEMBER_REMOVE, &MemberRemoveRequest { id })
                        .await;
                }
            } else if member.is_learner {
                let path = "etcdserverpb.Cluster/MemberPromote";
                _ = self
                    .attempt_on_any()
                    .call::<MemberPromoteResponse>(path, &MemberPromoteRequest { id })
                    .await;
            } else if running_id == Some(id) && !self.in_fault_phase() {
                return;
            }
        }
    }

    /// Asks the simulation to wipe the node's disk. Sometimes it also asks for a duplicate node, which competes for the
    /// same member id.
    fn wipe(&mut self) {
        let starts_duplicate = self.in_fault_phase() && self.dice.chance(500);
        self.ledger.borrow_mut().replacement.wipe = Some(starts_duplicate);
    }

    pub(super) async fn enable_authentication(&mut self) {
        for _ in 0..self.dice.below(40) {
            self.random_transaction().await;
            self.sleep_up_to(100).await;
        }
        let root = || "root".to_owned();
        let add = AuthUserAddRequest { name: root(), password: root(), ..AuthUserAddRequest::default() };
        self.call_with_retry::<AuthUserAddResponse>("etcdserverpb.Auth/UserAdd", &add).await;
        let grant = AuthUserGrantRoleRequest { user: root(), role: root() };
        self.call_with_retry::<AuthUserGrantRoleResponse>("etcdserverpb.Auth/UserGrantRole", &grant).await;
        self.ledger.borrow_mut().auth_requested = true;
        self.call_with_retry::<AuthEnableResponse>("etcdserverpb.Auth/AuthEnable", &AuthEnableRequest {})
            .await;
    }

    pub(super) async fn audit(&mut self) {
        let (count, removed) = (self.ledger.borrow().snapshot_loads.len(), self.ledger.borrow().removed);
        for node in (0..count).filter(|node| Some(*node) != removed) {
            let mut result = Err(UNAVAILABLE);
            while result == Err(UNAVAILABLE) {
                self.sleep_up_to(100).await;
                result = self.transact(node, &transaction([read_all(0, false)])).await;
            }
            let mut ledger = self.ledger.borrow_mut();
            let expected = if ledger.auth_requested { Err(INVALID_ARGUMENT) } else { Ok(()) };
            require!(
                ledger,
                result == expected,
                "MembersAgree",
                "node {node} returned {result:?} (expected {expected:?})"
            );
            if ledger.auth_requested {
                ledger.count("members that require a login");
            }
        }
    }
}
