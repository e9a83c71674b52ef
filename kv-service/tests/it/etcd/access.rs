//! Tests the etcd API for users and roles.

use kv_client::etcd::authpb::{Permission, permission};
use kv_client::etcd::etcdserverpb::watch_request::RequestUnion;
use kv_client::etcd::etcdserverpb::{
    AuthEnableRequest, AuthEnableResponse, AuthRoleAddRequest, AuthRoleAddResponse, AuthRoleGetRequest,
    AuthRoleGetResponse, AuthRoleGrantPermissionRequest, AuthRoleGrantPermissionResponse, AuthUserAddRequest,
    AuthUserAddResponse, AuthUserChangePasswordRequest, AuthUserChangePasswordResponse,
    AuthUserGrantRoleRequest, AuthUserGrantRoleResponse, AuthUserRevokeRoleRequest,
    AuthUserRevokeRoleResponse, AuthenticateRequest, AuthenticateResponse, LeaseKeepAliveRequest,
    LeaseLeasesRequest, LeaseLeasesResponse, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, PutRequest,
    PutResponse, WatchCreateRequest, WatchRequest, WatchResponse,
};
use rustix::process::Signal;
use serde_json::json;

use super::client::{Failed, Grpc};
use super::gateway::fetch;
use super::leases::{TTL, keep_alive, lease, renew};
use super::store::put_request;
use super::{grpc_error, start, start_single_node};
use crate::cluster::{Cluster, eventually};

async fn add_user(grpc: &Grpc, name: &str, role: &str) {
    let (name, user, role) = (name.to_owned(), name.to_owned(), role.to_owned());
    let request = AuthUserAddRequest { password: format!("{name}'s"), name, ..AuthUserAddRequest::default() };
    grpc.call::<_, AuthUserAddResponse>("etcdserverpb.Auth/UserAdd", request)
        .await
        .expect("root may do this");
    let request = AuthUserGrantRoleRequest { user, role };
    grpc.call::<_, AuthUserGrantRoleResponse>("etcdserverpb.Auth/UserGrantRole", request)
        .await
        .expect("root may do this");
}

pub(super) async fn token(grpc: &Grpc, name: &str, password: &str) -> Result<String, Failed> {
    let request = AuthenticateRequest { name: name.to_owned(), password: password.to_owned() };
    let response: AuthenticateResponse = grpc.call("etcdserverpb.Auth/Authenticate", request).await?;
    Ok(response.token)
}

pub(super) async fn log_in(grpc: &Grpc, name: &str, password: &str) -> Result<Grpc, Failed> {
    Ok(grpc.with_header("token", token(grpc, name, password).await?))
}

async fn put(grpc: &Grpc, key: &'static str) -> Result<PutResponse, Failed> {
    grpc.call("etcdserverpb.KV/Put", PutRequest { key: key.into(), ..PutRequest::default() }).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn users_and_roles_work_as_in_etcd() {
    let (cluster, grpc) = start().await;
    let address = &cluster.nodes[cluster.follower().await].client;
    let leader = Grpc::connect(&cluster.nodes[cluster.leader().await].client).await;
    add_user(&grpc, "root", "root").await;
    let name = || "app".to_owned();
    grpc.call::<_, AuthRoleAddResponse>("etcdserverpb.Auth/RoleAdd", AuthRoleAddRequest { name: name() })
        .await
        .unwrap();
    let permission =
        Permission { perm_type: permission::Type::Readwrite.into(), key: "a".into(), range_end: "b".into() };
    let request = AuthRoleGrantPermissionRequest { name: name(), perm: Some(permission.clone()) };
    let path = "etcdserverpb.Auth/RoleGrantPermission";
    grpc.call::<_, AuthRoleGrantPermissionResponse>(path, request).await.unwrap();
    add_user(&grpc, "ann", "app").await;
    grpc.call::<_, AuthEnableResponse>("etcdserverpb.Auth/AuthEnable", AuthEnableRequest {}).await.unwrap();
    // The follower may not have applied the entry that enables authentication yet.
    eventually("that a login is necessary", async || put(&grpc, "a1").await.err()).await;

    assert_eq!(put(&grpc, "a1").await, Err(grpc_error(3, "etcdserver: user name is empty")));
    let stale = grpc.with_header("token", "5.ab".to_owned());
    assert_eq!(put(&stale, "a1").await, Err(grpc_error(16, "etcdserver: invalid auth token")));
    let wrong = log_in(&grpc, "ann", "root's").await.err();
    assert_eq!(wrong, Some(grpc_error(3, "etcdserver: authentication failed, invalid user ID or password")));

    let (_, refused) = fetch(address, "/v3beta/kv/put", Some(&json!({ "key": "YQ==" }))).await;
    assert!(refused.contains("user name is empty"), "{refused}");
    let login = json!({ "name": "ann", "password": "ann's" });
    assert!(fetch(address, "/v3beta/auth/authenticate", Some(&login)).await.1.contains("token"));

    // Each node accepts the login tokens that other nodes have issued.
    let token = token(&grpc, "ann", "ann's").await.unwrap();
    put(&leader.with_header("token", token.clone()), "a1").await.unwrap();
    let ann = grpc.with_header("token", token);
    let request = AuthRoleGetRequest { role: name() };
    let role: AuthRoleGetResponse = ann.call("etcdserverpb.Auth/RoleGet", request).await.unwrap();
    assert_eq!(role.perm, [permission]);
    put(&ann, "a1").await.unwrap();
    assert_eq!(put(&ann, "b1").await, Err(grpc_error(7, "etcdserver: permission denied")));
    let enable =
        ann.call::<_, AuthEnableResponse>("etcdserverpb.Auth/AuthEnable", AuthEnableRequest {}).await;
    assert_eq!(enable.err(), Some(grpc_error(7, "etcdserver: permission denied")));

    let mut watch = ann.stream::<_, WatchResponse>("etcdserverpb.Watch/Watch", &[]).await;
    let request = WatchCreateRequest { key: "b".into(), ..WatchCreateRequest::default() };
    watch.send(&WatchRequest { request_union: Some(RequestUnion::CreateRequest(request)) });
    let refused = watch.expect().await;
    let reason = "rpc error: code = PermissionDenied desc = etcdserver: permission denied";
    assert!(refused.created && refused.canceled && refused.cancel_reason == reason, "{refused:?}");
    let root = log_in(&grpc, "root", "root's").await.unwrap();
    put(&root, "b1").await.unwrap();

    // A password change ends the user's watch with gRPC code 14 (unavailable). After that code,
    // etcd clients log in again and resume their watches.
    let request = WatchCreateRequest { key: "a1".into(), ..WatchCreateRequest::default() };
    watch.send(&WatchRequest { request_union: Some(RequestUnion::CreateRequest(request)) });
    assert!(!watch.expect().await.canceled);
    let (name, password) = ("ann".to_owned(), "another".to_owned());
    let request = AuthUserChangePasswordRequest { name, password, ..Default::default() };
    let path = "etcdserverpb.Auth/UserChangePassword";
    root.call::<_, AuthUserChangePasswordResponse>(path, request).await.unwrap();
    put(&root, "a1").await.unwrap();
    assert_eq!(watch.next().await.err(), Some(grpc_error(14, "the user must log in again")));
}

/// Enables authentication. Returns clients for `root` and for `ann`, who has read-write access to `app/` and write-only
/// access to `log/`.
pub(super) async fn enable_auth(grpc: &Grpc) -> (Grpc, Grpc) {
    add_user(grpc, "root", "root").await;
    let request = AuthRoleAddRequest { name: "app".to_owned() };
    grpc.call::<_, AuthRoleAddResponse>("etcdserverpb.Auth/RoleAdd", request).await.expect("a new role");
    for (kind, key, end) in
        [(permission::Type::Readwrite, "app/", "app0"), (permission::Type::Write, "log/", "log0")]
    {
        let perm = Some(Permission { perm_type: kind.into(), key: key.into(), range_end: end.into() });
        let (path, name) = ("etcdserverpb.Auth/RoleGrantPermission", "app".to_owned());
        let request = AuthRoleGrantPermissionRequest { name, perm };
        grpc.call::<_, AuthRoleGrantPermissionResponse>(path, request).await.expect("the role exists");
    }
    add_user(grpc, "ann", "app").await;
    let path = "etcdserverpb.Auth/AuthEnable";
    grpc.call::<_, AuthEnableResponse>(path, AuthEnableRequest {}).await.expect("root exists");
    let log_in = async |name, password| log_in(grpc, name, password).await.expect("the right password");
    (log_in("root", "root's").await, log_in("ann", "ann's").await)
}

async fn attach(grpc: &Grpc, key: &str, lease: i64) {
    let request = PutRequest { lease, ..put_request(key, "1") };
    grpc.call::<_, PutResponse>("etcdserverpb.KV/Put", request).await.expect("the user may write the key");
}

fn denied() -> Failed {
    grpc_error(7, "etcdserver: permission denied")
}

/// The checks share one cluster, because each new user and each login hashes a password, which is slow.
#[tokio::test]
async fn lease_requests_need_permissions_on_the_attached_keys() {
    let (_cluster, grpc) = start_single_node(&["--request-timeout", "30s"]).await;
    let (root, ann) = enable_auth(&grpc).await;
    a_list_needs_the_permission_to_read_all_keys(&root, &ann).await;
    a_renewal_needs_the_permission_to_write_every_key(&root, &ann).await;
    a_ttl_query_without_keys_needs_no_read_permission(&ann).await;
}

async fn a_list_needs_the_permission_to_read_all_keys(root: &Grpc, ann: &Grpc) {
    let count = async |user: &Grpc| {
        let listed =
            user.call::<_, LeaseLeasesResponse>("etcdserverpb.Lease/LeaseLeases", LeaseLeasesRequest {});
        listed.await.map(|listed| listed.leases.len())
    };
    attach(ann, "app/own", lease(ann).await).await;
    assert_eq!(count(ann).await, Ok(1));
    attach(root, "secret", lease(root).await).await;
    assert_eq!((count(ann).await, count(root).await), (Err(denied()), Ok(2)));
}

async fn a_renewal_needs_the_permission_to_write_every_key(root: &Grpc, ann: &Grpc) {
    let (own, shared) = (lease(ann).await, lease(root).await);
    for number in 0..150 {
        attach(root, &format!("app/{number}"), shared).await;
    }
    let mut renewing = keep_alive(ann).await;
    assert_eq!(renew(&mut renewing, shared).await, TTL);
    attach(root, "secret", shared).await;

    let mut new = keep_alive(ann).await;
    new.send(&LeaseKeepAliveRequest { id: shared });
    assert_eq!(new.next().await, Err(denied()));
    // A stream that has renewed a lease continues, so that its other leases do not expire.
    assert_eq!(renew(&mut renewing, shared).await, 0);
    assert_eq!(renew(&mut renewing, own).await, TTL);
}

async fn a_ttl_query_without_keys_needs_no_read_permission(ann: &Grpc) {
    let id = lease(ann).await;
    attach(ann, "log/own", id).await;
    let time_to_live = async |keys| -> Result<LeaseTimeToLiveResponse, Failed> {
        ann.call("etcdserverpb.Lease/LeaseTimeToLive", LeaseTimeToLiveRequest { id, keys }).await
    };
    let response = time_to_live(false).await.expect("the user needs no permission");
    assert!(response.granted_ttl == TTL && response.ttl > 0 && response.keys.is_empty(), "{response:?}");
    assert_eq!(time_to_live(true).await, Err(denied()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_that_resumes_at_a_lagging_member_is_not_denied_by_a_revocation_that_was_undone() {
    let cluster = Cluster::start_with(3, &["--bcrypt-cost=4", "--election-timeout=2s"]);
    let leader = Grpc::connect(&cluster.nodes[cluster.leader().await].client).await;
    let follower = &cluster.nodes[cluster.follower().await];
    let (root, _) = enable_auth(&leader).await;
    let ann = log_in(&Grpc::connect(&follower.client).await, "ann", "ann's").await.unwrap();
    let first = put(&ann, "app/key").await.unwrap().header.unwrap().revision;
    let mut watch = ann.stream::<_, WatchResponse>("etcdserverpb.Watch/Watch", &[]).await;

    follower.signal(Signal::STOP);
    let request =
        WatchCreateRequest { key: "app/key".into(), start_revision: first + 1, ..Default::default() };
    watch.send(&WatchRequest { request_union: Some(RequestUnion::CreateRequest(request)) });
    let revoke = AuthUserRevokeRoleRequest { name: "ann".to_owned(), role: "app".to_owned() };
    root.call::<_, AuthUserRevokeRoleResponse>("etcdserverpb.Auth/UserRevokeRole", revoke).await.unwrap();
    // The follower applies these writes in several batches, between the two changes.
    for _ in 0..8 {
        root.call::<_, PutResponse>("etcdserverpb.KV/Put", put_request("app/key", vec![7; 500_000]))
            .await
            .unwrap();
    }
    let grant = AuthUserGrantRoleRequest { user: "ann".to_owned(), role: "app".to_owned() };
    root.call::<_, AuthUserGrantRoleResponse>("etcdserverpb.Auth/UserGrantRole", grant).await.unwrap();
    follower.signal(Signal::CONT);
    for _ in 0..=8 {
        assert_eq!(watch.expect().await.cancel_reason, "");
    }
}
