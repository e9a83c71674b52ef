//! Tests ports that each have their own certificate and CA.

mod anchors;
mod chains;
mod kinds;
mod refusals;
mod risks;

use std::fs;

use kv_client::etcd::etcdserverpb::{
    AlarmRequest, LeaseGrantRequest, LeaseKeepAliveRequest, LeaseKeepAliveResponse, PutRequest,
};
use kv_client::grpc::Grpc;
use kv_client::tls::{Identity, Servers, TlsOptions, TlsVersion};
use kv_client::{Connector, TcpConnector};
use raft_core::NodeId;
use raft_net::{Local, greet};
use rcgen::ExtendedKeyUsagePurpose::ServerAuth;

use crate::cluster::{Cluster, Node, WAIT_TIMEOUT, eventually};
use crate::listeners::{enable_auth_via_http, put, root_token, start, status, wait_ready, words};
use crate::pki::{IssuedCert, SERVER_AND_CLIENT, TestCa, connector, host, openssl};

const SHARED_CA_WARNING: &str = "clients and nodes share a CA";

async fn peer_port_accepts(connector: &dyn Connector, node: &Node) -> bool {
    let local = Local {
        node_id: NodeId::new(1).expect("it is not 0"),
        name: "caller".to_owned(),
        peer_address: "127.0.0.1:1".to_owned(),
        client_address: "127.0.0.1:2".to_owned(),
        cluster_id: None,
        join: Vec::new(),
    };
    greet(connector, &node.peer, &local, WAIT_TIMEOUT).await.is_ok()
}

#[tokio::test]
async fn each_port_accepts_only_its_own_ca() {
    let (mut cluster, client_ca, peer_ca) = (Cluster::plan(3, &[]), TestCa::new(), TestCa::new());
    let flags = [client_ca.flags("client", &cluster), peer_ca.flags("peer", &cluster)].join(" ");
    start(&mut cluster, &flags).await;
    let (client, peer, node) = (client_ca.node(&cluster), peer_ca.node(&cluster), &cluster.nodes[0]);
    let command = format!("put key value --tls-ca {} {}", client_ca.file(), client.flags("tls"));
    cluster.kvctl(&words(&format!("{command} --tls-verify-host"))).await.succeeds();
    // On a busy machine, the command can time out before any handshake has failed.
    eventually("the advice", async || {
        let output = cluster.kvctl(&words(&format!("{command} --timeout 1s"))).await;
        assert_ne!(output.code, Some(0), "{output:?}");
        output.err.contains("host name instead with --tls-verify-host").then_some(())
    })
    .await;

    for (caller, code, is_node) in [(Some(&client), 200, false), (Some(&peer), 0, true), (None, 401, false)] {
        assert_eq!(status(&client_ca.connector(caller), &node.client, "/version", "").await, code);
        assert_eq!(peer_port_accepts(&peer_ca.connector(caller), node).await, is_node);
    }
    assert!(!peer_port_accepts(&TcpConnector, node).await);
    assert!(!node.log().contains(SHARED_CA_WARNING));
}

#[tokio::test]
async fn with_a_shared_ca_the_peer_port_checks_key_usage_address_and_names() {
    let ca = TestCa::new();
    let callers = [
        ca.client("app"),
        ca.issue("app", &["localhost"], SERVER_AND_CLIENT),
        ca.issue("node", &["127.0.0.1"], SERVER_AND_CLIENT),
        ca.issue("node", &["127.255.255.254"], SERVER_AND_CLIENT),
        ca.issue("node", &["*.nodes.test"], SERVER_AND_CLIENT),
    ];
    let revoked = format!("--peer-crl {}", ca.revoke(&[&callers[2]], false));
    for (rule, expected) in [
        ("", [false, true, true, false, false]),
        ("--peer-any-address", [false, true, true, true, true]),
        ("--peer-allowed-cn other,node", [false, false, true, false, false]),
        ("--peer-allowed-host localhost", [false, true, false, false, false]),
        (&callers[2].flags("peer-dial"), [false, true, true, false, false]),
        (&callers[0].flags("peer-dial"), [true, true, true, false, false]),
        (&revoked, [false, true, false, false, false]),
    ] {
        let mut cluster = Cluster::plan(1, &[]);
        let flags = ["client", "peer"].map(|port| ca.flags(port, &cluster)).join(" ");
        start(&mut cluster, &format!("{flags} {rule}")).await;
        for (at, caller) in callers.iter().enumerate() {
            let is_accepted = peer_port_accepts(&ca.connector(Some(caller)), &cluster.nodes[0]).await;
            assert_eq!(is_accepted, expected[at], "caller {at} with {rule:?}");
        }
        assert_eq!(
            cluster.nodes[0].log().contains(SHARED_CA_WARNING),
            !rule.contains("--peer-allowed"),
            "{rule}"
        );
    }
}

#[tokio::test]
async fn nodes_dial_with_a_second_certificate_and_verify_the_host() {
    let (mut cluster, ca) = (Cluster::plan(2, &[]), TestCa::new());
    let (wrong, dial) = (ca.issue("node", &["localhost"], &[ServerAuth]), ca.client("node"));
    let flags = format!("--peer-ca {} {} {}", ca.file(), wrong.flags("peer"), dial.flags("peer-dial"));
    start(&mut cluster, &flags).await;
    cluster.nodes[0].wait_for_log("not valid for name").await;
    let right = ca.issue("node", &[host(&cluster)], &[ServerAuth]);
    fs::copy(&right.certificate, wrong.certificate).unwrap();
    fs::copy(&right.key, wrong.key).unwrap();
    cluster.client().put("key", "value").await.unwrap();

    let mut options = ca.options(Some(&dial));
    assert!(peer_port_accepts(&connector(options.clone()), &cluster.nodes[0]).await);
    options.revocations = Some(ca.revoke(&[&right], true).into());
    assert!(!peer_port_accepts(&connector(options), &cluster.nodes[0]).await, "the server is revoked");
}

#[tokio::test]
async fn a_client_needs_an_allowed_host_and_is_revoked_without_a_restart() {
    let (mut cluster, ca) = (Cluster::plan(1, &[]), TestCa::new());
    let issued =
        ["a.app.test", "*.app.test", "b.app.test"].map(|host| ca.issue("app", &[host], SERVER_AND_CLIENT));
    let (port, crl) = (ca.flags("client", &cluster), ca.revoke(&[], false));
    start(&mut cluster, &format!("{port} --client-crl {crl} --client-allowed-host a.app.test")).await;
    let connectors = issued.each_ref().map(|cert| ca.connector(Some(cert)));
    let code = async |at: usize| status(&connectors[at], &cluster.nodes[0].client, "/version", "").await;
    assert_eq!([code(0).await, code(1).await, code(2).await], [200, 200, 0]);
    ca.revoke(&[&issued[0]], true);
    eventually("the revocation", async || (code(0).await == 0).then_some(())).await;
    cluster.nodes[0].wait_for_log("is revoked").await;
    let mut stream = connectors[0].connect(&cluster.nodes[0].client).await.unwrap();
    let told = tokio::io::AsyncReadExt::read_u8(&mut stream).await.unwrap_err().to_string();
    assert!(told.contains("the certificate \"CN=app\" is revoked"), "{told}");
    fs::write(crl, "damaged").unwrap();
    eventually("the reload", async || {
        assert_eq!([code(0).await, code(1).await], [0, 200]);
        cluster.nodes[0].log().contains("the file contains no CRL").then_some(())
    })
    .await;
}

#[tokio::test]
async fn the_common_name_is_the_user_of_a_client_without_a_token() {
    let (mut cluster, ca) = (Cluster::plan(1, &[]), TestCa::new());
    let (flags, address) = (ca.flags("client", &cluster), cluster.nodes[0].client.clone());
    start(&mut cluster, &flags).await;
    let [root, ann, unknown, nameless] = ["root", "ann", "bob", ""].map(|name| ca.client(name));
    let tls = |cert: &IssuedCert| ca.connector(Some(cert));
    let grpc = async |cert: &IssuedCert| Grpc::connect(&tls(cert), &address).await.unwrap();
    enable_auth_via_http(&tls(&root), &address).await;
    assert_eq!(put(&grpc(&root).await).await, 3, "by default, a certificate is no login");

    cluster.nodes[0].restart_with(&["--client-cert-users"]);
    wait_ready(&tls(&root), &address).await;
    // gRPC codes: 0 is OK, 3 INVALID_ARGUMENT, 7 PERMISSION_DENIED and 16 UNAUTHENTICATED.
    for (cert, code, http_status) in
        [(&root, 0, 200), (&ann, 7, 403), (&unknown, 7, 401), (&nameless, 7, 401)]
    {
        let grpc = grpc(cert).await;
        assert_eq!(put(&grpc).await, code);
        grpc.call::<(), ()>("etcdserverpb.Cluster/MemberList", &()).await.unwrap();
        // Any user may list alarms (action 0), but only root may raise or clear one.
        for action in 0..3 {
            let alarm = AlarmRequest { action, member_id: 1, alarm: 1 };
            let response = grpc.call::<_, ()>("etcdserverpb.Maintenance/Alarm", &alarm).await;
            assert_eq!(response.is_ok(), action == 0 || code == 0, "{response:?}");
        }
        assert_eq!(status(&tls(cert), &address, "/snapshot", "").await, http_status);
        let command = format!("put a b --tls-verify-host --tls-ca {} {}", ca.file(), cert.flags("tls"));
        assert_eq!(cluster.kvctl(&words(&command)).await.code == Some(0), code == 0);
    }
    let token = root_token(&grpc(&ann).await).await;
    assert_eq!(put(&grpc(&ann).await.with_header("token", token)).await, 0);
    assert_eq!(put(&grpc(&root).await.with_header("token", "wrong".to_owned())).await, 16);
    for (cert, code) in [(&root, 400), (&nameless, 200)] {
        let login = r#"{"name":"root","password":"secret"}"#;
        assert_eq!(status(&tls(cert), &address, "/v3/auth/authenticate", login).await, code);
    }
}

#[tokio::test]
async fn a_certificate_that_names_no_user_renews_only_leases_without_keys() {
    let (mut cluster, ca) = (Cluster::plan(1, &["--client-cert-users"]), TestCa::new());
    let (flags, address) = (ca.flags("client", &cluster), cluster.nodes[0].client.clone());
    start(&mut cluster, &flags).await;
    let tls = |name| ca.connector(Some(&ca.client(name)));
    enable_auth_via_http(&tls("root"), &address).await;
    let root = Grpc::connect(&tls("root"), &address).await.unwrap();
    let renew = async |name| {
        let guest = Grpc::connect(&tls(name), &address).await.unwrap();
        let mut renewals =
            guest.open::<_, LeaseKeepAliveResponse>("etcdserverpb.Lease/LeaseKeepAlive").unwrap();
        renewals.send(&LeaseKeepAliveRequest { id: 7 });
        renewals.next().await.map(|response| response.unwrap().ttl).map_err(|error| error.to_string())
    };
    root.call::<_, ()>("etcdserverpb.Lease/LeaseGrant", &LeaseGrantRequest { ttl: 600, id: 7 })
        .await
        .unwrap();
    for name in ["", "bob"] {
        assert_eq!(renew(name).await, Ok(600));
    }
    let attach = PutRequest { key: "key".into(), lease: 7, ..PutRequest::default() };
    root.call::<_, ()>("etcdserverpb.KV/Put", &attach).await.unwrap();
    for name in ["", "bob"] {
        assert!(renew(name).await.unwrap_err().contains("permission denied"));
    }
}

#[tokio::test]
async fn only_the_permitted_versions_and_cipher_suites_connect() {
    const AES: &str = "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256";
    const CHACHA: &str = "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305";
    let callers = [(TlsVersion::Tls12, AES), (TlsVersion::Tls12, CHACHA), (TlsVersion::Tls13, AES)];
    for (rule, expected) in [
        ("--tls-min-version TLS1.3", [0, 0, 200]),
        ("--tls-max-version TLS1.2", [200, 200, 0]),
        (&format!("--tls-ciphers TLS_RSA_WITH_AES_128_CBC_SHA,{CHACHA}"), [0, 200, 200]),
    ] {
        let mut cluster = Cluster::plan(1, &["--client-self-signed"]);
        start(&mut cluster, rule).await;
        for ((version, suite), expected) in callers.into_iter().zip(expected) {
            let mut options = TlsOptions::default();
            (options.min_version, options.max_version) = (Some(version), Some(version));
            (options.servers, options.cipher_suites) = (Servers::Unverified, vec![suite.to_owned()]);
            let code = status(&connector(options), &cluster.nodes[0].client, "/version", "").await;
            assert_eq!(code, expected, "{rule}: {version:?} {suite}");
        }
    }
}

#[tokio::test]
async fn a_client_that_trusts_the_generated_certificate_connects_after_a_restart() {
    let mut cluster = Cluster::plan(1, &["--client-self-signed"]);
    start(&mut cluster, "").await;
    let node = &mut cluster.nodes[0];
    let mut options = TlsOptions::default();
    options.authority = Some(node.dir.join("fixtures/client/cert.pem"));
    options.servers = Servers::Host;
    let trusting = connector(options);
    for _ in 0..2 {
        let answers = async || (status(&trusting, &node.client, "/version", "").await == 200).then_some(());
        eventually("a trusted answer", answers).await;
        node.kill();
        node.start();
    }
}

#[tokio::test]
#[ignore = "needs openssl"]
async fn self_signed_and_x509_v1_certificates_work() {
    let mut cluster = Cluster::plan(2, &[]);
    let dir = cluster.scratch().display().to_string();
    let hosts = format!("-addext subjectAltName=IP:{},IP:127.0.0.1", host(&cluster));
    // Before version 3.2, `openssl x509 -req` creates version 1.
    for line in [
        &format!("req -x509 -newkey rsa:2048 -nodes -subj /CN=ca {hosts} -keyout ca.key -out ca"),
        "req -x509 -newkey rsa:2048 -nodes -subj /CN=ca -keyout key -out other-ca",
        "req -new -key key -subj /CN=app -out request",
        "x509 -req -in request -set_serial 1 -CA ca -CAkey ca.key -out signed",
        "x509 -req -in request -set_serial 2 -CA ca -CAkey ca.key -days 0 -out expired",
        "x509 -req -in request -set_serial 3 -CA other-ca -CAkey key -out foreign",
    ] {
        openssl(cluster.scratch(), line);
    }
    let flags = |port| format!("--{port}-ca {dir}/ca --{port}-cert {dir}/ca --{port}-key {dir}/ca.key");
    start(&mut cluster, &["client", "peer"].map(flags).join(" ")).await;
    for version in [TlsVersion::Tls12, TlsVersion::Tls13] {
        let caller = |name: &str| {
            let (mut options, file) = (TlsOptions::default(), |name| cluster.scratch().join(name));
            options.identity = Some(Identity::from_files(file(name), file("key")));
            (options.authority, options.servers) = (Some(file("ca")), Servers::Host);
            (options.max_version, options.accepts_simple_certificates) = (Some(version), true);
            connector(options)
        };
        let code = async |name| status(&caller(name), &cluster.nodes[0].client, "/version", "").await;
        wait_ready(&caller("signed"), &cluster.nodes[0].client).await;
        assert_eq!([code("signed").await, code("foreign").await, code("other-ca").await], [200, 0, 0]);
        eventually("the expiry", async || (code("expired").await == 0).then_some(())).await;
        assert!(!peer_port_accepts(&caller("signed"), &cluster.nodes[0]).await);
    }
}

#[tokio::test]
async fn a_restriction_that_cannot_take_effect_stops_the_start() {
    for (flags, expected) in [
        ("--peer-allowed-cn node", "a CA certificate in --peer-ca"),
        ("--client-self-signed --client-crl list", "a CA certificate in --client-ca"),
        ("--client-self-signed --client-cert-users", "add --client-ca"),
        ("--client-ca ca", "add --client-cert"),
        ("--peer-cert certificate", "needs --peer-key"),
        ("--peer-self-signed --peer-ca ca", "needs --peer-cert"),
        ("--client-self-signed --tls-ciphers RC4", "the supported suites are TLS_"),
        (
            "--client-self-signed --tls-min-version TLS1.3 --tls-max-version TLS1.2",
            "no TLS version satisfies",
        ),
    ] {
        let mut cluster = Cluster::start_with(1, &words(flags));
        let node = &mut cluster.nodes[0];
        assert!(!node.wait_for_exit().await.success() && node.log().contains(expected), "{flags}");
        assert!(!node.dir.exists(), "{flags}");
    }
}
