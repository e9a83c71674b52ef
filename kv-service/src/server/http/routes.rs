//! Selects the handler of a call by the path of the HTTP request.

use std::future::ready;
use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use hyper::body::Incoming;
use hyper::header::CONTENT_TYPE;
use hyper::{Method, Request, Response, StatusCode};

use super::answers::{Encoding, Outgoing, in_task};
use super::exchange::Exchange;
use super::status::{Code, Status};
use super::{Api, access, cluster, errors, health, kv, lease, maintenance, queue, snapshot, watch};

/// The handler for a request. The three most frequent calls have their own variants, which need no
/// allocation.
enum Route {
    Put(Exchange),
    Range(Exchange),
    Transaction(Exchange),
    /// Any other request. The futures of these requests are larger, so they are allocated on the
    /// heap.
    Other(Pin<Box<dyn Future<Output = Response<Outgoing>> + Send>>),
}

/// Answers an HTTP request.
pub(super) fn answer(api: Arc<Api>, request: Request<Incoming>) -> impl Future<Output = Response<Outgoing>> {
    let path = request.uri().path();
    let is_json = json_call(path).is_some();
    let route = match path {
        _ if let Err(status) = api.scope.check(path).and_then(|()| access::check_origin(&request)) => {
            let encoding = encoding(is_json || request.method() != Method::POST);
            Route::Other(Box::pin(ready(encoding.failed(&status))))
        }
        _ if request.method() == Method::GET && !is_json => {
            Route::Other(Box::pin(health::answer(api, request)))
        }
        _ if request.method() == Method::POST && !is_json && !is_grpc(&request) => {
            Route::Other(Box::pin(ready(text(StatusCode::NOT_FOUND, "Not Found\n"))))
        }
        _ if api.is_early(request.headers()) => Route::Other(Box::pin(async move {
            match api.service.sure_access().await {
                Ok(_access) => follow(identify(api, request)).await,
                Err(refusal) => encoding(is_json).failed(&errors::refused(&refusal)),
            }
        })),
        _ => identify(api, request),
    };
    follow(route)
}

/// Returns the part of a path after the version, if the path belongs to the JSON API.
fn json_call(path: &str) -> Option<&str> {
    path.strip_prefix("/v3/").or_else(|| path.strip_prefix("/v3beta/"))
}

fn is_grpc(request: &Request<Incoming>) -> bool {
    request.headers().get(CONTENT_TYPE).is_some_and(|value| value.as_bytes().starts_with(b"application/grpc"))
}

const fn encoding(is_json: bool) -> Encoding {
    if is_json { Encoding::Json } else { Encoding::Grpc }
}

/// Identifies the user of a call, and selects the handler. Refuses the call if the client must log in first.
fn identify(api: Arc<Api>, request: Request<Incoming>) -> Route {
    let path = request.uri().path();
    let encoding = encoding(json_call(path).is_some());
    match api.identified(path, request.headers()) {
        Ok(api) => call(api, request),
        Err(status) => Route::Other(Box::pin(ready(encoding.failed(&status)))),
    }
}

async fn follow(route: Route) -> Response<Outgoing> {
    match route {
        Route::Put(exchange) => exchange.unary(kv::put).await,
        Route::Range(exchange) => kv::range(exchange).await,
        Route::Transaction(exchange) => kv::transact(exchange).await,
        Route::Other(answer) => answer.await,
    }
}

/// Selects the handler for a call of the etcd API.
fn call(api: Arc<Api>, request: Request<Incoming>) -> Route {
    match request.uri().path() {
        "/etcdserverpb.KV/Put" => Route::Put(Exchange::new(api, Encoding::Grpc, request)),
        "/etcdserverpb.KV/Range" => Route::Range(Exchange::new(api, Encoding::Grpc, request)),
        "/etcdserverpb.KV/Txn" => Route::Transaction(Exchange::new(api, Encoding::Grpc, request)),
        path if json_call(path).is_some() => Route::Other(Box::pin(answer_json(api, request))),
        path => {
            let path = path.to_owned();
            let exchange = Exchange::new(api, Encoding::Grpc, request);
            Route::Other(Box::pin(async move { dispatch(exchange, &path).await }))
        }
    }
}

async fn answer_json(api: Arc<Api>, request: Request<Incoming>) -> Response<Outgoing> {
    if request.method() != Method::POST {
        return text(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed\n");
    }
    let path = request.uri().path();
    match JSON_PATHS.iter().find(|(json, _)| json_call(path) == Some(json)) {
        Some((_, method)) => dispatch(Exchange::new(api, Encoding::Json, request), method).await,
        None => text(StatusCode::NOT_FOUND, "Not Found\n"),
    }
}

/// Answers any call. `path` is the gRPC path of the call, also for a JSON call.
async fn dispatch(exchange: Exchange, path: &str) -> Response<Outgoing> {
    match path.strip_prefix('/').and_then(|path| path.split_once('/')).unwrap_or_default() {
        ("etcdserverpb.KV", "Range") => kv::range(exchange).await,
        ("etcdserverpb.KV", "Put") => exchange.unary(kv::put).await,
        ("etcdserverpb.KV", "DeleteRange") => exchange.unary(kv::delete).await,
        ("etcdserverpb.KV", "Txn") => kv::transact(exchange).await,
        ("etcdserverpb.KV", "Compact") => exchange.unary(kv::compact).await,
        ("etcdserverpb.Watch", "Watch") => exchange.watch(watch::serve).await,
        ("etcdserverpb.Lease", "LeaseGrant") => exchange.unary(lease::grant).await,
        ("etcdserverpb.Lease", "LeaseRevoke") => exchange.unary(lease::revoke).await,
        ("etcdserverpb.Lease", "LeaseKeepAlive") => exchange.stream(false, lease::keep_alive),
        ("etcdserverpb.Lease", "LeaseTimeToLive") => exchange.unary(lease::time_to_live).await,
        ("etcdserverpb.Lease", "LeaseLeases") => exchange.unary(lease::leases).await,
        ("etcdserverpb.Cluster", "MemberList") => exchange.unary(cluster::list).await,
        ("etcdserverpb.Cluster", "MemberAdd") => exchange.unary(cluster::add).await,
        ("etcdserverpb.Cluster", "MemberRemove") => exchange.unary(cluster::remove).await,
        ("etcdserverpb.Cluster", "MemberUpdate") => exchange.unary(cluster::update).await,
        ("etcdserverpb.Cluster", "MemberPromote") => exchange.unary(cluster::promote).await,
        ("etcdserverpb.Maintenance", "Status") => exchange.unary(maintenance::status).await,
        ("etcdserverpb.Maintenance", "Alarm") => exchange.unary(maintenance::alarm).await,
        ("etcdserverpb.Maintenance", "Defragment") => exchange.unary(maintenance::defragment).await,
        ("etcdserverpb.Maintenance", "Hash") => exchange.unary(maintenance::hash).await,
        ("etcdserverpb.Maintenance", "HashKV") => exchange.unary(maintenance::hash_kv).await,
        ("etcdserverpb.Maintenance", "Snapshot") => {
            exchange.stream(false, |api, requests, answers| in_task(snapshot::stream(api, requests, answers)))
        }
        ("etcdserverpb.Maintenance", "MoveLeader") => exchange.unary(maintenance::move_leader).await,
        ("etcdserverpb.Auth", method) => dispatch_access(exchange, method).await,
        ("v3lockpb.Lock", "Lock") => exchange.unary(queue::lock).await,
        ("v3lockpb.Lock", "Unlock") => exchange.unary(queue::unlock).await,
        ("v3electionpb.Election", "Campaign") => exchange.unary(queue::campaign).await,
        ("v3electionpb.Election", "Proclaim") => exchange.unary(queue::proclaim).await,
        ("v3electionpb.Election", "Leader") => exchange.unary(queue::leader).await,
        ("v3electionpb.Election", "Observe") => exchange.stream(true, queue::observe),
        ("v3electionpb.Election", "Resign") => exchange.unary(queue::resign).await,
        (service, method) => exchange.encoding.failed(&unknown(service, method)),
    }
}

/// Answers a call of the `Auth` service.
async fn dispatch_access(exchange: Exchange, method: &str) -> Response<Outgoing> {
    match method {
        "Authenticate" => exchange.unary(access::authenticate).await,
        "AuthStatus" => exchange.unary(access::status).await,
        "AuthEnable" => exchange.unary(access::enable).await,
        "AuthDisable" => exchange.unary(access::disable).await,
        "UserAdd" => exchange.unary(access::add_user).await,
        "UserGet" => exchange.unary(access::user).await,
        "UserList" => exchange.unary(access::users).await,
        "UserDelete" => exchange.unary(access::remove_user).await,
        "UserChangePassword" => exchange.unary(access::change_password).await,
        "UserGrantRole" => exchange.unary(access::grant_role).await,
        "UserRevokeRole" => exchange.unary(access::revoke_role).await,
        "RoleAdd" => exchange.unary(access::add_role).await,
        "RoleGet" => exchange.unary(access::role).await,
        "RoleList" => exchange.unary(access::roles).await,
        "RoleDelete" => exchange.unary(access::remove_role).await,
        "RoleGrantPermission" => exchange.unary(access::permit).await,
        "RoleRevokePermission" => exchange.unary(access::forbid).await,
        _ => exchange.encoding.failed(&unknown("etcdserverpb.Auth", method)),
    }
}

fn unknown(service: &str, method: &str) -> Status {
    Status::new(Code::Unimplemented, format!("unknown method {method} for service {service}"))
}

/// For each JSON call, the part of its path after `/v3/`, and the path of the same call in gRPC.
const JSON_PATHS: &[(&str, &str)] = &[
    ("kv/range", "/etcdserverpb.KV/Range"),
    ("kv/put", "/etcdserverpb.KV/Put"),
    ("kv/deleterange", "/etcdserverpb.KV/DeleteRange"),
    ("kv/txn", "/etcdserverpb.KV/Txn"),
    ("kv/compaction", "/etcdserverpb.KV/Compact"),
    ("watch", "/etcdserverpb.Watch/Watch"),
    ("lease/grant", "/etcdserverpb.Lease/LeaseGrant"),
    ("lease/revoke", "/etcdserverpb.Lease/LeaseRevoke"),
    ("kv/lease/revoke", "/etcdserverpb.Lease/LeaseRevoke"),
    ("lease/keepalive", "/etcdserverpb.Lease/LeaseKeepAlive"),
    ("lease/timetolive", "/etcdserverpb.Lease/LeaseTimeToLive"),
    ("kv/lease/timetolive", "/etcdserverpb.Lease/LeaseTimeToLive"),
    ("lease/leases", "/etcdserverpb.Lease/LeaseLeases"),
    ("kv/lease/leases", "/etcdserverpb.Lease/LeaseLeases"),
    ("cluster/member/list", "/etcdserverpb.Cluster/MemberList"),
    ("cluster/member/add", "/etcdserverpb.Cluster/MemberAdd"),
    ("cluster/member/remove", "/etcdserverpb.Cluster/MemberRemove"),
    ("cluster/member/update", "/etcdserverpb.Cluster/MemberUpdate"),
    ("cluster/member/promote", "/etcdserverpb.Cluster/MemberPromote"),
    ("maintenance/status", "/etcdserverpb.Maintenance/Status"),
    ("maintenance/alarm", "/etcdserverpb.Maintenance/Alarm"),
    ("maintenance/defragment", "/etcdserverpb.Maintenance/Defragment"),
    ("maintenance/hash", "/etcdserverpb.Maintenance/Hash"),
    ("maintenance/hashkv", "/etcdserverpb.Maintenance/HashKV"),
    ("maintenance/snapshot", "/etcdserverpb.Maintenance/Snapshot"),
    ("maintenance/transfer-leadership", "/etcdserverpb.Maintenance/MoveLeader"),
    ("maintenance/downgrade", "/etcdserverpb.Maintenance/Downgrade"),
    ("auth/status", "/etcdserverpb.Auth/AuthStatus"),
    ("auth/enable", "/etcdserverpb.Auth/AuthEnable"),
    ("auth/disable", "/etcdserverpb.Auth/AuthDisable"),
    ("auth/authenticate", "/etcdserverpb.Auth/Authenticate"),
    ("auth/user/add", "/etcdserverpb.Auth/UserAdd"),
    ("auth/user/get", "/etcdserverpb.Auth/UserGet"),
    ("auth/user/list", "/etcdserverpb.Auth/UserList"),
    ("auth/user/delete", "/etcdserverpb.Auth/UserDelete"),
    ("auth/user/changepw", "/etcdserverpb.Auth/UserChangePassword"),
    ("auth/user/grant", "/etcdserverpb.Auth/UserGrantRole"),
    ("auth/user/revoke", "/etcdserverpb.Auth/UserRevokeRole"),
    ("auth/role/add", "/etcdserverpb.Auth/RoleAdd"),
    ("auth/role/get", "/etcdserverpb.Auth/RoleGet"),
    ("auth/role/list", "/etcdserverpb.Auth/RoleList"),
    ("auth/role/delete", "/etcdserverpb.Auth/RoleDelete"),
    ("auth/role/grant", "/etcdserverpb.Auth/RoleGrantPermission"),
    ("auth/role/revoke", "/etcdserverpb.Auth/RoleRevokePermission"),
    ("lock/lock", "/v3lockpb.Lock/Lock"),
    ("lock/unlock", "/v3lockpb.Lock/Unlock"),
    ("election/campaign", "/v3electionpb.Election/Campaign"),
    ("election/proclaim", "/v3electionpb.Election/Proclaim"),
    ("election/leader", "/v3electionpb.Election/Leader"),
    ("election/observe", "/v3electionpb.Election/Observe"),
    ("election/resign", "/v3electionpb.Election/Resign"),
];

/// A response that contains only a text.
pub(super) fn text(status: StatusCode, text: &'static str) -> Response<Outgoing> {
    let mut response = Response::new(Outgoing::Text(Bytes::from_static(text.as_bytes())));
    *response.status_mut() = status;
    response
}
