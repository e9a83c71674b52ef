//! The certificate authority (CA) with which `kvctl cert`, `kvd init` and the nodes issue certificates.

use std::ops::Range;
use std::time::{Duration, SystemTime};

use raft_net::internal::expiries_in;
use raft_net::tls::NODE_NAME;
use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    PKCS_ECDSA_P256_SHA256, PublicKeyData, SanType, SignatureAlgorithm,
};
use ring::hmac;

/// The start of the common name of each CA that this module creates. It cannot reproduce the name and the key
/// identifier of any other CA, so it signs for no other.
pub const CA_NAME: &str = "kvd authority";

/// The start of the URI by which a certificate states its [login id](crate::command::CertificateLogin::id).
const LOGIN_URI: &str = "urn:kvd:login:";

/// The login id among the URIs of a certificate, if the cluster has issued it to a user.
#[must_use]
pub fn login_id(uris: &[String]) -> Option<u128> {
    uris.iter().find_map(|uri| u128::from_str_radix(uri.strip_prefix(LOGIN_URI)?, 16).ok())
}

/// Generates a key on P-256, the only curve that every common TLS client accepts. Envoy, for one, does not offer P-384.
///
/// # Errors
/// The system has no random numbers.
pub fn new_key() -> Result<KeyPair, rcgen::Error> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)
}

/// The public half of a key from [`new_key`].
struct PublicKey<'a>(&'a [u8]);

impl PublicKeyData for PublicKey<'_> {
    fn der_bytes(&self) -> &[u8] {
        self.0
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &PKCS_ECDSA_P256_SHA256
    }
}

/// From 1970 to the end of 9999, which means that a certificate has no expiry date. `[RFC 5280 §4.1.2.5]`
#[must_use]
pub fn forever() -> Range<SystemTime> {
    SystemTime::UNIX_EPOCH..SystemTime::UNIX_EPOCH + Duration::from_secs(253_402_300_799)
}

/// The certificates in PEM text. Omits all other sections, because a file may also hold the CA's key, as `kvd.toml` does.
#[must_use]
pub fn certificates_in(sections: &str) -> String {
    let certificates = sections.split_inclusive("-----END CERTIFICATE-----\n");
    certificates.filter_map(|text| text.get(text.rfind("-----BEGIN CERTIFICATE-----")?..)).collect()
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
    /// The user with this name and login id.
    Login(String, u128),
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
    /// The CA's common name.
    pub name: String,
    key: KeyPair,
    /// The certificates with which other CAs vouch for this one.
    intermediates: String,
    /// When the CA's last certificate expires.
    pub expiry: SystemTime,
    /// During a rotation, the subject of the CA that this one replaces.
    pub predecessor: Option<String>,
}

impl Authority {
    /// Creates a CA, whose name must start with [`CA_NAME`].
    ///
    /// # Errors
    /// The system has no random numbers.
    pub fn create(name: &str, validity: Range<SystemTime>) -> Result<Issued, AuthorityError> {
        let key = new_key()?;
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
        let mut predecessor = None;
        for section in bundle.split_inclusive(END).filter(|section| section.ends_with(END)) {
            let Some(ca) = expiries_in(section.as_ref()).pop().filter(|ca| ca.public_key == public_key)
            else {
                continue;
            };
            if ca.issuer != ca.subject {
                intermediates += section;
                predecessor = Some(ca.issuer.clone());
            }
            certificates.push(ca);
        }
        let ca = certificates.iter().max_by_key(|ca| ca.at).ok_or(AuthorityError::OtherKey)?;
        let name = ca.subject.strip_prefix("CN=").filter(|name| name.starts_with(CA_NAME));
        let name = name.ok_or(AuthorityError::Foreign)?.to_owned();
        Ok(Self { name, key, intermediates, expiry: ca.at, predecessor })
    }

    /// A login id that only a holder of the CA's key can know. Nodes with that key accept it for `root`, which gives the
    /// holder nothing that a node certificate would not.
    #[must_use]
    pub fn root_login_id(&self) -> u128 {
        let key = hmac::Key::new(hmac::HMAC_SHA256, self.key.serialized_der());
        let tag = hmac::sign(&key, b"kvd root login");
        u128::from_le_bytes(*tag.as_ref().first_chunk().expect("SHA-256 has 32 bytes"))
    }

    /// Issues a certificate with a new key.
    ///
    /// # Errors
    /// A host name is not ASCII.
    pub fn issue(&self, subject: &Subject, validity: Range<SystemTime>) -> Result<Issued, AuthorityError> {
        let key = new_key()?;
        Ok(Issued {
            certificate: self.certify(subject, validity, key.der_bytes())?,
            key: key.serialize_pem(),
        })
    }

    /// Returns a certificate chain for the public half of a key from [`new_key`].
    ///
    /// # Errors
    /// A host name is not ASCII.
    pub fn certify(
        &self,
        subject: &Subject,
        validity: Range<SystemTime>,
        public_key: &[u8],
    ) -> Result<String, AuthorityError> {
        let mut params = match subject {
            Subject::Client(name) => params(DnType::CommonName, name, validity),
            Subject::UnnamedClient(name) => params(DnType::OrganizationName, name, validity),
            Subject::Login(name, id) => {
                let mut params = params(DnType::CommonName, name, validity);
                params.subject_alt_names.push(SanType::URI(format!("{LOGIN_URI}{id:032x}").try_into()?));
                params
            }
            Subject::Node(name, hosts) => {
                let mut params = params(DnType::CommonName, name, validity);
                let hosts = certificate_names(hosts.iter().map(String::as_str).chain([NODE_NAME]));
                params.subject_alt_names = CertificateParams::new(hosts)?.subject_alt_names;
                params.extended_key_usages.push(ServerAuth);
                params
            }
        };
        // A node also connects to other nodes, so its certificate must be valid for a TLS client too.
        params.extended_key_usages.push(ClientAuth);
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        Ok(self.sign(params, &PublicKey(public_key))? + &self.intermediates)
    }

    /// Returns a certificate with which anyone who trusts this CA also trusts `successor`.
    ///
    /// # Errors
    /// The system has no random numbers.
    pub fn vouch_for(&self, successor: &Self) -> Result<String, AuthorityError> {
        self.sign(ca_params(&successor.name, forever()), &successor.key)
    }

    fn sign(
        &self,
        mut params: CertificateParams,
        key: &impl PublicKeyData,
    ) -> Result<String, AuthorityError> {
        // Strict verifiers, such as Python 3.13's, require this extension.
        params.use_authority_key_identifier_extension = true;
        let issuer = Issuer::new(ca_params(&self.name, forever()), &self.key);
        Ok(params.signed_by(key, &issuer)?.pem())
    }
}

/// The subject alternative names for `hosts`. A final dot tells the resolver that a name is complete, but no client
/// matches a certificate name that has one, and some reject the whole certificate. `[RFC 5280 §4.2.1.6]`
pub fn certificate_names<'a>(hosts: impl IntoIterator<Item = &'a str>) -> Vec<String> {
    let mut names = Vec::new();
    for host in hosts {
        let name = host.trim_end_matches('.').to_owned();
        if !name.is_empty() && !names.contains(&name) {
            names.push(name);
        }
    }
    names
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
