//! Decodes text as editors and shells save it: UTF-8 or UTF-16, with or without a byte order mark.

use std::io::{self, BufRead};

/// The byte order mark in UTF-8.
pub const MARK: &[u8] = "\u{feff}".as_bytes();

/// A text decoding error.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TextError {
    /// The input starts like UTF-16 but is not valid UTF-16.
    #[error("the text starts as UTF-16, but is not valid UTF-16: save it as UTF-8")]
    Utf16,
    /// The input is neither valid UTF-8 nor detected as UTF-16.
    #[error("the text is not UTF-8 (it may be Latin-1 or partly UTF-16): save it as UTF-8")]
    NotUtf8,
}

impl From<TextError> for io::Error {
    fn from(error: TextError) -> Self {
        Self::new(io::ErrorKind::InvalidData, error)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Encoding {
    Utf8,
    Utf16Little,
    Utf16Big,
}

impl Encoding {
    /// Detects the encoding from the first two bytes. If there is no byte order mark, a zero byte indicates UTF-16,
    /// because the high byte of every Latin-1 character is zero.
    const fn detect(start: &[u8]) -> Option<Self> {
        match start {
            [] | [_] => None,
            [0xfe, 0xff, ..] | [0, _, ..] => Some(Self::Utf16Big),
            [0xff, 0xfe, ..] | [_, 0, ..] => Some(Self::Utf16Little),
            _ => Some(Self::Utf8),
        }
    }
}

/// Whether the first bytes indicate UTF-16.
#[must_use]
pub const fn is_utf16(text: &[u8]) -> bool {
    matches!(Encoding::detect(text), Some(Encoding::Utf16Little | Encoding::Utf16Big))
}

/// A streaming UTF-16 to UTF-8 converter. Input in any other encoding passes through unchanged. A byte order mark becomes
/// [`MARK`].
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Decoder {
    encoding: Option<Encoding>,
    /// Buffered input: an incomplete character, or too few bytes to detect the encoding.
    pending: Vec<u8>,
}

impl Decoder {
    /// Decodes a chunk and appends it to `text`. An empty chunk marks the end of the input.
    ///
    /// # Errors
    /// [`TextError::Utf16`]: the input is not valid UTF-16.
    pub fn push(&mut self, chunk: &[u8], text: &mut Vec<u8>) -> Result<(), TextError> {
        self.pending.extend_from_slice(chunk);
        self.encoding = self.encoding.or(Encoding::detect(&self.pending));
        let decode_unit = match self.encoding {
            None if !chunk.is_empty() => return Ok(()),
            None | Some(Encoding::Utf8) => {
                text.append(&mut self.pending);
                return Ok(());
            }
            Some(Encoding::Utf16Little) => u16::from_le_bytes,
            Some(Encoding::Utf16Big) => u16::from_be_bytes,
        };
        let mut units: Vec<_> = self.pending.as_chunks().0.iter().map(|pair| decode_unit(*pair)).collect();
        // Keep a trailing high surrogate buffered until the rest of the pair arrives.
        units.pop_if(|last| (0xd800..0xdc00).contains(last));
        self.pending.drain(..2 * units.len());
        // Reject NUL characters, which suggest that the input is really UTF-32.
        if units.contains(&0) || (chunk.is_empty() && !self.pending.is_empty()) {
            return Err(TextError::Utf16);
        }
        text.extend(String::from_utf16(&units).map_err(|_unpaired| TextError::Utf16)?.bytes());
        Ok(())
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

/// Checks the output of a [`Decoder`], and removes its byte order mark.
///
/// # Errors
/// [`TextError::NotUtf8`]: the text is not UTF-8, or contains NUL bytes, which suggest embedded UTF-16.
pub fn checked(text: &[u8]) -> Result<&str, TextError> {
    str::from_utf8(without_mark(text)).ok().filter(|text| !text.contains('\0')).ok_or(TextError::NotUtf8)
}

/// Decodes a whole file and normalizes CRLF to LF.
///
/// # Errors
/// [`TextError`]: the file is neither UTF-8 nor UTF-16.
pub fn decode(file: &[u8]) -> Result<String, TextError> {
    let (mut decoder, mut text) = (Decoder::default(), Vec::new());
    decoder.push(file, &mut text)?;
    decoder.push(&[], &mut text)?;
    // Also strip byte order marks from later lines, where concatenating files leaves them.
    Ok(checked(&text)?.replace("\r\n", "\n").replace("\n\u{feff}", "\n"))
}

/// Reads and decodes the first line, without its line end. Does not wait for more input after that line.
///
/// # Errors
/// The input cannot be read, or is neither UTF-8 nor UTF-16.
pub fn first_line(mut input: impl BufRead) -> io::Result<String> {
    let (mut decoder, mut text) = (Decoder::default(), Vec::new());
    while !text.contains(&b'\n') {
        let chunk = input.fill_buf()?;
        // An empty line from a terminal is a single byte. The decoder would wait for a second byte to detect the
        // encoding, so stop here.
        if chunk == b"\n" && decoder.encoding.is_none() && decoder.pending.is_empty() {
            break;
        }
        let length = chunk.iter().position(|byte| *byte == b'\n').map_or(chunk.len(), |at| at + 1);
        decoder.push(&chunk[..length], &mut text)?;
        if length == 0 {
            break;
        }
        input.consume(length);
    }
    let line = text.split(|byte| *byte == b'\n').next().unwrap_or_default();
    Ok(checked(line)?.trim_end_matches('\r').to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encodings(text: &str) -> Vec<Vec<u8>> {
        let forms = |text: String| {
            let utf16 = |bytes: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(bytes).collect();
            [utf16(u16::to_le_bytes), utf16(u16::to_be_bytes), text.clone().into_bytes()]
        };
        [text.to_owned(), format!("\u{feff}{text}")].into_iter().flat_map(forms).collect()
    }

    #[test]
    fn every_encoding_decodes_correctly_at_any_chunk_size() {
        for file in encodings("a 上 é 🦀\r\nb") {
            assert_eq!(decode(&file).unwrap(), "a 上 é 🦀\nb");
            for length in 1..file.len() {
                assert_eq!(first_line(io::BufReader::with_capacity(length, &file[..])).unwrap(), "a 上 é 🦀");
            }
        }
        for (file, line) in [("", ""), ("\n", ""), ("a", "a"), ("a\n", "a")] {
            assert_eq!(first_line(file.as_bytes()).unwrap(), line);
        }
    }

    #[test]
    fn unsupported_encodings_are_rejected() {
        assert_eq!(decode(b"caf\xe9"), Err(TextError::NotUtf8));
        assert_eq!(decode(b"a\nb\0\n\0"), Err(TextError::NotUtf8));
        for invalid in [&b"\xff\xfea\0b"[..], b"\xff\xfe\0\0a\0\0\0", b"a\0\x00\xd8", b"a\0\x00\xdc"] {
            assert_eq!(decode(invalid), Err(TextError::Utf16));
        }
    }
}
