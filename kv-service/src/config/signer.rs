//! The CA with which a node issues certificates to users.

use std::fmt;
use std::path::PathBuf;

use kv_client::internal::authority::Authority;
use raft_net::internal::read_pem;

use super::Settings;

/// Where a node finds its CA, or why it can issue no certificate that it would accept.
#[derive(Clone)]
pub(crate) enum Signer {
    /// Each is a path, or PEM text.
    Files {
        ca: PathBuf,
        key: PathBuf,
    },
    NoKey,
    OtherClientCa,
}

impl Signer {
    pub(super) fn resolve(settings: &Settings) -> Self {
        let (Some(ca), Some(key)) = (&settings.tls.tls_ca, &settings.tls.tls_ca_key) else {
            return Self::NoKey;
        };
        if settings.client_ca.as_ref().is_some_and(|client_ca| client_ca != ca) {
            return Self::OtherClientCa;
        }
        Self::Files { ca: ca.clone(), key: key.clone() }
    }

    /// Reads the files at each call, because they can change while the node runs.
    pub(crate) fn load(&self) -> Result<Authority, String> {
        match self {
            Self::Files { ca, key } => {
                let ca = read_pem(ca).map_err(|error| format!("it cannot read tls-ca: {error}"))?;
                let key = read_pem(key).map_err(|error| format!("it cannot read tls-ca-key: {error}"))?;
                Authority::new(&ca, &key).map_err(|error| format!("it cannot use tls-ca: {error}"))
            }
            Self::NoKey => {
                Err("it does not have the CA's key (tls-ca-key). Issue the certificate with kvctl cert \
                client, and run the nodes with client-cert-users"
                    .to_owned())
            }
            Self::OtherClientCa => {
                Err("it verifies clients with client-ca instead of its own CA. Issue the \
                certificate with that CA, and run the nodes with client-cert-users"
                    .to_owned())
            }
        }
    }
}

/// Omits the key.
impl fmt::Debug for Signer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Signer").finish_non_exhaustive()
    }
}
