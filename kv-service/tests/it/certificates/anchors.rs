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

use super::opens_peer_port;
use crate::cluster::{Cluster, free_addresses};
use crate::listeners::{start, status};
use crate::pki::{Authority, BOTH, Issued, connector, host, openssl};

type Change = fn(&mut CertificateParams);

/// Each change of an authority, with the words in the refusal of a certificate that it has signed.
const FLAWS: [(Change, &str); 8] = [
    (|own| own.is_ca = IsCa::ExplicitNoCa, "is not a CA"),
    (|own| own.is_ca = IsCa::NoCa, "is not a CA"),
    (|own| own.key_usages = vec![KeyUsagePurpose::DigitalSignature], "is not allowed to sign"),
    (|own| own.not_after = date_time_ymd(2020, 1, 1), "has expired at 2020-01-01"),
    (|own| own.not_before = date_time_ymd(3000, 1, 1), "is not valid before 3000-01-01"),
    (|own| own.extended_key_usages = vec![CodeSigning], "lacks the extended key usage"),
    (add_critical_extension, "critical extension 1.2.3.4"),
    (exclude_localhost, "does not permit"),
];

fn add_critical_extension(own: &mut CertificateParams) {
    let mut extension = CustomExtension::from_oid_content(&[1, 2, 3, 4], vec![5, 0]);
    extension.set_criticality(true);
    own.custom_extensions.push(extension);
}

fn exclude_localhost(own: &mut CertificateParams) {
    let excluded_subtrees = vec![GeneralSubtree::DnsName("localhost".to_owned())];
    own.name_constraints = Some(NameConstraints { permitted_subtrees: Vec::new(), excluded_subtrees });
}

fn named(number: usize, change: Change) -> Authority {
    Authority::with(|own| {
        own.distinguished_name.push(DnType::CommonName, format!("authority {number}"));
        change(own);
    })
}

/// Connects to a server that shows `own`, and returns the error.
async fn dial(authority: &Authority, own: &Issued, address: &str) -> Option<String> {
    let tls = Arc::new(Tls::load_with(authority.options(Some(own))).expect("valid files"));
    let socket = TcpListener::bind(address).await.expect("a free address");
    let mut listener = TlsListener::new(Box::new(socket), tls, Callers::All);
    let serve = async { listener.accept().await.expect("a caller").stream.read(&mut [0]).await };
    let connect = async { authority.connector(None).connect(address).await.err() };
    tokio::join!(serve, connect).1.map(|error| error.to_string())
}

#[tokio::test]
async fn an_authority_with_a_flaw_admits_no_caller_and_no_server() {
    let (mut cluster, sound) = (Cluster::plan(1, &[]), Authority::new());
    let flawed: Vec<_> = FLAWS.iter().enumerate().map(|(at, (change, _))| named(at, *change)).collect();
    let texts = flawed.iter().chain([&sound]).map(|authority| fs::read_to_string(authority.file()).unwrap());
    let (bundle, own) = (cluster.scratch().join("bundle"), sound.node(&cluster));
    fs::write(&bundle, texts.collect::<String>()).unwrap();
    let flags =
        ["client", "peer"].map(|port| format!("{} --{port}-ca {}", own.flags(port), bundle.display()));
    start(&mut cluster, &flags.join(" ")).await;

    let reasons = FLAWS.iter().map(|(_, reason)| Some(*reason));
    for (authority, reason) in flawed.iter().zip(reasons).chain([(&sound, None)]) {
        let (node, address) = (&cluster.nodes[0], free_addresses(1).remove(0));
        let issued =
            authority.issue("root", &[address.split_once(':').unwrap().0, "127.0.0.1", "localhost"], BOTH);
        let caller = sound.connector(Some(&issued));
        assert_eq!(
            status(&caller, &node.client, "/version", "").await == 200,
            reason.is_none(),
            "{reason:?}"
        );
        assert_eq!(opens_peer_port(&caller, node).await, reason.is_none(), "{reason:?}");
        match (dial(authority, &issued, &address).await, reason) {
            (Some(error), Some(reason)) => assert!(error.contains(reason), "{error}"),
            (error, reason) => assert_eq!(error.as_deref(), reason),
        }
    }
}

#[tokio::test]
async fn a_trusted_certificate_admits_itself_and_only_what_it_may_sign() {
    let mut cluster = Cluster::plan(1, &[]);
    let (dir, authority) = (cluster.scratch().to_owned(), Authority::new());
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
    let own = authority.node(&cluster).flags("client");
    start(&mut cluster, &format!("{own} --client-ca {}/bundle", dir.display())).await;
    for (name, expected) in [("alice", 200), ("by-alice", 0), ("by-top", 200), ("by-middle", 0)] {
        let mut options = authority.options(None);
        options.identity = Some(kv_client::tls::Identity::from_files(dir.join(name), dir.join("key")));
        let found = status(&connector(options), &cluster.nodes[0].client, "/version", "").await;
        assert_eq!(found, expected, "{name}");
    }
}
