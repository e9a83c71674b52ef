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
static CALLS: &[Row] = &[
    row("/etcdserverpb.KV/Put", &["kv/put"], Route::Put),
    row("/etcdserverpb.KV/Range", &["kv/range"], Route::Range).for_operators(),
    row("/etcdserverpb.KV/Txn", &["kv/txn"], Route::Transaction),
    row("/etcdserverpb.KV/DeleteRange", &["kv/deleterange"], |call| boxed(call.unary(kv::delete))).for_operators(),
    row("/etcdserverpb.KV/Compact", &["kv/compaction"], |call| boxed(call.unary(kv::compact))).for_operators(),
    row("/etcdserverpb.Watch/Watch", &["watch"], |call| boxed(call.confirmed_stream(true, watch::serve))).bidi_stream(),
    row("/etcdserverpb.Lease/LeaseGrant", &["lease/grant"], |call| boxed(call.unary(lease::grant))),
    row("/etcdserverpb.Lease/LeaseRevoke", &["lease/revoke", "kv/lease/revoke"], |call| boxed(call.unary(lease::revoke))).for_operators(),
    row("/etcdserverpb.Lease/LeaseKeepAlive", &["lease/keepalive"], |call| boxed(call.confirmed_stream(false, lease::keep_alive))).bidi_stream(),
    row("/etcdserverpb.Lease/LeaseTimeToLive", &["lease/timetolive", "kv/lease/timetolive"], |call| boxed(call.unary(lease::time_to_live))),
    row("/etcdserverpb.Lease/LeaseLeases", &["lease/leases", "kv/lease/leases"], |call| boxed(call.unary(lease::leases))),
    row("/etcdserverpb.Cluster/MemberList", &["cluster/member/list"], |call| boxed(call.unary(cluster::list))).for_operators(),
    row("/etcdserverpb.Cluster/MemberAdd", &["cluster/member/add"], |call| boxed(call.unary(cluster::add))),
    row("/etcdserverpb.Cluster/MemberRemove", &["cluster/member/remove"], |call| boxed(call.unary(cluster::remove))),
    row("/etcdserverpb.Cluster/MemberUpdate", &["cluster/member/update"], |call| boxed(call.unary(cluster::update))),
    row("/etcdserverpb.Cluster/MemberPromote", &["cluster/member/promote"], |call| boxed(call.unary(cluster::promote))),
    row("/etcdserverpb.Maintenance/Status", &["maintenance/status"], |call| boxed(call.unary(maintenance::status))).for_operators(),
    row("/etcdserverpb.Maintenance/Alarm", &["maintenance/alarm"], |call| boxed(call.unary(maintenance::alarm))).for_operators(),
    row("/etcdserverpb.Maintenance/Defragment", &["maintenance/defragment"], |call| boxed(call.unary(maintenance::defragment))).for_operators(),
    row("/etcdserverpb.Maintenance/Hash", &["maintenance/hash"], |call| boxed(call.unary(maintenance::hash))),
    row("/etcdserverpb.Maintenance/HashKV", &["maintenance/hashkv"], |call| boxed(call.unary(maintenance::hash_kv))),
    row("/etcdserverpb.Maintenance/Snapshot", &["maintenance/snapshot"], |call| answered(call.stream(false, snapshot::stream))).server_stream(),
    row("/etcdserverpb.Maintenance/MoveLeader", &["maintenance/transfer-leadership"], |call| boxed(call.unary(maintenance::move_leader))),
    row("/etcdserverpb.Maintenance/Downgrade", &["maintenance/downgrade"], |call| boxed(call.unary(maintenance::downgrade))),
    row("/etcdserverpb.Auth/AuthStatus", &["auth/status"], |call| boxed(call.unary(auth::status))).for_operators(),
    row("/etcdserverpb.Auth/AuthEnable", &["auth/enable"], |call| boxed(call.unary(auth::enable))),
    row("/etcdserverpb.Auth/AuthDisable", &["auth/disable"], |call| boxed(call.unary(auth::disable))),
    row("/etcdserverpb.Auth/Authenticate", &["auth/authenticate"], |call| boxed(call.unary(auth::authenticate))).without_login().for_operators(),
    row("/etcdserverpb.Auth/UserAdd", &["auth/user/add"], |call| boxed(call.unary(auth::add_user))),
    row("/etcdserverpb.Auth/UserGet", &["auth/user/get"], |call| boxed(call.unary(auth::user))),
    row("/etcdserverpb.Auth/UserList", &["auth/user/list"], |call| boxed(call.unary(auth::users))),
    row("/etcdserverpb.Auth/UserDelete", &["auth/user/delete"], |call| boxed(call.unary(auth::remove_user))),
    row("/etcdserverpb.Auth/UserChangePassword", &["auth/user/changepw"], |call| boxed(call.unary(auth::change_password))),
    row("/etcdserverpb.Auth/UserGrantRole", &["auth/user/grant"], |call| boxed(call.unary(auth::grant_role))),
    row("/etcdserverpb.Auth/UserRevokeRole", &["auth/user/revoke"], |call| boxed(call.unary(auth::revoke_role))),
    row("/etcdserverpb.Auth/RoleAdd", &["auth/role/add"], |call| boxed(call.unary(auth::add_role))),
    row("/etcdserverpb.Auth/RoleGet", &["auth/role/get"], |call| boxed(call.unary(auth::role))),
    row("/etcdserverpb.Auth/RoleList", &["auth/role/list"], |call| boxed(call.unary(auth::roles))),
    row("/etcdserverpb.Auth/RoleDelete", &["auth/role/delete"], |call| boxed(call.unary(auth::remove_role))),
    row("/etcdserverpb.Auth/RoleGrantPermission", &["auth/role/grant"], |call| boxed(call.unary(auth::permit))),
    row("/etcdserverpb.Auth/RoleRevokePermission", &["auth/role/revoke"], |call| boxed(call.unary(auth::forbid))),
    row("/v3lockpb.Lock/Lock", &["lock/lock"], |call| boxed(call.unary(lock::lock))).waiting(),
    row("/v3lockpb.Lock/Unlock", &["lock/unlock"], |call| boxed(call.unary(lock::unlock))),
    row("/v3electionpb.Election/Campaign", &["election/campaign"], |call| boxed(call.unary(lock::campaign))).waiting(),
    row("/v3electionpb.Election/Proclaim", &["election/proclaim"], |call| boxed(call.unary(lock::proclaim))),
    row("/v3electionpb.Election/Leader", &["election/leader"], |call| boxed(call.unary(lock::leader))),
    row("/v3electionpb.Election/Observe", &["election/observe"], |call| answered(call.stream(true, lock::observe))).server_stream(),
    row("/v3electionpb.Election/Resign", &["election/resign"], |call| boxed(call.unary(lock::resign))),
    grpc_only("/etcdserverpb.KV/RangeStream", |call| boxed(kv::range_stream(call))).server_stream(),
    grpc_only("/grpc.health.v1.Health/Check", |call| boxed(call.unary(health::check))).without_login(),
    grpc_only("/grpc.health.v1.Health/Watch", |call| answered(call.stream(false, health::watch))).server_stream().without_login(),
];

const _: () = assert!(CALLS.len() <= GrpcCalls::MAX_METHODS);

/// One call of the etcd API.
pub(super) struct Row {
    grpc_path: &'static str,
    /// The paths of the call in the JSON API, after `/v3/`.
    json_paths: &'static [&'static str],
    /// The value of the `grpc_type` metric label.
    kind: &'static str,
    pub(super) needs_login: bool,
    is_for_operators: bool,
    /// The memory category that the call is charged to while it runs.
    running: Use,
    pub(super) handler: fn(Exchange) -> Route,
}

const fn row(
    grpc_path: &'static str,
    json_paths: &'static [&'static str],
    handler: fn(Exchange) -> Route,
) -> Row {
    Row {
        grpc_path,
        json_paths,
        kind: "unary",
        needs_login: true,
        is_for_operators: false,
        running: Use::Running,
        handler,
    }
}

const fn grpc_only(grpc_path: &'static str, handler: fn(Exchange) -> Route) -> Row {
    row(grpc_path, &[], handler)
}

/// Records the start of a call in the metrics, if `path` is a known gRPC method.
pub(super) fn count_start(calls: &GrpcCalls, path: &str) -> Option<GrpcCall> {
    let (number, row) = CALLS.iter().enumerate().find(|(_, row)| row.grpc_path == path)?;
    let call = calls.start(number, row.grpc_path, row.kind);
    Some(if row.running == Use::Open { call.without_duration() } else { call })
}

/// Whether `path` is a streaming gRPC method.
pub(super) fn is_stream(path: &str) -> bool {
    Row::of_grpc(path).is_some_and(|row| row.kind != "unary")
}

pub(super) const WATCH: &str = "/etcdserverpb.Watch/Watch";

/// Returns the part of a path after the version, if the path belongs to the JSON API.
pub(super) fn json_call(path: &str) -> Option<&str> {
    ["/v3/", "/v3beta/", "/v3alpha/"].into_iter().find_map(|version| path.strip_prefix(version))
}

/// The memory category that a request to `path` is charged to while it runs.
pub(super) fn running_use(path: &str) -> Use {
    json_call(path).map_or_else(|| Row::of_grpc(path), Row::of_json).map_or(Use::Running, |row| row.running)
}

/// Whether an operator needs `path` to find and delete keys.
pub(super) fn is_for_operators(path: &str) -> bool {
    let row = json_call(path).map_or_else(|| Row::of_grpc(path), Row::of_json);
    row.is_some_and(|row| row.is_for_operators) || path == "/top" || path == "/ui" || path.starts_with("/ui/")
}

impl Row {
    const fn for_operators(self) -> Self {
        Self { is_for_operators: true, ..self }
    }

    /// Marks a call that can wait indefinitely, and so must not block later requests on its connection.
    const fn waiting(self) -> Self {
        Self { running: Use::Open, ..self }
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

    pub(super) fn of_grpc(path: &str) -> Option<&'static Self> {
        CALLS.iter().find(|row| row.grpc_path == path)
    }

    pub(super) fn of_json(path: &str) -> Option<&'static Self> {
        CALLS.iter().find(|row| row.json_paths.contains(&path))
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
    pub(super) async fn follow(self) -> Response<Outgoing> {
        match self {
            Self::Put(exchange) => exchange.unary(kv::put).await,
            Self::Range(exchange) => kv::range(exchange).await,
            Self::Transaction(exchange) => kv::transact(exchange).await,
            Self::Other(answer) => answer.await,
        }
    }
}

pub(super) fn boxed(answer: impl Future<Output = Response<Outgoing>> + Send + 'static) -> Route {
    Route::Other(Box::pin(answer))
}

pub(super) fn answered(response: Response<Outgoing>) -> Route {
    boxed(ready(response))
}

/// Refuses a call that the node does not implement.
pub(super) fn unknown(encoding: Encoding, grpc_path: &str) -> Route {
    let (service, method) =
        grpc_path.strip_prefix('/').and_then(|path| path.split_once('/')).unwrap_or_default();
    let status = Status::new(Code::Unimplemented, format!("unknown method {method} for service {service}"));
    answered(encoding.failed(&status))
}

#[cfg(test)]
mod tests {
    use std::ptr;

    use super::*;

    #[test]
    fn each_path_belongs_to_one_call() {
        for row in CALLS {
            assert!(ptr::eq(Row::of_grpc(row.grpc_path).unwrap(), row), "{}", row.grpc_path);
            for path in row.json_paths {
                assert!(ptr::eq(Row::of_json(path).unwrap(), row), "{path}");
            }
        }
    }
}
