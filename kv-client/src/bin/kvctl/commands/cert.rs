//! `kvctl cert`: issues TLS certificates. One directory holds the CA and every certificate that it signed.

use std::fs::OpenOptions;
use std::io::{ErrorKind, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, bail, ensure};
use clap::{Args, Subcommand};
use kv_client::escape::printable;
use kv_client::input::arguments::items;
use kv_client::tls::{NODE_NAME, expiries_in, read_pem};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PublicKeyData,
};

use crate::output;

/// The common name of the certificate authority (CA).
const CA_NAME: &str = "kvd authority";
const CA_FILE_STEM: &str = "ca";

/// The lifetime of the CA certificate.
const CA_DAYS: u32 = 3650;

/// How far certificates are backdated, so that a machine with a slow clock accepts them immediately.
const MAX_CLOCK_SKEW: Duration = Duration::from_secs(3600);

const DAY: Duration = Duration::from_secs(24 * 3600);

#[derive(Debug, Subcommand)]
pub(crate) enum CertCommand {
    /// Create a node certificate
    ///
    /// Start the node with --tls-ca DIR/ca.pem --tls-cert DIR/NAME.pem --tls-key DIR/NAME-key.pem.
    Node {
        #[command(flatten)]
        common: Common,
        /// Host names and IP addresses (SANs) to include in the certificate. By default, kvctl does not verify them
        #[arg(long = "host", value_name = "HOST,..", value_delimiter = ',')]
        hosts: Vec<String>,
    },
    /// Create a client certificate
    ///
    /// Use it with kvctl --tls-ca DIR/ca.pem --tls-cert DIR/NAME.pem --tls-key DIR/NAME-key.pem.
    Client {
        #[command(flatten)]
        common: Common,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Common {
    /// Node or client name
    name: String,
    /// Output directory. If it has no CA yet, one is created; keep the CA's key, ca-key.pem, secret
    #[arg(long, value_name = "DIR", default_value = "certs")]
    dir: PathBuf,
    /// Days until the certificate expires
    #[arg(long, value_name = "DAYS", default_value_t = 825,
          value_parser = clap::value_parser!(u32).range(..=36_500))]
    days: u32,
}

pub(crate) fn cert(command: CertCommand) -> Result<()> {
    let (common, alt_names, usages) = match command {
        CertCommand::Node { common, hosts } => {
            let mut hosts = items(hosts);
            hosts.push(NODE_NAME.to_owned());
            // A node also connects to other nodes, so its certificate must be valid for a TLS client too.
            (common, hosts, vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth])
        }
        CertCommand::Client { common } => (common, Vec::new(), vec![ExtendedKeyUsagePurpose::ClientAuth]),
    };
    let Common { name, dir, days } = common;
    std::fs::create_dir_all(&dir).with_context(|| dir.display().to_string())?;
    for path in cert_and_key_paths(&dir, &name) {
        ensure!(
            !path.exists(),
            "{} already exists. To renew a certificate, first move the old certificate and key to another \
             directory",
            path.display()
        );
    }
    let issuer = load_or_create_ca(&dir, days)?;
    let mut params = params(&name, alt_names, days)?;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = usages;
    // Strict verifiers, such as Python 3.13's, require this extension.
    params.use_authority_key_identifier_extension = true;
    let key = KeyPair::generate()?;
    save(&dir, &name, &params.signed_by(&key, &issuer)?.pem(), &key)
}

/// Checks that `key` belongs to a CA in the file at `path`, which holds two CAs during a rotation. That CA must not have
/// expired, and gets a warning if it expires within `days`. It must be named [`CA_NAME`], because new certificates
/// always give that name as their issuer.
fn check_ca(path: &Path, key: &KeyPair, days: u32) -> Result<()> {
    let mut certificates = expiries_in(path);
    let path = printable(&path.to_string_lossy()).into_owned();
    certificates.retain(|ca| ca.public_key == key.subject_public_key_info());
    ensure!(
        !certificates.is_empty(),
        "{path} is missing, or has no certificate for the {CA_FILE_STEM}-key.pem beside it: copy both files of the \
         current CA into this directory, or use that CA's --dir"
    );
    let kvctl_cas = certificates.iter().filter(|ca| ca.subject == format!("CN={CA_NAME}"));
    let Some(expiry) = kvctl_cas.map(|ca| ca.at).max() else {
        bail!(
            "{path} is not a CA created by kvctl: sign with the tool that created it, or choose another --dir"
        );
    };
    let Ok(remaining) = expiry.duration_since(SystemTime::now()) else {
        bail!(
            "the CA {path} has expired: create a new CA with another --dir, and install it on all nodes and clients"
        );
    };
    if remaining < DAY * days {
        let remaining = remaining.as_secs() / DAY.as_secs();
        say!(
            "warning: the CA {path} expires in {remaining} days, and the new certificate will stop working then"
        );
    }
    Ok(())
}

fn load_or_create_ca(dir: &Path, days: u32) -> Result<Issuer<'static, KeyPair>> {
    let mut params = params(CA_NAME, Vec::new(), CA_DAYS)?;
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    let [certificate, path] = cert_and_key_paths(dir, CA_FILE_STEM);
    let key = match read_pem(&path) {
        Ok(pem) => {
            let key = KeyPair::from_pem(&pem).with_context(|| path.display().to_string())?;
            check_ca(&certificate, &key, days)?;
            key
        }
        Err(error) if error.kind() == ErrorKind::NotFound => {
            ensure!(
                !certificate.exists(),
                "{} is missing. This CA key is needed to sign the cluster's certificates",
                path.display()
            );
            let key = KeyPair::generate()?;
            save(dir, CA_FILE_STEM, &params.self_signed(&key)?.pem(), &key)?;
            key
        }
        Err(error) => return Err(error).with_context(|| path.display().to_string()),
    };
    Ok(Issuer::new(params, key))
}

fn params(name: &str, alt_names: Vec<String>, days: u32) -> Result<CertificateParams> {
    let mut params = CertificateParams::new(alt_names)?;
    let now = SystemTime::now();
    params.distinguished_name.remove(DnType::CommonName);
    params.distinguished_name.push(DnType::CommonName, name);
    params.not_before = (now - MAX_CLOCK_SKEW).into();
    params.not_after = (now + DAY * days).into();
    Ok(params)
}

fn cert_and_key_paths(dir: &Path, name: &str) -> [PathBuf; 2] {
    [dir.join(format!("{name}.pem")), dir.join(format!("{name}-key.pem"))]
}

/// Writes a certificate and its key. Existing files are never replaced.
fn save(dir: &Path, name: &str, certificate: &str, key: &KeyPair) -> Result<()> {
    let paths = cert_and_key_paths(dir, name);
    let contents = [(certificate, 0o644), (&*key.serialize_pem(), 0o600)];
    // The key is written last, because `load_or_create_ca` assumes that the certificate exists if the key exists.
    for (path, (text, mode)) in paths.iter().zip(contents) {
        let created = OpenOptions::new().write(true).create_new(true).mode(mode).open(path);
        let written = created.and_then(|mut file| file.write_all(text.as_bytes()));
        written.with_context(|| path.display().to_string())?;
    }
    for path in paths {
        output::message(format_args!("created {}", printable(&path.to_string_lossy())))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn issue(dir: &Path, name: &str) -> Result<()> {
        cert(CertCommand::Client { common: Common { name: name.to_owned(), dir: dir.to_owned(), days: 1 } })
    }

    #[test]
    fn only_the_key_of_a_certificate_in_the_ca_file_signs() {
        let old = tempfile::tempdir().unwrap();
        let new = tempfile::tempdir().unwrap();
        issue(old.path(), "first").unwrap();
        issue(new.path(), "first").unwrap();
        let ca = old.path().join("ca.pem");
        let new_ca = read_pem(&new.path().join("ca.pem")).unwrap();
        std::fs::write(&ca, new_ca.clone() + &read_pem(&ca).unwrap()).unwrap();
        issue(old.path(), "during").unwrap();
        std::fs::write(&ca, new_ca).unwrap();
        let refusal = issue(old.path(), "after").unwrap_err().to_string();
        assert!(refusal.contains("no certificate for the ca-key.pem"), "{refusal}");
        std::fs::copy(new.path().join("ca-key.pem"), old.path().join("ca-key.pem")).unwrap();
        issue(old.path(), "after").unwrap();
    }

    #[test]
    fn an_expired_or_foreign_ca_is_rejected() {
        for (name, reason) in [(CA_NAME, "has expired"), ("other", "not a CA created by kvctl")] {
            let dir = tempfile::tempdir().unwrap();
            let key = KeyPair::generate().unwrap();
            let mut expired = params(name, Vec::new(), 0).unwrap();
            expired.not_after = (SystemTime::now() - MAX_CLOCK_SKEW / 2).into();
            save(dir.path(), CA_FILE_STEM, &expired.self_signed(&key).unwrap().pem(), &key).unwrap();
            let common = Common { name: "alice".to_owned(), dir: dir.path().to_owned(), days: 1 };
            let refusal = cert(CertCommand::Client { common }).unwrap_err().to_string();
            assert!(refusal.contains(reason) && !dir.path().join("alice.pem").exists(), "{refusal}");
        }
    }
}
