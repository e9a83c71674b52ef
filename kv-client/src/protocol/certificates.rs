//! What a node says about the certificates with which users log in.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::command::CertificateLogin;

/// Who has a certificate from the cluster, and whether the node can issue more.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Certificates {
    /// The name of the CA with which the node signs, or the reason why it cannot.
    pub authority: Result<String, String>,
    /// During a rotation, the subject of the CA that it replaces.
    pub predecessor: Option<String>,
    /// By user name.
    pub logins: BTreeMap<String, CertificateLogin>,
}

impl Certificates {
    /// Creates the response.
    #[must_use]
    pub const fn new(
        authority: Result<String, String>,
        predecessor: Option<String>,
        logins: BTreeMap<String, CertificateLogin>,
    ) -> Self {
        Self { authority, predecessor, logins }
    }
}

/// A certificate with which a user logs in.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SignedCertificate {
    /// The certificate and any intermediate CAs, in PEM format.
    pub chain: String,
    /// Its login id and its CA.
    pub login: CertificateLogin,
}

impl SignedCertificate {
    /// Creates the response.
    #[must_use]
    pub const fn new(chain: String, login: CertificateLogin) -> Self {
        Self { chain, login }
    }
}
