//! Tests clusters whose ports accept only encrypted connections.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use kv_client::tls::{Tls, TlsConnector, TlsFiles};
use kv_client::{Client, Connector, Options, TcpConnector};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::cluster::{Cluster, PATIENCE, eventually, kvctl};
use crate::operator::Said;

/// A folder with an authority, and certificates that it has signed.
struct Certificates(PathBuf);

impl Certificates {
    fn new(dir: PathBuf) -> Self {
        let new = Self(dir);
        new.create(&["node", "node1", "--host", "127.0.0.1"]).succeeds();
        new.create(&["client", "alice"]).succeeds();
        new
    }

    fn create(&self, arguments: &[&str]) -> Said {
        let began = Instant::now();
        let output = kvctl().arg("cert").args(arguments).arg("--dir").arg(&self.0).output();
        Said::of(output.expect("kvctl starts"), began.elapsed())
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
    fn connector(&self, name: Option<&str>) -> TlsConnector<TcpConnector> {
        let path = |file: String| PathBuf::from(self.file(&file));
        let identity = name.map(|name| (path(format!("{name}.pem")), path(format!("{name}-key.pem"))));
        let files = TlsFiles { authority: path("ca.pem".to_owned()), identity };
        TlsConnector::new(TcpConnector, Arc::new(Tls::load(files).expect("valid certificates")))
    }

    fn client(&self, name: Option<&str>, address: &str) -> Client {
        let options = Options { deadline: PATIENCE, ..Options::default() };
        Client::with_connector([address], options, self.connector(name)).expect("there is an endpoint")
    }
}

fn start(certificates: &Certificates) -> Cluster {
    let flags = certificates.flags();
    Cluster::start_with(3, &flags.iter().map(String::as_str).collect::<Vec<_>>())
}

/// Sends an HTTP request, and returns the first bytes of the response.
async fn ask(connector: &dyn Connector, address: &str, path: &str) -> std::io::Result<String> {
    let mut stream = connector.connect(address).await?;
    stream.write_all(format!("GET {path} HTTP/1.1\r\nhost: node\r\n\r\n").as_bytes()).await?;
    let mut found = vec![0; 512];
    let length = stream.read(&mut found).await?;
    Ok(String::from_utf8_lossy(&found[..length]).into_owned())
}

async fn put(client: &Client, key: &str) -> bool {
    client.clone().with_deadline(Duration::from_secs(1)).put(key, "value").await.is_ok()
}

#[test]
fn no_certificate_or_authority_is_replaced() {
    let folder = tempfile::tempdir().unwrap();
    let certificates = Certificates::new(folder.path().to_owned());
    fs::remove_file(certificates.file("alice.pem")).unwrap();
    certificates.create(&["client", "alice"]).fails(1, &["alice-key.pem already exists", "its two files"]);
    fs::remove_file(certificates.file("ca-key.pem")).unwrap();
    certificates.create(&["client", "bob"]).fails(1, &["ca-key.pem is missing", "the key of the authority"]);
    assert!(!folder.path().join("bob.pem").exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_programs_with_a_certificate_can_use_a_cluster() {
    let scratch = tempfile::tempdir().unwrap();
    let own = Certificates::new(scratch.path().join("own"));
    let other = Certificates::new(scratch.path().join("other"));
    let cluster = start(&own);
    let (address, peer) = (&cluster.nodes[0].client, &cluster.nodes[0].peer);
    let alice = own.client(Some("alice"), address);
    eventually("a write", async || put(&alice, "key").await.then_some(())).await;

    // Without a certificate, only the checks of the node's health answer.
    let nobody = own.connector(None);
    assert!(ask(&nobody, address, "/livez").await.unwrap().starts_with("HTTP/1.1 200"));
    assert!(ask(&nobody, address, "/readyz").await.unwrap().starts_with("HTTP/1.1 200"));
    for path in ["/metrics", "/snapshot", "/health", "/version", "/v3/kv/range"] {
        assert!(ask(&nobody, address, path).await.unwrap().starts_with("HTTP/1.1 401"), "{path}");
    }
    assert!(!put(&own.client(None, address), "key").await);
    assert!(!put(&own.client(Some("alice"), peer), "key").await);
    let caller = own.connector(Some("alice"));
    assert!(ask(&caller, address, "/metrics").await.unwrap().starts_with("HTTP/1.1 200"));

    // These callers cannot even complete the handshake.
    assert!(!put(&other.client(Some("alice"), address), "key").await);
    assert!(!put(&cluster.nodes[0].own_client(), "key").await);
    assert!(ask(&other.connector(Some("node1")), address, "/livez").await.is_err());
    // The peer port accepts only nodes.
    for (certificates, name) in [(&own, None), (&own, Some("alice")), (&other, Some("node1"))] {
        let answer = ask(&certificates.connector(name), peer, "/livez").await;
        assert!(answer.as_ref().is_ok_and(String::is_empty) || answer.is_err(), "{name:?}: {answer:?}");
    }
}

fn copy(from: &Path, to: &Path) {
    for file in fs::read_dir(from).expect("the test owns both folders") {
        let file = file.expect("the test owns both folders");
        fs::copy(file.path(), to.join(file.file_name())).expect("the test owns both folders");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_certificates_are_used_without_a_restart() {
    let scratch = tempfile::tempdir().unwrap();
    let old = Certificates::new(scratch.path().join("old"));
    let new = Certificates::new(scratch.path().join("new"));
    let cluster = start(&old);
    let before = old.client(Some("alice"), &cluster.nodes[0].client);
    eventually("a write", async || put(&before, "key").await.then_some(())).await;
    let saved = Certificates(scratch.path().join("saved"));
    fs::create_dir(&saved.0).unwrap();
    copy(&old.0, &saved.0);
    copy(&new.0, &old.0);
    let after = new.client(Some("alice"), &cluster.nodes[0].client);
    eventually("a write with a new certificate", async || put(&after, "key").await.then_some(())).await;
    // Existing connections continue, but new ones need a new certificate.
    assert!(put(&before, "key").await);
    eventually("a refusal", async || {
        let late = saved.client(Some("alice"), &cluster.nodes[0].client);
        (!put(&late, "key").await).then_some(())
    })
    .await;
}
