//! Tests unusual certificates, and how `kvd config` and a starting node report the unsupported ones.

use crate::cluster::{Cluster, kvd};
use crate::listeners::{start, words};
use crate::pki::{host, openssl};

const P256: &str = "-newkey ec -pkeyopt ec_paramgen_curve:P-256";
const P521: &str = "-newkey ec -pkeyopt ec_paramgen_curve:P-521";
const LEAF: &str = "-addext basicConstraints=CA:FALSE";

/// Creates a CA and one certificate for all nodes. Returns the flags of the peer port.
fn peer_flags(cluster: &Cluster, ca_options: &str, cert_options: &str) -> String {
    let (dir, hosts) = (cluster.scratch(), format!("IP:{},IP:127.0.0.1,DNS:*.etcd", host(cluster)));
    openssl(dir, &format!("req -x509 {ca_options} -nodes -subj /CN=ca -keyout ca.key -out ca"));
    let signed = format!("-CA ca -CAkey ca.key -addext subjectAltName={hosts}");
    openssl(dir, &format!("req -x509 {cert_options} -nodes -subj /CN=node {signed} -keyout key -out own"));
    format!("--peer-ca {0}/ca --peer-cert {0}/own --peer-key {0}/key", dir.display())
}

/// Returns the exit code and the errors of `kvd config`.
pub(super) fn config(cluster: &Cluster, flags: &str) -> (Option<i32>, String) {
    let output = kvd().args(["config", "--peer", &cluster.nodes[0].peer]).args(words(flags)).output();
    let output = output.expect("kvd starts");
    (output.status.code(), String::from_utf8_lossy(&output.stderr).into_owned())
}

#[tokio::test]
#[ignore = "needs openssl"]
async fn nodes_form_a_cluster_with_unusual_certificates_that_etcd_accepts() {
    for (ca_options, cert_options) in [
        (P256, format!("{P256} -addext basicConstraints=CA:TRUE")),
        (P256, format!("{P256} {LEAF} -sha512")),
        (P256, format!("{P256} {LEAF} -addext extendedKeyUsage=anyExtendedKeyUsage")),
        (P256, format!("{P256} {LEAF} -addext certificatePolicies=critical,1.2.3")),
        (P521, format!("{P521} {LEAF}")),
    ] {
        let mut cluster = Cluster::plan(2, &["--peer-allowed-host", "etcd-0.etcd"]);
        let flags = peer_flags(&cluster, ca_options, &cert_options);
        let (code, errors) = config(&cluster, &flags);
        let warnings: Vec<_> = errors.lines().map(|line| line.contains("has CA:TRUE")).collect();
        let expected = if cert_options.contains(LEAF) { vec![] } else { vec![true] };
        assert_eq!((code, warnings), (Some(0), expected), "{cert_options}: {errors}");
        start(&mut cluster, &flags).await;
        assert!(cluster.client().put("key", "value").await.is_ok(), "{cert_options}");
    }
}

#[tokio::test]
#[ignore = "needs openssl"]
async fn a_chain_that_other_nodes_refuse_is_named_and_the_node_still_starts() {
    for (ca_options, cert_options, kind, remedy) in [
        (P256, "-sha1", "signed with ecdsa-with-SHA1", "-sha256"),
        ("-newkey rsa:1024", "", "with 1024 bits", "openssl genpkey"),
        ("-newkey ed448", "", "a key of type id-Ed448", "openssl genpkey"),
        (P256, "-addext 1.2.3.4=critical,DER:0500", "critical extension 1.2.3.4", "reissue it without"),
        (
            P256,
            "-addext extendedKeyUsage=serverAuth",
            "lacks the extended key usage clientAuth",
            "reissue it",
        ),
        (
            P256,
            "-addext 2.25.329800735698586629295641978511506172918=DER:0500",
            "cannot be decoded",
            "reissue it",
        ),
        (&format!("{P256} {LEAF}"), "", "\"CN=ca\" is not a CA", "CA:TRUE"),
    ] {
        let mut cluster = Cluster::plan(1, &[]);
        let flags = peer_flags(&cluster, ca_options, &format!("{P256} {LEAF} {cert_options}"));
        let (code, text) = config(&cluster, &flags);
        assert!(code == Some(1) && text.contains(kind) && text.contains(remedy), "{kind}: {code:?} {text}");
        start(&mut cluster, &flags).await;
        cluster.client().put("key", "value").await.unwrap();
        assert!(cluster.nodes[0].log().contains(kind), "{kind}");
    }
}

#[test]
#[ignore = "needs openssl"]
fn kvd_config_checks_the_host_and_the_key_and_only_warns_of_a_missing_file() {
    let cluster = Cluster::plan(1, &[]);
    let (flags, dir) = (peer_flags(&cluster, P256, P256), cluster.scratch().display());
    for (flags, expected, part) in [
        (
            format!("{flags} --advertise-peer other.test:1 --join other.test:1"),
            1,
            "not valid for name \"other.test\"",
        ),
        (flags.replace("/key", "/ca.key"), 1, "cannot use the certificate with its key"),
        (flags.replace("/key", "/absent"), 0, "warning: "),
        (format!("--tls-ca {dir}/ca --tls-cert {dir}/own --tls-key {dir}/key"), 1, "node.kvd"),
    ] {
        let (code, text) = config(&cluster, &flags);
        assert!(code == Some(expected) && text.contains(part), "{flags}: {code:?} {text}");
    }
}
