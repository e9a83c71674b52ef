//! Parses X.509 certificates and CRLs, and gives access to their fields. Does not verify signatures.

use std::net::IpAddr;
use std::time::SystemTime;

use rustls::pki_types::{CertificateDer, SubjectPublicKeyInfoDer};
use x509_cert::certificate::{CertificateInner, Raw, TbsCertificateInner};
use x509_cert::der::asn1::{
    Any, AnyRef, BitStringRef, BmpString, GeneralizedTime, ObjectIdentifier, UtcTime,
};
use x509_cert::der::oid::AssociatedOid;
use x509_cert::der::oid::db::{rfc4519, rfc5280};
use x509_cert::der::{self, DateTime, Decode, DecodeOwned, Encode, Reader, SliceReader, Tag, Tagged};
use x509_cert::ext::Extension;
use x509_cert::ext::pkix::name::GeneralName;
use x509_cert::ext::pkix::{KeyUsage, NameConstraints, PolicyMappings};
use x509_cert::name::Name;
use x509_cert::spki::AlgorithmIdentifierOwned;

use super::cert_error::{CertError, Reason};
use super::oids::Decodable;

/// Names in error messages are truncated to this length, because they are untrusted input.
const MAX_DISPLAY_CHARS: usize = 200;

/// Whether a certificate is used by a server or a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    Server,
    Client,
}

/// A parsed X.509 certificate. `[RFC 5280 §4.1]`
#[derive(Clone, Debug)]
pub(super) struct Certificate {
    pub(super) der: CertificateDer<'static>,
    /// A copy of the certificate in which placeholders replace the OIDs that x509-cert cannot decode.
    pub(super) decodable: Decodable,
    /// The fields of `decodable`.
    pub(super) fields: TbsCertificateInner<Raw>,
    pub(super) public_key: SubjectPublicKeyInfoDer<'static>,
    pub(super) constraints: Option<Constraints>,
    key_usage: Option<KeyUsage>,
    /// The extended key usages.
    purposes: Vec<Any>,
    /// The subject alternative names. Undecodable names are omitted, because they cannot identify a client.
    names: Vec<GeneralName>,
    #[cfg(feature = "tls-fallback")]
    pub(super) has_undecodable_name: bool,
}

/// The basic constraints. x509-cert's own type limits the path length to 255, but some tools write 2^31 - 1.
#[derive(Clone, Copy, Debug)]
pub(super) struct Constraints {
    is_ca: bool,
    pub(super) path_length: Option<u64>,
}

impl AssociatedOid for Constraints {
    const OID: ObjectIdentifier = rfc5280::ID_CE_BASIC_CONSTRAINTS;
}

impl<'a> Decode<'a> for Constraints {
    type Error = der::Error;

    fn decode<R: Reader<'a>>(reader: &mut R) -> der::Result<Self> {
        reader.sequence(|fields| {
            let is_ca = fields.decode::<Option<bool>>()?.unwrap_or(false);
            Ok(Self { is_ca, path_length: fields.decode()? })
        })
    }
}

impl Certificate {
    pub(super) fn parse(der: &[u8]) -> Result<Self, CertError> {
        let decode = || {
            let decodable = Decodable::new(der);
            let fields = CertificateInner::<Raw>::from_der(&decodable.der)?.tbs_certificate().clone();
            let listed = extension_items(&fields, rfc5280::ID_CE_SUBJECT_ALT_NAME)?;
            let names: Vec<_> =
                listed.iter().filter_map(|name| GeneralName::from_der(&name.to_der().ok()?).ok()).collect();
            Ok(Self {
                der: der.to_vec().into(),
                public_key: fields.subject_public_key_info().to_der()?.into(),
                constraints: extension(&fields)?,
                key_usage: extension(&fields)?,
                purposes: extension_items(&fields, rfc5280::ID_CE_EXT_KEY_USAGE)?,
                #[cfg(feature = "tls-fallback")]
                has_undecodable_name: names.len() < listed.len(),
                names,
                decodable,
                fields,
            })
        };
        decode().map_err(|error| CertError { subject: String::new(), reason: Reason::Undecodable(error) })
    }

    pub(super) fn parse_all(chain: &[CertificateDer<'_>]) -> Result<Vec<Self>, CertError> {
        chain.iter().map(|der| Self::parse(der)).collect()
    }

    pub(super) fn error(&self, reason: Reason) -> CertError {
        CertError { subject: self.subject(), reason }
    }

    pub(super) fn subject(&self) -> String {
        self.display_name(self.fields.subject())
    }

    pub(super) fn issuer(&self) -> String {
        self.display_name(self.fields.issuer())
    }

    fn display_name(&self, name: &Name) -> String {
        let text = name.to_string();
        let parts = text.split_inclusive([',', '+']).flat_map(|part| match part.split_once('=') {
            Some((id, value)) => [self.decodable.original(id), "=", value],
            None => [part, "", ""],
        });
        parts.flat_map(str::chars).take(MAX_DISPLAY_CHARS).collect()
    }

    /// Formats an OID from `fields` as it appears in the original certificate.
    pub(super) fn display_oid(&self, id: ObjectIdentifier) -> String {
        self.decodable.original(&id.to_string()).chars().take(MAX_DISPLAY_CHARS).collect()
    }

    pub(super) fn names_as_issuer(&self, other: &Self) -> bool {
        self.fields.issuer() == other.fields.subject()
    }

    pub(super) fn has_subject_and_key_of(&self, other: &Self) -> bool {
        self.public_key == other.public_key && self.fields.subject() == other.fields.subject()
    }

    /// The signed bytes and the issuer's signature. `None` if the certificate's two signature algorithm fields differ.
    pub(super) fn signed_parts(&self) -> Option<(&[u8], &[u8])> {
        let mut parts = SliceReader::new(AnyRef::from_der(&self.der).ok()?.value()).ok()?;
        let message = parts.tlv_bytes().ok()?;
        let algorithm: AlgorithmIdentifierOwned = parts.decode().ok()?;
        let signature: BitStringRef<'_> = parts.decode().ok()?;
        (algorithm == *self.fields.signature()).then_some((message, signature.as_bytes()?))
    }

    pub(super) fn serial(&self) -> &[u8] {
        self.fields.serial_number().as_bytes()
    }

    pub(super) fn is_version_3(&self) -> bool {
        self.fields.version() == x509_cert::Version::V3
    }

    pub(super) fn is_ca(&self) -> bool {
        self.constraints.is_some_and(|constraints| constraints.is_ca)
    }

    pub(super) fn allows_cert_signing(&self) -> bool {
        self.key_usage.is_none_or(|usage| usage.0.is_empty() || usage.key_cert_sign())
    }

    /// The first and the last second in which the certificate is valid.
    pub(super) fn validity(&self) -> [DateTime; 2] {
        let validity = self.fields.validity();
        [validity.not_before.to_date_time(), validity.not_after.to_date_time()]
    }

    pub(super) fn not_before(&self) -> SystemTime {
        self.validity()[0].into()
    }

    pub(super) fn not_after(&self) -> SystemTime {
        self.validity()[1].into()
    }

    pub(super) fn extensions(&self) -> &[Extension] {
        self.fields.extensions().map_or(&[], Vec::as_slice)
    }

    pub(super) fn has_extension(&self, id: ObjectIdentifier) -> bool {
        self.extensions().iter().any(|extension| extension.extn_id == id)
    }

    /// Whether a policy mapping names `anyPolicy`, which makes the certificate invalid. `[RFC 5280 §6.1.4]`
    pub(super) fn maps_any_policy(&self) -> bool {
        let Ok(Some(PolicyMappings(pairs))) = extension(&self.fields) else { return false };
        pairs.iter().any(|pair| {
            [pair.issuer_domain_policy, pair.subject_domain_policy].contains(&rfc5280::ANY_POLICY)
        })
    }

    /// The permitted and the excluded names, or `None` if the name constraints extension is missing or invalid.
    pub(super) fn constrained_names(&self) -> Option<[Vec<GeneralName>; 2]> {
        let NameConstraints { permitted_subtrees, excluded_subtrees } = extension(&self.fields).ok()??;
        Some(
            [permitted_subtrees, excluded_subtrees]
                .map(|trees| trees.into_iter().flatten().map(|tree| tree.base).collect()),
        )
    }

    /// The subject's common name, unless it is empty. If there are several, the last is used, as in etcd.
    pub(super) fn common_name(&self) -> Option<String> {
        let value = &self.fields.subject().iter().filter(|part| part.oid == rfc4519::CN).last()?.value;
        let name = match value.tag() {
            Tag::BmpString => value.decode_as::<BmpString>().ok()?.to_string(),
            _ => str::from_utf8(value.value()).ok()?.to_owned(),
        };
        (!name.is_empty()).then_some(name)
    }

    /// The DNS names and IP addresses for which the certificate is valid.
    pub(super) fn hosts(&self) -> Vec<String> {
        let addresses = self.addresses().map(|address| address.to_string());
        self.dns_names().map(str::to_owned).chain(addresses).collect()
    }

    pub(super) fn dns_names(&self) -> impl Iterator<Item = &str> {
        self.names.iter().filter_map(|name| match name {
            GeneralName::DnsName(name) => Some(name.as_str()),
            _ => None,
        })
    }

    pub(super) fn uris(&self) -> Vec<String> {
        let uris = self.names.iter().filter_map(|name| match name {
            GeneralName::UniformResourceIdentifier(uri) => Some(uri.to_string()),
            _ => None,
        });
        uris.collect()
    }

    /// Whether the certificate has an alternative name of the same kind as `other`.
    #[cfg(feature = "tls-fallback")]
    pub(super) fn has_name_of_same_kind(&self, other: &GeneralName) -> bool {
        self.names.iter().any(|name| name.tag() == other.tag())
    }

    pub(super) fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.names.iter().filter_map(|name| {
            let GeneralName::IpAddress(bytes) = name else { return None };
            let v4 = <[u8; 4]>::try_from(bytes.as_bytes()).map(IpAddr::from);
            let ip = v4.or_else(|_longer| <[u8; 16]>::try_from(bytes.as_bytes()).map(IpAddr::from));
            Some(ip.ok()?.to_canonical())
        })
    }

    /// Whether a server may use the certificate.
    pub(super) fn is_for_servers(&self) -> bool {
        self.has_purpose(Purpose::Server) && !self.hosts().is_empty()
    }

    pub(super) fn has_purpose(&self, purpose: Purpose) -> bool {
        let id = match purpose {
            Purpose::Server => rfc5280::ID_KP_SERVER_AUTH,
            Purpose::Client => rfc5280::ID_KP_CLIENT_AUTH,
        };
        let permits_purpose = |listed| listed == id || listed == rfc5280::ANY_EXTENDED_KEY_USAGE;
        self.purposes.is_empty()
            || self
                .purposes
                .iter()
                .any(|listed| listed.decode_as::<ObjectIdentifier>().is_ok_and(permits_purpose))
    }
}

fn extension<T>(fields: &TbsCertificateInner<Raw>) -> der::Result<Option<T>>
where
    T: DecodeOwned<Error = der::Error> + AssociatedOid,
{
    Ok(fields.get_extension()?.map(|(_is_critical, value)| value))
}

/// The items of a list-valued extension. Empty if the extension is absent.
fn extension_items(fields: &TbsCertificateInner<Raw>, id: ObjectIdentifier) -> der::Result<Vec<Any>> {
    let found = fields.extensions().into_iter().flatten().find(|extension| extension.extn_id == id);
    found.map_or(Ok(Vec::new()), |extension| Vec::from_der(extension.extn_value.as_bytes()))
}

/// The CRL fields that this crate uses. `[RFC 5280 §5.1]`
#[derive(Debug, PartialEq, Eq)]
pub(super) struct RevocationList<'a> {
    pub(super) serials: Vec<&'a [u8]>,
    /// When the issuer's next CRL is due.
    pub(super) next_update: Option<DateTime>,
}

/// Parses a CRL, or returns `None` if the CRL or any of its entries is malformed. This is done by hand because
/// x509-cert cannot parse the version 1 CRLs that `openssl ca` writes.
pub(super) fn revocation_list(der: &[u8]) -> Option<RevocationList<'_>> {
    let fields = elements(elements(&AnyRef::from_der(der).ok()?)?.first()?)?;
    // The entries follow the CRL's last timestamp. Requiring a timestamp also rejects a certificate that was passed by
    // mistake, because a certificate's timestamps are nested one level deeper.
    let is_time = |field: &AnyRef<'_>| [Tag::UtcTime, Tag::GeneralizedTime].contains(&field.tag());
    let entries = match fields.get(fields.iter().rposition(is_time)? + 1) {
        Some(entries) if entries.tag() == Tag::Sequence => elements(entries)?,
        _ => Vec::new(),
    };
    let serial = |entry| elements(entry)?.first().filter(|first| first.tag() == Tag::Integer).copied();
    Some(RevocationList {
        serials: entries.iter().map(|entry| serial(entry).map(AnyRef::value)).collect::<Option<_>>()?,
        next_update: fields.iter().filter(|field| is_time(field)).nth(1).and_then(date_time),
    })
}

fn date_time(field: &AnyRef<'_>) -> Option<DateTime> {
    match field.tag() {
        Tag::UtcTime => Some(field.decode_as::<UtcTime>().ok()?.to_date_time()),
        _ => Some(field.decode_as::<GeneralizedTime>().ok()?.to_date_time()),
    }
}

fn elements<'a>(sequence: &AnyRef<'a>) -> Option<Vec<AnyRef<'a>>> {
    sequence.decode_as().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn malformed_certificates_are_rejected() {
        for bytes in
            [&b""[..], b"\x30", b"\x30\x84\xff\xff\xff\xff", b"\x30\x02\x30\x00", b"\x30\x03\x30\x01\xa0"]
        {
            assert!(Certificate::parse(bytes).is_err(), "{bytes:?}");
        }
    }

    #[test]
    fn a_truncated_or_corrupt_crl_is_rejected() {
        let list = b"\x30\x14\x30\x12\x30\0\x30\0\x17\0\x30\x0a\x30\x03\x02\x01\x07\x30\x03\x02\x01\x09";
        assert_eq!(
            revocation_list(list),
            Some(RevocationList { serials: vec![&[7], &[9]], next_update: None })
        );
        for length in 0..list.len() {
            assert_eq!(revocation_list(&list[..length]), None, "{length}");
        }
        assert_eq!(revocation_list(&list.repeat(2)), None);
        let mut corrupt = *list;
        corrupt[18] += 1;
        assert_eq!(revocation_list(&corrupt), None);
    }
}
