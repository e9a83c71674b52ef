//! Tests that after a TLS file changes, the node rejects the next connection that is no longer valid and logs why.

use std::fs::{self, File};
use std::sync::Arc;
use std::time::Instant;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::{ClientConfig, HandshakeKind, RootCertStore, SupportedProtocolVersion, version};

use super::peer_port_accepts;
use crate::cluster::{Cluster, eventually};
use crate::listeners::{start, status};
use crate::pki::{IssuedCert, TestCa};

/// A client that offers to resume its previous session.
fn resuming_client(
    server_ca: &TestCa,
    cert: &IssuedCert,
    version: &'static SupportedProtocolVersion,
) -> TlsConnector {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(server_ca.file()).expect("a certificate")).expect("a valid CA");
    let chain = vec![CertificateDer::from_pem_file(&cert.certificate).expect("a certificate")];
    #[allow(deprecated, reason = "the recommended provider needs more tools to build")]
    let config = ClientConfig::builder_with_protocol_versions(&[version]).with_root_certificates(roots);
    let config = config.with_client_auth_cert(chain, PrivateKeyDer::from_pem_file(&cert.key).expect("a key"));
    Arc::new(config.expect("the key of the certificate")).into()
}

/// Sends a request on a new connection. Returns `None` unless the response is 200.
async fn handshake_kind(client: &TlsConnector, address: &str) -> Option<HandshakeKind> {
    let socket = TcpStream::connect(address).await.ok()?;
    let mut stream = client.connect("localhost".try_into().ok()?, socket).await.ok()?;
    stream.write_all(b"GET /version HTTP/1.1\r\nHost: a\r\n\r\n").await.ok()?;
    let mut line = [0; 12];
    stream.read_exact(&mut line).await.ok()?;
    stream.get_ref().1.handshake_kind().filter(|_| line.ends_with(b"200"))
}

#[tokio::test]
async fn no_session_outlasts_its_certificate() {
    let (mut cluster, server_ca, client_ca) = (Cluster::plan(1, &[]), TestCa::new(), TestCa::new());
    let (cert, crl) = (server_ca.node(&cluster).flags("client"), client_ca.revoke(&[], false));
    start(&mut cluster, &format!("{cert} --client-ca {} --client-crl {crl}", client_ca.file())).await;
    let (address, issued) = (&cluster.nodes[0].client, [client_ca.client("ann"), client_ca.client("bob")]);
    let [ann, bob] = issued
        .each_ref()
        .map(|cert| [&version::TLS12, &version::TLS13].map(|it| resuming_client(&server_ca, cert, it)));
    // Only a full handshake checks the dates of the certificate.
    for client in [&ann, &bob, &ann, &bob].into_iter().flatten() {
        assert_eq!(handshake_kind(client, address).await, Some(HandshakeKind::Full));
    }
    client_ca.revoke(&[&issued[0]], false);
    for client in &ann {
        eventually("the revocation", async || handshake_kind(client, address).await.is_none().then_some(()))
            .await;
    }
    fs::copy(server_ca.file(), client_ca.file()).unwrap();
    for client in &bob {
        eventually("the removal", async || handshake_kind(client, address).await.is_none().then_some(()))
            .await;
    }
}

#[tokio::test]
async fn a_file_that_cannot_be_loaded_delays_no_other_file() {
    for port in ["client", "peer"] {
        let (mut cluster, ca, next_ca) = (Cluster::plan(1, &[]), TestCa::new(), TestCa::new());
        let ([cert, ann, bob], crl) = ([(); 3].map(|()| ca.node(&cluster)), ca.revoke(&[], false));
        let trusted = cluster.scratch().join("trusted");
        fs::copy(ca.file(), &trusted).unwrap();
        let flags = format!("{} --{port}-ca {} --{port}-crl {crl}", cert.flags(port), trusted.display());
        start(&mut cluster, &flags).await;
        let node = &cluster.nodes[0];
        let wait_for_access = async |caller: &IssuedCert, expected: bool| {
            let tls = ca.connector(Some(caller));
            let is_accepted = async || match port {
                "peer" => peer_port_accepts(&tls, node).await,
                _ => status(&tls, &node.client, "/version", "").await == 200,
            };
            eventually("the change", async || (is_accepted().await == expected).then_some(())).await;
        };
        wait_for_access(&ann, true).await;

        fs::copy(&bob.key, &cert.key).unwrap();
        fs::write(&trusted, "damaged").unwrap();
        ca.revoke(&[&ann], false);
        wait_for_access(&ann, false).await;
        wait_for_access(&bob, true).await;

        fs::write(&crl, "damaged").unwrap();
        fs::copy(next_ca.file(), &trusted).unwrap();
        wait_for_access(&bob, false).await;
        wait_for_access(&next_ca.node(&cluster), true).await;
    }
}

#[tokio::test]
async fn a_changed_file_is_reloaded_despite_the_same_size_and_mtime() {
    let (mut cluster, ca) = (Cluster::plan(1, &[]), TestCa::new());
    let ann = ca.client("ann");
    let publish = |revoked: &[&IssuedCert]| {
        let path = ca.revoke(revoked, false);
        fs::write(&path, format!("{:4096}", fs::read_to_string(&path).unwrap())).unwrap();
        path
    };
    let (port, crl) = (ca.flags("client", &cluster), publish(&[]));
    start(&mut cluster, &format!("{port} --client-crl {crl}")).await;
    let code = async || status(&ca.connector(Some(&ann)), &cluster.nodes[0].client, "/version", "").await;
    assert_eq!(code().await, 200);
    // The node checks its files only when a client connects, so it never sees the temporary mtime.
    let modified = fs::metadata(&crl).unwrap().modified().unwrap();
    File::open(publish(&[&ann])).unwrap().set_modified(modified).unwrap();
    eventually("the revocation", async || (code().await == 0).then_some(())).await;
}

#[tokio::test]
async fn the_log_names_a_refused_caller_without_a_line_for_each_attempt() {
    let (mut cluster, ca, other_ca) = (Cluster::plan(1, &[]), TestCa::new(), TestCa::new());
    let revoked = ca.client("revoked");
    let flags = ["client", "peer"].map(|port| ca.flags(port, &cluster)).join(" ");
    start(&mut cluster, &format!("{flags} --client-crl {}", ca.revoke(&[&revoked], false))).await;
    let (node, began) = (&cluster.nodes[0], Instant::now());
    let callers = [Some(&other_ca.client("foreign")), Some(&revoked), None].map(|cert| ca.connector(cert));
    // Another library validates a certificate with `CA:EXACT`, and has messages of its own.
    let forged = ca.connector(Some(&other_ca.as_client_cert()));
    let at_peer_port = ca.connector(Some(&ca.client("no-node")));
    for _ in 0..20 {
        for caller in callers.iter().chain([&forged]) {
            assert_ne!(status(caller, &node.client, "/version", "").await, 200);
        }
        assert!(!peer_port_accepts(&at_peer_port, node).await);
    }
    assert!(!node.log().contains("certval"), "{}", node.log());
    for (subject, reason) in [
        ("CN=foreign", "\"CN=foreign\" has no valid signature"),
        ("CN=revoked", "is revoked"),
        ("", "presented no certificate"),
        ("CN=no-node", "not a node certificate"),
    ] {
        node.wait_for_log(reason).await;
        let log = node.log();
        let lines: Vec<_> = log.lines().filter(|line| line.contains(reason)).collect();
        assert!(lines[0].contains(subject) && lines[0].contains("remote=127."), "{}", lines[0]);
        assert!(lines.len() as u64 <= 1 + began.elapsed().as_secs() / 30, "{log}");
    }
}
