//! Tests the warnings about valid TLS settings that admit more clients than an operator would expect.

use rcgen::{BasicConstraints, IsCa};

use super::kinds::config;
use crate::cluster::Cluster;
use crate::listeners::{ready, start, words};
use crate::pki::{Authority, host};

const OUTDATED: &str = "the CRL is outdated (an update was due at 2021-01-01";
const SIGNS: &str = "has CA:TRUE";
const OPEN: &str = "has no CA";

fn warnings_of_config(cluster: &Cluster, flags: &str) -> String {
    let (code, errors) = config(cluster, flags);
    assert_eq!(code, Some(0), "{errors}");
    errors
}

#[tokio::test]
async fn an_outdated_revocation_list_gets_a_warning_and_a_current_one_gets_none() {
    let mut cluster = Cluster::plan(1, &[]);
    let authority = Authority::new();
    let flags =
        format!("{} --client-crl {}", authority.flags("client", &cluster), authority.revoke(&[], false));
    assert_eq!(warnings_of_config(&cluster, &flags), "");
    start(&mut cluster, &flags).await;
    let node = &cluster.nodes[0];
    ready(&authority.connector(None), &node.client).await;
    assert!([SIGNS, OPEN, "outdated"].iter().all(|text| !node.log().contains(text)), "{}", node.log());

    authority.revoke_until(2021, &[], false);
    node.says(OUTDATED).await;
    let client = authority.client("ann").flags("tls");
    let doctor = format!("--tls-ca {} {client} --tls-verify-host doctor --seconds 0", authority.file());
    assert!(cluster.kvctl(&words(&doctor)).await.out.contains(OUTDATED));
    assert!(warnings_of_config(&cluster, &flags).contains(OUTDATED));
}

#[tokio::test]
async fn a_node_warns_if_its_key_can_sign_certificates() {
    let mut cluster = Cluster::plan(1, &[]);
    let authority = Authority::new();
    let own = authority.issue_with("node", &[host(&cluster)], |params| {
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    });
    let flags = format!("{} --client-ca {}", own.flags("client"), authority.file());
    assert!(warnings_of_config(&cluster, &flags).contains(SIGNS));
    start(&mut cluster, &flags).await;
    cluster.nodes[0].says(SIGNS).await;
}

#[tokio::test]
async fn a_client_port_without_an_authority_warns_if_other_machines_reach_it() {
    for (listener, is_reachable) in [("127.0.0.1:0", false), ("0.0.0.0:0", true)] {
        let mut cluster = Cluster::plan(1, &[]);
        let own = Authority::new();
        let urls = format!("https://{},https://{listener}", cluster.nodes[0].client);
        let flags = format!("--listen-client {urls} {}", own.node(&cluster).flags("client"));
        start(&mut cluster, &flags).await;
        assert_eq!(cluster.nodes[0].log().contains(OPEN), is_reachable);
    }
}
