//! Tests JSON calls and plain HTTP requests.

use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

use super::start;

/// Sends an HTTP request: a POST request if there is a body, and otherwise a GET request.
async fn send(address: &str, path: &str, body: Option<&Value>) -> BufReader<TcpStream> {
    let mut stream = TcpStream::connect(address).await.expect("the node answers");
    let (method, body) = body.map_or(("GET", String::new()), |body| ("POST", body.to_string()));
    let length = body.len();
    let request = format!(
        "{method} {path} HTTP/1.1\r\nhost: node\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n{body}"
    );
    stream.write_all(request.as_bytes()).await.expect("the node answers");
    BufReader::new(stream)
}

/// Sends a request. Returns the HTTP status and the body of the response.
pub(super) async fn fetch(address: &str, path: &str, body: Option<&Value>) -> (u16, String) {
    let mut text = String::new();
    send(address, path, body).await.read_to_string(&mut text).await.expect("the node answers");
    let (head, body) = text.split_once("\r\n\r\n").expect("the node answers");
    let status = head.split(' ').nth(1).expect("the node answers").parse().expect("the node answers");
    if !head.contains("transfer-encoding: chunked") {
        return (status, body.to_owned());
    }
    // In chunked encoding, length lines alternate with data, so this keeps every second line.
    (status, body.split("\r\n").skip(1).step_by(2).collect())
}

#[tokio::test]
async fn json_has_the_form_of_etcds_gateway() {
    let (cluster, _) = start().await;
    let address = &cluster.nodes[cluster.follower().await].client;
    let call = async |path: &str, body: Value| {
        let (status, text) = fetch(address, &format!("/v3/{path}"), Some(&body)).await;
        (status, serde_json::from_str::<Value>(&text).unwrap())
    };
    // In Base64, "YQ==" is "a", and "MQ==" is "1".
    let (status, put) = call("kv/put", json!({ "key": "YQ==", "value": "MQ==" })).await;
    assert_eq!((status, &put["header"]["revision"]), (200, &json!("2")));
    let (_, range) = call("kv/range", json!({ "key": "YQ==" })).await;
    let pair = json!({ "key": "YQ==", "create_revision": "2", "mod_revision": "2", "version": "1", "value": "MQ==" });
    assert_eq!((&range["kvs"], &range["count"]), (&json!([pair]), &json!("1")));
    let compare = json!({ "key": "YQ==", "target": "VERSION", "version": "5" });
    let write = json!({ "requestPut": { "key": "YQ==", "value": "Mg==" } });
    let (_, failed) = call("kv/txn", json!({ "compare": [compare], "success": [write] })).await;
    assert_eq!(
        failed.as_object().unwrap().keys().collect::<Vec<_>>(),
        ["header"],
        "zero values are left out"
    );
    let (status, error) = call("kv/range", json!({})).await;
    let text = "etcdserver: key is not provided";
    assert_eq!((status, error), (400, json!({ "error": text, "message": text, "code": 3 })));
    assert_eq!(call("lease/revoke", json!({ "ID": 9 })).await.0, 404);
    assert_eq!(fetch(address, "/v3/other", Some(&json!({}))).await.0, 404);
    assert_eq!(fetch(address, "/other", Some(&json!({}))).await.0, 404);
    assert!(fetch(address, "/v3beta/kv/range", Some(&json!({ "key": "YQ==" }))).await.1.contains("MQ=="));
    let (_, renewed) = call("lease/keepalive", json!({ "ID": "9" })).await;
    assert_eq!(renewed["result"]["ID"], "9");
    assert_eq!(
        call("lease/keepalive", json!({ "ID": "nine" })).await.0,
        400,
        "the stream has failed at once"
    );

    let watch = json!({ "create_request": { "key": "YQ==", "start_revision": "2" } });
    let mut lines = send(address, "/v3/watch", Some(&watch)).await.lines();
    let mut results = Vec::new();
    while results.len() < 2 {
        let line = lines.next_line().await.unwrap().unwrap();
        results.extend(serde_json::from_str::<Value>(&line).ok().filter(Value::is_object));
    }
    assert_eq!(results[0]["result"]["created"], true);
    assert_eq!(results[1]["result"]["events"][0]["kv"], pair);
}

#[tokio::test]
async fn a_long_range_is_one_object() {
    let (cluster, grpc) = start().await;
    for number in 0..12 {
        super::store::put(&grpc, &format!("key{number:02}"), vec![b'v'; 200_000]).await;
    }
    // In Base64, "a2V5" is "key", and "AA==" is a zero byte, which as `range_end` means no upper bound.
    let query = json!({ "key": "a2V5", "range_end": "AA==" });
    let (_, text) = fetch(&cluster.nodes[0].client, "/v3/kv/range", Some(&query)).await;
    let range: Value = serde_json::from_str(&text).unwrap();
    assert_eq!((&range["count"], range["kvs"].as_array().unwrap().len()), (&json!("12"), 12));
}

#[tokio::test]
async fn a_node_reports_its_version_and_health() {
    let (mut cluster, _) = start().await;
    let leader = cluster.leader().await;
    let address = cluster.nodes[leader].client.clone();
    let get = async |path| fetch(&address, path, None).await;
    assert_eq!(
        get("/version").await,
        (200, json!({ "etcdserver": "3.6.0", "etcdcluster": "3.6.0" }).to_string())
    );
    let (status, health) = get("/health").await;
    assert_eq!(
        (status, serde_json::from_str(&health).ok()),
        (200, Some(json!({ "health": "true", "reason": "" })))
    );
    assert_eq!(get("/readyz").await, (200, "ok\n".to_owned()));
    assert_eq!(get("/other").await.0, 404);
    for at in (0..3).filter(|at| *at != leader) {
        cluster.nodes[at].kill();
    }
    let (status, health) = get("/health").await;
    assert!(status == 503 && health.contains(r#""health":"false""#), "{health}");
    assert_eq!(get("/livez").await, (200, "ok\n".to_owned()));
}

/// A web page from another origin can make a browser send calls, even though the page cannot read
/// the responses.
#[tokio::test]
async fn cross_origin_requests_are_refused() {
    let (cluster, _) = start().await;
    let address = &cluster.nodes[0].client;
    for (request, status) in [
        ("POST /v3/kv/deleterange HTTP/1.1\r\norigin: http://other", 403),
        ("POST /etcdserverpb.KV/DeleteRange HTTP/1.1\r\norigin: null", 200),
        // Browsers also send `Origin` when they load the script of `/ui`, so this GET must succeed.
        ("GET /ui/app.js HTTP/1.1\r\norigin: http://node", 200),
    ] {
        let mut stream = TcpStream::connect(address).await.unwrap();
        let request =
            format!("{request}\r\nhost: node\r\nconnection: close\r\ncontent-length: 2\r\n\r\n{{}}");
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        let head = response.to_lowercase();
        assert!(head.starts_with(&format!("http/1.1 {status}")), "{request}: {response:.300}");
        // gRPC reports the refusal in its own header: status 7 is `PERMISSION_DENIED`.
        assert_eq!(head.contains("grpc-status: 7"), request.contains("null"), "{response:.300}");
    }
}

#[tokio::test]
async fn field_names_count_towards_no_limit_of_a_transaction() {
    // On a busy machine, an unoptimised node needs more than the default timeout for this request.
    let flags = ["--max-txn-ops", "20000", "--max-request-bytes", "1MiB", "--request-timeout", "60s"];
    let (cluster, _grpc) = super::start_single_node(&flags).await;
    let compare =
        json!({ "key": "YQ==", "range_end": null, "target": "MOD", "result": "LESS", "mod_revision": "9" });
    let read = json!({ "request_range": {
        "key": "YQ==", "limit": "0", "revision": "0", "sort_order": "NONE", "sort_target": "KEY", "keys_only": false,
        "serializable": false, "count_only": false, "min_mod_revision": "0", "max_mod_revision": "0",
    }});
    let put = json!({ "request_put": { "key": "YQ==" } });
    let request =
        json!({ "compare": vec![compare; 20_000], "success": [put], "failure": vec![read; 20_000] });
    let (status, body) = fetch(&cluster.nodes[0].client, "/v3/kv/txn", Some(&request)).await;
    assert!(status == 200 && body.contains(r#""succeeded":true"#), "{body}");
}
