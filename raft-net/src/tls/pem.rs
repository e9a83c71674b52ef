//! Normalises PEM files that were saved by an editor or concatenated with `cat`.
//!
//! The rustls parser skips lines that it does not recognise, and so can silently drop a certificate from a bundle. This
//! module cleans up the text first, and rejects a file with a malformed section.

use std::io;
use std::path::{Path, PathBuf};

use super::small_file::{read_small_file, shown_path};

const BEGIN: &str = "-----BEGIN ";
const END: &str = "-----END ";
const DASHES: &str = "-----";

/// The labels of sections that contain certificates in a form that rustls skips.
const UNSUPPORTED_LABELS: [&str; 3] = ["TRUSTED CERTIFICATE", "X509 CERTIFICATE", "PKCS7"];

/// Reads a PEM file and returns only its sections, with each BEGIN and END marker on its own line.
///
/// # Errors
/// The file is unreadable, or a section is malformed or in an unsupported format. The error never quotes the file, which
/// may contain a private key.
pub fn read_pem(path: &Path) -> io::Result<String> {
    normalize(&read(path)?).map_err(|reason| io::Error::new(io::ErrorKind::InvalidData, reason))
}

/// Whether `path` is PEM text, which may stand in for the name of any PEM file.
#[must_use]
pub fn is_inline_pem(path: &Path) -> bool {
    path.to_str().is_some_and(|text| [BEGIN, END].iter().any(|marker| text.contains(marker)))
}

/// Whether `path` is neither PEM text nor a file that this process can see.
#[must_use]
pub fn is_missing_pem(path: &Path) -> bool {
    !is_inline_pem(path) && shown_path(path) != path
}

pub(super) fn read(path: &Path) -> io::Result<Vec<u8>> {
    if is_inline_pem(path) { Ok(path.as_os_str().as_encoded_bytes().to_vec()) } else { read_small_file(path) }
}

/// The name of a loaded file in messages, which must not show inline text, because it may be a private key.
pub(super) fn name(path: &Path) -> &Path {
    if is_inline_pem(path) { Path::new("the inline PEM text") } else { path }
}

/// Like [`name`], for a path that may not be a file at all.
pub(super) fn unchecked_name(path: &Path) -> PathBuf {
    if is_inline_pem(path) { name(path).to_owned() } else { shown_path(path) }
}

pub(super) fn normalize(file: &[u8]) -> Result<String, String> {
    // A certificate in DER starts with two nested sequences.
    if file.windows(6).any(|part| matches!(part, [0x30, 0x82, _, _, 0x30, 0x81 | 0x82])) {
        return Err("the file contains DER, not PEM: convert it with openssl x509 -inform der".to_owned());
    }
    // PEM is ASCII. This filter removes byte order marks and the NUL bytes of UTF-16, even if the parts of a
    // bundle have different encodings.
    let text: String =
        file.iter().filter(|byte| (1..0x80).contains(*byte)).map(|byte| char::from(*byte)).collect();
    let (mut clean, mut open_label) = (String::new(), None);
    for (line, number) in text.lines().zip(1..) {
        let malformed = |what| format!("line {number}: a section {what}: copy the whole section again");
        // Outside a section, treat a line that does not start with a marker as a comment. If this skips a garbled BEGIN
        // line, the unmatched END line still causes an error.
        let starts_with_marker = |part: &str| part.trim_start().starts_with(DASHES);
        let parts = line.split('\r').skip_while(|part| open_label.is_none() && !starts_with_marker(part));
        for piece in parts.flat_map(pieces).collect::<Vec<_>>() {
            let label = |marker| piece.strip_prefix(marker)?.strip_suffix(DASHES);
            match (label(BEGIN), label(END), open_label) {
                (Some(label), ..) if UNSUPPORTED_LABELS.contains(&label) => {
                    let tool = if label == "PKCS7" { "pkcs7 -print_certs" } else { "x509" };
                    return Err(format!(
                        "line {number}: the PEM section has type {label}, not CERTIFICATE: convert it with \
                         openssl {tool}"
                    ));
                }
                (Some(_), _, Some(_)) => return Err(malformed("begins before the previous one ends")),
                (Some(label), _, None) => open_label = Some(label),
                (_, Some(label), _) if open_label == Some(label) => open_label = None,
                (_, Some(_), _) => return Err(malformed("ends without its BEGIN line")),
                (None, None, None) => continue,
                (None, None, Some(_)) => {}
            }
            clean.extend([piece, "\n"]);
        }
    }
    match open_label {
        Some(_) => Err("the last section has no END line: copy the whole section again".to_owned()),
        None => Ok(clean),
    }
}

/// Splits a line into markers and the text between them. Skips `#` comments, which people use to disable a certificate.
fn pieces(mut line: &str) -> Vec<&str> {
    let mut pieces = Vec::new();
    loop {
        line = line.trim();
        if line.is_empty() || line.starts_with('#') {
            return pieces;
        }
        let length = match [BEGIN, END].iter().filter_map(|marker| line.find(marker)).min() {
            Some(0) => line[DASHES.len()..].find(DASHES).map_or(line.len(), |at| at + 2 * DASHES.len()),
            Some(start) => start,
            None => line.len(),
        };
        pieces.push(line[..length].trim());
        line = &line[length..];
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: &str = "-----BEGIN CERTIFICATE-----\nQUFB\n-----END CERTIFICATE-----\n";
    const B: &str = "-----BEGIN CERTIFICATE-----\nQkJC\n-----END CERTIFICATE-----\n";

    #[test]
    fn a_bundle_of_mixed_encodings_keeps_both_certificates() {
        let forms = |text: &str| -> [Vec<u8>; 9] {
            [
                text.into(),
                text.trim().into(),
                format!("\u{feff}{text}").into(),
                text.replace('\n', "\r\n").into(),
                text.replace('\n', "\r").into(),
                text.replace('\n', " ").into(),
                format!("subject=é\n  {}", text.replace('\n', " \n  ")).into(),
                format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect(),
                text.encode_utf16().flat_map(u16::to_be_bytes).collect(),
            ]
        };
        for first in forms(A) {
            for second in forms(B) {
                assert_eq!(normalize(&[&first[..], &second].concat()).unwrap(), [A, B].concat());
            }
        }
    }

    #[test]
    fn a_certificate_in_a_comment_is_not_trusted() {
        for comment in ["# ", "; ", "// ", "DISABLED "] {
            let disabled: String = A.lines().map(|line| format!("{comment}{line}\n")).collect();
            assert_eq!(normalize(format!("{disabled}{B}").as_bytes()).unwrap(), B);
        }
        assert_eq!(normalize(format!("Paste after {BEGIN}CERTIFICATE-----\n{B}").as_bytes()).unwrap(), B);
    }

    #[test]
    fn errors_identify_the_invalid_section() {
        for (bundle, reason) in [
            (format!("{}{B}", &A[..33]), "line 3: a section begins before"),
            (format!("{A}{}", &B[1..]), "line 6: a section ends without"),
            (format!("{A}{}", &B[..33]), "no END line"),
            (
                format!("{A}{}", B.replace("CERT", "TRUSTED CERT")),
                "line 4: the PEM section has type TRUSTED CERT",
            ),
        ] {
            let error = normalize(bundle.as_bytes()).unwrap_err();
            assert!(error.contains(reason), "{error}");
        }
        assert!(
            normalize(&[A.as_bytes(), b"\x30\x82\x01\x80\x30\x82"].concat()).unwrap_err().contains("DER")
        );
    }
}
