//! The supported signature algorithms. ring provides most, and RustCrypto adds ECDSA with SHA-512 and the P-521 curve.

use std::sync::{Arc, LazyLock};

use p521::ecdsa::signature::Signer as _;
use p521::ecdsa::signature::hazmat::PrehashVerifier;
use p521::pkcs8::{DecodePrivateKey, EncodePublicKey};
use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::{
    AlgorithmIdentifier, InvalidSignature, PrivateKeyDer, SignatureVerificationAlgorithm,
    SubjectPublicKeyInfoDer, alg_id,
};
use rustls::sign::{Signer, SigningKey};
use rustls::{SignatureAlgorithm, SignatureScheme};
use sha2::{Digest, Sha256, Sha384, Sha512};
use webpki::RawPublicKeyEntity;
use x509_cert::der::asn1::{ObjectIdentifier, UintRef};
use x509_cert::der::oid::db::DB;
use x509_cert::der::{self, Decode, EncodeValue};
use x509_cert::spki::AlgorithmIdentifierOwned;

use super::algorithms::ring;
use super::cert_error::{CertError, Reason};
use super::x509::Certificate;

pub(super) static ALGORITHMS: LazyLock<WebPkiSupportedAlgorithms> = LazyLock::new(|| {
    static P521: [&dyn SignatureVerificationAlgorithm; 1] = [&Ecdsa(Curve::P521, Hash::Sha512)];
    let extra: [&dyn SignatureVerificationAlgorithm; 4] = [
        &Ecdsa(Curve::P256, Hash::Sha512),
        &Ecdsa(Curve::P384, Hash::Sha512),
        &Ecdsa(Curve::P521, Hash::Sha256),
        &Ecdsa(Curve::P521, Hash::Sha384),
    ];
    let WebPkiSupportedAlgorithms { all, mapping } = ring().signature_verification_algorithms;
    WebPkiSupportedAlgorithms {
        all: [all, &P521, &extra].concat().leak(),
        mapping: [mapping, &[(SignatureScheme::ECDSA_NISTP521_SHA512, &P521)]].concat().leak(),
    }
});

/// Encodes an algorithm identifier as rustls expects it.
fn encode_algorithm_id(algorithm: &AlgorithmIdentifierOwned) -> der::Result<Vec<u8>> {
    let mut buffer = vec![0; usize::try_from(algorithm.value_len()?)?];
    algorithm.encode_value(&mut der::SliceWriter::new(&mut buffer))?;
    Ok(buffer)
}

/// Whether `key` has signed `message` with the algorithm `id`.
pub(super) fn is_valid(
    key: &SubjectPublicKeyInfoDer<'_>,
    id: &[u8],
    message: &[u8],
    signature: &[u8],
) -> bool {
    let Ok(key) = RawPublicKeyEntity::try_from(key) else { return false };
    let mut algorithms = ALGORITHMS.all.iter().filter(|known| known.signature_alg_id().as_ref() == id);
    algorithms.any(|algorithm| key.verify_signature(*algorithm, message, signature).is_ok())
}

pub(super) fn has_signed(issuer: &Certificate, certificate: &Certificate) -> bool {
    let Some((message, signature)) = certificate.signed_parts() else { return false };
    encode_algorithm_id(certificate.fields.signature())
        .is_ok_and(|id| is_valid(&issuer.public_key, &id, message, signature))
}

/// Fails if the certificate's public key is unsupported.
pub(super) fn check_key(certificate: &Certificate) -> Result<(), CertError> {
    let id = encode_algorithm_id(&certificate.fields.subject_public_key_info().algorithm).unwrap_or_default();
    let is_known = ALGORITHMS.all.iter().any(|known| known.public_key_alg_id().as_ref() == id);
    match is_known && rsa_bits(certificate).is_none_or(|bits| (2048..=8192).contains(&bits)) {
        true => Ok(()),
        false => Err(unsupported_key(certificate)),
    }
}

fn unsupported_key(certificate: &Certificate) -> CertError {
    let algorithm = &certificate.fields.subject_public_key_info().algorithm;
    let curve = algorithm.parameters.as_ref().and_then(|parameters| parameters.decode_as().ok());
    certificate.error(Reason::Key(match rsa_bits(certificate) {
        Some(bits) => format!("a key of type {} with {bits} bits", oid_name(certificate, algorithm.oid)),
        None => format!("a key of type {}", oid_name(certificate, curve.unwrap_or(algorithm.oid))),
    }))
}

/// The size of the modulus, rounded up to whole bytes.
fn rsa_bits(certificate: &Certificate) -> Option<usize> {
    let key = certificate.fields.subject_public_key_info().subject_public_key.raw_bytes();
    let [modulus, _exponent] = Vec::<UintRef<'_>>::from_der(key).ok()?[..] else { return None };
    Some(modulus.as_bytes().len() * 8)
}

/// Fails if the certificate's signature algorithm is unsupported.
pub(super) fn check_algorithm(certificate: &Certificate) -> Result<(), CertError> {
    let algorithm = certificate.fields.signature();
    let id = encode_algorithm_id(algorithm).unwrap_or_default();
    match ALGORITHMS.all.iter().any(|known| known.signature_alg_id().as_ref() == id) {
        true => Ok(()),
        false => Err(certificate.error(Reason::Algorithm(oid_name(certificate, algorithm.oid)))),
    }
}

fn oid_name(certificate: &Certificate, id: ObjectIdentifier) -> String {
    const ECDSA_WITH_SHA_1: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.2.840.10045.4.1");
    let known = DB.by_oid(&id).or((id == ECDSA_WITH_SHA_1).then_some("ecdsa-with-SHA1"));
    known.map_or_else(|| certificate.display_oid(id), str::to_owned)
}

#[derive(Debug)]
struct Ecdsa(Curve, Hash);

#[derive(Debug)]
enum Curve {
    P256,
    P384,
    P521,
}

#[derive(Debug)]
enum Hash {
    Sha256,
    Sha384,
    Sha512,
}

impl SignatureVerificationAlgorithm for Ecdsa {
    fn verify_signature(&self, key: &[u8], message: &[u8], signature: &[u8]) -> Result<(), InvalidSignature> {
        let digest = match self.1 {
            Hash::Sha256 => Sha256::digest(message).to_vec(),
            Hash::Sha384 => Sha384::digest(message).to_vec(),
            Hash::Sha512 => Sha512::digest(message).to_vec(),
        };
        let verify = || match self.0 {
            Curve::P256 => p256::ecdsa::VerifyingKey::from_sec1_bytes(key)?
                .verify_prehash(&digest, &p256::ecdsa::Signature::from_der(signature)?),
            Curve::P384 => p384::ecdsa::VerifyingKey::from_sec1_bytes(key)?
                .verify_prehash(&digest, &p384::ecdsa::Signature::from_der(signature)?),
            Curve::P521 => p521::ecdsa::VerifyingKey::from_sec1_bytes(key)?
                .verify_prehash(&digest, &p521::ecdsa::Signature::from_der(signature)?),
        };
        verify().map_err(|_opaque| InvalidSignature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        match self.0 {
            Curve::P256 => alg_id::ECDSA_P256,
            Curve::P384 => alg_id::ECDSA_P384,
            Curve::P521 => alg_id::ECDSA_P521,
        }
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        match self.1 {
            Hash::Sha256 => alg_id::ECDSA_SHA256,
            Hash::Sha384 => alg_id::ECDSA_SHA384,
            Hash::Sha512 => alg_id::ECDSA_SHA512,
        }
    }
}

/// Returns `None` if the key type is unsupported.
pub(super) fn signing_key(der: PrivateKeyDer<'static>) -> Option<Arc<dyn SigningKey>> {
    let p521 = match &der {
        PrivateKeyDer::Sec1(key) => p521::SecretKey::from_sec1_der(key.secret_sec1_der()).ok(),
        key => p521::SecretKey::from_pkcs8_der(key.secret_der()).ok(),
    };
    ring().key_provider.load_private_key(der).ok().or_else(|| Some(Arc::new(P521Key(p521?.into()))))
}

#[derive(Clone, Debug)]
struct P521Key(p521::ecdsa::SigningKey);

impl SigningKey for P521Key {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        offered.contains(&self.scheme()).then(|| Box::new(self.clone()) as _)
    }

    fn public_key(&self) -> Option<SubjectPublicKeyInfoDer<'_>> {
        Some(p521::PublicKey::from(self.0.verifying_key()).to_public_key_der().ok()?.into_vec().into())
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        SignatureAlgorithm::ECDSA
    }
}

impl Signer for P521Key {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rustls::Error> {
        let signature: Result<p521::ecdsa::DerSignature, _> = self.0.try_sign(message);
        Ok(signature.map_err(|error| rustls::Error::General(error.to_string()))?.as_bytes().to_vec())
    }

    fn scheme(&self) -> SignatureScheme {
        SignatureScheme::ECDSA_NISTP521_SHA512
    }
}
