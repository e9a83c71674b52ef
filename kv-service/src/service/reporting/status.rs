//! Builds the node's status report for clients, other members, `/metrics` and `/ui`.

mod size;
mod summary;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use kv_client::command::UserId;
use kv_client::protocol::{
    Answer, DiskStatus, Durations, LogStatus, MemberRole, MemberStatus, NodeStatus, Reason, Refusal, Role,
    StateHash, StoreStatus, times,
};
use raft_core::configuration::{self, Configuration, Member};
use raft_core::metrics::Histogram;
use raft_core::node::{self, Consistency, Observation};
use raft_core::{NodeId, ReadError, RoleName};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::CLUSTER_VERSION;
use crate::limits::STORE_STATUS_TIMEOUT;
use crate::node::health::ProblemKind;
use crate::service::Service;
use crate::service::reply::ServiceResponse;
use crate::service::reporting::metrics::{Page, Usage};
use crate::store::{Checkpoint, Store};
use crate::tasks::retention::live_bytes;

/// The wire format of the status: the public `NodeStatus`, plus fields that only other nodes read.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct StatusMessage {
    #[serde(flatten)]
    pub(crate) status: NodeStatus,
    pub(crate) fitness: Fitness,
    /// The oldest revision that a watch on the node has yet to read.
    pub(crate) watched_from: Option<u64>,
    /// The roles whose writes the node has recently refused for their rate. [`Service::status_for`] removes them.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) throttled_roles: BTreeSet<String>,
    /// The client certificates that a CA rotation has yet to replace. [`Service::status_for`] removes them too.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) old_certificates: BTreeSet<String>,
}

/// Whether a node can vote, and whether its data can be trusted.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Fitness {
    /// The term of the last entry.
    pub(crate) last_term: u64,
    pub(crate) can_vote: bool,
    /// Whether disaster recovery could rebuild the cluster from this node.
    pub(crate) is_usable: bool,
    pub(crate) has_diverged: bool,
}

impl StatusMessage {
    pub(in crate::service) fn id(&self) -> Option<NodeId> {
        parse_id(&self.status.node_id)
    }
}

pub(in crate::service) fn parse_id(text: &str) -> Option<NodeId> {
    u64::from_str_radix(text, 16).ok().and_then(NodeId::new)
}

impl Service {
    pub(in crate::service) async fn peer_status_response(&self) -> ServiceResponse {
        self.encode_status(self.status_message().await)
    }

    pub(in crate::service) async fn status_response(&self, user: UserId) -> ServiceResponse {
        let message = match self.status_message().await {
            Some(message) => Some(self.status_for(user, message).await),
            None => None,
        };
        self.encode_status(message)
    }

    fn encode_status(&self, message: Option<StatusMessage>) -> ServiceResponse {
        match message {
            Some(message) => {
                let json = serde_json::to_vec(&message).expect("strings and numbers always serialize");
                self.response(Ok(Answer::Status), Bytes::from(json))
            }
            None => self.refused(Refusal::NotApplied(Reason::Stopping)),
        }
    }

    /// Returns the metrics that `user` may see, or `None` if the node has stopped.
    pub(crate) async fn metrics(
        &self,
        user: UserId,
        etcd_version: &'static str,
        is_open_metrics: bool,
    ) -> Option<String> {
        let (peers, links) = (self.parts.forwarder.peers.all(), self.parts.forwarder.calls.peers());
        let status = self.status_message().await?.status;
        let problems = status.problems.clone();
        let count =
            |kind: ProblemKind| problems.iter().filter(|problem| problem.code == kind.code()).count() as u64;
        let page = Page {
            roles: self.role_metrics(user).await,
            etcd_version,
            connected: peers.iter().map(|(id, _)| *id).filter(|id| links.is_connected(*id)).collect(),
            activity: Arc::clone(&self.parts.shared.activity),
            auth_revision: self.access().etcd_revision(),
            status,
            node: self.parts.node.clone(),
            requests: Arc::clone(&self.requests),
            used_bytes: self.used_bytes().await,
            grpc_calls: Arc::clone(&self.grpc_calls),
            log: Arc::clone(&self.parts.log),
            budget: Arc::clone(&self.parts.budget),
            memory: Arc::clone(&self.parts.memory),
            traffic: Arc::clone(&self.parts.traffic),
            peers,
            certificate_expiry: self.certificates().iter().map(|expiry| expiry.at).min(),
            expiring_clients: self.expiring_clients(),
            refused_files: self
                .refused_files()
                .into_iter()
                .map(|file| file.path.display().to_string())
                .collect(),
            refused_copies: count(ProblemKind::CopyRefused),
            has_recovered_learner: count(ProblemKind::RecoveredLearner) > 0,
            is_stalled: self.is_stalled().await,
            has_foreign_callers: count(ProblemKind::SecondCluster) > 0,
            backup: self.parts.backup.as_ref().map(|backup| backup.report()),
            has_diverged: self.has_difference(),
        };
        Some(if is_open_metrics { page.open_metrics() } else { page.prometheus_text() })
    }

    /// Returns each member's status in member order, with `None` for members that do not respond in time. Returns `None`
    /// if this node has stopped.
    async fn member_statuses(self: &Arc<Self>, user: UserId) -> Option<Vec<Option<NodeStatus>>> {
        let local_status = self.status_for(user, self.status_message().await?).await.status;
        let mut queries = JoinSet::new();
        let mut statuses = vec![None; local_status.members.len()];
        for (index, member) in local_status.members.iter().enumerate() {
            if member.node_id == local_status.node_id {
                statuses[index] = Some(local_status.clone());
            } else {
                let (service, member) = (Arc::clone(self), member.clone());
                queries.spawn(async move {
                    let message = service.query_member(parse_id(&member.node_id)?).await?;
                    Some((index, service.status_for(user, message).await.status))
                });
            }
        }
        while let Some(joined) = queries.join_next().await {
            if let Ok(Some((index, status))) = joined {
                statuses[index] = Some(status);
            }
        }
        // If this node is not a member, its status comes last in the list.
        if !local_status.members.iter().any(|member| member.node_id == local_status.node_id) {
            statuses.push(Some(local_status));
        }
        Some(statuses)
    }

    /// Returns the status of all members as JSON for the `/ui` page.
    pub(crate) async fn cluster_json(self: &Arc<Self>, user: UserId) -> Option<Value> {
        let statuses = self.member_statuses(user).await?;
        let id = self.parts.local.node_id.to_string();
        let local_status = statuses.iter().flatten().find(|status| status.node_id == id)?.clone();
        let name_and_address = |index: usize| {
            local_status.members.get(index).map(|member| (&member.name, &member.client_address))
        };
        let member = |(index, status): (usize, Option<NodeStatus>)| {
            let (name, address) =
                name_and_address(index).unwrap_or((&local_status.name, &local_status.client_address));
            json!({ "name": name, "client_address": address, "status": status })
        };
        let members: Vec<_> = statuses.into_iter().enumerate().map(member).collect();
        Some(json!({ "node": local_status.name, "now_ms": local_status.clock_ms, "members": members }))
    }

    /// Returns the status of the node, or `None` if the node has stopped.
    pub(crate) async fn status_message(&self) -> Option<StatusMessage> {
        let status = self.parts.node.status().await?;
        let store_read = self.parts.node.read(Consistency::Serializable, store_status);
        let store = match timeout(STORE_STATUS_TIMEOUT, store_read).await {
            Ok(Ok(store)) => Some(store),
            Ok(Err(ReadError::Stopped)) => return None,
            Ok(Err(_)) | Err(_) => None,
        };
        let problems = self.problems(&status.raft, store.is_none());
        let store = store.unwrap_or_default();
        let fitness = self.fitness(&status.raft);
        let watched_from = self.parts.shared.watches.oldest_unread(store.oldest_revision);
        let observation = self.observed.borrow().clone();
        let (lacks_room, quota) = (self.is_cluster_out_of_space(), self.parts.shared.quota.bytes());
        let store = StoreStatus { lacks_room, quota, watches: self.parts.shared.watches.count(), ..store };
        let unix_time = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let notes: Vec<_> = problems.iter().map(ToString::to_string).collect();
        let status = NodeStatus {
            store,
            disk: disk_status(&self.parts.dir),
            memory_bytes: Usage::resident_bytes(),
            clock_ms: u64::try_from(unix_time.as_millis()).unwrap_or(u64::MAX),
            durations: self.durations(),
            shared_settings: self.parts.shared_settings.clone(),
            note: (!notes.is_empty()).then(|| notes.join("\n")),
            problems,
            plaintext_urls: self.plaintext_urls(),
            ..self.node_status(&status, &observation)
        };
        Some(StatusMessage {
            status,
            fitness,
            watched_from,
            throttled_roles: self.throttled_roles(),
            old_certificates: self.old_certificates(),
        })
    }

    fn plaintext_urls(&self) -> Vec<String> {
        let advertised = &self.parts.advertised;
        let urls = advertised.client.0.iter().chain(&advertised.peer.0);
        urls.filter(|url| !url.is_encrypted() && url.address().socket_path().is_none())
            .map(ToString::to_string)
            .collect()
    }

    fn fitness(&self, raft: &raft_core::Status) -> Fitness {
        // Votes must be persisted, so a node with a hung disk cannot vote.
        let can_vote = raft.may_vote && !raft.disk_hangs;
        let is_intact = raft.first_hole.is_none() && !raft.has_lost_snapshot();
        let has_diverged = self.health().current().has_diverged;
        Fitness {
            last_term: raft.last.term.0,
            can_vote,
            is_usable: can_vote && is_intact && !has_diverged,
            has_diverged,
        }
    }

    /// Returns the latency statistics of the node, by the name of the measured operation.
    fn durations(&self) -> BTreeMap<String, Durations> {
        let node = self.parts.node.metrics();
        let [reads, writes] = self.requests.reads_and_writes();
        let all = [
            (times::READ, reads),
            (times::WRITE, writes),
            (times::SYNC, &self.parts.log.syncs),
            (times::DELAY, &node.delay),
            (times::QUEUE, &node.queue),
            (times::DISK, &node.disk),
            (times::QUORUM, &node.quorum),
            (times::APPLY, &node.apply),
        ];
        let counts =
            |histogram: &Histogram| histogram.read().buckets().map(|(_bound, count)| count).collect();
        all.map(|(name, histogram)| (name.to_owned(), Durations { counts: counts(histogram) })).into()
    }

    /// Builds the node and Raft fields of the status, leaving the store fields at their defaults.
    fn node_status(&self, status: &node::NodeStatus, observation: &Observation) -> NodeStatus {
        let raft = &status.raft;
        let configuration = observation.configuration.as_ref();
        NodeStatus {
            cluster_id: observation.cluster_id.map(|cluster_id| cluster_id.to_string()),
            ancestors: self.parts.ancestors.iter().map(ToString::to_string).collect(),
            node_id: self.parts.local.node_id.to_string(),
            name: self.parts.local.name.clone(),
            program_version: env!("CARGO_PKG_VERSION").to_owned(),
            cluster_version: configuration.map_or(0, |configuration| configuration.cluster_version()),
            newest_version: CLUSTER_VERSION,
            peer_address: self.parts.local.peer_address.clone(),
            client_address: self.parts.local.client_address.clone(),
            uptime_ms: u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX),
            role: role(raft.role),
            term: raft.hard_state.current_term.0,
            leader_id: raft.leader.map(|leader| leader.to_string()),
            log: LogStatus {
                first_index: raft.base.index.next().0,
                last_index: raft.last.index.0,
                commit_index: raft.commit_index.0,
                applied_index: status.applied.index.0,
                snapshot_index: raft.snapshot.index.0,
                syncs: self.parts.log.syncs.read().count() + self.parts.log.metadata_syncs.get(),
                entries_written: self.parts.log.entries.get(),
                bytes_written: self.parts.log.bytes_written.get(),
            },
            members: configuration.map_or_else(Vec::new, |members| member_statuses(members, raft)),
            ..NodeStatus::default()
        }
    }
}

/// Returns the status of a member without its replication progress.
pub(crate) fn member_status(configuration: &Configuration, member: &Member) -> MemberStatus {
    MemberStatus {
        node_id: member.id.to_string(),
        name: member.name.clone(),
        voter: configuration.quorum().contains(member.id),
        role: member_role(member.role),
        newest_version: member.newest_version,
        peer_address: member.peer_address.clone(),
        client_address: member.client_address.clone(),
        ..MemberStatus::default()
    }
}

/// Returns the status of all members. Only a leader can include the replication progress of each member.
fn member_statuses(configuration: &Configuration, raft: &raft_core::Status) -> Vec<MemberStatus> {
    let status = |member: &Member| {
        let peer = raft.peers.iter().find(|peer| peer.id == member.id);
        let is_leader = raft.role == RoleName::Leader && raft.id == member.id;
        let match_index = peer.map(|peer| peer.match_index).or(is_leader.then_some(raft.durable_index));
        MemberStatus {
            match_index: match_index.map(|index| index.0),
            lag: match_index.map(|index| raft.last.index.since(index)),
            silent_ms: peer.map(|peer| u64::try_from(peer.silent_for.as_millis()).unwrap_or(u64::MAX)),
            has_answered: peer.is_some_and(|peer| peer.was_heard),
            round_trip_micros: peer
                .and_then(|peer| peer.round_trip)
                .map(|trip| u64::try_from(trip.as_micros()).unwrap_or(u64::MAX)),
            feeding: peer.map(|peer| peer.state.to_owned()),
            lost_acknowledged: peer.is_some_and(|peer| peer.lost_acknowledged),
            ..member_status(configuration, member)
        }
    };
    configuration.members().iter().map(status).collect()
}

const fn member_role(role: configuration::MemberRole) -> MemberRole {
    match role {
        configuration::MemberRole::Voter => MemberRole::Voter,
        configuration::MemberRole::Learner => MemberRole::Learner,
        configuration::MemberRole::Promotable => MemberRole::Promotable,
        configuration::MemberRole::Incoming => MemberRole::Incoming,
        configuration::MemberRole::Outgoing => MemberRole::Outgoing,
        configuration::MemberRole::Demoting => MemberRole::Demoting,
        configuration::MemberRole::Leaving => MemberRole::Leaving,
    }
}

/// Returns the size and the free space of the file system that contains the data directory.
fn disk_status(dir: &Path) -> DiskStatus {
    let measured = rustix::fs::statvfs(dir);
    measured.map_or(DiskStatus::default(), |disk| DiskStatus {
        free_bytes: disk.f_bavail.saturating_mul(disk.f_frsize),
        size_bytes: disk.f_blocks.saturating_mul(disk.f_frsize),
    })
}

const fn role(role: RoleName) -> Role {
    match role {
        RoleName::Follower => Role::Follower,
        RoleName::PreCandidate => Role::PreCandidate,
        RoleName::Candidate => Role::Candidate,
        RoleName::Leader => Role::Leader,
    }
}

fn store_status(store: &Store) -> StoreStatus {
    let stats = store.stats();
    StoreStatus {
        revision: stats.revision,
        oldest_revision: stats.oldest_revision,
        keys: stats.keys,
        bytes: stats.bytes,
        history_bytes: stats.history_bytes + stats.compacted_bytes,
        leases: stats.leases,
        sessions: stats.sessions,
        quota_used: live_bytes(&stats),
        cluster_time_micros: stats.cluster_time_micros,
        state_hash: state_hash(store.checkpoint()),
        checkpoints: store.checkpoints().map(state_hash).collect(),
        ..StoreStatus::default()
    }
}

fn state_hash(checkpoint: Checkpoint) -> StateHash {
    StateHash { index: checkpoint.index.0, hash: format!("{:032x}", checkpoint.hash) }
}
