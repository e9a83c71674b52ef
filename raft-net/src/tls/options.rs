//! TLS options: the certificates to present, and how to verify the other end.

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::Arc;

/// The TLS options of a listener or a client. Each path of a PEM file may be the PEM text itself instead.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct TlsOptions {
    /// The PEM file with the trusted CAs. Without it, a listener does not request client certificates.
    pub authority: Option<PathBuf>,
    /// The local certificate. Optional for a client.
    pub identity: Option<Identity>,
    /// The certificate for outgoing connections, if it differs from `identity`.
    pub dial_identity: Option<Identity>,
    /// How an outgoing connection verifies the other end.
    pub servers: Servers,
    /// The program's setting that selects [`Servers::Host`], if it has one. Errors about a missing node name suggest it.
    pub host_setting: Option<&'static str>,
    /// A CRL file in PEM or DER format. Certificates whose serial numbers it lists are rejected.
    pub revocations: Option<PathBuf>,
    /// If not empty, the other end's certificate must have one of these common names.
    pub allowed_common_names: Vec<String>,
    /// If not empty, the other end's certificate must be valid for one of these hosts.
    pub allowed_hosts: Vec<String>,
    /// Whether a client must connect from one of the hosts listed in its certificate, if it lists any.
    pub checks_caller_address: bool,
    /// Whether to accept X.509 version 1 client certificates, and trusted CA certificates used as leaf certificates.
    pub accepts_simple_certificates: bool,
    /// The oldest permitted version.
    pub min_version: Option<TlsVersion>,
    /// The newest permitted version.
    pub max_version: Option<TlsVersion>,
    /// The IANA names of the permitted TLS 1.2 cipher suites. An empty list permits all.
    pub cipher_suites: Vec<String>,
}

/// How a server's certificate is verified.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Servers {
    /// The certificate must contain [`NODE_NAME`](super::NODE_NAME).
    #[default]
    Node,
    /// The certificate must match the dialled host. Without a CA file, the system CAs are trusted.
    Host,
    /// The connection is encrypted, but the server is not authenticated.
    Unverified,
}

/// A certificate and its private key.
#[derive(Clone)]
pub struct Identity(pub(super) Source);

#[derive(Clone)]
pub(super) enum Source {
    Files { certificate: PathBuf, key: PathBuf },
    Der { certificate: Vec<u8>, key: Vec<u8> },
    Issued { ca: PathBuf, ca_key: PathBuf, issue: Arc<Issue> },
}

type Issue = dyn Fn(&str, &str) -> Result<String, String> + Send + Sync;

impl Identity {
    /// Two PEM files, which are reloaded when they change.
    #[must_use]
    pub const fn from_files(certificate: PathBuf, key: PathBuf) -> Self {
        Self(Source::Files { certificate, key })
    }

    /// A certificate as DER, and a key as PKCS #8.
    #[must_use]
    pub const fn from_der(certificate: Vec<u8>, key: Vec<u8>) -> Self {
        Self(Source::Der { certificate, key })
    }

    /// A certificate that the process issues to itself, and keeps only in memory. `issue` takes the PEM text of the
    /// CA's two files, and returns that of a certificate chain and its key, or the reason why it cannot.
    ///
    /// It is called again when one of the files changes, and when the clock leaves the middle third of the
    /// certificate's validity. A validity that is centred on the present thus follows a corrected clock too.
    #[must_use]
    pub fn issued(
        ca: PathBuf,
        ca_key: PathBuf,
        issue: impl Fn(&str, &str) -> Result<String, String> + Send + Sync + 'static,
    ) -> Self {
        Self(Source::Issued { ca, ca_key, issue: Arc::new(issue) })
    }

    pub(super) const fn is_issued(&self) -> bool {
        matches!(self.0, Source::Issued { .. })
    }

    /// The files on which the certificate depends.
    pub(super) const fn files(&self) -> Option<[&PathBuf; 2]> {
        match &self.0 {
            Source::Files { certificate, key } => Some([certificate, key]),
            Source::Issued { ca, ca_key, .. } => Some([ca, ca_key]),
            Source::Der { .. } => None,
        }
    }
}

/// Omits the key.
impl fmt::Debug for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let files = self.files().map(|files| files.map(|file| super::pem::unchecked_name(file)));
        f.debug_struct("Identity").field("files", &files).finish_non_exhaustive()
    }
}

/// A TLS protocol version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum TlsVersion {
    /// `TLS1.2`
    Tls12,
    /// `TLS1.3`
    Tls13,
}

impl FromStr for TlsVersion {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text.trim() {
            "TLS1.2" => Ok(Self::Tls12),
            "TLS1.3" => Ok(Self::Tls13),
            _ => Err("expected TLS1.2 or TLS1.3"),
        }
    }
}
