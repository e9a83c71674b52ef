//! Builds the configurations of rustls from the files.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;
use std::{env, fs, io};

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, InconsistentKeys, RootCertStore, ServerConfig};

use super::options::Source;
use super::pem::read_pem;
use super::simple::Simple;
use super::unverified::AnyServer;
use super::x509::{Certificate, revoked_serials};
use super::{Identity, NODE_NAME, Servers, TlsError, TlsOptions, algorithms};

/// The protocols that HTTP clients can negotiate through ALPN.
const PROTOCOLS: [&[u8]; 2] = [b"h2", b"http/1.1"];

/// The files in which Debian, Red Hat, SUSE and Alpine keep the authorities of the system.
const SYSTEM_BUNDLES: [&str; 4] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

#[derive(Debug)]
pub(super) struct Loaded {
    pub(super) connecting: Arc<ClientConfig>,
    /// The configurations for accepting connections. The first requires a client certificate, and the second
    /// makes it optional. `None` if this process has no certificate.
    pub(super) accepting: Option<[Arc<ServerConfig>; 2]>,
    /// When the first local certificate expires.
    pub(super) expires_at: Option<SystemTime>,
    /// Whether the local certificate is a valid node certificate, which other nodes accept.
    pub(super) is_node: bool,
    /// Whether the separate certificate for outgoing connections is one that no server can use.
    pub(super) dials_as_client: bool,
    pub(super) authorities: Vec<CertificateDer<'static>>,
    /// The revoked serial numbers.
    pub(super) revoked: BTreeSet<Vec<u8>>,
}

impl Loaded {
    /// Reads the files. If `must_be_node` is true, fails if other nodes would refuse the certificate.
    pub(super) fn read(options: &TlsOptions, must_be_node: bool) -> Result<Self, TlsError> {
        let authorities = options.authority.as_deref().map(certificates).transpose()?.unwrap_or_default();
        let mut roots = RootCertStore::empty();
        for certificate in &authorities {
            roots.add(certificate.clone()).map_err(|error| bad_authority(options, &error))?;
        }
        let builder = Builder {
            options,
            authorities: &authorities,
            roots: roots.into(),
            provider: algorithms::provider(options)?.into(),
        };
        let own = options.identity.as_ref().map(Own::read).transpose()?;
        let dialling = options.dial_identity.as_ref().map(Own::read).transpose()?;
        let is_node = match own.as_ref().map(|own| builder.verify_node(own)) {
            Some(Err(error)) if must_be_node => return Err(error),
            verified => options.servers == Servers::Node && matches!(verified, Some(Ok(()))),
        };
        let end = |own: &Own| Certificate::parse(&own.chain[0])?.end_of_validity();
        Ok(Self {
            connecting: builder.connecting(dialling.as_ref().or(own.as_ref()))?.into(),
            accepting: match &own {
                Some(own) => Some([builder.accepting(own, true)?, builder.accepting(own, false)?]),
                None => None,
            },
            expires_at: own.iter().chain(&dialling).filter_map(end).min(),
            is_node,
            dials_as_client: dialling
                .as_ref()
                .and_then(|own| Certificate::parse(&own.chain[0]))
                .is_some_and(|own| !own.is_for_servers()),
            authorities,
            revoked: options.revocations.as_deref().map(revoked).transpose()?.unwrap_or_default(),
        })
    }
}

/// A local certificate with its key.
struct Own {
    path: PathBuf,
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
}

impl Own {
    fn read(identity: &Identity) -> Result<Self, TlsError> {
        Ok(match identity.0.clone() {
            Source::Files { certificate: path, key } => {
                Self { chain: certificates(&path)?, key: private_key(&key)?, path }
            }
            Source::Der { certificate, key } => Self {
                path: "memory".into(),
                chain: vec![certificate.into()],
                key: PrivateKeyDer::Pkcs8(key.into()),
            },
        })
    }

    /// Checks that the key belongs to the certificate. rustls cannot do that for X.509 version 1.
    fn certified(&self, builder: &Builder<'_>) -> Result<CertifiedKey, TlsError> {
        let provider = &builder.provider;
        let is_simple =
            |own: &Certificate<'_>| own.is_version_1 && builder.options.accepts_simple_certificates;
        let (chain, key) = (self.chain.clone(), self.key.clone_key());
        let Some(certificate) = Certificate::parse(&self.chain[0]).filter(is_simple) else {
            return CertifiedKey::from_der(chain, key, provider).map_err(|error| self.unusable(error));
        };
        let key = provider.key_provider.load_private_key(key).map_err(|error| self.unusable(error))?;
        if key.public_key().is_some_and(|public| public.as_ref() != certificate.public_key) {
            return Err(self.unusable(InconsistentKeys::KeyMismatch.into()));
        }
        Ok(CertifiedKey::new(chain, key))
    }

    fn unusable(&self, source: rustls::Error) -> TlsError {
        TlsError::Identity { path: self.path.clone(), source }
    }
}

struct Builder<'a> {
    options: &'a TlsOptions,
    authorities: &'a [CertificateDer<'static>],
    roots: Arc<RootCertStore>,
    provider: Arc<CryptoProvider>,
}

impl Builder<'_> {
    fn simple<V: ?Sized>(&self, inner: Arc<V>) -> Arc<Simple<V>> {
        let algorithms = self.provider.signature_verification_algorithms;
        Arc::new(Simple { inner, authorities: self.authorities.to_vec(), algorithms })
    }

    fn servers(&self) -> Result<Arc<WebPkiServerVerifier>, TlsError> {
        let verifier =
            WebPkiServerVerifier::builder_with_provider(Arc::clone(&self.roots), Arc::clone(&self.provider));
        verifier.build().map_err(|error| bad_authority(self.options, &error))
    }

    fn verify_node(&self, own: &Own) -> Result<(), TlsError> {
        let name = NODE_NAME.try_into().expect("it is a DNS name");
        let verified =
            self.servers()?.verify_server_cert(&own.chain[0], &own.chain[1..], &name, &[], UnixTime::now());
        verified.map(drop).map_err(|error| own.unusable(error))
    }

    fn connecting(&self, own: Option<&Own>) -> Result<ClientConfig, TlsError> {
        let config = ClientConfig::builder_with_provider(Arc::clone(&self.provider))
            .with_safe_default_protocol_versions()
            .expect("the provider has a cipher suite");
        let config = match self.options.servers {
            Servers::Unverified => {
                let verifier = AnyServer(self.provider.signature_verification_algorithms);
                config.dangerous().with_custom_certificate_verifier(Arc::new(verifier))
            }
            Servers::Host if self.roots.is_empty() => config.with_root_certificates(system_roots()?),
            _ if self.options.accepts_simple_certificates && !self.roots.is_empty() => {
                config.dangerous().with_custom_certificate_verifier(self.simple(self.servers()?))
            }
            Servers::Host | Servers::Node => config.with_root_certificates(Arc::clone(&self.roots)),
        };
        let Some(own) = own else { return Ok(config.with_no_client_auth()) };
        Ok(config.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(own.certified(self)?))))
    }

    fn accepting(&self, own: &Own, is_strict: bool) -> Result<Arc<ServerConfig>, TlsError> {
        let callers =
            WebPkiClientVerifier::builder_with_provider(Arc::clone(&self.roots), Arc::clone(&self.provider));
        let verifier = match is_strict {
            _ if self.roots.is_empty() => Ok(WebPkiClientVerifier::no_client_auth()),
            true => callers.build(),
            false => callers.allow_unauthenticated().build(),
        };
        let mut verifier = verifier.map_err(|error| bad_authority(self.options, &error))?;
        if self.options.accepts_simple_certificates && !self.roots.is_empty() {
            verifier = self.simple(verifier);
        }
        let mut config = ServerConfig::builder_with_provider(Arc::clone(&self.provider))
            .with_safe_default_protocol_versions()
            .expect("the provider has a cipher suite")
            .with_client_cert_verifier(verifier)
            .with_cert_resolver(Arc::new(SingleCertAndKey::from(own.certified(self)?)));
        config.alpn_protocols = PROTOCOLS.map(<[u8]>::to_vec).to_vec();
        Ok(config.into())
    }
}

fn bad_authority(options: &TlsOptions, error: &impl ToString) -> TlsError {
    TlsError::Authority { path: options.authority.clone().unwrap_or_default(), reason: error.to_string() }
}

fn system_roots() -> Result<RootCertStore, TlsError> {
    let chosen = env::var_os("SSL_CERT_FILE").filter(|path| !path.is_empty()).map(PathBuf::from);
    let mut roots = RootCertStore::empty();
    if let Some(path) = chosen.or_else(|| SYSTEM_BUNDLES.iter().map(PathBuf::from).find(|path| path.exists()))
    {
        roots.add_parsable_certificates(certificates(&path)?);
    }
    Ok(roots)
}

/// Reads one list as DER, or several as PEM. As in etcd, the issuer, the signature and the dates do not matter.
fn revoked(path: &Path) -> Result<BTreeSet<Vec<u8>>, TlsError> {
    let expected = "revocation list";
    let unreadable = |reason: String| TlsError::File { path: path.to_owned(), expected, reason };
    let file = fs::read(path).map_err(|error| unreadable(error.to_string()))?;
    let lists: Vec<CertificateRevocationListDer<'_>> = match file[..] {
        [0x30, 0x81..=0x84, ..] => vec![file.into()],
        _ => sections(path, expected)?,
    };
    let mut revoked = BTreeSet::new();
    for list in &lists {
        let serials = revoked_serials(list).ok_or_else(|| unreadable("the list is damaged".to_owned()))?;
        revoked.extend(serials.into_iter().map(<[u8]>::to_vec));
    }
    Ok(revoked)
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    sections(path, "certificate")
}

fn sections<T: PemObject>(path: &Path, expected: &'static str) -> Result<Vec<T>, TlsError> {
    let failed = failed(path, expected);
    let text = read_pem(path).map_err(|error| failed(rustls::pki_types::pem::Error::Io(error)))?;
    let found = T::pem_slice_iter(text.as_bytes()).collect::<Result<Vec<_>, _>>().map_err(&failed)?;
    if found.is_empty() { Err(failed(rustls::pki_types::pem::Error::NoItemsFound)) } else { Ok(found) }
}

fn private_key(path: &Path) -> Result<PrivateKeyDer<'static>, TlsError> {
    let text = read_pem(path).map_err(rustls::pki_types::pem::Error::Io);
    text.and_then(|text| PrivateKeyDer::from_pem_slice(text.as_bytes())).map_err(failed(path, "private key"))
}

/// Converts a PEM error without quoting the file's contents, which may include a private key.
fn failed(path: &Path, expected: &'static str) -> impl Fn(rustls::pki_types::pem::Error) -> TlsError {
    move |error| {
        let reason = match error {
            rustls::pki_types::pem::Error::Io(error) => io::Error::to_string(&error),
            rustls::pki_types::pem::Error::NoItemsFound => format!("the file contains no {expected}"),
            _ => "the file is not in the format PEM".to_owned(),
        };
        TlsError::File { path: path.to_owned(), expected, reason }
    }
}
