//! The etcd API's routing table: the gRPC path, JSON paths and handler of each method.

use std::future::ready;
use std::pin::Pin;

use hyper::Response;

use crate::server::etcd::{auth, cluster, health, kv, lease, lock, maintenance, snapshot, watch};
use crate::server::rpc::exchange::Exchange;
use crate::server::rpc::framing::Encoding;
use crate::server::rpc::responses::Outgoing;
use crate::server::rpc::status::{Code, Status};
use crate::service::{GrpcCall, GrpcCalls, Use};

/// The most frequent calls come first, because the search is linear.
#[rustfmt::skip]
static CALLS: &[Endpoint] = &[
    endpoint("/etcdserverpb.KV/Put", &["kv/put"], Route::Put),
    endpoint("/etcdserverpb.KV/Range", &["kv/range"], Route::Range).for_operators(),
    endpoint("/etcdserverpb.KV/Txn", &["kv/txn"], Route::Transaction),
    endpoint("/etcdserverpb.KV/DeleteRange", &["kv/deleterange"], |call| boxed(call.unary(kv::delete))).for_operators(),
    endpoint("/etcdserverpb.KV/Compact", &["kv/compaction"], |call| boxed(call.unary(kv::compact))).for_operators(),
    endpoint("/etcdserverpb.Watch/Watch", &["watch"], |call| boxed(call.confirmed_stream(true, watch::serve))).bidi_stream(),
    endpoint("/etcdserverpb.Lease/LeaseGrant", &["lease/grant"], |call| boxed(call.unary(lease::grant))),
    endpoint("/etcdserverpb.Lease/LeaseRevoke", &["lease/revoke", "kv/lease/revoke"], |call| boxed(call.unary(lease::revoke))).for_operators(),
    endpoint("/etcdserverpb.Lease/LeaseKeepAlive", &["lease/keepalive"], |call| boxed(call.confirmed_stream(false, lease::keep_alive))).bidi_stream(),
    endpoint("/etcdserverpb.Lease/LeaseTimeToLive", &["lease/timetolive", "kv/lease/timetolive"], |call| boxed(call.unary(lease::time_to_live))),
    endpoint("/etcdserverpb.Lease/LeaseLeases", &["lease/leases", "kv/lease/leases"], |call| boxed(call.unary(lease::leases))),
    endpoint("/etcdserverpb.Cluster/MemberList", &["cluster/member/list"], |call| boxed(call.unary(cluster::list))).for_operators(),
    endpoint("/etcdserverpb.Cluster/MemberAdd", &["cluster/member/add"], |call| boxed(call.unary(cluster::add))),
    endpoint("/etcdserverpb.Cluster/MemberRemove", &["cluster/member/remove"], |call| boxed(call.unary(cluster::remove))),
    endpoint("/etcdserverpb.Cluster/MemberUpdate", &["cluster/member/update"], |call| boxed(call.unary(cluster::update))),
    endpoint("/etcdserverpb.Cluster/MemberPromote", &["cluster/member/promote"], |call| boxed(call.unary(cluster::promote))),
    endpoint("/etcdserverpb.Maintenance/Status", &["maintenance/status"], |call| boxed(call.unary(maintenance::status))).for_operators(),
    endpoint("/etcdserverpb.Maintenance/Alarm", &["maintenance/alarm"], |call| boxed(call.unary(maintenance::alarm))).for_operators(),
    endpoint("/etcdserverpb.Maintenance/Defragment", &["maintenance/defragment"], |call| boxed(call.unary(maintenance::defragment))).for_operators(),
    endpoint("/etcdserverpb.Maintenance/Hash", &["maintenance/hash"], |call| boxed(call.unary(maintenance::hash))),
    endpoint("/etcdserverpb.Maintenance/HashKV", &["maintenance/hashkv"], |call| boxed(call.unary(maintenance::hash_kv))),
    endpoint("/etcdserverpb.Maintenance/Snapshot", &["maintenance/snapshot"], |call| immediate(call.stream(false, snapshot::stream))).server_stream(),
    endpoint("/etcdserverpb.Maintenance/MoveLeader", &["maintenance/transfer-leadership"], |call| boxed(call.unary(maintenance::move_leader))),
    endpoint("/etcdserverpb.Maintenance/Downgrade", &["maintenance/downgrade"], |call| boxed(call.unary(maintenance::downgrade))),
    endpoint("/etcdserverpb.Auth/AuthStatus", &["auth/status"], |call| boxed(call.unary(auth::status))).for_operators(),
    endpoint("/etcdserverpb.Auth/AuthEnable", &["auth/enable"], |call| boxed(call.unary(auth::enable))),
    endpoint("/etcdserverpb.Auth/AuthDisable", &["auth/disable"], |call| boxed(call.unary(auth::disable))),
    endpoint("/etcdserverpb.Auth/Authenticate", &["auth/authenticate"], |call| boxed(call.login(auth::authenticate))).without_login().for_operators(),
    endpoint("/etcdserverpb.Auth/UserAdd", &["auth/user/add"], |call| boxed(call.unary(auth::add_user))),
    endpoint("/etcdserverpb.Auth/UserGet", &["auth/user/get"], |call| boxed(call.unary(auth::user))),
    endpoint("/etcdserverpb.Auth/UserList", &["auth/user/list"], |call| boxed(call.unary(auth::users))),
    endpoint("/etcdserverpb.Auth/UserDelete", &["auth/user/delete"], |call| boxed(call.unary(auth::remove_user))),
    endpoint("/etcdserverpb.Auth/UserChangePassword", &["auth/user/changepw"], |call| boxed(call.unary(auth::change_password))),
    endpoint("/etcdserverpb.Auth/UserGrantRole", &["auth/user/grant"], |call| boxed(call.unary(auth::grant_role))),
    endpoint("/etcdserverpb.Auth/UserRevokeRole", &["auth/user/revoke"], |call| boxed(call.unary(auth::revoke_role))),
    endpoint("/etcdserverpb.Auth/RoleAdd", &["auth/role/add"], |call| boxed(call.unary(auth::add_role))),
    endpoint("/etcdserverpb.Auth/RoleGet", &["auth/role/get"], |call| boxed(call.unary(auth::role))),
    endpoint("/etcdserverpb.Auth/RoleList", &["auth/role/list"], |call| boxed(call.unary(auth::roles))),
    endpoint("/etcdserverpb.Auth/RoleDelete", &["auth/role/delete"], |call| boxed(call.unary(auth::remove_role))),
    endpoint("/etcdserverpb.Auth/RoleGrantPermission", &["auth/role/grant"], |call| boxed(call.unary(auth::grant_permission))),
    endpoint("/etcdserverpb.Auth/RoleRevokePermission", &["auth/role/revoke"], |call| boxed(call.unary(auth::revoke_permission))),
    endpoint("/v3lockpb.Lock/Lock", &["lock/lock"], |call| boxed(call.unary(lock::lock))).may_wait(),
    endpoint("/v3lockpb.Lock/Unlock", &["lock/unlock"], |call| boxed(call.unary(lock::unlock))),
    endpoint("/v3electionpb.Election/Campaign", &["election/campaign"], |call| boxed(call.unary(lock::campaign))).may_wait(),
    endpoint("/v3electionpb.Election/Proclaim", &["election/proclaim"], |call| boxed(call.unary(lock::proclaim))),
    endpoint("/v3electionpb.Election/Leader", &["election/leader"], |call| boxed(call.unary(lock::leader))),
    endpoint("/v3electionpb.Election/Observe", &["election/observe"], |call| immediate(call.stream(true, lock::observe))).server_stream(),
    endpoint("/v3electionpb.Election/Resign", &["election/resign"], |call| boxed(call.unary(lock::resign))),
    grpc_only("/etcdserverpb.KV/RangeStream", |call| boxed(kv::range_stream(call))).server_stream(),
    grpc_only("/grpc.health.v1.Health/Check", |call| boxed(call.unary(health::check))).without_login(),
    grpc_only("/grpc.health.v1.Health/Watch", |call| immediate(call.stream(false, health::watch))).server_stream().without_login(),
];

const _: () = assert!(CALLS.len() <= GrpcCalls::MAX_METHODS);

/// One call of the etcd API.
pub(super) struct Endpoint {
    grpc_path: &'static str,
    /// The paths of the call in the JSON API, after `/v3/`.
    json_paths: &'static [&'static str],
    /// The value of the `grpc_type` metric label.
    kind: &'static str,
    pub(super) needs_login: bool,
    is_for_operators: bool,
    /// The memory category that the call is charged to while it runs.
    memory_use: Use,
    pub(super) handler: fn(Exchange) -> Route,
}

const fn endpoint(
    grpc_path: &'static str,
    json_paths: &'static [&'static str],
    handler: fn(Exchange) -> Route,
) -> Endpoint {
    Endpoint {
        grpc_path,
        json_paths,
        kind: "unary",
        needs_login: true,
        is_for_operators: false,
        memory_use: Use::Running,
        handler,
    }
}

const fn grpc_only(grpc_path: &'static str, handler: fn(Exchange) -> Route) -> Endpoint {
    endpoint(grpc_path, &[], handler)
}

/// Records the start of a call in the metrics, if `path` is a known gRPC method.
pub(super) fn count_start(calls: &GrpcCalls, path: &str) -> Option<GrpcCall> {
    let (number, endpoint) = CALLS.iter().enumerate().find(|(_, endpoint)| endpoint.grpc_path == path)?;
    let call = calls.start(number, endpoint.grpc_path, endpoint.kind);
    Some(if endpoint.memory_use == Use::Open { call.without_duration() } else { call })
}

/// Whether `path` is a streaming gRPC method, or the login that precedes one.
pub(super) fn is_stream_or_login(path: &str) -> bool {
    Endpoint::by_grpc_path(path).is_some_and(|endpoint| !endpoint.is_unary() || !endpoint.needs_login)
}

pub(super) const WATCH: &str = "/etcdserverpb.Watch/Watch";

/// Returns the part of a path after the version, if the path belongs to the JSON API.
pub(super) fn strip_json_prefix(path: &str) -> Option<&str> {
    ["/v3/", "/v3beta/", "/v3alpha/"].into_iter().find_map(|version| path.strip_prefix(version))
}

/// The memory category that a request to `path` is charged to while it runs.
pub(super) fn memory_category(path: &str) -> Use {
    Endpoint::by_path(path).map_or(Use::Running, |endpoint| endpoint.memory_use)
}

/// Whether `path` stays available when the node is out of memory, because operators need it to find and delete keys.
pub(super) fn is_for_operators(path: &str) -> bool {
    Endpoint::by_path(path).is_some_and(|endpoint| endpoint.is_for_operators)
        || path == "/top"
        || path == "/ui"
        || path.starts_with("/ui/")
}

impl Endpoint {
    const fn for_operators(self) -> Self {
        Self { is_for_operators: true, ..self }
    }

    /// Marks a call that can wait indefinitely, and so must not block later requests on its connection.
    const fn may_wait(self) -> Self {
        Self { memory_use: Use::Open, ..self }
    }

    const fn server_stream(self) -> Self {
        Self { kind: "server_stream", ..self }
    }

    const fn bidi_stream(self) -> Self {
        Self { kind: "bidi_stream", ..self }
    }

    const fn without_login(self) -> Self {
        Self { needs_login: false, ..self }
    }

    pub(super) fn is_unary(&self) -> bool {
        self.kind == "unary"
    }

    pub(super) fn is_bidi_stream(&self) -> bool {
        self.kind == "bidi_stream"
    }

    pub(super) fn by_path(path: &str) -> Option<&'static Self> {
        strip_json_prefix(path).map_or_else(|| Self::by_grpc_path(path), Self::by_json_path)
    }

    pub(super) fn by_grpc_path(path: &str) -> Option<&'static Self> {
        CALLS.iter().find(|endpoint| endpoint.grpc_path == path)
    }

    pub(super) fn by_json_path(path: &str) -> Option<&'static Self> {
        CALLS.iter().find(|endpoint| endpoint.json_paths.contains(&path))
    }
}

/// The handler for a request. The three most frequent calls have their own variants, which need no
/// allocation.
pub(super) enum Route {
    Put(Exchange),
    Range(Exchange),
    Transaction(Exchange),
    /// Any other request. The futures of these requests are larger, so they are allocated on the heap.
    Other(Pin<Box<dyn Future<Output = Response<Outgoing>> + Send>>),
}

impl Route {
    pub(super) async fn run(self) -> Response<Outgoing> {
        match self {
            Self::Put(exchange) => exchange.unary(kv::put).await,
            Self::Range(exchange) => kv::range(exchange).await,
            Self::Transaction(exchange) => kv::transact(exchange).await,
            Self::Other(response) => response.await,
        }
    }
}

pub(super) fn boxed(response: impl Future<Output = Response<Outgoing>> + Send + 'static) -> Route {
    Route::Other(Box::pin(response))
}

pub(super) fn immediate(response: Response<Outgoing>) -> Route {
    boxed(ready(response))
}

/// Refuses a call that the node does not implement.
pub(super) fn unknown_method(encoding: Encoding, grpc_path: &str) -> Route {
    let (service, method) =
        grpc_path.strip_prefix('/').and_then(|path| path.split_once('/')).unwrap_or_default();
    let status = Status::new(Code::Unimplemented, format!("unknown method {method} for service {service}"));
    immediate(encoding.error_response(&status))
}

#[cfg(test)]
mod tests {
    use std::ptr;

    use super::*;

    #[test]
    fn each_path_belongs_to_one_call() {
        for endpoint in CALLS {
            assert!(
                ptr::eq(Endpoint::by_grpc_path(endpoint.grpc_path).unwrap(), endpoint),
                "{}",
                endpoint.grpc_path
            );
            for path in endpoint.json_paths {
                assert!(ptr::eq(Endpoint::by_json_path(path).unwrap(), endpoint), "{path}");
            }
        }
    }
}
