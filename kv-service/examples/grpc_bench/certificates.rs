//! Creates the certificates for mutual TLS with `openssl`.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::testkit::tls::PemFiles;

const NEW_KEY: &str = "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes";

/// Creates a CA in `dir`, and one certificate for all clients and for the nodes at the IP address `host`.
pub(crate) fn create(dir: &Path, host: &str) -> Result<PemFiles> {
    // etcd also checks a peer's source address, which is 127.0.0.1.
    let names = format!("subjectAltName=DNS:node.kvd,IP:{host},IP:127.0.0.1\n");
    fs::write(dir.join("extensions"), names).with_context(|| format!("cannot write to {}", dir.display()))?;
    openssl(dir, &format!("req -x509 {NEW_KEY} -subj /CN=ca -keyout ca.key -out ca.crt"))?;
    openssl(dir, &format!("req {NEW_KEY} -subj /CN=bench -keyout bench.key -out bench.csr"))?;
    openssl(
        dir,
        "x509 -req -in bench.csr -CA ca.crt -CAkey ca.key -set_serial 1 -extfile extensions -out bench.crt",
    )?;
    Ok(PemFiles { ca: dir.join("ca.crt"), certificate: dir.join("bench.crt"), key: dir.join("bench.key") })
}

fn openssl(dir: &Path, arguments: &str) -> Result<()> {
    let output = Command::new("openssl").args(arguments.split(' ')).current_dir(dir).output();
    let output = output.context("cannot start openssl, which creates the certificates: install it")?;
    let reason = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "`openssl {arguments}` failed: {reason}");
    Ok(())
}
