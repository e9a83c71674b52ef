//! The certificate authority (CA) with which `kvctl cert`, `kvd init` and the nodes issue certificates.

use std::ops::Range;
use std::time::{Duration, SystemTime};

use raft_net::internal::expiries_in;
use raft_net::tls::NODE_NAME;
use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    PublicKeyData,
};

/// The start of the common name of each CA that this module creates. It cannot reproduce the name and the key
/// identifier of any other CA, so it signs for no other.
pub const CA_NAME: &str = "kvd authority";

/// From 1970 to the end of 9999, which means that a certificate has no expiry date. `[RFC 5280 §4.1.2.5]`
#[must_use]
pub fn forever() -> Range<SystemTime> {
    SystemTime::UNIX_EPOCH..SystemTime::UNIX_EPOCH + Duration::from_secs(253_402_300_799)
}

/// Why a CA cannot be used. No message shows the key.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum AuthorityError {
    /// The key cannot be decoded.
    #[error("its key is not a PKCS #8 private key in PEM format: copy the whole key again")]
    Key,
    /// The key belongs to another CA.
    #[error("it has no certificate for the CA key: use the certificate and the key of the same CA")]
    OtherKey,
    /// Another tool created the CA.
    #[error("it is not a CA created by kvctl cert or kvd init: sign with the tool that created it")]
    Foreign,
    /// A name cannot be encoded.
    #[error("cannot issue the certificate: {0}")]
    Signing(#[from] rcgen::Error),
}

/// Who gets a certificate.
#[derive(Clone, Debug)]
pub enum Subject {
    /// A node with this name, reachable at these hosts.
    Node(String, Vec<String>),
    /// A client with this common name.
    Client(String),
    /// A client with this organisation name, and no common name.
    UnnamedClient(String),
}

/// A certificate chain and its key, in PEM format.
pub struct Issued {
    /// The certificate, and any intermediate CAs.
    pub certificate: String,
    /// The private key.
    pub key: String,
}

/// A CA with its key.
pub struct Authority {
    name: String,
    key: KeyPair,
    /// The certificates with which other CAs vouch for this one.
    intermediates: String,
    /// When the CA's last certificate expires.
    pub expiry: SystemTime,
}

impl Authority {
    /// Creates a CA, whose name must start with [`CA_NAME`].
    ///
    /// # Errors
    /// The system has no random numbers.
    pub fn create(name: &str, validity: Range<SystemTime>) -> Result<Issued, AuthorityError> {
        let key = KeyPair::generate()?;
        Ok(Issued {
            certificate: ca_params(name, validity).self_signed(&key)?.pem(),
            key: key.serialize_pem(),
        })
    }

    /// Takes the PEM text of a key, and of a bundle that includes its CA. During a rotation, the bundle has two CAs.
    ///
    /// # Errors
    /// [`AuthorityError`]: the key is not that of a CA from [`create`](Self::create).
    pub fn new(bundle: &str, key: &str) -> Result<Self, AuthorityError> {
        const END: &str = "-----END CERTIFICATE-----\n";
        let key = KeyPair::from_pem(key).map_err(|_| AuthorityError::Key)?;
        let public_key = key.subject_public_key_info();
        let mut certificates = Vec::new();
        let mut intermediates = String::new();
        for section in bundle.split_inclusive(END).filter(|section| section.ends_with(END)) {
            let Some(ca) = expiries_in(section.as_ref()).pop().filter(|ca| ca.public_key == public_key)
            else {
                continue;
            };
            if ca.issuer != ca.subject {
                intermediates += section;
            }
            certificates.push(ca);
        }
        let ca = certificates.iter().max_by_key(|ca| ca.at).ok_or(AuthorityError::OtherKey)?;
        let name = ca.subject.strip_prefix("CN=").filter(|name| name.starts_with(CA_NAME));
        Ok(Self { name: name.ok_or(AuthorityError::Foreign)?.to_owned(), key, intermediates, expiry: ca.at })
    }

    /// Issues a certificate with a new key.
    ///
    /// # Errors
    /// A host name is not ASCII.
    pub fn issue(&self, subject: &Subject, validity: Range<SystemTime>) -> Result<Issued, AuthorityError> {
        let mut params = match subject {
            Subject::Client(name) => params(DnType::CommonName, name, validity),
            Subject::UnnamedClient(name) => params(DnType::OrganizationName, name, validity),
            Subject::Node(name, hosts) => {
                let mut params = params(DnType::CommonName, name, validity);
                let hosts = Vec::from_iter(hosts.iter().cloned().chain([NODE_NAME.to_owned()]));
                params.subject_alt_names = CertificateParams::new(hosts)?.subject_alt_names;
                params.extended_key_usages.push(ServerAuth);
                params
            }
        };
        // A node also connects to other nodes, so its certificate must be valid for a TLS client too.
        params.extended_key_usages.push(ClientAuth);
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        let key = KeyPair::generate()?;
        Ok(Issued { certificate: self.sign(params, &key)? + &self.intermediates, key: key.serialize_pem() })
    }

    /// Returns a certificate with which anyone who trusts this CA also trusts `successor`.
    ///
    /// # Errors
    /// The system has no random numbers.
    pub fn vouch_for(&self, successor: &Self) -> Result<String, AuthorityError> {
        self.sign(ca_params(&successor.name, forever()), &successor.key)
    }

    fn sign(&self, mut params: CertificateParams, key: &KeyPair) -> Result<String, AuthorityError> {
        // Strict verifiers, such as Python 3.13's, require this extension.
        params.use_authority_key_identifier_extension = true;
        let issuer = Issuer::new(ca_params(&self.name, forever()), &self.key);
        Ok(params.signed_by(key, &issuer)?.pem())
    }
}

fn ca_params(name: &str, validity: Range<SystemTime>) -> CertificateParams {
    let mut params = params(DnType::CommonName, name, validity);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

fn params(field: DnType, name: &str, validity: Range<SystemTime>) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(field, name);
    params.not_before = validity.start.into();
    params.not_after = validity.end.into();
    params
}
