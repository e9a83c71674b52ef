//! Generates self-signed certificates, and keeps them in the files that `etcd --auto-tls` uses. Clients that trust such
//! a file therefore keep working across restarts, a takeover and a rollback.

use std::fs::DirBuilder;
use std::io::{self, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use kv_client::internal::authority::certificate_names;
use kv_client::internal::authority::new_key;
use raft_net::tls::{Identity, TlsError};
use rcgen::{CertificateParams, CertifiedKey, KeyPair};

use crate::config::listen::Port;
use crate::node::atomic_file;

fn paths(port: &Port) -> [PathBuf; 2] {
    ["cert.pem", "key.pem"].map(|name| port.self_signed_dir.join(name))
}

fn is_stored(port: &Port) -> bool {
    paths(port).iter().all(|path| path.exists())
}

/// The stored certificate, or else a temporary one.
pub(super) fn identity(port: &Port) -> Result<Identity, TlsError> {
    if is_stored(port) {
        let [certificate, key] = paths(port);
        return Ok(Identity::from_files(certificate, key));
    }
    let created = generate(port)?;
    Ok(Identity::from_der(created.cert.der().to_vec(), created.signing_key.serialize_der()))
}

/// Stores a new certificate unless there is one. A failure is not fatal, because a node must start on a full disk.
pub(super) fn store_once(port: &Port) -> Result<(), TlsError> {
    if is_stored(port) {
        return Ok(());
    }
    if let Err(error) = store(port, &generate(port)?) {
        let dir = port.self_signed_dir.display();
        tracing::warn!(%error, "cannot write to {dir}, so the self-signed certificate changes at the next start");
    }
    Ok(())
}

fn store(port: &Port, created: &CertifiedKey<KeyPair>) -> io::Result<()> {
    let dir = &port.self_signed_dir;
    DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    let [certificate, key] = paths(port);
    // The certificate comes last, so that a crash never leaves it beside another key.
    _ = std::fs::remove_file(&certificate);
    write(&key, &created.signing_key.serialize_pem())?;
    write(&certificate, &created.cert.pem())
}

fn write(path: &Path, text: &str) -> io::Result<()> {
    atomic_file::replace(path, &path.with_added_extension("tmp"), |mut file| file.write_all(text.as_bytes()))
}

/// The certificate names the port's hosts, and does not expire.
fn generate(port: &Port) -> Result<CertifiedKey<KeyPair>, TlsError> {
    let addresses = port.urls.iter().map(|url| url.address().reachable()).chain([port.advertised.clone()]);
    let mut hosts = vec!["localhost".to_owned()];
    for address in addresses {
        let host = address.parts().0.to_owned();
        if host.is_ascii() && !host.contains('/') {
            hosts.push(host);
        }
    }
    let hosts = certificate_names(hosts.iter().map(String::as_str));
    let create = || {
        let signing_key = new_key()?;
        let cert = CertificateParams::new(hosts)?.self_signed(&signing_key)?;
        Ok(CertifiedKey { cert, signing_key })
    };
    create().map_err(|error: rcgen::Error| TlsError::Options { reason: error.to_string() })
}
