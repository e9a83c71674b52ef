//! The rustls certificate verifier for one handshake. It keeps the detailed reason for a rejection, because rustls
//! reports only the error kind.

use std::io;
use std::sync::{Arc, OnceLock};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::verify_tls13_signature_with_raw_key;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};

use super::cert_error::{CertError, Reason};
use super::loaded::Revoked;
use super::signatures::{self, ALGORITHMS};
use super::trust_store::TrustStore;
use super::x509::{Certificate, Purpose};
use super::{TlsOptions, hosts};

#[derive(Debug)]
pub(super) struct Verifier {
    /// With `None`, any server certificate is accepted, and no client certificate is requested.
    authorities: Option<Arc<TrustStore>>,
    /// Whether the leaf certificate may be older than X.509 version 3, or may itself be one of the trusted CAs.
    accepts_simple_certificates: bool,
    host_setting: Option<&'static str>,
    requires_certificate: bool,
    revoked: Option<Arc<Revoked>>,
    /// The subject of the other end's certificate.
    subject: OnceLock<String>,
    cert_error: OnceLock<CertError>,
}

impl Verifier {
    pub(super) fn new(authorities: Option<Arc<TrustStore>>, options: &TlsOptions) -> Self {
        let (subject, cert_error) = Default::default();
        let accepts_simple_certificates = options.accepts_simple_certificates;
        Self {
            authorities,
            accepts_simple_certificates,
            host_setting: options.host_setting,
            requires_certificate: false,
            revoked: None,
            subject,
            cert_error,
        }
    }

    pub(super) fn requiring_certificate(self, requires_certificate: bool) -> Self {
        Self { requires_certificate, ..self }
    }

    pub(super) fn revoking(self, revoked: Option<Arc<Revoked>>) -> Self {
        Self { revoked, ..self }
    }

    fn check_revocations(&self, chain: &[Certificate]) -> Result<(), CertError> {
        let Some(revoked) = &self.revoked else { return Ok(()) };
        let Some(listed) = chain.iter().find(|certificate| revoked.serials.contains(certificate.serial()))
        else {
            return Ok(());
        };
        Err(listed.error(Reason::Revoked(listed.serial().iter().map(|byte| format!("{byte:02x}")).collect())))
    }

    /// Empty if the other end presented no certificate.
    pub(super) fn subject(&self) -> &str {
        self.subject.get().map_or("", String::as_str)
    }

    /// Replaces a handshake error with the certificate problem that caused it, or adds a hint.
    pub(super) fn explain(&self, error: io::Error) -> io::Error {
        if let Some(cert_error) = self.cert_error.get() {
            return cert_error.clone().into();
        }
        let text = match error.get_ref().and_then(|inner| inner.downcast_ref()) {
            Some(tls @ Error::InvalidMessage(_)) => {
                format!("{tls}: the other end does not use TLS; enable TLS on both ends or on neither")
            }
            Some(tls @ (Error::AlertReceived(_) | Error::NoCertificatesPresented)) => {
                format!("{tls}: each end needs a certificate from the same CA")
            }
            Some(tls @ Error::InvalidCertificate(_)) => {
                format!("{tls}: the other end must use the private key that matches its certificate")
            }
            None if error.kind() == io::ErrorKind::UnexpectedEof => {
                "the other end aborted the TLS handshake; it might not have TLS enabled".to_owned()
            }
            _ => return error,
        };
        io::Error::new(error.kind(), text)
    }

    /// Verifies a non-empty `chain`. `host` is the expected server name, or `None` when verifying a client.
    pub(super) fn check(
        &self,
        chain: &[Certificate],
        host: Option<&str>,
        now: UnixTime,
    ) -> Result<(), CertError> {
        let Some(authorities) = &self.authorities else { return Ok(()) };
        let leaf = &chain[0];
        let is_v1_or_ca = !leaf.is_version_3() || (leaf.is_ca() && authorities.contains(leaf));
        if is_v1_or_ca && !self.accepts_simple_certificates {
            return Err(leaf.error(Reason::V1OrCa));
        }
        authorities.verify(chain, if host.is_some() { Purpose::Server } else { Purpose::Client }, now)?;
        match host.filter(|host| !hosts::is_valid_for(leaf, host)) {
            Some(host) => Err(leaf.error(Reason::Host {
                expected: host.to_owned(),
                found: leaf.hosts(),
                host_setting: self.host_setting,
            })),
            None => Ok(()),
        }
    }

    fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        host: Option<&str>,
        now: UnixTime,
    ) -> Result<(), Error> {
        let check = || {
            let mut chain = vec![Certificate::parse(leaf)?];
            self.subject.get_or_init(|| chain[0].subject());
            chain.extend(Certificate::parse_all(intermediates)?);
            self.check(&chain, host, now)?;
            self.check_revocations(&chain)
        };
        check().map_err(|error| self.cert_error.get_or_init(|| error).alert())
    }
}

/// Verifies the handshake signature. Any curve is allowed, because TLS 1.2 signature schemes do not specify one.
fn verify_tls12(
    message: &[u8],
    der: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, Error> {
    let key = Certificate::parse(der).map_err(|error| error.alert())?.public_key;
    let algorithms = ALGORITHMS.mapping.iter().find(|(scheme, _)| *scheme == signed.scheme);
    match algorithms.and_then(|(_, algorithms)| algorithms.first()).map(|first| first.signature_alg_id()) {
        Some(id) if signatures::is_valid(&key, &id, message, signed.signature()) => {
            Ok(HandshakeSignatureValid::assertion())
        }
        _ => Err(CertificateError::BadSignature.into()),
    }
}

fn verify_tls13(
    message: &[u8],
    der: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, Error> {
    let key = Certificate::parse(der).map_err(|error| error.alert())?.public_key;
    verify_tls13_signature_with_raw_key(message, &key, signed, &ALGORITHMS)
}

impl ClientCertVerifier for Verifier {
    fn offer_client_auth(&self) -> bool {
        self.authorities.is_some()
    }

    fn client_auth_mandatory(&self) -> bool {
        self.offer_client_auth() && self.requires_certificate
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.authorities.as_ref().map_or(&[], |authorities| &authorities.subjects)
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        // Without a CA the certificate cannot be verified. Reject it, because the listener would otherwise trust it as
        // the client's identity.
        if self.authorities.is_none() {
            return Err(CertificateError::UnknownIssuer.into());
        }
        self.verify(leaf, intermediates, None, now).map(|()| ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        der: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12(message, der, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        der: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13(message, der, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        ALGORITHMS.supported_schemes()
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.verify(leaf, intermediates, Some(&name.to_str()), now).map(|()| ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        der: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12(message, der, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        der: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13(message, der, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        ALGORITHMS.supported_schemes()
    }
}
