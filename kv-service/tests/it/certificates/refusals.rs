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

use super::opens_peer_port;
use crate::cluster::{Cluster, eventually};
use crate::listeners::{start, status};
use crate::pki::{Authority, Issued};

/// A client that offers to resume its previous session.
fn resuming(servers: &Authority, own: &Issued, version: &'static SupportedProtocolVersion) -> TlsConnector {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(servers.file()).expect("a certificate")).expect("an authority");
    let chain = vec![CertificateDer::from_pem_file(&own.certificate).expect("a certificate")];
    #[allow(deprecated, reason = "the recommended provider needs more tools to build")]
    let config = ClientConfig::builder_with_protocol_versions(&[version]).with_root_certificates(roots);
    let config = config.with_client_auth_cert(chain, PrivateKeyDer::from_pem_file(&own.key).expect("a key"));
    Arc::new(config.expect("the key of the certificate")).into()
}

/// Returns the kind of the handshake, if the node answers a request.
async fn served(client: &TlsConnector, address: &str) -> Option<HandshakeKind> {
    let socket = TcpStream::connect(address).await.ok()?;
    let mut stream = client.connect("localhost".try_into().ok()?, socket).await.ok()?;
    stream.write_all(b"GET /version HTTP/1.1\r\nHost: a\r\n\r\n").await.ok()?;
    let mut line = [0; 12];
    stream.read_exact(&mut line).await.ok()?;
    stream.get_ref().1.handshake_kind().filter(|_| line.ends_with(b"200"))
}

#[tokio::test]
async fn no_session_outlasts_its_certificate() {
    let (mut cluster, servers, clients) = (Cluster::plan(1, &[]), Authority::new(), Authority::new());
    let (own, list) = (servers.node(&cluster).flags("client"), clients.revoke(&[], false));
    start(&mut cluster, &format!("{own} --client-ca {} --client-crl {list}", clients.file())).await;
    let (address, issued) = (&cluster.nodes[0].client, [clients.client("ann"), clients.client("bob")]);
    let [ann, bob] =
        issued.each_ref().map(|own| [&version::TLS12, &version::TLS13].map(|it| resuming(&servers, own, it)));
    // Only a full handshake checks the dates of the certificate.
    for client in [&ann, &bob, &ann, &bob].into_iter().flatten() {
        assert_eq!(served(client, address).await, Some(HandshakeKind::Full));
    }
    clients.revoke(&[&issued[0]], false);
    for client in &ann {
        eventually("the revocation", async || served(client, address).await.is_none().then_some(())).await;
    }
    fs::copy(servers.file(), clients.file()).unwrap();
    for client in &bob {
        eventually("the removal", async || served(client, address).await.is_none().then_some(())).await;
    }
}

#[tokio::test]
async fn a_file_that_cannot_be_loaded_delays_no_other_file() {
    for port in ["client", "peer"] {
        let (mut cluster, authority, next) = (Cluster::plan(1, &[]), Authority::new(), Authority::new());
        let ([own, ann, bob], list) =
            ([(); 3].map(|()| authority.node(&cluster)), authority.revoke(&[], false));
        let trusted = cluster.scratch().join("trusted");
        fs::copy(authority.file(), &trusted).unwrap();
        let flags = format!("{} --{port}-ca {} --{port}-crl {list}", own.flags(port), trusted.display());
        start(&mut cluster, &flags).await;
        let node = &cluster.nodes[0];
        let becomes = async |caller: &Issued, expected: bool| {
            let tls = authority.connector(Some(caller));
            let gets_in = async || match port {
                "peer" => opens_peer_port(&tls, node).await,
                _ => status(&tls, &node.client, "/version", "").await == 200,
            };
            eventually("the change", async || (gets_in().await == expected).then_some(())).await;
        };
        becomes(&ann, true).await;

        fs::copy(&bob.key, &own.key).unwrap();
        fs::write(&trusted, "damaged").unwrap();
        authority.revoke(&[&ann], false);
        becomes(&ann, false).await;
        becomes(&bob, true).await;

        fs::write(&list, "damaged").unwrap();
        fs::copy(next.file(), &trusted).unwrap();
        becomes(&bob, false).await;
        becomes(&next.node(&cluster), true).await;
    }
}

#[tokio::test]
async fn a_change_that_keeps_the_size_and_the_time_of_a_file_counts() {
    let (mut cluster, authority) = (Cluster::plan(1, &[]), Authority::new());
    let ann = authority.client("ann");
    let publish = |revoked: &[&Issued]| {
        let path = authority.revoke(revoked, false);
        fs::write(&path, format!("{:4096}", fs::read_to_string(&path).unwrap())).unwrap();
        path
    };
    let (port, list) = (authority.flags("client", &cluster), publish(&[]));
    start(&mut cluster, &format!("{port} --client-crl {list}")).await;
    let code =
        async || status(&authority.connector(Some(&ann)), &cluster.nodes[0].client, "/version", "").await;
    assert_eq!(code().await, 200);
    // The node reads its files only for a connection, so it cannot see the time in between.
    let modified = fs::metadata(&list).unwrap().modified().unwrap();
    File::open(publish(&[&ann])).unwrap().set_modified(modified).unwrap();
    eventually("the revocation", async || (code().await == 0).then_some(())).await;
}

#[tokio::test]
async fn the_log_names_a_refused_caller_without_a_line_for_each_attempt() {
    let (mut cluster, authority, other) = (Cluster::plan(1, &[]), Authority::new(), Authority::new());
    let revoked = authority.client("revoked");
    let flags = ["client", "peer"].map(|port| authority.flags(port, &cluster)).join(" ");
    start(&mut cluster, &format!("{flags} --client-crl {}", authority.revoke(&[&revoked], false))).await;
    let (node, began) = (&cluster.nodes[0], Instant::now());
    let callers = [Some(&other.client("foreign")), Some(&revoked), None].map(|own| authority.connector(own));
    // Another library validates a certificate with `CA:TRUE`, and has messages of its own.
    let forged = authority.connector(Some(&other.itself()));
    let at_peer_port = authority.connector(Some(&authority.client("no-node")));
    for _ in 0..20 {
        for caller in callers.iter().chain([&forged]) {
            assert_ne!(status(caller, &node.client, "/version", "").await, 200);
        }
        assert!(!opens_peer_port(&at_peer_port, node).await);
    }
    assert!(!node.log().contains("certval"), "{}", node.log());
    for (subject, reason) in [
        ("CN=foreign", "\"CN=foreign\" has no valid signature"),
        ("CN=revoked", "is revoked"),
        ("", "presented no certificate"),
        ("CN=no-node", "not a node certificate"),
    ] {
        node.says(reason).await;
        let log = node.log();
        let lines: Vec<_> = log.lines().filter(|line| line.contains(reason)).collect();
        assert!(lines[0].contains(subject) && lines[0].contains("remote=127."), "{}", lines[0]);
        assert!(lines.len() as u64 <= 1 + began.elapsed().as_secs() / 30, "{log}");
    }
}
