//! Reads the lines of an import or a script, in UTF-8 or UTF-16.

use std::io;

use kv_client::internal::input::text::Decoder;
use tokio::io::{AsyncBufRead, AsyncBufReadExt};

/// A reader that returns each line as soon as the line is complete.
pub(crate) struct Lines<R> {
    input: R,
    decoder: Decoder,
    /// The decoded text. Everything before `start` has already been returned.
    text: Vec<u8>,
    start: usize,
    at_eof: bool,
    pub(crate) bytes_read: u64,
}

impl<R: AsyncBufRead + Unpin> Lines<R> {
    pub(crate) fn new(input: R) -> Self {
        Self { input, decoder: Decoder::default(), text: Vec::new(), start: 0, at_eof: false, bytes_read: 0 }
    }

    /// Returns the next line including its newline, or an empty slice at EOF. A line longer than `max_bytes` bytes may be
    /// returned incomplete. Malformed text ends the input with a byte that is not UTF-8, which callers must reject.
    pub(crate) async fn next(&mut self, max_bytes: usize) -> io::Result<&[u8]> {
        let mut searched = 0;
        let length = loop {
            let rest = &self.text[self.start..];
            if let Some(at) = rest[searched..].iter().position(|byte| *byte == b'\n') {
                break searched + at + 1;
            }
            searched = rest.len();
            if self.at_eof || searched > max_bytes {
                break searched;
            }
            self.text.drain(..self.start);
            self.start = 0;
            let chunk = self.input.fill_buf().await?;
            let mut decoded = String::new();
            let is_malformed = self.decoder.push(chunk, &mut decoded).is_err();
            self.text.extend_from_slice(decoded.as_bytes());
            if is_malformed {
                self.text.push(0xff);
            }
            let read = chunk.len();
            self.input.consume(read);
            self.bytes_read += read as u64;
            self.at_eof = read == 0 || is_malformed;
        };
        self.start += length;
        Ok(&self.text[self.start - length..self.start])
    }
}
