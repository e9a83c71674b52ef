//! Tests the calls for users and roles.

use kv_client::etcd::authpb::{Permission, permission};
use kv_client::etcd::etcdserverpb::watch_request::RequestUnion;
use kv_client::etcd::etcdserverpb::{
    AuthEnableRequest, AuthEnableResponse, AuthRoleAddRequest, AuthRoleAddResponse, AuthRoleGetRequest,
    AuthRoleGetResponse, AuthRoleGrantPermissionRequest, AuthRoleGrantPermissionResponse, AuthUserAddRequest,
    AuthUserAddResponse, AuthUserChangePasswordRequest, AuthUserChangePasswordResponse,
    AuthUserGrantRoleRequest, AuthUserGrantRoleResponse, AuthenticateRequest, AuthenticateResponse,
    PutRequest, PutResponse, WatchCreateRequest, WatchRequest, WatchResponse,
};
use serde_json::json;

use super::client::{Failed, Grpc};
use super::gateway::ask;
use super::{failed, start};
use crate::cluster::eventually;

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

async fn token(grpc: &Grpc, name: &str, password: &str) -> Result<String, Failed> {
    let request = AuthenticateRequest { name: name.to_owned(), password: password.to_owned() };
    let answer: AuthenticateResponse = grpc.call("etcdserverpb.Auth/Authenticate", request).await?;
    Ok(answer.token)
}

async fn log_in(grpc: &Grpc, name: &str, password: &str) -> Result<Grpc, Failed> {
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
    // The follower may not have applied the entry that enables access control yet.
    eventually("that a login is necessary", async || put(&grpc, "a1").await.err()).await;

    assert_eq!(put(&grpc, "a1").await, Err(failed(3, "etcdserver: user name is empty")));
    let stale = grpc.with_header("token", "5.ab".to_owned());
    assert_eq!(put(&stale, "a1").await, Err(failed(16, "etcdserver: invalid auth token")));
    let wrong = log_in(&grpc, "ann", "root's").await.err();
    assert_eq!(wrong, Some(failed(3, "etcdserver: authentication failed, invalid user ID or password")));

    let (_, refused) = ask(address, "/v3beta/kv/put", Some(&json!({ "key": "YQ==" }))).await;
    assert!(refused.contains("user name is empty"), "{refused}");
    let login = json!({ "name": "ann", "password": "ann's" });
    assert!(ask(address, "/v3beta/auth/authenticate", Some(&login)).await.1.contains("token"));

    // Each node accepts the login tokens that other nodes have issued.
    let token = token(&grpc, "ann", "ann's").await.unwrap();
    put(&leader.with_header("token", token.clone()), "a1").await.unwrap();
    let ann = grpc.with_header("token", token);
    let request = AuthRoleGetRequest { role: name() };
    let role: AuthRoleGetResponse = ann.call("etcdserverpb.Auth/RoleGet", request).await.unwrap();
    assert_eq!(role.perm, [permission]);
    put(&ann, "a1").await.unwrap();
    assert_eq!(put(&ann, "b1").await, Err(failed(7, "etcdserver: permission denied")));
    let enable =
        ann.call::<_, AuthEnableResponse>("etcdserverpb.Auth/AuthEnable", AuthEnableRequest {}).await;
    assert_eq!(enable.err(), Some(failed(7, "etcdserver: permission denied")));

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
    assert_eq!(watch.next().await.err(), Some(failed(14, "the user must log in again")));
}
