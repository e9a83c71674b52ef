//! `kvctl cert`: issues TLS certificates. One directory holds the CA and every certificate that it signed.

use std::fs::OpenOptions;
use std::io::{ErrorKind, Write};
use std::ops::Range;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, bail, ensure};
use clap::{Args, Subcommand};
use kv_client::internal::authority::{Authority, AuthorityError, CA_NAME, Issued, Subject};
use kv_client::internal::escape::printable;
use kv_client::internal::input::arguments::items;
use raft_net::internal::read_pem;

use crate::output;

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
        /// Put NAME in the organisation (O) instead of the common name (CN). With --client-cert-users, JSON clients
        /// such as Patroni need such a certificate, and log in with a password
        #[arg(long)]
        no_common_name: bool,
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
    let (subject, common) = match command {
        CertCommand::Node { common, hosts } => (Subject::Node(common.name.clone(), items(hosts)), common),
        CertCommand::Client { common, no_common_name: true } => {
            (Subject::UnnamedClient(common.name.clone()), common)
        }
        CertCommand::Client { common, .. } => (Subject::Client(common.name.clone()), common),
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
    let authority = load_or_create_ca(&dir, days)?;
    save(&dir, &name, &authority.issue(&subject, validity(days))?)
}

/// The CA must not have expired, and gets a warning if it expires within `days`.
fn load_or_create_ca(dir: &Path, days: u32) -> Result<Authority> {
    let [certificate, key_path] = cert_and_key_paths(dir, CA_FILE_STEM);
    let key = match read_pem(&key_path) {
        Ok(key) => key,
        Err(error) if error.kind() == ErrorKind::NotFound => {
            ensure!(
                !certificate.exists(),
                "{} is missing. This CA key is needed to sign the cluster's certificates. In a cluster from kvd \
                 init, run kvctl user add NAME --cert DIR instead",
                key_path.display()
            );
            let created = Authority::create(CA_NAME, validity(CA_DAYS))?;
            save(dir, CA_FILE_STEM, &created)?;
            return Ok(Authority::new(&created.certificate, &created.key)?);
        }
        Err(error) => return Err(error).with_context(|| key_path.display().to_string()),
    };
    let path = printable(&certificate.to_string_lossy()).into_owned();
    let authority = match Authority::new(&read_pem(&certificate).unwrap_or_default(), &key) {
        Err(AuthorityError::OtherKey) => bail!(
            "{path} is missing, or has no certificate for the {CA_FILE_STEM}-key.pem beside it: copy both files of the \
             current CA into this directory, or use that CA's --dir"
        ),
        loaded => loaded.with_context(|| format!("cannot use {path}"))?,
    };
    let Ok(remaining) = authority.expiry.duration_since(SystemTime::now()) else {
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
    Ok(authority)
}

fn validity(days: u32) -> Range<SystemTime> {
    let now = SystemTime::now();
    now - MAX_CLOCK_SKEW..now + DAY * days
}

fn cert_and_key_paths(dir: &Path, name: &str) -> [PathBuf; 2] {
    [dir.join(format!("{name}.pem")), dir.join(format!("{name}-key.pem"))]
}

/// Writes a certificate and its key. Existing files are never replaced.
fn save(dir: &Path, name: &str, issued: &Issued) -> Result<()> {
    let paths = cert_and_key_paths(dir, name);
    let contents = [(&issued.certificate, 0o644), (&issued.key, 0o600)];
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
        let common = Common { name: name.to_owned(), dir: dir.to_owned(), days: 1 };
        cert(CertCommand::Client { common, no_common_name: false })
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
            let expired = validity(0).start..SystemTime::now() - MAX_CLOCK_SKEW / 2;
            save(dir.path(), CA_FILE_STEM, &Authority::create(name, expired).unwrap()).unwrap();
            let refusal = format!("{:#}", issue(dir.path(), "alice").unwrap_err());
            assert!(refusal.contains(reason) && !dir.path().join("alice.pem").exists(), "{refusal}");
        }
    }
}
