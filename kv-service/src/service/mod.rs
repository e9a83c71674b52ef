//! Executes client requests.
//!
//! ```text
//!  protocol: decode ─► Service ─► node          (a write, or a read of the store)
//!            encode ◄─ Reply ◄─────┘
//! ```
//! The service is protocol-independent. Each protocol (native or etcd) validates and decodes its requests, and its
//! [`ReplySink`] encodes the responses. The node's task, which runs Raft and applies entries, passes each result directly
//! to the sink, so writes and short reads need no task of their own. Service methods may run on any thread.

mod admission;
mod cancellation;
mod client;
pub(crate) mod cluster;
mod isolation;
mod peers;
mod reply;
mod reporting;
mod request;
mod requests;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use kv_client::command::UserId;
use kv_client::protocol::{
    Answer, BadRequest, Body, Consistency, Leader, Member, ProtocolRange, Reason, Refusal,
};
use parking_lot::Mutex;
use raft_core::RoleName;
use raft_core::error::{ProposeError, ReadError};
use raft_core::node::{NodeHandle, Observation, Submitted};
use raft_core::rng::Rng;
use raft_core::types::{ClusterId, LogIndex, NodeId};
use raft_log::LogStats;
use raft_net::connector::Connector;
use raft_net::tls::Tls;
use raft_net::{Local, Statistics};
use tokio::sync::Semaphore;
use tokio::sync::watch::{Receiver, Sender};
use tokio::time::Instant;

pub(crate) use cancellation::Withdrawal;
pub(crate) use client::Client;
pub(crate) use cluster::backups::WithoutLeader;
use cluster::members::MemberRequest;
pub(crate) use isolation::backpressure::Backpressure;
pub(crate) use isolation::budget::{Account, Budget, Share, Use, WindowGrant};
use isolation::fairness::Permits;
pub(crate) use isolation::fairness::{Permit, Work};
pub(crate) use isolation::role_limits;
pub(crate) use peers::query_status;
pub(crate) use reply::{CallId, Reply, ReplySink, ServiceResponse};
pub(crate) use reporting::availability::{Condition, Health};
pub(crate) use reporting::lifecycle::Lifecycle;
pub(crate) use reporting::metrics::{GrpcCall, GrpcCalls};
#[cfg(test)]
pub(crate) use reporting::status::Fitness;
pub(crate) use reporting::status::{StatusMessage, member_status};
use reporting::top::{LastScan, Load, SlowLog, Stage};
pub(crate) use reporting::top::{Meter, Trace, WatchGuard};
use request::Effect;
pub(crate) use request::{Caller, Request, RequestContext};
pub(crate) use requests::forward::WriteCheckError;
use requests::lease_ids::LeaseIds;
pub(crate) use requests::leases::AFTER_ALL_KEYS;
use requests::login::Logins;
use requests::reads::{Read, ReadTarget};
pub(crate) use requests::renewals::Renewed;
use requests::writes::Identity;
pub(crate) use requests::writes::tag_observers;

use crate::backup::continuous;
use crate::config::url::Advertised;
use crate::config::{MembershipConfig, RequestLimits, ServiceConfig};
use crate::limits::{MAX_BACKUPS_PER_NODE, MAX_REQUEST_TIMEOUT};
use crate::memory::Memory;
use crate::node::bootstrap::{Restore, SecondCluster};
use crate::node::calls::forward::Forwarder;
use crate::node::data_dir::SideFiles;
use crate::node::proposals::{Admissions, Tags};
use crate::store::{self, SharedAccess, SharedAlarms, Store};
use crate::tasks::clock::ClusterClock;
use crate::tasks::lease_expiry::LeaseTimes;
use crate::tasks::notifier::Notifier;
use crate::tasks::retention::Quota;
use crate::tasks::workers::{Workers, spawn};
use reporting::metrics::Requests;

/// Executes the requests of all clients of a node.
pub(crate) struct Service {
    parts: Parts,
    observed: Receiver<Observation>,
    started: Instant,
    last_reported: LastReported,
    requests: Arc<Requests>,
    grpc_calls: Arc<GrpcCalls>,
    load: Arc<Load>,
    last_scan: LastScan,
    unreported_alarms: cluster::alarms::Unreported,
    admissions: Arc<Admissions>,
    role_accounts: Arc<role_limits::RoleAccounts>,
    refusal_log: isolation::role_refusals::RefusalLog,
    /// The random number generator for jitter and new member ids.
    rng: Mutex<Rng>,
    lease_ids: LeaseIds,
    logins: Logins,
    divergence: cluster::divergence::Divergence,
    /// Whether the cluster has run out of space since the last call to [`take_was_full`](Self::take_was_full).
    was_full: AtomicBool,
    permits: Permits,
    /// The single client to which all requests from other nodes are charged.
    peer_client: Arc<Client>,
    /// Limits the number of backups that the node sends at the same time.
    pub(crate) backup_downloads: Arc<Semaphore>,
    /// Each lock or election call subscribes to this channel for as long as it may have a key to remove.
    pub(crate) candidates: Sender<()>,
}

/// The parts of a node that a [`Service`] uses.
pub(crate) struct Parts {
    pub(crate) node: NodeHandle<Store>,
    pub(crate) local: Local,
    pub(crate) profile: MembershipConfig,
    pub(crate) advertised: Advertised,
    pub(crate) forwarder: Forwarder,
    /// The tags of pending writes. The node must run with their [`tag_observers`].
    pub(crate) tags: Arc<Tags<store::Applied>>,
    /// The seed for jitter and generated ids.
    pub(crate) seed: u64,
    /// Connects to nodes that are not members.
    pub(crate) connector: Arc<dyn Connector>,
    pub(crate) log: Arc<LogStats>,
    pub(crate) traffic: Arc<Statistics>,
    /// The data directory.
    pub(crate) dir: PathBuf,
    pub(crate) files: SideFiles,
    /// The ids of the clusters to which this node belonged before `kvd recover`.
    pub(crate) ancestors: Vec<ClusterId>,
    /// The reason why this node does not serve requests, or `None` while it serves them.
    pub(crate) unavailable_reason: Receiver<Option<String>>,
    pub(crate) shared: Shared,
    pub(crate) budget: Arc<Budget>,
    pub(crate) memory: Arc<Memory>,
    pub(crate) config: ServiceConfig,
    pub(crate) request_limits: RequestLimits,
    /// See [`NodeStatus::shared_settings`](kv_client::protocol::NodeStatus::shared_settings).
    pub(crate) shared_settings: BTreeMap<String, String>,
    /// How long a member may be silent before it is considered unreachable.
    pub(crate) election_timeout: Duration,
    pub(crate) stopping: Receiver<bool>,
    /// The node's TLS configurations.
    pub(crate) tls: Vec<Arc<Tls>>,
    /// The continuous backup's status, if a backup target is configured.
    pub(crate) backup: Option<continuous::Health>,
}

/// The state that the service shares with the other tasks of the node.
#[derive(Clone, Debug, Default)]
pub(crate) struct Shared {
    pub(crate) clock: ClusterClock,
    pub(crate) quota: Quota,
    pub(crate) leases: LeaseTimes,
    pub(crate) watches: Notifier,
    pub(crate) health: Health,
    pub(crate) access: SharedAccess,
    pub(crate) alarms: SharedAlarms,
    pub(crate) activity: Arc<store::Activity>,
    pub(crate) second_cluster: SecondCluster,
    pub(crate) restore: Restore,
    pub(crate) workers: Workers,
}

/// The newest revision and log index that this node has reported in a response. The node repeats these values in
/// responses to requests that do not access the store.
#[derive(Debug, Default)]
struct LastReported {
    revision: AtomicU64,
    index: AtomicU64,
}

impl Service {
    pub(crate) fn new(parts: Parts) -> Self {
        Self {
            observed: parts.node.observe(),
            rng: Mutex::new(Rng::new(parts.seed)),
            lease_ids: LeaseIds::new(parts.seed),
            peer_client: Client::new(&parts.budget, None),
            permits: Permits::for_node(parts.shared.workers.count(), parts.memory.limit()),
            load: Arc::new(Load::new(SlowLog::new(&parts.config, parts.shared.access.clone()))),
            last_scan: LastScan::default(),
            divergence: cluster::divergence::Divergence::load(&parts),
            parts,
            started: Instant::now(),
            last_reported: LastReported::default(),
            requests: Arc::default(),
            grpc_calls: Arc::default(),
            unreported_alarms: cluster::alarms::Unreported::default(),
            admissions: Arc::default(),
            role_accounts: Arc::default(),
            refusal_log: isolation::role_refusals::RefusalLog::default(),
            logins: Logins::default(),
            was_full: AtomicBool::new(false),
            backup_downloads: Arc::new(Semaphore::new(MAX_BACKUPS_PER_NODE)),
            candidates: Sender::default(),
        }
    }

    pub(crate) const fn parts(&self) -> &Parts {
        &self.parts
    }

    /// Creates the state of a new connection. `remote` is `None` for a Unix socket.
    pub(crate) fn connect(&self, remote: Option<SocketAddr>) -> Arc<Client> {
        let meter = Arc::new(Meter::new(&self.load, remote));
        Client::with_meter(&self.parts.budget, remote.map(|remote| remote.ip()), Some(meter))
    }

    /// Whether the node is working on a long read.
    pub(crate) fn has_long_reads(&self) -> bool {
        self.permits.is_in_use(Work::LongRead) || self.permits.is_in_use(Work::VeryLongRead)
    }

    /// Whether any request holds a permit or memory, or waits for a change.
    #[cfg(all(test, tokio_unstable, feature = "slow-tests"))]
    pub(crate) fn holds_resources(&self) -> bool {
        self.permits.any_in_use() || self.parts.budget.held_by_calls() > 0 || self.watches().count() > 0
    }

    /// The name and the addresses of this node.
    pub(crate) const fn local(&self) -> &Local {
        &self.parts.local
    }

    pub(crate) const fn health(&self) -> &Health {
        &self.parts.shared.health
    }

    pub(crate) const fn workers(&self) -> &Workers {
        &self.parts.shared.workers
    }

    /// Waits for a permit to run expensive work on behalf of `client`.
    pub(crate) async fn permit(&self, client: &Client, work: Work) -> Permit {
        self.permits.acquire(&client.permits, work, 1).await
    }

    fn try_permit(&self, client: &Client, work: Work) -> Option<Permit> {
        self.permits.try_acquire(&client.permits, work, 1)
    }

    pub(crate) const fn grpc_calls(&self) -> &Arc<GrpcCalls> {
        &self.grpc_calls
    }

    pub(crate) fn has_leader(&self) -> bool {
        self.observed.borrow().leader.is_some()
    }

    /// Whether this node is a member that does not vote.
    pub(crate) fn is_learner(&self) -> bool {
        let (id, observation) = (self.parts.local.node_id, self.observed.borrow());
        observation
            .configuration
            .as_ref()
            .is_some_and(|config| config.member(id).is_some() && !config.quorum().contains(id))
    }

    pub(crate) fn term(&self) -> u64 {
        self.observed.borrow().term.0
    }

    /// See [`NodeHandle::observe`].
    pub(crate) fn observe(&self) -> Receiver<Observation> {
        self.parts.node.observe()
    }

    pub(crate) fn cluster_id(&self) -> Option<ClusterId> {
        self.observed.borrow().cluster_id
    }

    /// Returns the timeout of a request whose client waits for `millis` milliseconds. If `millis` is 0, returns the
    /// default timeout.
    pub(crate) fn request_timeout(&self, millis: u32) -> Duration {
        let default_timeout = self.parts.config.request_timeout;
        let wait = if millis == 0 { default_timeout } else { Duration::from_millis(millis.into()) };
        wait.min(default_timeout.max(MAX_REQUEST_TIMEOUT))
    }

    /// Executes one request. The returned future completes when the node has accepted the request. The service sends
    /// the response through `reply`.
    pub(crate) fn perform(self: &Arc<Self>, request: Request, reply: Reply) -> Submitted {
        let reply = reply.for_request(&self.requests, &request);
        self.admit_request(request, reply)
    }

    /// Like [`perform`](Self::perform), for a request that is already tracked in the metrics and has passed admission
    /// control.
    fn execute(self: &Arc<Self>, request: Request, reply: Reply) -> Submitted {
        let reply = match self.check(&request).and_then(|()| self.admit_to_roles(&request, &reply)) {
            Ok(unapplied) => reply.with_unapplied(unapplied),
            Err(refusal) => {
                reply.send(self.refused(refusal));
                return Submitted::done();
            }
        };
        let identity = self.identity(&request);
        if request.context.caller.forwards && request.needs_leader() && self.is_follower() {
            self.forward(identity, request, reply);
            return Submitted::done();
        }
        self.execute_here(identity, request, reply)
    }

    fn execute_here(self: &Arc<Self>, identity: Identity, request: Request, reply: Reply) -> Submitted {
        let user = request.context.caller.user;
        let Request {
            body,
            command,
            effect,
            auto_id_lease_ttl_ms: lease_ttl_ms,
            context: RequestContext { deadline, share, caller, .. },
            ..
        } = request;
        match body {
            Body::Write { .. } if effect == Effect::None => {
                let read = Read::new(ReadTarget::Transaction(command), user, share, reply);
                return self.read(read.for_caller(caller));
            }
            Body::Write { .. } => {
                let command = lease_ttl_ms.map_or(command, |ttl_ms| self.lease_ids.grant(ttl_ms));
                return self.write(identity, caller, command, share, reply);
            }
            Body::Read { consistency, min_revision, query } => {
                let read =
                    Read::new(ReadTarget::Query(query), user, share, reply).with_stamps(caller.wants_stamps);
                let waits = !caller.no_revision_wait;
                return self.read(read.with_consistency(consistency, min_revision).wait_for_revision(waits));
            }
            Body::Watch(query) => self.watch(query, caller, deadline, share, reply),
            Body::StampedRead { .. } | Body::StampedWatch(_) => {
                // The native protocol passes these as plain requests, with `Caller::wants_stamps`.
                reply.send(self.refused_as_undecodable());
            }
            Body::RevisionAt { consistency, time_ms } => {
                let now_ms = self.parts.shared.clock.wall().now_ms();
                let read = Read::new(ReadTarget::Time { time_ms, now_ms }, user, share, reply);
                return self.read(read.with_consistency(consistency, 0));
            }
            Body::RenewLease { lease } => self.renew_lease(lease, user, deadline, reply.in_task(share)),
            Body::Lease { lease, after } => self.show_lease(lease, after, user, reply.in_task(share)),
            Body::Leases { after } => self.list_leases(after, user, reply.in_task(share)),
            Body::LeaseOwners { leases } => self.show_lease_owners(leases, user, reply.in_task(share)),
            Body::Hash { revision } => {
                let read = Read::new(ReadTarget::Hash(revision), user, share, reply);
                return self.read(read.with_consistency(Consistency::Serializable, 0));
            }
            Body::Status => {
                let (service, reply) = (Arc::clone(self), reply.in_task(share));
                spawn(async move { reply.send_when_ready(service.status_response(user)).await });
            }
            Body::ChangeMembers { changes, force } => {
                let request = MemberRequest::Members { changes, force };
                self.spawn_member_request(request, user, reply.in_task(share));
            }
            Body::ChangeAccess(change) => self.change_access(change, user, reply.in_task(share)),
            Body::ChangePassword { current, new } => {
                self.change_password(current, new, user, reply.in_task(share))
            }
            Body::Access => self.show_access(user, reply.in_task(share)),
            Body::Certificates => self.show_certificates(user, reply.in_task(share)),
            Body::SignCertificate { user: name, public_key } => {
                self.sign_certificate(name, public_key, user, reply.in_task(share))
            }
            Body::RoleUsage => self.show_role_usage(user, reply.in_task(share)),
            Body::MoveLeader { to } => {
                self.spawn_member_request(MemberRequest::Leader { to }, user, reply.in_task(share))
            }
            Body::Members => reply.send(self.response(Ok(Answer::Members(self.members())), Bytes::new())),
        }
        Submitted::done()
    }

    /// Refuses a request that this node must neither perform nor forward.
    fn check(&self, request: &Request) -> Result<(), Refusal> {
        let Observation { role, state_is_lost, .. } = *self.observed.borrow();
        if state_is_lost && !matches!(request.body, Body::Status) {
            return Err(self.read_refusal(ReadError::StateLost));
        }
        let uses_keys = matches!(
            request.body,
            Body::Write { .. }
                | Body::Read { .. }
                | Body::RevisionAt { .. }
                | Body::Watch(_)
                | Body::Lease { .. }
                | Body::Leases { .. }
        );
        // The node's own reads are exempt, because it uses them only to catch up with the leader or to get the
        // revision.
        if uses_keys
            && request.context.caller.user != UserId::CLUSTER
            && self.health().current().refuses_keys()
        {
            return Err(Refusal::NotApplied(Reason::NothingApplied));
        }
        self.admit(request.context.caller.user, &request.body).map_err(Refusal::Access)?;
        if request.reads_local_keys() {
            self.check_caught_up()?;
        }
        let grows = matches!(request.effect, Effect::Grows | Effect::Copies);
        if grows && role == RoleName::Leader && self.is_out_of_space() {
            self.report_no_space();
            return Err(Refusal::NoRoom);
        }
        if request.attempt.is_some_and(|attempt| self.term_with_tags() != Some(attempt.term)) {
            return Err(Refusal::NotApplied(Reason::LeadershipLost));
        }
        // Refuse a request that needs a newer cluster version (see `crate::service::upgrade`). A node that has not
        // joined a cluster has no version, but needs no check because it cannot propose commands.
        match (request.needed_version, self.cluster_version()) {
            (needed, Some(found)) if needed > found => Err(Refusal::NotSupportedYet { needed, found }),
            _ => Ok(()),
        }
    }

    pub(crate) fn cluster_version(&self) -> Option<u32> {
        self.observed.borrow().configuration.as_ref().map(|configuration| configuration.cluster_version())
    }

    /// Whether this node lost its snapshot and is waiting for a new one. Until then it has no keys, users or membership,
    /// so clients must use another node.
    fn state_is_lost(&self) -> bool {
        self.observed.borrow().state_is_lost
    }

    pub(crate) fn refused(&self, refusal: Refusal) -> ServiceResponse {
        self.response(Err(refusal), Bytes::new())
    }

    fn refused_as_undecodable(&self) -> ServiceResponse {
        self.refused(Refusal::BadRequest(BadRequest::Undecodable { protocol: ProtocolRange::OURS }))
    }

    /// Creates the response to a request that neither reads nor changes the store.
    fn response(&self, result: Result<Answer, Refusal>, data: Bytes) -> ServiceResponse {
        ServiceResponse {
            revision: self.last_reported.revision.load(Ordering::Relaxed),
            term: self.term(),
            index: self.last_reported.index.load(Ordering::Relaxed),
            result,
            data,
        }
    }

    fn write_refusal(&self, error: ProposeError) -> Refusal {
        match error {
            ProposeError::NotLeader { leader } => self.not_leader(leader),
            ProposeError::Busy { .. } => Refusal::Busy,
            ProposeError::Transferring { .. } => Refusal::NotApplied(Reason::Transferring),
            ProposeError::NotApplied { .. } => Refusal::NotApplied(Reason::LeadershipLost),
            ProposeError::Stopped => Refusal::NotApplied(Reason::Stopping),
            _ if *self.parts.stopping.borrow() => Refusal::Unknown(Reason::Stopping),
            _ => Refusal::Unknown(Reason::LeadershipLost),
        }
    }

    fn read_refusal(&self, error: ReadError) -> Refusal {
        match error {
            ReadError::NotLeader { leader } => self.not_leader(leader),
            ReadError::Busy { .. } => Refusal::Busy,
            ReadError::StateLost => Refusal::NotApplied(Reason::NothingApplied),
            ReadError::Stopped => Refusal::NotApplied(Reason::Stopping),
            _ => Refusal::NotApplied(Reason::LeadershipLost),
        }
    }

    /// Creates the refusal for a request that this node cannot serve because it does not lead. If
    /// `leader` is this node, the node has just stopped leading and does not yet know the new leader.
    fn not_leader(&self, leader: Option<NodeId>) -> Refusal {
        match leader.filter(|leader| *leader != self.parts.local.node_id) {
            Some(leader) => Refusal::NotLeader { leader: self.address_of(leader) },
            None => Refusal::NoLeader,
        }
    }

    fn address_of(&self, leader: NodeId) -> Option<Leader> {
        let observation = self.observed.borrow();
        let member = observation.configuration.as_ref()?.member(leader)?;
        Some(Leader { id: leader.get(), client_address: member.client_address.clone() })
    }

    fn members(&self) -> Vec<Member> {
        let observation = self.observed.borrow();
        let Some(configuration) = &observation.configuration else { return Vec::new() };
        // A member has no client address until its first start.
        let started = configuration.members().iter().filter(|member| !member.client_address.is_empty());
        let members = started.map(|member| Member {
            id: member.id.get(),
            name: member.name.clone(),
            voter: configuration.quorum().contains(member.id),
            peer_address: member.peer_address.clone(),
            client_address: member.client_address.clone(),
        });
        members.collect()
    }
}

impl LastReported {
    fn record(&self, revision: u64, index: LogIndex) {
        self.revision.fetch_max(revision, Ordering::Relaxed);
        self.index.fetch_max(index.0, Ordering::Relaxed);
    }
}
