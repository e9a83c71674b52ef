//! Decodes text as editors and shells save it: UTF-8, or UTF-16 with a byte order mark.

use std::io::{self, BufRead};

use encoding_rs::{DecoderResult, Encoding, UTF_8};

/// The byte order mark in UTF-8.
pub const MARK: &[u8] = "\u{feff}".as_bytes();

/// Far more than any password. Without a limit, a device such as `/dev/zero` would be read for ever.
const MAX_LINE_KIB: usize = 64;

/// The input is malformed, or in another encoding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the text is not UTF-8 (it may be Latin-1 or partly UTF-16): save it as UTF-8")]
#[non_exhaustive]
pub struct TextError;

impl From<TextError> for io::Error {
    fn from(error: TextError) -> Self {
        Self::new(io::ErrorKind::InvalidData, error)
    }
}

/// Whether the text starts with a byte order mark of UTF-16.
#[must_use]
pub fn is_utf16(text: &[u8]) -> bool {
    Encoding::for_bom(text).is_some_and(|(encoding, _)| encoding != UTF_8)
}

/// Decodes a stream, and drops its first byte order mark.
pub struct Decoder(encoding_rs::Decoder);

impl Default for Decoder {
    fn default() -> Self {
        Self(UTF_8.new_decoder())
    }
}

impl Decoder {
    /// Decodes a chunk and appends it to `text`. An empty chunk marks the end of the input, and must be the last.
    ///
    /// # Errors
    /// The input is malformed. `text` then ends just before the fault.
    pub fn push(&mut self, chunk: &[u8], text: &mut String) -> Result<(), TextError> {
        text.reserve(self.0.max_utf8_buffer_length_without_replacement(chunk.len()).ok_or(TextError)?);
        let (result, _) = self.0.decode_to_string_without_replacement(chunk, text, chunk.is_empty());
        if result == DecoderResult::InputEmpty { Ok(()) } else { Err(TextError) }
    }
}

/// Removes the byte order marks at the start of UTF-8 text.
#[must_use]
pub fn without_mark(mut text: &[u8]) -> &[u8] {
    while let Some(rest) = text.strip_prefix(MARK) {
        text = rest;
    }
    text
}

/// Checks a line from a [`Decoder`], and removes any byte order mark that joining two files has left.
///
/// # Errors
/// The text contains NUL bytes, as UTF-16 without a byte order mark does.
pub fn checked(text: &[u8]) -> Result<&str, TextError> {
    str::from_utf8(without_mark(text)).ok().filter(|text| !text.contains('\0')).ok_or(TextError)
}

/// Decodes a whole file and normalizes CRLF to LF.
///
/// # Errors
/// The file is neither UTF-8 nor UTF-16.
pub fn decode(file: &[u8]) -> Result<String, TextError> {
    let (text, _, is_malformed) = UTF_8.decode(file);
    if is_malformed {
        return Err(TextError);
    }
    // Also strip byte order marks from later lines, where concatenating files leaves them.
    Ok(checked(text.as_bytes())?.replace("\r\n", "\n").replace("\n\u{feff}", "\n"))
}

/// Reads and decodes the first line, without its line end. Does not wait for more input after that line.
///
/// # Errors
/// The input cannot be read or is neither UTF-8 nor UTF-16, or the line is too long.
pub fn first_line(input: impl BufRead) -> io::Result<String> {
    let mut decoder = Decoder::default();
    let mut line = String::new();
    let mut bytes = input.bytes();
    while !line.ends_with('\n') {
        if line.len() > MAX_LINE_KIB << 10 {
            return Err(io::Error::other(format!("the first line exceeds the limit of {MAX_LINE_KIB} KiB")));
        }
        let byte = bytes.next().transpose()?;
        decoder.push(byte.as_slice(), &mut line)?;
        if byte.is_none() {
            break;
        }
    }
    Ok(checked(line.as_bytes())?.trim_end_matches(['\r', '\n']).to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn utf_8_and_marked_utf_16_are_decoded() {
        let text = "a 上 é 🦀\r\nb";
        let marked = format!("\u{feff}{text}");
        let utf16 = |bytes: fn(u16) -> [u8; 2]| marked.encode_utf16().flat_map(bytes).collect();
        let files: [Vec<u8>; 4] =
            [text.into(), marked.clone().into(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)];
        for file in files {
            assert_eq!(decode(&file).unwrap(), "a 上 é 🦀\nb");
            assert_eq!(first_line(&file[..]).unwrap(), "a 上 é 🦀");
        }
        for (file, line) in [("", ""), ("\n", ""), ("a", "a"), ("a\n", "a")] {
            assert_eq!(first_line(file.as_bytes()).unwrap(), line);
        }
    }

    #[test]
    fn other_encodings_and_malformed_text_are_rejected() {
        for file in [&b"caf\xe9"[..], b"a\0b\0", b"\xff\xfea\0b", b"\xff\xfe\0\0a\0\0\0", b"\xff\xfe\x00\xd8"]
        {
            assert_eq!(decode(file), Err(TextError));
            assert!(first_line(file).is_err());
        }
    }
}
