//! Tests which client certificate chains a node accepts: bundles with several paths, unusual OIDs, and X.509 version 1.
//!
//! Client certificates with `CA:EXACT` are validated by a different library, so the tests run with and without that
//! flag.

use std::fs;
use std::path::{Path, PathBuf};

use kv_client::tls::Identity;

use crate::cluster::Cluster;
use crate::listeners::{start, status};
use crate::pki::{TestCa, connector, openssl};

const CA: &str = "basicConstraints=CA:TRUE";
const LEAF: &str = "basicConstraints=CA:FALSE";

/// The x509-cert crate cannot decode any of these.
const UNUSUAL_OIDS: [&str; 3] = [
    "2.999.1",
    "2.40.1",
    "1.3.6.1.4.1.32473.12345678.12345678.12345678.12345678.12345678.12345678.12345678.12345678.12345678",
];

/// A set of client certificate chains, with the expected verdict for each.
struct Chains {
    cluster: Cluster,
    dir: PathBuf,
    trusted: String,
    /// For each client: its chain file, its key file, and whether the node must accept it.
    callers: Vec<(String, String, bool)>,
}

impl Chains {
    fn new() -> Self {
        let cluster = Cluster::plan(1, &[]);
        let dir = cluster.scratch().to_owned();
        for key in ["top", "middle", "own", "other"] {
            openssl(&dir, &format!("ecparam -genkey -name prime256v1 -out {key}.key"));
        }
        Self { cluster, dir, trusted: String::new(), callers: Vec::new() }
    }

    /// Writes the certificate `file`. Its name has the form `KEY-NAME`, where `KEY` selects the private key. `issuer`
    /// is another such file, or empty to self-sign. `options` can override the subject.
    fn issue(&self, file: &str, issuer: &str, extensions: &str, options: &str) {
        let names: String =
            UNUSUAL_OIDS.iter().enumerate().map(|(at, id)| format!("id{at}={id}\n")).collect();
        let settings = format!(
            "oid_section=ids\n[ids]\n{names}[req]\ndistinguished_name=directory\n[directory]\nCN=other\n\
             [own]\n{extensions}"
        );
        fs::write(self.dir.join("settings"), settings).expect("a file of the test");
        let signer = match issuer {
            "" => String::new(),
            _ => format!("-CA {issuer} -CAkey {}", key_of(issuer)),
        };
        let subject_flags = format!("-key {} -subj /CN={file} {options} -out {file}", key_of(file));
        openssl(&self.dir, &format!("req -x509 -config settings -extensions own {signer} {subject_flags}"));
    }

    /// Signs `file` again with X.509 version 1. Keeps its extensions only if `has_extensions`.
    fn downgrade(&self, file: &str, issuer: &str, has_extensions: bool) {
        openssl(&self.dir, &format!("x509 -in {file} -outform der -out der"));
        let der = fs::read(self.dir.join("der")).expect("openssl has written it");
        let parts = parse_der(&parse_der(&der)[0].1);
        let mut fields = parse_der(&parts[0].1);
        // Tag 0xa0 is the version, and 0xa3 the extensions.
        fields.retain(|(tag, _)| *tag != 0xa0 && (has_extensions || *tag != 0xa3));
        let signed = (0x30, encode_der(&fields));
        fs::write(self.dir.join("fields"), encode_der(std::slice::from_ref(&signed)))
            .expect("a file of the test");
        openssl(&self.dir, &format!("dgst -sha256 -sign {} -out signature fields", key_of(issuer)));
        let signature =
            [vec![0], fs::read(self.dir.join("signature")).expect("openssl has written it")].concat();
        let der = encode_der(&[(0x30, encode_der(&[signed, parts[1].clone(), (3, signature)]))]);
        fs::write(self.dir.join("der"), der).expect("a file of the test");
        openssl(&self.dir, "base64 -in der -out text");
        let text = read(&self.dir, "text");
        fs::write(
            self.dir.join(file),
            format!("-----BEGIN CERTIFICATE-----\n{text}-----END CERTIFICATE-----\n"),
        )
        .expect("a file of the test");
    }

    fn trust(&mut self, file: &str) {
        self.trusted += &read(&self.dir, file);
    }

    fn expect(&mut self, is_accepted: bool, sent: &[&str]) {
        let chain = format!("chain+{}", sent.join("+"));
        fs::write(self.dir.join(&chain), sent.iter().map(|file| read(&self.dir, file)).collect::<String>())
            .expect("a file of the test");
        self.callers.push((chain, key_of(sent[0]), is_accepted));
    }

    /// Adds a root CA, an intermediate CA and two client certificates, with and without `CA:EXACT`. `extensions` has
    /// the extra extensions for each of these three levels.
    fn add(&mut self, name: &str, is_accepted: bool, extensions: [&str; 3], subject: &str) {
        let [top, middle] = ["top", "middle"].map(|key| format!("{key}-{name}"));
        self.issue(&top, "", &format!("{CA}\n{}", extensions[0]), &format!("-subj /CN={top}{subject}"));
        self.issue(
            &middle,
            &top,
            &format!("{CA}\n{}", extensions[1]),
            &format!("-subj /CN={middle}{subject}"),
        );
        self.trust(&top);
        for (kind, flag) in [("leaf", LEAF), ("ca", CA)] {
            let client_cert = format!("own-{kind}-{name}");
            self.issue(
                &client_cert,
                &middle,
                &format!("{flag}\n{}", extensions[2]),
                &format!("-subj /CN=own{subject}"),
            );
            self.expect(is_accepted, &[&client_cert, &middle]);
        }
    }

    /// Starts a node and tries each caller. Returns the running node.
    async fn check(mut self) -> Cluster {
        let server_ca = TestCa::new();
        fs::write(self.dir.join("trusted"), &self.trusted).expect("a file of the test");
        let cert_flags = server_ca.node(&self.cluster).flags("client");
        start(&mut self.cluster, &format!("{cert_flags} --client-ca {}/trusted", self.dir.display())).await;
        let mut wrong = Vec::new();
        for (chain, key, is_accepted) in &self.callers {
            let mut options = server_ca.options(None);
            options.identity = Some(Identity::from_files(self.dir.join(chain), self.dir.join(key)));
            let code = status(&connector(options), &self.cluster.nodes[0].client, "/version", "").await;
            if (code == 200) != *is_accepted {
                wrong.push(chain);
            }
        }
        assert!(wrong.is_empty(), "{wrong:#?}\n{}", self.cluster.nodes[0].log());
        self.cluster
    }
}

fn key_of(file: &str) -> String {
    format!("{}.key", file.split('-').next().expect("a split has a first part"))
}

fn read(dir: &Path, file: &str) -> String {
    fs::read_to_string(dir.join(file)).expect("a file of the test")
}

/// Returns the tag and contents of each DER element.
fn parse_der(mut der: &[u8]) -> Vec<(u8, Vec<u8>)> {
    let mut found = Vec::new();
    while !der.is_empty() {
        let (start, length) = match der[1] {
            0x81 => (3, usize::from(der[2])),
            0x82 => (4, usize::from(u16::from_be_bytes([der[2], der[3]]))),
            short => (2, usize::from(short)),
        };
        found.push((der[0], der[start..start + length].to_vec()));
        der = &der[start + length..];
    }
    found
}

fn encode_der(elements: &[(u8, Vec<u8>)]) -> Vec<u8> {
    let mut der = Vec::new();
    for (tag, contents) in elements {
        match u16::try_from(contents.len()).expect("certificates are short").to_be_bytes() {
            [0, low @ ..0x80] => der.extend([*tag, low]),
            [0, low] => der.extend([*tag, 0x81, low]),
            [high, low] => der.extend([*tag, 0x82, high, low]),
        }
        der.extend(contents);
    }
    der
}

#[tokio::test]
#[ignore = "needs openssl"]
async fn a_bundle_with_one_valid_path_is_accepted_in_any_order() {
    let mut chains = Chains::new();
    chains.add("a", true, ["", "", "subjectAltName=DNS:a.test"], "");
    chains.issue("other-root", "", CA, "");
    // These expire later than the valid intermediate, so path building tries them first.
    let same = "-subj /CN=middle-a -days 900";
    chains.issue("other-key", "top-a", CA, same);
    chains.issue("middle-cross", "other-root", CA, same);
    chains.issue("middle-leaf", "top-a", LEAF, same);
    chains.issue("middle-narrow", "top-a", &format!("{CA}\nnameConstraints=permitted;DNS:b.test"), same);
    fs::write(chains.dir.join("flag"), CA).unwrap();
    openssl(&chains.dir, "req -new -key middle.key -subj /CN=middle-a -out request");
    let signer = "-CA top-a -CAkey top.key -set_serial 1";
    openssl(
        &chains.dir,
        &format!("x509 -req -in request {signer} -extfile flag -days -1 -out middle-expired"),
    );
    let others =
        ["other-key", "middle-cross", "other-root", "middle-leaf", "middle-narrow", "middle-expired"];
    for client_cert in ["own-leaf-a", "own-ca-a"] {
        for at in 0..=others.len() {
            chains.expect(true, &[&[client_cert], &others[..at], &["middle-a"], &others[at..]].concat());
        }
        chains.expect(false, &[&[client_cert], &others[..]].concat());
    }
    chains.check().await;
}

#[tokio::test]
#[ignore = "needs openssl"]
async fn a_harmless_unusual_oid_is_ignored_anywhere_in_the_chain() {
    let mut chains = Chains::new();
    for (at, id) in UNUSUAL_OIDS.iter().enumerate() {
        let extensions = format!(
            "{id}=ASN1:NULL\n{id}.1=ASN1:NULL\ncertificatePolicies={id}\nextendedKeyUsage=clientAuth,{id}\n\
             subjectAltName=DNS:a.test,RID:{id},otherName:{id};UTF8:a\nauthorityInfoAccess={id};URI:http://a.test"
        );
        let constrained = format!("{extensions}\nnameConstraints=permitted;DNS:a.test");
        chains.add(&format!("in-root{at}"), true, [&constrained, "", ""], "");
        chains.add(&format!("in-middle{at}"), true, ["", &constrained, ""], "");
        chains.add(
            &format!("in-own{at}"),
            true,
            ["nameConstraints=permitted;DNS:a.test", "", &extensions],
            "",
        );
        chains.add(&format!("in-subjects{at}"), true, ["", "", ""], &format!("/id{at}=a+O=b"));
    }
    chains.check().await;
}

#[tokio::test]
#[ignore = "needs openssl"]
async fn an_unusual_id_lifts_no_restriction() {
    let mut chains = Chains::new();
    for (at, id) in UNUSUAL_OIDS.iter().enumerate() {
        for level in 0..3 {
            let critical = format!("{id}=critical,ASN1:NULL");
            let mut extensions = [""; 3];
            extensions[level] = &critical;
            chains.add(&format!("critical{at}{level}"), false, extensions, "");
        }
        let required = format!("certificatePolicies={id}\npolicyConstraints=requireExplicitPolicy:0");
        chains.add(&format!("policy{at}"), true, ["", &required, &format!("certificatePolicies={id}")], "");
        chains.add(
            &format!("no-policy{at}"),
            false,
            ["", &required, &format!("certificatePolicies={id}.1")],
            "",
        );
        chains.add(&format!("purpose{at}"), false, ["", "", &format!("extendedKeyUsage={id}")], "");
        let names = format!("subjectAltName=DNS:b.test,RID:{id}");
        chains.add(&format!("name{at}"), false, ["nameConstraints=permitted;DNS:a.test", "", &names], "");
    }
    chains.check().await.nodes[0].wait_for_log("unsupported critical extension 2.999.1:").await;
}

#[tokio::test]
#[ignore = "needs openssl"]
async fn name_constraints_do_not_reject_an_x509_v1_client() {
    let mut chains = Chains::new();
    for (at, (constraints, is_accepted)) in [
        ("critical,permitted;DNS:.a.test", true),
        ("excluded;DNS:.a.test", true),
        ("DER:3006a10430028200", true),
        ("permitted;dirName:directory", true),
        ("permitted;IP:10.0.0.0/255.0.0.0\nextendedKeyUsage=critical,clientAuth", true),
        ("permitted;DNS:a.test\nsubjectAltName=critical,DNS:a.test", true),
        ("critical,permitted;dirName:directory", false),
        ("DER:30020500", false),
    ]
    .into_iter()
    .enumerate()
    {
        let [top, client_cert] = ["top", "own"].map(|key| format!("{key}-{at}"));
        chains.issue(&top, "", &format!("{CA}\nnameConstraints={constraints}"), "");
        chains.trust(&top);
        chains.issue(&client_cert, &top, LEAF, "");
        chains.downgrade(&client_cert, &top, false);
        chains.expect(is_accepted, &[&client_cert]);
    }
    // Version 1 allows no extensions. If a certificate has SANs anyway, name constraints still apply to them.
    chains.issue("own-named", "top-5", "subjectAltName=DNS:b.test", "");
    chains.downgrade("own-named", "top-5", true);
    chains.expect(false, &["own-named"]);
    chains.check().await;
}

#[tokio::test]
#[ignore = "needs openssl"]
async fn an_x509_v1_intermediate_is_rejected() {
    let mut chains = Chains::new();
    chains.add("a", true, [""; 3], "");
    for (old, has_extensions) in [("middle-with-flag", true), ("middle-bare", false)] {
        chains.issue(old, "top-a", CA, "-subj /CN=middle-a -days 900");
        chains.downgrade(old, "top-a", has_extensions);
        for client_cert in ["own-leaf-a", "own-ca-a"] {
            chains.expect(false, &[client_cert, old]);
            chains.expect(true, &[client_cert, old, "middle-a"]);
        }
    }
    chains.check().await.nodes[0].wait_for_log("intermediate CA, but does not use X.509 version 3").await;
}
