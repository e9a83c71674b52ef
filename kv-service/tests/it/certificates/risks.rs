//! Tests the warnings about valid TLS settings that admit more clients than an operator would expect.

use rcgen::{BasicConstraints, IsCa};

use super::kinds::config;
use crate::cluster::Cluster;
use crate::listeners::{start, wait_ready, words};
use crate::pki::{TestCa, host};

const OUTDATED_CRL_WARNING: &str = "the CRL is outdated (an update was due at 2021-01-01";
const CAN_SIGN_WARNING: &str = "has CA:TRUE";
const NO_CA_WARNING: &str = "has no CA";

fn config_warnings(cluster: &Cluster, flags: &str) -> String {
    let (code, errors) = config(cluster, flags);
    assert_eq!(code, Some(0), "{errors}");
    errors
}

#[tokio::test]
async fn only_an_outdated_crl_causes_a_warning() {
    let mut cluster = Cluster::plan(1, &[]);
    let ca = TestCa::new();
    let flags = format!("{} --client-crl {}", ca.flags("client", &cluster), ca.revoke(&[], false));
    assert_eq!(config_warnings(&cluster, &flags), "");
    start(&mut cluster, &flags).await;
    let node = &cluster.nodes[0];
    wait_ready(&ca.connector(None), &node.client).await;
    assert!(
        [CAN_SIGN_WARNING, NO_CA_WARNING, "outdated"].iter().all(|text| !node.log().contains(text)),
        "{}",
        node.log()
    );

    ca.revoke_until(2021, &[], false);
    node.wait_for_log(OUTDATED_CRL_WARNING).await;
    let client = ca.client("ann").flags("tls");
    let doctor = format!("--tls-ca {} {client} --tls-verify-host doctor --seconds 0", ca.file());
    assert!(cluster.kvctl(&words(&doctor)).await.out.contains(OUTDATED_CRL_WARNING));
    assert!(config_warnings(&cluster, &flags).contains(OUTDATED_CRL_WARNING));
}

#[tokio::test]
async fn a_node_warns_if_its_key_can_sign_certificates() {
    let mut cluster = Cluster::plan(1, &[]);
    let ca = TestCa::new();
    let cert = ca.issue_with("node", &[host(&cluster)], |params| {
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    });
    let flags = format!("{} --client-ca {}", cert.flags("client"), ca.file());
    assert!(config_warnings(&cluster, &flags).contains(CAN_SIGN_WARNING));
    start(&mut cluster, &flags).await;
    cluster.nodes[0].wait_for_log(CAN_SIGN_WARNING).await;
}

#[tokio::test]
async fn a_client_port_without_a_ca_warns_unless_it_is_on_loopback() {
    for (listener, is_reachable) in [("127.0.0.1:0", false), ("0.0.0.0:0", true)] {
        let mut cluster = Cluster::plan(1, &[]);
        let ca = TestCa::new();
        let urls = format!("https://{},https://{listener}", cluster.nodes[0].client);
        let flags = format!("--listen-client {urls} {}", ca.node(&cluster).flags("client"));
        start(&mut cluster, &flags).await;
        assert_eq!(cluster.nodes[0].log().contains(NO_CA_WARNING), is_reachable);
    }
}

#[tokio::test]
async fn doctor_notes_a_plaintext_peer_port_and_a_missing_backup() {
    let mut cluster = Cluster::plan(1, &[]);
    let ca = TestCa::new();
    let flags = ca.flags("client", &cluster);
    start(&mut cluster, &flags).await;
    let node = &cluster.nodes[0];
    wait_ready(&ca.connector(None), &node.client).await;
    let client = ca.client("ann").flags("tls");
    let doctor = format!("--tls-ca {} {client} --tls-verify-host doctor --seconds 0", ca.file());
    let output = cluster.kvctl(&words(&doctor)).await.out;
    assert!(output.contains(&format!("Note: TLS is off at http://{}. ", node.peer)), "{output}");
    assert!(output.contains("Note: continuous backup is off"), "{output}");
}
