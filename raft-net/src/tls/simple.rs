//! Accepts two kinds of certificates that short `openssl` commands create, that Go accepts, and that rustls refuses:
//!
//! * a certificate that is itself in the file of the authorities
//! * a caller's certificate of X.509 version 1, if an authority has signed it directly
//!
//! rustls decides on all other certificates.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{CertificateDer, ServerName, SignatureVerificationAlgorithm, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};

use super::x509::{Certificate, Signed};

#[derive(Debug)]
pub(super) struct Simple<V: ?Sized> {
    pub(super) inner: Arc<V>,
    pub(super) authorities: Vec<CertificateDer<'static>>,
    pub(super) algorithms: WebPkiSupportedAlgorithms,
}

impl<V: ?Sized> Simple<V> {
    fn is_authority(&self, der: &CertificateDer<'_>) -> bool {
        self.authorities.iter().any(|authority| authority == der)
    }

    fn is_signed_version_1(&self, der: &[u8]) -> bool {
        let Some((certificate, signed)) = version_1(der).zip(Signed::parse(der)) else { return false };
        let authorities = self.authorities.iter().filter_map(|der| Certificate::parse(der));
        authorities.filter(|authority| authority.subject == certificate.issuer).any(|authority| {
            self.algorithms.all.iter().any(|algorithm| {
                algorithm.signature_alg_id().as_ref() == signed.algorithm
                    && has_signed(&authority, *algorithm, signed.message, signed.signature)
            })
        })
    }
}

fn version_1(der: &[u8]) -> Option<Certificate<'_>> {
    Certificate::parse(der).filter(|certificate| certificate.is_version_1)
}

fn has_signed(
    signer: &Certificate<'_>,
    algorithm: &dyn SignatureVerificationAlgorithm,
    message: &[u8],
    signature: &[u8],
) -> bool {
    signer.key().is_some_and(|(kind, key)| {
        algorithm.public_key_alg_id().as_ref() == kind
            && algorithm.verify_signature(key, message, signature).is_ok()
    })
}

impl ClientCertVerifier for Simple<dyn ClientCertVerifier> {
    fn client_auth_mandatory(&self) -> bool {
        self.inner.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.inner.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        der: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        if Certificate::parse(der).is_some_and(|own| own.is_valid_at(now) && own.is_for_clients())
            && (self.is_authority(der) || self.is_signed_version_1(der))
        {
            return Ok(ClientCertVerified::assertion());
        }
        self.inner.verify_client_cert(der, chain, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        der: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let Some(own) = version_1(der) else {
            return self.inner.verify_tls12_signature(message, der, signed);
        };
        let schemes = self.algorithms.mapping.iter().filter(|(scheme, _)| *scheme == signed.scheme);
        let mut algorithms = schemes.flat_map(|(_, algorithms)| *algorithms);
        match algorithms.any(|algorithm| has_signed(&own, *algorithm, message, signed.signature())) {
            true => Ok(HandshakeSignatureValid::assertion()),
            false => Err(CertificateError::BadSignature.into()),
        }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        der: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let Some(own) = version_1(der) else {
            return self.inner.verify_tls13_signature(message, der, signed);
        };
        verify_tls13_signature_with_raw_key(message, &own.public_key.into(), signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.inner.supported_verify_schemes()
    }
}

impl ServerCertVerifier for Simple<WebPkiServerVerifier> {
    fn verify_server_cert(
        &self,
        der: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if self.is_authority(der)
            && Certificate::parse(der).is_some_and(|own| own.is_valid_at(now) && own.is_for_servers())
        {
            verify_server_name(&ParsedCertificate::try_from(der)?, name)?;
            return Ok(ServerCertVerified::assertion());
        }
        self.inner.verify_server_cert(der, chain, name, ocsp, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        der: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.inner.verify_tls12_signature(message, der, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        der: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.inner.verify_tls13_signature(message, der, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.inner.supported_verify_schemes()
    }
}
