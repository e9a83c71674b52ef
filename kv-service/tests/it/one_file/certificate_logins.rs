//! The certificates of `user add --cert`.

use std::sync::Arc;

use kv_client::TcpConnector;
use kv_client::tls::{Tls, TlsConnector, TlsFiles};
use raft_net::internal::expiries_in;

use super::*;

const ADD: &str = "user add k8s --prefix /registry/ --cert k8s";

/// `/registry/a`, for the JSON gateway.
const RANGE: &str = r#"{"key":"L3JlZ2lzdHJ5L2E="}"#;

impl Site {
    /// Runs `kvctl` at the node `at`, with only the files in `dir`.
    async fn as_k8s(&self, at: usize, dir: &str, arguments: &str) -> CommandOutput {
        let files = format!("--tls-ca {dir}/ca.pem --tls-cert {dir}/k8s.pem --tls-key {dir}/k8s-key.pem");
        self.kvctl(&format!("-e {} {files} {arguments}", self.nodes[at].client)).await
    }

    /// Uses TLS 1.2 with only the curves that Envoy offers.
    async fn curl_as_k8s(&self, dir: &str, path: &str, options: &str) -> String {
        let files = format!("--cacert {dir}/ca.pem --cert {dir}/k8s.pem --key {dir}/k8s-key.pem");
        let url = format!("https://{}{path}", self.nodes[0].client);
        let arguments =
            format!("-sS --noproxy * --tls-max 1.2 --curves X25519:P-256 {files} {options} {url}");
        run(self.command(Command::new(programs::require("curl")), &arguments)).await.succeeds().out
    }

    async fn copy(&self, from: &str, to: &str) {
        run(self.command(Command::new("cp"), &format!("-r {from} {to}"))).await.succeeds();
    }

    fn restart(&mut self, config: &str) {
        self.nodes[0].kill();
        self.start_node(0, config);
    }
}

#[tokio::test]
async fn a_certificate_logs_in_until_its_user_is_deleted() {
    let mut site = Site::init(1).await;
    // Logging in by name must not let an issued certificate outlive its user.
    fs::write(site.path("prod/kvd.toml"), site.read("prod/kvd.toml") + "client-cert-users = true\n").unwrap();
    site.start_all("prod/kvd.toml");
    site.as_root(ADD).await.succeeds();
    assert_eq!(site.path("k8s/k8s-key.pem").metadata().unwrap().permissions().mode() & 0o077, 0);
    site.copy("k8s", "first").await;
    site.as_root(ADD).await.succeeds();
    site.as_root("user passwd k8s --save k8s.context").await.succeeds();
    for dir in ["first", "k8s"] {
        site.as_k8s(0, dir, "put /registry/a 1").await.succeeds();
        site.as_k8s(0, dir, "get other").await.fails(7, &[]);
        assert!(site.curl_as_k8s(dir, "/v3/kv/range", &format!("-d {RANGE}")).await.contains("kvs"));
    }
    site.kvctl("--context k8s.context user add k8s --role k8s --cert own").await.fails(7, &[]);
    site.as_root("user add root --role root --cert root").await.fails(2, &["never be revoked"]);
    let users = site.as_root("user list -o json").await.succeeds().out;
    assert_eq!(
        Vec::from_iter(users.lines().map(|user| user.contains("certificate"))),
        [true, false],
        "{users}"
    );

    site.as_root("user del k8s").await.succeeds();
    site.as_root(ADD).await.succeeds();
    site.as_k8s(0, "k8s", "get /registry/a").await.succeeds();
    site.as_k8s(0, "first", "get /registry/a").await.fails(7, &["has been deleted"]);
    let range = site.curl_as_k8s("first", "/v3/kv/range", &format!("-d {RANGE}")).await;
    assert!(range.contains("has been deleted"), "{range}");
    assert!(site.curl_as_k8s("first", "/metrics", "-i").await.contains(" 401"));
}

#[tokio::test]
async fn the_command_replaces_no_file_that_it_has_not_written() {
    let site = Site::start(1).await;
    site.kvctl("cert client k8s --dir k8s").await.succeeds();
    let foreign = site.read("k8s/k8s-key.pem");
    site.as_root(ADD).await.fails(1, &["k8s/ca.pem is another CA"]);
    fs::copy(site.path("prod/ca.pem"), site.path("k8s/ca.pem")).unwrap();
    site.as_root(ADD).await.fails(1, &["k8s/k8s.pem is not from user add"]);
    assert_eq!(site.read("k8s/k8s-key.pem"), foreign);
    assert!(!site.as_root("user list").await.succeeds().out.contains("k8s"));

    site.as_root("user add ../ca --cert out").await.succeeds();
    site.as_root("user add ca --cert out").await.succeeds();
    assert_eq!(site.read("out/ca.pem"), site.read("prod/ca.pem"));
    assert_eq!(expiries_in(&site.path("out/.._ca.pem"))[0].subject, "CN=../ca");
}

#[tokio::test]
async fn a_trial_upgrade_refuses_a_certificate_before_it_adds_the_user() {
    let mut site = Site::init(1).await;
    site.start_node(0, "prod/kvd.toml --upgrade-trial");
    site.as_root(ADD).await.fails(1, &["needs cluster version 8", "upgrade finish"]);
    assert!(!site.as_root("user list").await.succeeds().out.contains("k8s"));
}

#[tokio::test]
async fn a_rotation_names_each_certificate_until_it_is_replaced() {
    let mut site = Site::start(1).await;
    site.as_root(ADD).await.succeeds();
    site.copy("k8s", "old").await;
    let steps = site.kvd("rotate-ca prod next").await.succeeds().out;
    let reissue = "--context next/root.context user add k8s --role=k8s --cert";
    assert!(steps.contains(reissue), "{steps}");
    site.restart("next/transition.toml");
    site.wait_until_ready(0, "next/root.context").await;
    let is_named = async |site: &Site| {
        site.kvctl("--context next/root.context doctor --seconds 0").await.out.contains("CN=k8s")
    };
    site.as_root(ADD).await.fails(1, &["has only the old one"]);
    assert!(is_named(&site).await, "the user has no new certificate");
    site.kvctl(&format!("{reissue} k8s")).await.succeeds();
    assert!(!is_named(&site).await);
    let identity = Some((site.path("old/k8s.pem"), site.path("old/k8s-key.pem")));
    let tls = Tls::load(TlsFiles { authority: site.path("old/ca.pem"), identity }).unwrap();
    let options = Options { deadline: WAIT_TIMEOUT, connect_timeout: WAIT_TIMEOUT, ..Options::default() };
    let connector = TlsConnector::new(TcpConnector, Arc::new(tls));
    let old_client = Client::with_connector([&site.nodes[0].client], options, connector).unwrap();
    old_client.put("/registry/a", "1").await.unwrap();
    let own_status = site.as_k8s(0, "k8s", "status -o json").await.succeeds().out;
    assert!(!own_status.contains("CN=k8s"), "only root sees the names: {own_status}");
    assert!(is_named(&site).await, "a client still uses the old one");
    drop(old_client);
    eventually("no warning", async || (!is_named(&site).await).then_some(())).await;

    site.restart("next/kvd.toml");
    site.as_k8s(0, "k8s", "put /registry/a 3").await.succeeds();
    fs::copy(site.path("next/ca.pem"), site.path("old/ca.pem")).unwrap();
    assert_ne!(site.as_k8s(0, "old", "get /registry/a").await.code, Some(0));
}

/// The fixture has snapshot format 6, entries format 5, and the access file of cluster version 8.
#[tokio::test]
async fn certificates_survive_in_the_data_and_in_each_kind_of_backup() {
    let mut site = Site { nodes: Vec::new(), dir: tempfile::tempdir().unwrap(), has_fake_clock: false };
    let mut tar = site.command(Command::new("tar"), "--strip-components=1 -xzf");
    tar.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/certificates/version-8.tar.gz"));
    run(tar).await.succeeds();
    let CommandOutput { out, err, .. } =
        site.kvd("snapshot convert backup.kvd etcd.db --to etcd").await.succeeds();
    assert!((out + &err).contains("The certificates of k8s need etcd's --client-cert-auth"));
    for (at, source) in ["data", "backup.kvd", "continuous", "etcd.db"].into_iter().enumerate() {
        let host = site.add_machine();
        if source == "data" {
            fs::rename(site.path(source), site.path(&host)).unwrap();
        } else {
            let node = format!("--config prod/kvd.toml --machines {host} --dir {host}");
            site.kvd(&format!("snapshot restore {source} {node}")).await.succeeds();
        }
        site.start_node(at, &format!("prod/kvd.toml --machines {host}"));
        assert_eq!(site.as_k8s(at, "k8s", "get /registry/a").await.succeeds().out, "value", "{source}");
        site.as_k8s(at, "deleted", "get /registry/a").await.fails(7, &["has been deleted"]);
        site.nodes[at].kill();
    }
}
