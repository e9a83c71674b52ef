//! The `certificates` target of `cargo xtask fuzz`, which covers chains, CRLs and PEM files.
//!
//! The input is DER, except that a value can be enclosed in braces instead of having a length prefix, so that a
//! mutation can resize it. `$0` to `$3` expand to four fixed public keys, and `|` separates the certificates of a
//! chain.
//!
//! Each certificate starts with a digit that selects its signing key. The target signs the certificates after mutation,
//! so that their signatures are still valid.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use rustls::SignatureScheme;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::sign::SigningKey;
use x509_cert::certificate::Raw;
use x509_cert::crl::CertificateList;
use x509_cert::der::{Decode, Encode, Length};
use x509_cert::ext::pkix::name::GeneralName;

use super::loaded::{self, File};
use super::trust_store::TrustStore;
use super::verifier::Verifier;
use super::x509::Certificate;
use super::{TlsOptions, pem, signatures};

/// A time in 2027.
const NOW: Duration = Duration::from_secs(1_800_000_000);

const ED25519: &[u8] = b"\x30\x05\x06\x03\x2b\x65\x70";

/// Returns whether the input is a valid chain or file. Panics if it exposes a bug.
pub fn check(input: &[u8]) -> bool {
    match input {
        [b'F', file @ ..] => check_file(&expand_to_der(file)),
        [flags, chain @ ..] => check_chain(*flags, chain).is_some(),
        [] => false,
    }
}

fn check_file(bytes: &[u8]) -> bool {
    let file = File { source: "file".into(), path: "file".into(), contents: Ok(bytes.to_vec()) };
    let revoked = loaded::revoked(&file).ok().map(|revoked| revoked.serials);
    if let Ok(list) = CertificateList::<Raw>::from_der(bytes)
        && list.to_der().is_ok_and(|der| der == bytes)
    {
        let entries = list.tbs_cert_list.revoked_certificates.unwrap_or_default();
        let serials: BTreeSet<_> =
            entries.iter().map(|entry| entry.serial_number.as_bytes().to_vec()).collect();
        assert_eq!(revoked, Some(serials), "x509-cert finds the same serial numbers");
    }
    _ = (Certificate::parse(bytes), loaded::authorities(&file));
    let clean = pem::normalize(bytes).unwrap_or_default();
    assert_eq!(pem::normalize(clean.as_bytes()).as_ref(), Ok(&clean));
    let count = clean.lines().filter(|line| *line == "-----BEGIN CERTIFICATE-----").count();
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(clean.as_bytes()).collect();
    assert!(found.ok().is_none_or(|found| found.len() == count), "rustls sees the same certificates");
    revoked.is_some() || count > 0
}

/// Verifies a chain, treating the first certificate as the trusted CA and the rest as sent by the peer.
fn check_chain(flags: u8, input: &[u8]) -> Option<()> {
    let signed: Vec<_> = input.split(|byte| *byte == b'|').take(10).map(sign).collect::<Option<_>>()?;
    let [(_, trusted), (_, leaf), ..] = &signed[..] else { return None };
    let mut authorities = TrustStore::default();
    authorities.add(&trusted.der).ok()?;
    let options = TlsOptions { accepts_simple_certificates: flags & 1 == 1, ..TlsOptions::default() };
    let chain: Vec<_> = signed[1..].iter().map(|(_, sent)| sent.clone()).collect();
    let (verifier, host) =
        (Verifier::new(Some(Arc::new(authorities)), &options), (flags & 2 == 2).then_some("a.test"));
    _ = (leaf.subject(), leaf.common_name(), leaf.is_for_servers());
    verifier.check(&chain, host, UnixTime::since_unix_epoch(NOW)).map_err(|error| error.to_string()).ok()?;
    assert!(
        is_current(leaf) && (leaf.der == trusted.der || has_path(&signed, &[1])),
        "the chain has no valid path"
    );
    Some(())
}

/// Test oracle: whether `path` can be extended to the trusted CA. `path` holds indexes into `signed`, from the leaf
/// upwards. Checks only the rules that are simple enough to implement without a validation library.
fn has_path(signed: &[(u8, Certificate)], path: &[usize]) -> bool {
    let ((signer, last), leaf) = (&signed[path[path.len() - 1]], &signed[1].1);
    signed.iter().enumerate().filter(|(at, _)| !path.contains(at)).any(|(at, (_, issuer))| {
        let max_path_length = issuer.constraints.and_then(|constraints| constraints.path_length);
        last.names_as_issuer(issuer)
            && key(*signer).public_key().is_some_and(|key| key == issuer.public_key)
            && (at == 0 || issuer.is_version_3())
            && (issuer.is_ca() || !issuer.is_version_3())
            && max_path_length.is_none_or(|max| path.len() as u64 - 1 <= max)
            && is_current(issuer)
            && leaf.hosts().iter().all(|host| permits(issuer, leaf, host))
            && (at == 0 || has_path(signed, &[path, &[at]].concat()))
    })
}

fn is_current(certificate: &Certificate) -> bool {
    let [from, through] = certificate.validity().map(|time| time.unix_duration());
    (from..=through).contains(&NOW)
}

/// Whether `issuer`'s name constraints permit `host`, one of the hosts in `leaf`. Malformed names always pass.
fn permits(issuer: &Certificate, leaf: &Certificate, host: &str) -> bool {
    let Some([permitted, excluded]) = issuer.constrained_names() else { return true };
    let is_label = |label: &str| !label.is_empty() && label.bytes().all(|byte| byte.is_ascii_alphabetic());
    let contains = |tree: &GeneralName| match (tree, leaf.addresses().find(|ip| ip.to_string() == host)) {
        (GeneralName::DnsName(domain), None) if host.split('.').all(is_label) => {
            let (host, domain) = (host.to_ascii_lowercase(), domain.as_str().to_ascii_lowercase());
            let suffix = format!(".{}", domain.strip_prefix('.').unwrap_or(&domain));
            Some(domain.is_empty() || host == domain || host.ends_with(&suffix))
        }
        (GeneralName::IpAddress(net), Some(IpAddr::V4(ip))) => {
            let net = u64::from_be_bytes(net.as_bytes().try_into().ok()?);
            Some((ip.to_bits() ^ (net >> 32) as u32) & net as u32 == 0)
        }
        _ => None,
    };
    permitted.iter().filter_map(contains).max() != Some(false)
        && excluded.iter().filter_map(contains).max() != Some(true)
}

fn key(digit: u8) -> &'static dyn SigningKey {
    static KEYS: LazyLock<[Arc<dyn SigningKey>; 4]> = LazyLock::new(|| {
        [0, 1, 2, 3].map(|seed| {
            let pkcs8 = [b"\x30\x2e\x02\x01\0", ED25519, b"\x04\x22\x04\x20", &[seed; 32]].concat();
            signatures::signing_key(PrivateKeyDer::Pkcs8(pkcs8.into())).expect("any 32 bytes are a key")
        })
    });
    &*KEYS[usize::from(digit % 4)]
}

fn sign(part: &[u8]) -> Option<(u8, Certificate)> {
    let (signer, fields) = part.split_first().map(|(signer, fields)| (*signer, expand_to_der(fields)))?;
    let signature = key(signer).choose_scheme(&[SignatureScheme::ED25519])?.sign(&fields).ok()?;
    let contents = [&fields, ED25519, b"\x03\x41\0", &signature].concat();
    Some((signer, Certificate::parse(&[vec![0x30], encode_length(contents.len()), contents].concat()).ok()?))
}

fn encode_length(bytes: usize) -> Vec<u8> {
    Length::try_from(bytes).and_then(|length| length.to_der()).expect("an input is short")
}

fn expand_to_der(mut input: &[u8]) -> Vec<u8> {
    let (mut out, mut open) = (Vec::new(), Vec::new());
    while let Some(&byte) = input.split_off_first() {
        match byte {
            b'{' => open.push(out.len()),
            b'}' if let Some(at) = open.pop() => drop(out.splice(at..at, encode_length(out.len() - at))),
            b'$' if let [digit @ b'0'..=b'3', rest @ ..] = input => {
                input = rest;
                out.extend_from_slice(&key(*digit).public_key().expect("ring knows the public key"));
            }
            _ => out.push(byte),
        }
    }
    out
}

/// Builds a certificate in the input format. `issuer` and `subject` are digits that each select a key and also serve as
/// the common name. Each extension is the last byte of its OID, followed by the extension's other fields.
fn certificate(issuer: u8, subject: u8, extensions: &[&[u8]]) -> Vec<u8> {
    let name = |digit| [&b"0{1{0{\x06{U\x04\x03}\x0c{"[..], &[digit], b"}}}}"].concat();
    let extension = |bytes: &&[u8]| [b"0{\x06{U\x1d", &bytes[..1], b"}", &bytes[1..], b"}"].concat();
    let list: Vec<_> = extensions.iter().flat_map(extension).collect();
    let (version, list) = match extensions {
        [] => (&b""[..], list),
        _ => (&b"\xa0{\x02{\x02}}"[..], [b"\xa3{0{", &list[..], b"}}"].concat()),
    };
    let times = b"0{\x17{200101000000Z}\x18{20600101000000Z}}";
    let start = [&[issuer], &b"0{"[..], version, b"\x02{\x07}", ED25519, &name(issuer), times].concat();
    [&start[..], &name(subject), &[b'$', subject], &list, b"}"].concat()
}

/// The fuzzer's seed corpus. Every seed is valid.
pub fn seeds() -> Vec<Vec<u8>> {
    const CA: &[u8] = b"\x13\x01{\xff}\x04{0{\x01{\xff}\x02{\x01}}}";
    const USAGE: &[u8] = b"\x0f\x04{\x03{\x02\x84}}";
    const PURPOSES: &[u8] = b"\x25\x04{0{\x06{+\x06\x01\x05\x05\x07\x03\x01}\x06{U\x1d\x25\0}}}";
    const NAMES: &[u8] = b"\x11\x04{0{\x82{a.test}\x87{\x0a\0\0\x01}}}";
    const RARE_NAMES: &[u8] = b"\x11\x04{0{\x82{*.test}\x81{a@a.test}\x86{x://a.test/}}}";
    const NAME_CONSTRAINTS: &[u8] = b"\x1e\x04{0{\xa0{0{\x82{test}}0{\x87{\x0a\0\0\0\xff\0\0\0}}}\
                           \xa1{0{\x82{b.test}}0{\x87{\x0a\x01\0\0\xff\xff\0\0}}}}}";
    const PERMITTED: &[u8] = b"\x1e\x01{\xff}\x04{0{\xa0{0{\x82{test}}}}}";
    const POLICIES: &[u8] = b"\x20\x04{0{0{\x06{*\x03\x04}}0{\x06{U\x1d\x20\0}}}}";
    const MAPPINGS: &[u8] = b"\x21\x04{0{0{\x06{*\x03\x04}\x06{*\x03\x05}}}}";
    const EXPLICIT_POLICY: &[u8] = b"\x24\x04{0{\x80{\0}\x81{\x01}}}";
    const UNUSUAL_POLICY: &[u8] = b"\x20\x04{0{0{\x06{\x88\x37\x01}}}}";
    // Each row lists the extensions of the CA, the leaf and the intermediate. All chains but the first exercise
    // certval, the fallback validator for chains that webpki does not support.
    let chains: [[&[&[u8]]; 3]; 8] = [
        [&[CA, USAGE], &[NAMES, PURPOSES], &[CA, NAME_CONSTRAINTS]],
        [&[CA, NAME_CONSTRAINTS], &[NAMES, CA], &[CA, USAGE]],
        [&[CA, PERMITTED], &[NAMES, CA], &[CA, NAME_CONSTRAINTS]],
        [&[CA], &[RARE_NAMES], &[CA, PERMITTED]],
        [&[CA], &[NAMES, POLICIES], &[CA, POLICIES, MAPPINGS, EXPLICIT_POLICY]],
        [&[CA], &[NAMES, UNUSUAL_POLICY], &[CA, UNUSUAL_POLICY, EXPLICIT_POLICY]],
        [&[], &[], &[CA]],
        [&[CA, NAME_CONSTRAINTS], &[], &[CA, PERMITTED]],
    ];
    let chains = chains.map(|[trusted, leaf, intermediate]| {
        let all = [
            certificate(b'0', b'0', trusted),
            certificate(b'1', b'2', leaf),
            certificate(b'0', b'1', intermediate),
        ];
        [vec![if leaf.is_empty() { 1 } else { 3 }], all.join(&b'|')].concat()
    });
    let entries =
        b"0{}\x17{200101000000Z}0{0{\x02{\x07}\x17{200101000000Z}}0{\x02{\0\x80}\x17{200101000000Z}}}}";
    let files = [
        [b"F0{0{\x02{\x01}", ED25519, entries, ED25519, b"\x03{", &[0; 65], b"}}"].concat(),
        b"F# a\r\n-----BEGIN CERTIFICATE-----\nQUFB\n-----END CERTIFICATE-----\n\
          -----BEGIN X509 CRL----- MAQwAhcA -----END X509 CRL-----\n"
            .to_vec(),
    ];
    chains.into_iter().chain(files).collect()
}

#[test]
fn the_fuzz_target_accepts_its_seeds() {
    for seed in seeds() {
        assert!(check(&seed), "{}", seed.escape_ascii());
    }
}
