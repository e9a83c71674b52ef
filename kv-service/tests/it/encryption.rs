//! Tests clusters whose ports accept only encrypted connections.

mod switching;

use std::assert_matches;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use kv_client::grpc::{Grpc, GrpcError};
use kv_client::tls::{Tls, TlsConnector, TlsFiles};
use kv_client::{Client, Connector, Options, TcpConnector};
use raft_core::NodeId;
use raft_net::{Local, greet};

use crate::cluster::{Cluster, WAIT_TIMEOUT, eventually, kvctl};
use crate::http::{PAGES, calls, exchange, request};
use crate::operator::CommandOutput;

/// A directory with a CA and the certificates that it signed.
pub(crate) struct Certificates(PathBuf);

impl Certificates {
    pub(crate) fn new(dir: PathBuf) -> Self {
        let new = Self(dir);
        new.create(&["node", "node1", "--host", "127.0.0.1"]).succeeds();
        new.create(&["client", "alice"]).succeeds();
        new
    }

    fn create(&self, arguments: &[&str]) -> CommandOutput {
        let began = Instant::now();
        let output = kvctl().arg("cert").args(arguments).arg("--dir").arg(&self.0).output();
        CommandOutput::new(output.expect("kvctl starts"), began.elapsed())
    }

    fn file(&self, name: &str) -> String {
        self.0.join(name).to_str().expect("a short path").to_owned()
    }

    /// The flags of `kvd` for these certificates.
    fn flags(&self) -> Vec<String> {
        let flags = [("--tls-ca", "ca.pem"), ("--tls-cert", "node1.pem"), ("--tls-key", "node1-key.pem")];
        flags.iter().flat_map(|(flag, file)| [(*flag).to_owned(), self.file(file)]).collect()
    }

    /// Connects with the certificate of `name`, or without one.
    pub(crate) fn connector(&self, name: Option<&str>) -> TlsConnector<TcpConnector> {
        let path = |file: String| PathBuf::from(self.file(&file));
        let identity = name.map(|name| (path(format!("{name}.pem")), path(format!("{name}-key.pem"))));
        let files = TlsFiles { authority: path("ca.pem".to_owned()), identity };
        TlsConnector::new(TcpConnector, Arc::new(Tls::load(files).expect("valid certificates")))
    }

    fn client(&self, name: Option<&str>, address: &str) -> Client {
        let options = Options { deadline: WAIT_TIMEOUT, ..Options::default() };
        Client::with_connector([address], options, self.connector(name)).expect("there is an endpoint")
    }
}

pub(crate) fn start(certificates: &Certificates) -> Cluster {
    let flags = certificates.flags();
    Cluster::start_with(3, &flags.iter().map(String::as_str).collect::<Vec<_>>())
}

/// Returns the status code of the response to an HTTP request, or `None` if there is no response.
async fn status(connector: &dyn Connector, address: &str, method: &str, path: &str) -> Option<u16> {
    let response = exchange(connector, address, &request(method, path, &[], &[]), WAIT_TIMEOUT).await;
    response.strip_prefix("HTTP/1.1 ")?.get(..3)?.parse().ok()
}

async fn put(client: &Client, key: &str) -> bool {
    client.clone().with_deadline(Duration::from_secs(1)).put(key, "value").await.is_ok()
}

#[test]
fn kvctl_cert_never_overwrites_a_certificate_or_ca() {
    let directory = tempfile::tempdir().unwrap();
    let certificates = Certificates::new(directory.path().to_owned());
    fs::remove_file(certificates.file("alice.pem")).unwrap();
    certificates
        .create(&["client", "alice"])
        .fails(1, &["alice-key.pem already exists", "the old certificate and key"]);
    fs::remove_file(certificates.file("ca-key.pem")).unwrap();
    certificates.create(&["client", "bob"]).fails(1, &["ca-key.pem is missing", "This CA key"]);
    assert!(!directory.path().join("bob.pem").exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn only_programs_with_a_certificate_can_use_a_cluster() {
    let scratch = tempfile::tempdir().unwrap();
    let trusted = Certificates::new(scratch.path().join("own"));
    let other = Certificates::new(scratch.path().join("other"));
    // Makes the clients of `other` trust the nodes' CA, although a different CA has signed their own
    // certificates. So if a connection fails, the node has rejected the client, and not the reverse.
    fs::copy(trusted.file("ca.pem"), other.file("ca.pem")).unwrap();
    let cluster = start(&trusted);
    let (address, peer) = (&cluster.nodes[0].client, &cluster.nodes[0].peer);
    let alice = trusted.client(Some("alice"), address);
    eventually("a write", async || put(&alice, "key").await.then_some(())).await;

    // A client without a certificate can use only the health checks.
    let anonymous = trusted.connector(None);
    let (known, foreign) = (trusted.connector(Some("alice")), other.connector(Some("node1")));
    for path in PAGES {
        let expected = if matches!(path, "/livez" | "/readyz") { 200 } else { 401 };
        assert_eq!(status(&anonymous, address, "GET", path).await, Some(expected), "{path}");
        assert_eq!(status(&known, address, "GET", path).await, Some(200), "{path}");
        assert_eq!(status(&foreign, address, "GET", path).await, None, "{path}");
    }
    for (json, path) in calls() {
        assert_eq!(status(&anonymous, address, "POST", &json).await, Some(401), "{json}");
        assert_eq!(status(&foreign, address, "POST", &json).await, None, "{json}");
        assert_eq!(status(&known, peer, "POST", &json).await, None, "{json}");
        let response = Grpc::connect(&anonymous, address).await.unwrap().call::<(), ()>(path, &()).await;
        assert_matches!(response, Err(GrpcError::Status { code: 16, .. }), "{path}: {response:?}");
    }
    // Over HTTP and gRPC, the node refuses each request of a client without a certificate. Over kvd's own
    // protocol, it refuses the whole connection.
    assert!(!put(&trusted.client(None, address), "key").await);
    assert!(!put(&trusted.client(Some("alice"), peer), "key").await);
    assert!(!put(&other.client(Some("alice"), address), "key").await);
    assert!(!put(&cluster.nodes[0].direct_client(), "key").await);

    // The peer port accepts only nodes.
    let local = Local {
        node_id: NodeId::new(1).unwrap(),
        name: "caller".to_owned(),
        peer_address: "127.0.0.1:1".to_owned(),
        client_address: "127.0.0.1:2".to_owned(),
        cluster_id: None,
        join: Vec::new(),
    };
    greet(&trusted.connector(Some("node1")), peer, &local, WAIT_TIMEOUT).await.unwrap();
    for caller in [&anonymous as &dyn Connector, &known, &foreign, &TcpConnector] {
        greet(caller, peer, &local, WAIT_TIMEOUT).await.unwrap_err();
    }
}

#[tokio::test]
async fn a_port_without_encryption_is_reported_if_other_machines_can_reach_it() {
    let mut cluster = Cluster::plan(1, &["--advertise-client", "127.0.0.1:1"]);
    let node = &mut cluster.nodes[0];
    node.client = "0.0.0.0:0".to_owned();
    node.start();
    node.wait_for_log("node starting").await;
    let log = node.log();
    assert!(
        log.contains("client port 0.0.0.0:0 is open to the network") && !log.contains("peer port"),
        "{log}"
    );
}

fn copy(from: &Path, to: &Path) {
    for file in fs::read_dir(from).expect("the test owns both directories") {
        let file = file.expect("the test owns both directories");
        fs::copy(file.path(), to.join(file.file_name())).expect("the test owns both directories");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "timed: must run alone"]
async fn timed_new_certificates_are_used_without_a_restart() {
    let scratch = tempfile::tempdir().unwrap();
    let old = Certificates::new(scratch.path().join("old"));
    let new = Certificates::new(scratch.path().join("new"));
    let cluster = start(&old);
    let old_client = old.client(Some("alice"), &cluster.nodes[0].client);
    eventually("a write", async || put(&old_client, "key").await.then_some(())).await;
    let saved = Certificates(scratch.path().join("saved"));
    fs::create_dir(&saved.0).unwrap();
    copy(&old.0, &saved.0);
    copy(&new.0, &old.0);
    let new_client = new.client(Some("alice"), &cluster.nodes[0].client);
    eventually("a write with a new certificate", async || put(&new_client, "key").await.then_some(())).await;
    // Existing connections continue, but new connections need a certificate from the new CA.
    assert!(put(&old_client, "key").await);
    eventually("a refusal", async || {
        let late = saved.client(Some("alice"), &cluster.nodes[0].client);
        (!put(&late, "key").await).then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_node_keeps_its_certificate_if_the_new_one_is_from_another_ca() {
    let scratch = tempfile::tempdir().unwrap();
    let [trusted, other] = ["own", "other"].map(|name| Certificates::new(scratch.path().join(name)));
    let cluster = start(&trusted);
    let connects =
        async || put(&trusted.client(Some("alice"), &cluster.nodes[0].client), "key").await.then_some(());
    eventually("a write", connects).await;
    for file in ["node1.pem", "node1-key.pem"] {
        fs::rename(other.file(file), trusted.file(file)).unwrap();
    }
    eventually("a write after the refusal", async || {
        connects().await.filter(|()| cluster.nodes[0].log().contains("keep using the previous certificates"))
    })
    .await;
}
