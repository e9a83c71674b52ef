//! Tests administrative requests in the cases where the store's native rules differ from etcd's.
//! `xtask/clients/administration/comparison_test.py` compares the responses with a real etcd.

use base64::prelude::{BASE64_STANDARD, Engine};
use raft_net::connector::TcpConnector;
use serde_json::{Value, json};

use super::access::{enable_auth, token};
use super::start_single_node;
use crate::cluster::WAIT_TIMEOUT;
use crate::http::{calls, exchange, request};

const DENIED: &str = "etcdserver: permission denied";

struct JsonClient {
    address: String,
    token: Option<String>,
}

impl JsonClient {
    async fn post(&self, path: &str, body: &Value) -> String {
        let login = self.token.iter().map(|token| format!("authorization: {token}\r\n")).collect::<String>();
        let request = request("POST", path, login.as_bytes(), body.to_string().as_bytes());
        exchange(&TcpConnector, &self.address, &request, WAIT_TIMEOUT).await
    }

    async fn call(&self, path: &str, body: Value) -> Value {
        let text = self.post(&format!("/v3/{path}"), &body).await;
        serde_json::from_str(text.split_once("\r\n\r\n").expect("a response").1).expect("a JSON response")
    }

    async fn succeeds(&self, path: &str, body: Value) -> Value {
        let response = self.call(path, body).await;
        assert!(response["code"].is_null(), "{path}: {response}");
        response
    }

    /// Each case is a path, a body, the expected gRPC code and the expected suffix of the error message.
    async fn assert_errors<const N: usize>(&self, cases: [(&str, Value, u16, &str); N]) {
        for (path, body, code, text) in cases {
            let response = self.call(path, body.clone()).await;
            let message = response["message"].as_str().unwrap_or_default();
            assert!(response["code"] == code && message.ends_with(text), "{path} {body}: {response}");
        }
    }

    async fn auth_revision(&self) -> Value {
        self.succeeds("auth/status", json!({})).await["authRevision"].take()
    }
}

fn base64(text: &str) -> String {
    BASE64_STANDARD.encode(text)
}

/// The checks share one cluster, because each new user and each login hashes a password, which is slow.
#[tokio::test]
#[ignore = "slow"]
async fn the_calls_for_users_and_roles_follow_the_rules_of_etcd() {
    let (cluster, grpc) = start_single_node(&["--request-timeout", "30s"]).await;
    let caller = |token| JsonClient { address: cluster.nodes[0].client.clone(), token };
    let before = caller(None).auth_revision().await;
    caller(None).succeeds("auth/disable", json!({})).await;
    assert_eq!(caller(None).auth_revision().await, before);

    enable_auth(&grpc).await;
    let root = caller(token(&grpc, "root", "root's").await.ok());
    let ann = caller(token(&grpc, "ann", "ann's").await.ok());
    no_op_changes_keep_the_auth_revision_and_tokens(&root).await;
    invalid_arguments_return_etcd_errors(&root).await;
    a_user_without_a_password_cannot_log_in(&root).await;
    an_ordinary_user_may_make_no_administrative_call(&ann).await;
    caller(None).assert_errors([("lock/lock", json!({}), 2, "user name is empty")]).await;
}

async fn no_op_changes_keep_the_auth_revision_and_tokens(root: &JsonClient) {
    let before = root.auth_revision().await;
    root.succeeds("auth/enable", json!({})).await;
    root.succeeds("auth/user/grant", json!({ "user": "ann", "role": "app" })).await;
    assert_eq!(root.auth_revision().await, before);
}

async fn invalid_arguments_return_etcd_errors(root: &JsonClient) {
    let permission =
        |key, end| json!({ "name": "app", "perm": { "key": base64(key), "range_end": base64(end) } });
    root.assert_errors([
        ("auth/user/delete", json!({}), 9, "user name not found"),
        ("auth/user/changepw", json!({}), 9, "user name not found"),
        ("auth/user/grant", json!({ "user": "none", "role": "none" }), 9, "user name not found"),
        ("auth/user/grant", json!({ "user": "ann" }), 9, "role name not found"),
        ("auth/user/revoke", json!({ "name": "ann" }), 9, "role is not granted to the user"),
        ("auth/role/delete", json!({}), 9, "role name not found"),
        ("auth/role/revoke", json!({}), 9, "role name not found"),
        ("auth/role/grant", permission("", ""), 3, "invalid auth management"),
        ("auth/role/grant", permission("b", "a"), 3, "invalid auth management"),
        ("maintenance/downgrade", json!({}), 3, "wrong downgrade target version format"),
        ("maintenance/downgrade", json!({ "version": "3.5" }), 3, "invalid downgrade target version"),
        ("maintenance/downgrade", json!({ "action": "CANCEL" }), 9, "no inflight downgrade job"),
    ])
    .await;
    let everything = json!([{ "permType": "READWRITE", "key": base64("\0"), "range_end": base64("\0") }]);
    assert_eq!(root.succeeds("auth/role/get", json!({ "role": "root" })).await["perm"], everything);
    // Release 0.1.2 also grants all keys with an empty start, so the same arguments must revoke them.
    root.succeeds("auth/role/grant", permission("\0", "\0")).await;
    root.succeeds("auth/role/revoke", json!({ "role": "app", "range_end": base64("\0") })).await;
}

async fn a_user_without_a_password_cannot_log_in(root: &JsonClient) {
    root.succeeds("auth/user/add", json!({ "name": "bob" })).await;
    root.assert_errors([("auth/authenticate", json!({ "name": "bob" }), 3, "invalid user ID or password")])
        .await;
    assert_eq!(root.call("auth/user/changepw", json!({ "name": "root" })).await["code"], 3);
    let both = json!({ "name": "bob", "password": "plain", "hashedPassword": "ignored" });
    root.succeeds("auth/user/changepw", both).await;
    root.succeeds("auth/authenticate", json!({ "name": "bob", "password": "plain" })).await;
}

async fn an_ordinary_user_may_make_no_administrative_call(ann: &JsonClient) {
    let unrestricted = ["Authenticate", "MemberList", "Status"];
    let administrative = calls().into_iter().filter(|(_, grpc)| {
        let (service, name) = grpc.split_once('/').expect("a path of gRPC");
        ["Auth", "Cluster", "Maintenance"].iter().any(|end| service.ends_with(end))
            && !unrestricted.contains(&name)
    });
    let administrative: Vec<_> = administrative.collect();
    assert_eq!(administrative.len(), 27);
    for (path, grpc) in administrative {
        for name in ["", "root", "none"] {
            let mut body = json!({ "name": name, "user": name, "role": name, "action": 1 });
            if grpc.ends_with("MemberAdd") {
                body["peerURLs"] = json!([format!("http://{}", ann.address)]);
            }
            let response = ann.post(&path, &body).await;
            assert!(response.contains(DENIED), "{path} {body}: {response}");
        }
    }
    assert_eq!(ann.succeeds("auth/user/get", json!({ "name": "ann" })).await["roles"], json!(["app"]));
    ann.succeeds("auth/role/get", json!({ "role": "app" })).await;
}

#[tokio::test]
async fn lock_election_and_maintenance_edge_cases_match_etcd() {
    let (cluster, _) = start_single_node(&[]).await;
    let client = JsonClient { address: cluster.nodes[0].client.clone(), token: None };
    client
        .assert_errors([
            ("lock/lock", json!({ "lease": 9 }), 2, "requested lease not found"),
            ("maintenance/hashkv", json!({ "revision": 99 }), 11, "is a future revision"),
            ("lock/unlock", json!({}), 2, "key is not provided"),
            ("election/campaign", json!({ "lease": 9 }), 2, "requested lease not found"),
            ("election/proclaim", json!({}), 2, "field must be provided"),
            ("election/resign", json!({ "leader": {} }), 2, "key is not provided"),
        ])
        .await;

    client.succeeds("lease/grant", json!({ "ID": -26, "TTL": 600 })).await;
    let won = client.succeeds("election/campaign", json!({ "name": base64("a"), "lease": -26 })).await;
    assert_eq!(won["leader"]["key"], base64("a/-1a"));
    let without_lease = json!({ "leader": { "key": won["leader"]["key"], "rev": won["leader"]["rev"] } });
    client.succeeds("election/proclaim", without_lease).await;
    let leader = client.succeeds("election/leader", json!({ "name": base64("a") })).await;
    assert!(leader["kv"]["lease"].is_string(), "the key would stay permanently: {leader}");

    let to_self = json!({ "targetID": won["header"]["member_id"] });
    assert_eq!(client.call("maintenance/transfer-leadership", to_self).await, json!({}));
    client.succeeds("maintenance/alarm", json!({ "action": "ACTIVATE", "alarm": "CORRUPT" })).await;
    assert_eq!(client.succeeds("maintenance/status", json!({})).await["errors"], json!(["alarm:CORRUPT "]));
}
