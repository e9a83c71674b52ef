//! Certificate validation errors. A [`CertError`] names the certificate, the problem and the fix.

use std::{fmt, io};

use rustls::CertificateError;
use x509_cert::der::{self, DateTime};

use super::NODE_NAME;
use super::x509::Purpose;

/// `kvctl` recognises a certificate that lacks [`NODE_NAME`] by this phrase.
const NAME_MISMATCH: &str = "not valid for name";

/// A validation failure of one certificate in a chain.
#[derive(Clone, Debug, thiserror::Error)]
pub(super) struct CertError {
    pub(super) subject: String,
    pub(super) reason: Reason,
}

#[derive(Clone, Debug, thiserror::Error)]
pub(super) enum Reason {
    #[error("cannot be decoded ({0}): reissue it with the usual extensions, and with dates after 1969")]
    Undecodable(der::Error),
    #[error("has expired at {0}: renew it")]
    Expired(DateTime),
    #[error("with the serial number {0} is revoked: replace it")]
    Revoked(String),
    #[error("is not valid before {0}: check the clocks")]
    NotYetValid(DateTime),
    #[error(
        "has the unknown issuer {0:?}: each end needs a certificate from the same CA, and the certificate file \
         must list any intermediate certificates after that certificate"
    )]
    UnknownIssuer(String),
    #[error("has no valid signature from its issuer {0:?}: each end needs a certificate from the same CA")]
    Signature(String),
    #[error(
        "is not a CA, so it cannot sign other certificates: to use it as a CA, reissue it with \
         basicConstraints=critical,CA:TRUE"
    )]
    NotCa,
    #[error(
        "is an intermediate CA, but does not use X.509 version 3: reissue it with basicConstraints=critical,CA:TRUE"
    )]
    IntermediateNotV3,
    #[error(
        "comes with too many possible issuers: send only the intermediate certificates of one valid path"
    )]
    TooManyIssuers,
    #[error("is not allowed to sign certificates: to use it as a CA, reissue it with keyUsage=keyCertSign")]
    NoCertificateSigning,
    #[error(
        "has {found} intermediate CAs below it, but its path length constraint allows at most {most}: reissue it \
         with a larger pathlen"
    )]
    PathLength { found: usize, most: u64 },
    #[error("has a name that a CA in its chain does not permit: reissue it with permitted names")]
    NameConstraint,
    #[cfg(any(test, not(feature = "tls-fallback")))]
    #[error(
        "has a chain with name or policy constraints that this build cannot validate: enable the feature \
         tls-fallback, or reissue it with basicConstraints=CA:FALSE from a CA without policy constraints"
    )]
    NeedsFallback,
    #[error("lacks the extended key usage {0}: reissue it with extendedKeyUsage=serverAuth,clientAuth")]
    Purpose(Purpose),
    #[error("has the unsupported critical extension {0}: reissue it without that extension")]
    CriticalExtension(String),
    #[error("has the extension {0} twice: reissue it with each extension once")]
    RepeatedExtension(String),
    #[error(
        "has {0}, but only RSA with 2048 to 4096 bits, P-256, P-384, P-521 and Ed25519 are supported: reissue it \
         with a key from openssl genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256"
    )]
    Key(String),
    #[error(
        "is signed with {0}, but only SHA-256, SHA-384, SHA-512 and Ed25519 are supported: reissue it with \
         openssl x509 -req -sha256"
    )]
    Algorithm(String),
    #[error(
        "uses X.509 version 1, or is the CA certificate itself: issue a version 3 certificate from the CA"
    )]
    V1OrCa,
    #[error("is {NAME_MISMATCH} {expected:?} (it has {found:?}): {}", remedy_for(expected, *host_setting))]
    Host { expected: String, found: Vec<String>, host_setting: Option<&'static str> },
    #[error("has an invalid chain ({0}): reissue it directly from the CA, with the usual extensions")]
    Chain(String),
}

fn remedy_for(host: &str, host_setting: Option<&str>) -> String {
    let add_name = "add the missing name to the certificate's subjectAltName";
    match (host, host_setting) {
        (NODE_NAME, Some(setting)) => format!("{add_name}, or verify the host name instead with {setting}"),
        (NODE_NAME, None) => add_name.to_owned(),
        _ => format!("connect to a host that the certificate lists, or {add_name}"),
    }
}

impl fmt::Display for CertError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.subject.as_str() {
            "" => write!(f, "a certificate {}", self.reason),
            subject => write!(f, "the certificate {subject:?} {}", self.reason),
        }
    }
}

impl fmt::Display for Purpose {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Server => "serverAuth",
            Self::Client => "clientAuth",
        })
    }
}

impl CertError {
    /// Converts this error to a rustls error, which determines the TLS alert that the peer receives.
    pub(super) fn alert(&self) -> rustls::Error {
        rustls::Error::InvalidCertificate(match self.reason {
            Reason::Expired(_) => CertificateError::Expired,
            Reason::Revoked(_) => CertificateError::Revoked,
            Reason::NotYetValid(_) => CertificateError::NotValidYet,
            Reason::UnknownIssuer(_)
            | Reason::NotCa
            | Reason::IntermediateNotV3
            | Reason::NoCertificateSigning => CertificateError::UnknownIssuer,
            Reason::Signature(_) => CertificateError::BadSignature,
            Reason::Purpose(_) => CertificateError::InvalidPurpose,
            Reason::Host { .. } => CertificateError::NotValidForName,
            _ => CertificateError::UnhandledCriticalExtension,
        })
    }
}

impl From<CertError> for io::Error {
    fn from(error: CertError) -> Self {
        Self::new(io::ErrorKind::InvalidData, error)
    }
}
