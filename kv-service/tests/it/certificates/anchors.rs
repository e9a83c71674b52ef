//! Tests which properties a certificate in the CA file needs to serve as a trust anchor.

use std::fs;
use std::sync::Arc;

use kv_client::Connector;
use raft_net::connector::{Listener, TcpListener};
use raft_net::tls::{Callers, Tls, TlsListener};
use rcgen::ExtendedKeyUsagePurpose::CodeSigning;
use rcgen::{
    CertificateParams, CustomExtension, DnType, GeneralSubtree, IsCa, KeyUsagePurpose, NameConstraints,
    date_time_ymd,
};
use tokio::io::AsyncReadExt;

use super::peer_port_accepts;
use crate::cluster::{Cluster, free_addresses};
use crate::listeners::{start, status};
use crate::pki::{IssuedCert, SERVER_AND_CLIENT, TestCa, connector, host, openssl};

type Change = fn(&mut CertificateParams);

/// Defects of a CA certificate, each with the error text expected for certificates that this CA signed.
const CA_DEFECTS: [(Change, &str); 8] = [
    (|params| params.is_ca = IsCa::ExplicitNoCa, "is not a CA"),
    (|params| params.is_ca = IsCa::NoCa, "is not a CA"),
    (|params| params.key_usages = vec![KeyUsagePurpose::DigitalSignature], "is not allowed to sign"),
    (|params| params.not_after = date_time_ymd(2020, 1, 1), "has expired at 2020-01-01"),
    (|params| params.not_before = date_time_ymd(3000, 1, 1), "is not valid before 3000-01-01"),
    (|params| params.extended_key_usages = vec![CodeSigning], "lacks the extended key usage"),
    (add_critical_extension, "critical extension 1.2.3.4"),
    (exclude_localhost, "does not permit"),
];

fn add_critical_extension(params: &mut CertificateParams) {
    let mut extension = CustomExtension::from_oid_content(&[1, 2, 3, 4], vec![5, 0]);
    extension.set_criticality(true);
    params.custom_extensions.push(extension);
}

fn exclude_localhost(params: &mut CertificateParams) {
    let excluded_subtrees = vec![GeneralSubtree::DnsName("localhost".to_owned())];
    params.name_constraints = Some(NameConstraints { permitted_subtrees: Vec::new(), excluded_subtrees });
}

fn numbered_ca(number: usize, change: Change) -> TestCa {
    TestCa::with(|params| {
        params.distinguished_name.push(DnType::CommonName, format!("authority {number}"));
        change(params);
    })
}

/// Connects to a server that presents `server_cert`, and returns the handshake error, if any.
async fn dial(ca: &TestCa, server_cert: &IssuedCert, address: &str) -> Option<String> {
    let tls = Arc::new(Tls::load(ca.options(Some(server_cert))).expect("valid files"));
    let socket = TcpListener::bind(address).await.expect("a free address");
    let mut listener = TlsListener::new(Box::new(socket), tls, Callers::All);
    let serve = async { listener.accept().await.expect("a caller").stream.read(&mut [0]).await };
    let connect = async { ca.connector(None).connect(address).await.err() };
    tokio::join!(serve, connect).1.map(|error| error.to_string())
}

#[tokio::test]
async fn a_defective_ca_validates_neither_clients_nor_servers() {
    let (mut cluster, valid_ca) = (Cluster::plan(1, &[]), TestCa::new());
    let defective_cas: Vec<_> =
        CA_DEFECTS.iter().enumerate().map(|(at, (change, _))| numbered_ca(at, *change)).collect();
    let texts = defective_cas.iter().chain([&valid_ca]).map(|ca| fs::read_to_string(ca.file()).unwrap());
    let (bundle, node_cert) = (cluster.scratch().join("bundle"), valid_ca.node(&cluster));
    fs::write(&bundle, texts.collect::<String>()).unwrap();
    let flags =
        ["client", "peer"].map(|port| format!("{} --{port}-ca {}", node_cert.flags(port), bundle.display()));
    start(&mut cluster, &flags.join(" ")).await;

    let reasons = CA_DEFECTS.iter().map(|(_, reason)| Some(*reason));
    for (ca, reason) in defective_cas.iter().zip(reasons).chain([(&valid_ca, None)]) {
        let (node, address) = (&cluster.nodes[0], free_addresses(1).remove(0));
        let issued = ca.issue(
            "root",
            &[address.split_once(':').unwrap().0, "127.0.0.1", "localhost"],
            SERVER_AND_CLIENT,
        );
        let caller = valid_ca.connector(Some(&issued));
        assert_eq!(
            status(&caller, &node.client, "/version", "").await == 200,
            reason.is_none(),
            "{reason:?}"
        );
        assert_eq!(peer_port_accepts(&caller, node).await, reason.is_none(), "{reason:?}");
        match (dial(ca, &issued, &address).await, reason) {
            (Some(error), Some(reason)) => assert!(error.contains(reason), "{error}"),
            (error, reason) => assert_eq!(error.as_deref(), reason),
        }
    }
}

#[tokio::test]
#[ignore = "needs openssl"]
async fn a_trusted_certificate_admits_itself_and_only_what_it_may_sign() {
    let mut cluster = Cluster::plan(1, &[]);
    let (dir, ca) = (cluster.scratch().to_owned(), TestCa::new());
    let hosts = format!("-addext subjectAltName=IP:{},IP:127.0.0.1", host(&cluster));
    openssl(&dir, "ecparam -genkey -name prime256v1 -out key");
    for (name, issuer, constraint) in [
        ("alice", "", "CA:FALSE"),
        ("by-alice", "alice", "CA:FALSE"),
        ("top", "", "CA:TRUE,pathlen:0"),
        ("by-top", "top", "CA:FALSE"),
        ("middle", "top", "CA:TRUE"),
        ("by-middle", "middle", "CA:FALSE"),
    ] {
        let signer = if issuer.is_empty() { String::new() } else { format!("-CA {issuer} -CAkey key") };
        let extensions = format!("{hosts} -addext basicConstraints={constraint}");
        openssl(&dir, &format!("req -x509 -key key -subj /CN={name} {signer} {extensions} -out {name}"));
    }
    let join = |names: [&str; 2], to: &str| {
        fs::write(dir.join(to), names.map(|name| fs::read_to_string(dir.join(name)).unwrap()).concat())
            .unwrap();
    };
    join(["alice", "top"], "bundle");
    join(["by-middle", "middle"], "by-middle");
    let cert_flags = ca.node(&cluster).flags("client");
    start(&mut cluster, &format!("{cert_flags} --client-ca {}/bundle", dir.display())).await;
    for (name, expected) in [("alice", 200), ("by-alice", 0), ("by-top", 200), ("by-middle", 0)] {
        let mut options = ca.options(None);
        options.identity = Some(kv_client::tls::Identity::from_files(dir.join(name), dir.join("key")));
        let code = status(&connector(options), &cluster.nodes[0].client, "/version", "").await;
        assert_eq!(code, expected, "{name}");
    }
}
