//! Creates certificates like those of an etcd deployment. Unlike kvd's node certificates, they lack the name
//! `node.kvd`.

use std::cell::Cell;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use kv_client::TcpConnector;
use kv_client::tls::{Identity, Servers, Tls, TlsConnector, TlsOptions};
use rcgen::ExtendedKeyUsagePurpose::{self, ClientAuth, ServerAuth};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DnType, IsCa, Issuer, KeyIdMethod,
    KeyPair, RevokedCertParams, date_time_ymd,
};
use tempfile::TempDir;

use crate::cluster::Cluster;

pub(crate) const SERVER_AND_CLIENT: &[ExtendedKeyUsagePurpose] = &[ServerAuth, ClientAuth];

pub(crate) struct TestCa {
    dir: TempDir,
    issuer: Issuer<'static, KeyPair>,
    serial: Cell<u64>,
}

/// The files of a certificate.
pub(crate) struct IssuedCert {
    pub(crate) certificate: String,
    pub(crate) key: String,
    serial: u64,
}

impl TestCa {
    pub(crate) fn new() -> Self {
        Self::with(|_| {})
    }

    pub(crate) fn with(customize: impl FnOnce(&mut CertificateParams)) -> Self {
        let (mut params, key) = (CertificateParams::default(), KeyPair::generate().expect("a key"));
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        customize(&mut params);
        let certificate = params.self_signed(&key).expect("valid parameters");
        let dir = tempfile::tempdir().expect("a directory for the test");
        let new = Self { dir, issuer: Issuer::new(params, key), serial: Cell::new(0x80) };
        new.write("ca.crt", certificate.pem());
        new
    }

    pub(crate) fn file(&self) -> String {
        self.dir.path().join("ca.crt").display().to_string()
    }

    fn write(&self, name: &str, contents: impl AsRef<[u8]>) -> String {
        let path = self.dir.path().join(name);
        fs::write(&path, contents).expect("a file of the test");
        path.display().to_string()
    }

    pub(crate) fn issue(
        &self,
        name: &str,
        hosts: &[&str],
        purposes: &[ExtendedKeyUsagePurpose],
    ) -> IssuedCert {
        self.issue_with(name, hosts, |params| params.extended_key_usages = purposes.to_vec())
    }

    pub(crate) fn issue_with(
        &self,
        name: &str,
        hosts: &[&str],
        customize: impl FnOnce(&mut CertificateParams),
    ) -> IssuedCert {
        let (serial, key) = (self.serial.replace(self.serial.get() + 1), KeyPair::generate().expect("a key"));
        let hosts: Vec<_> = hosts.iter().map(|&host| host.to_owned()).collect();
        let mut params = CertificateParams::new(hosts).expect("valid hosts");
        params.distinguished_name.push(DnType::CommonName, name);
        params.serial_number = Some(serial.into());
        customize(&mut params);
        let certificate = params.signed_by(&key, &self.issuer).expect("valid parameters");
        let certificate = self.write(&format!("{serial}.crt"), certificate.pem());
        IssuedCert { certificate, key: self.write(&format!("{serial}.key"), key.serialize_pem()), serial }
    }

    /// Returns the CA's own certificate and key, for a client to present.
    pub(crate) fn as_client_cert(&self) -> IssuedCert {
        IssuedCert {
            certificate: self.file(),
            key: self.write("ca.key", self.issuer.key().serialize_pem()),
            serial: 0,
        }
    }

    pub(crate) fn client(&self, name: &str) -> IssuedCert {
        self.issue(name, &[], &[ClientAuth])
    }

    /// One certificate for all nodes. Their connections come from 127.0.0.1.
    pub(crate) fn node(&self, cluster: &Cluster) -> IssuedCert {
        self.issue("node", &[host(cluster), "127.0.0.1", "::1", "localhost"], SERVER_AND_CLIENT)
    }

    /// Replaces the CRL, and returns its path.
    pub(crate) fn revoke(&self, revoked: &[&IssuedCert], as_der: bool) -> String {
        self.revoke_until(2999, revoked, as_der)
    }

    /// Like [`revoke`](Self::revoke), with the year of the next update.
    pub(crate) fn revoke_until(&self, year: i32, revoked: &[&IssuedCert], as_der: bool) -> String {
        let entry = |issued: &&IssuedCert| RevokedCertParams {
            serial_number: issued.serial.into(),
            revocation_time: date_time_ymd(2020, 1, 1),
            reason_code: None,
            invalidity_date: None,
        };
        let params = CertificateRevocationListParams {
            this_update: date_time_ymd(2020, 1, 1),
            next_update: date_time_ymd(year, 1, 1),
            crl_number: 1.into(),
            issuing_distribution_point: None,
            revoked_certs: revoked.iter().map(entry).collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        let list = params.signed_by(&self.issuer).expect("valid parameters");
        self.write("crl", if as_der { list.der().to_vec() } else { list.pem().expect("a list").into() })
    }

    /// Returns the options for a client that trusts this CA.
    pub(crate) fn options(&self, identity: Option<&IssuedCert>) -> TlsOptions {
        let mut options = TlsOptions::default();
        (options.authority, options.servers) = (Some(self.file().into()), Servers::Host);
        options.identity = identity
            .map(|identity| Identity::from_files((&identity.certificate).into(), (&identity.key).into()));
        options
    }

    pub(crate) fn connector(&self, identity: Option<&IssuedCert>) -> TlsConnector<TcpConnector> {
        connector(self.options(identity))
    }

    /// Returns the flags that enable mutual TLS on `port` with this CA.
    pub(crate) fn flags(&self, port: &str, cluster: &Cluster) -> String {
        format!("{} --{port}-ca {}", self.node(cluster).flags(port), self.file())
    }
}

impl IssuedCert {
    pub(crate) fn flags(&self, prefix: &str) -> String {
        format!("--{prefix}-cert {} --{prefix}-key {}", self.certificate, self.key)
    }
}

pub(crate) fn connector(options: TlsOptions) -> TlsConnector<TcpConnector> {
    TlsConnector::new(TcpConnector, Arc::new(Tls::load(options).expect("valid certificates")))
}

/// Runs the program `openssl` in a directory, for the kinds of certificates that rcgen does not create.
pub(crate) fn openssl(dir: &Path, line: &str) {
    let output = Command::new(crate::testkit::programs::require("openssl"))
        .args(line.split_whitespace())
        .current_dir(dir)
        .output();
    let output = output.expect("openssl is installed");
    assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
}

/// The host of all nodes.
pub(crate) fn host(cluster: &Cluster) -> &str {
    cluster.nodes[0].peer.split_once(':').expect("an address").0
}
