//! The machines that `kvd init` takes, and the names in their certificates.

use raft_net::internal::expiries_in;

use super::*;

const KUSTOMIZATION: &str = include_str!("../../../deploy/kustomization.yaml");

async fn assert_valid_for(site: &Site, names: &[&str]) {
    site.wait_until_ready(0, "prod/root.context").await;
    for name in names {
        let client = &site.nodes[0].client;
        let arguments =
            format!("-sS --noproxy * --cacert prod/ca.pem --connect-to ::{client} https://{name}/livez");
        run(site.command(Command::new(programs::require("curl")), &arguments)).await.succeeds();
    }
}

#[tokio::test]
async fn a_pod_is_valid_for_the_names_that_kubernetes_publishes() {
    let (earlier, rest) = KUSTOMIZATION.split_once("- name: KV_TLS_HOSTS").unwrap();
    let mut hosts = rest.split('"').nth(1).unwrap().replace(['\\', '\n', ' '], "");
    for (variable, value) in [("POD", "kvd-0"), ("NAMESPACE", "store"), ("CLUSTER_DOMAIN", "cluster.local")] {
        assert!(earlier.contains(&format!("- name: {variable}\n")), "{variable} must be defined first");
        hosts = hosts.replace(&format!("$({variable})"), value);
    }
    let mut site = Site::init(1).await;
    let mut command = site.command(kvd(), "run --config prod/kvd.toml --dir data");
    site.nodes[0].spawn(command.env("KV_TLS_HOSTS", hosts)).unwrap();
    let service = ["kvd", "kvd.store", "kvd.store.svc", "kvd.store.svc.cluster.local"];
    let pod = ["kvd-0.kvd.store", "kvd-0.kvd.store.svc", "kvd-0.kvd.store.svc.cluster.local"];
    assert_valid_for(&site, &[&service[..], &pod].concat()).await;
}

#[tokio::test]
async fn no_certificate_name_has_a_final_dot() {
    let mut site = Site::init(1).await;
    site.kvctl("cert node n1 --host db.test.,db.test").await.succeeds();
    let mut names = expiries_in(&site.path("certs/n1.pem")).remove(0).hosts;
    names.sort();
    assert_eq!(names, ["db.test", "node.kvd"]);

    let url = format!("https://{}:7102", site.nodes[0].name);
    let flags =
        format!("--listen-client-urls {url} --advertise-client-urls https://db.test.:7102 --auto-tls");
    let peer = format!("http://{}:7202", site.nodes[0].name);
    let peers = format!(
        "--listen-peer-urls {peer} --initial-advertise-peer-urls {peer} --initial-cluster default={peer}"
    );
    let mut command = site.command(kvd(), &format!("etcd --data-dir etcd {flags} {peers}"));
    site.nodes[0].spawn(&mut command).unwrap();
    let path = site.path("etcd/fixtures/client/cert.pem");
    let certificate = eventually("a self-signed certificate", async || expiries_in(&path).pop()).await;
    assert!(certificate.hosts.contains(&"db.test".to_owned()), "{:?}", certificate.hosts);
    site.nodes[0].kill();

    let flags = "--advertise-client db.test.:7101 --tls-hosts balancer.test.";
    let mut command = site.command(kvd(), &format!("run --config prod/kvd.toml --dir data {flags}"));
    site.nodes[0].spawn(&mut command).unwrap();
    site.nodes[0].wait_for_log("db.test.:7101").await;
    assert_valid_for(&site, &["db.test", "db.test.", "balancer.test"]).await;
}

#[tokio::test]
async fn init_warns_of_an_even_number_of_machines() {
    let site = Site::init(1).await;
    let two = site.kvd("init two a.test. b.test").await.succeeds();
    assert!(two.err.contains("2 machines need 2 for a quorum, so writes stop if 1 of them fails"), "{two:?}");
    assert!(site.read("two/root.context").contains("a.test.:7101"), "an address keeps its final dot");
    let four = site.kvd("init four a b c d").await.succeeds();
    assert!(four.err.contains("if 2 of them fail, as with 3: use 5"), "{four:?}");
    assert_eq!(site.kvd("init three a b c").await.succeeds().err, "");
    site.kvd("init same a.test a.test. b").await.fails(2, &["a.test. is listed twice"]);
}
