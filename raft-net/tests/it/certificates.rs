//! Tests certification path building and expiry reporting, using one node's TLS files.

mod expiries;
mod search;

use std::fs;

use raft_net::tls::{Identity, Tls, TlsOptions};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, date_time_ymd};
use tempfile::TempDir;

const DEFAULT_EXPIRY_YEAR: i32 = 3000;

/// A name and a key, from which a test creates certificates.
#[derive(Clone)]
struct Subject {
    params: CertificateParams,
    key: String,
}

impl Subject {
    fn new(name: &str) -> Self {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.not_after = date_time_ymd(DEFAULT_EXPIRY_YEAR, 1, 1);
        Self { params, key: KeyPair::generate().unwrap().serialize_pem() }
    }

    fn with(&self, change: impl FnOnce(&mut CertificateParams)) -> Self {
        let mut changed = self.clone();
        change(&mut changed.params);
        changed
    }

    fn until(&self, year: i32) -> Self {
        self.with(|params| params.not_after = date_time_ymd(year, 1, 1))
    }

    fn signed_by(&self, issuer: &Self) -> String {
        let issuer = Issuer::from_params(&issuer.params, KeyPair::from_pem(&issuer.key).unwrap());
        self.params.signed_by(&KeyPair::from_pem(&self.key).unwrap(), &issuer).unwrap().pem()
    }

    fn self_signed(&self) -> String {
        self.signed_by(self)
    }
}

/// Writes the files `ca`, `leaf` and `key`, and returns the options that name them.
fn write(dir: &TempDir, trusted: &[String], leaf: &Subject, chain: &[String]) -> TlsOptions {
    let file = |name: &str, text: &str| {
        let path = dir.path().join(name);
        fs::write(&path, text).unwrap();
        path
    };
    let mut options = TlsOptions::default();
    options.authority = Some(file("ca", &trusted.concat()));
    options.identity = Some(Identity::from_files(file("own", &chain.concat()), file("key", &leaf.key)));
    options
}

fn load(trusted: &[String], leaf: &Subject, chain: &[String]) -> (Tls, TempDir) {
    let dir = tempfile::tempdir().unwrap();
    (Tls::load(write(&dir, trusted, leaf, chain)).unwrap(), dir)
}
