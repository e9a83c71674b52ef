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
    async fn insist<A: Message + Default>(&mut self, path: &str, request: &impl Message) {
        while self.at_any().call::<A>(path, request).await.is_err_and(|failure| failure.is_unavailable()) {
            self.pause(200).await;
        }
    }

    pub(super) async fn remove_member(&mut self) {
        self.pause(10_000).await;
        let node = self.any_node();
        self.ledger.borrow_mut().removed = Some(node);
        let request = MemberRemoveRequest { id: node as u64 + 1 };
        while self.has_time() {
            let result = self.at_any().call::<MemberRemoveResponse>(MEMBER_REMOVE, &request).await;
            if matches!(result.map_err(|failure| failure.code()), Ok(_) | Err(NOT_FOUND)) {
                return self.ledger.borrow_mut().count("removed members");
            }
            self.pause(500).await;
        }
    }

    /// Wipes a node at random times, even while it is joining. Returns once the faults are over and it has rejoined.
    pub(super) async fn replace_member(&mut self) {
        let peer_ur_ls = vec![format!("http://{}", peer_address(REPLACED))];
        loop {
            if self.has_time() && self.dice.chance(100) {
                self.wipe();
            }
            self.pause(200).await;
            let request = MemberListRequest { linearizable: true };
            let Ok(MemberListResponse { members, .. }) =
                self.at_any().call("etcdserverpb.Cluster/MemberList", &request).await
            else {
                continue;
            };
            let Some(member) = members.iter().find(|member| member.peer_ur_ls == peer_ur_ls) else {
                let add =
                    MemberAddRequest { peer_ur_ls: peer_ur_ls.clone(), is_learner: self.dice.chance(500) };
                _ = self.at_any().call::<MemberAddResponse>("etcdserverpb.Cluster/MemberAdd", &add).await;
                continue;
            };
            let (id, runs_as) = (member.id, self.ledger.borrow().replacement.id.map(|id| id.get()));
            if self.ledger.borrow().replacement.is_refused || runs_as.is_some_and(|other| other != id) {
                self.wipe();
                if !member.name.is_empty() {
                    self.insist::<MemberRemoveResponse>(MEMBER_REMOVE, &MemberRemoveRequest { id }).await;
                }
            } else if member.is_learner {
                let path = "etcdserverpb.Cluster/MemberPromote";
                _ = self.at_any().call::<MemberPromoteResponse>(path, &MemberPromoteRequest { id }).await;
            } else if runs_as == Some(id) && !self.has_time() {
                return;
            }
        }
    }

    fn wipe(&mut self) {
        let has_rival = self.has_time() && self.dice.chance(500);
        self.ledger.borrow_mut().replacement.wipe = Some(has_rival);
    }

    pub(super) async fn enable_authentication(&mut self) {
        for _ in 0..self.dice.below(40) {
            self.use_keys().await;
            self.pause(100).await;
        }
        let root = || "root".to_owned();
        let add = AuthUserAddRequest { name: root(), password: root(), ..AuthUserAddRequest::default() };
        self.insist::<AuthUserAddResponse>("etcdserverpb.Auth/UserAdd", &add).await;
        let grant = AuthUserGrantRoleRequest { user: root(), role: root() };
        self.insist::<AuthUserGrantRoleResponse>("etcdserverpb.Auth/UserGrantRole", &grant).await;
        self.ledger.borrow_mut().is_protected = true;
        self.insist::<AuthEnableResponse>("etcdserverpb.Auth/AuthEnable", &AuthEnableRequest {}).await;
    }

    pub(super) async fn audit(&mut self) {
        let (count, removed) = (self.ledger.borrow().loads.len(), self.ledger.borrow().removed);
        for node in (0..count).filter(|node| Some(*node) != removed) {
            let mut result = Err(UNAVAILABLE);
            while result == Err(UNAVAILABLE) {
                self.pause(100).await;
                result = self.transact(node, &transaction([read_all(0, false)])).await;
            }
            let mut ledger = self.ledger.borrow_mut();
            let expected = if ledger.is_protected { Err(INVALID_ARGUMENT) } else { Ok(()) };
            require!(
                ledger,
                result == expected,
                "MembersAgree",
                "node {node} returned {result:?} (expected {expected:?})"
            );
            if ledger.is_protected {
                ledger.count("members that require a login");
            }
        }
    }
}
