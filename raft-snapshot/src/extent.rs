//! A reusable buffer for consecutive pages of a snapshot file.

use std::collections::VecDeque;
use std::ops::Range;

/// Direct I/O needs offsets, lengths and addresses that are multiples of this.
pub(crate) const ALIGNMENT: usize = 4096;

/// Consecutive pages as they are in the file, and the parts of their content that have not been read yet.
#[derive(Default)]
pub(crate) struct Extent {
    buffer: Vec<u8>,
    /// The position of the first page in `buffer`.
    start: usize,
    /// Verified content, relative to `start`. No range is empty.
    unread: VecDeque<Range<usize>>,
}

impl Extent {
    /// Discards the content, and returns an aligned buffer for `length` bytes of pages.
    pub(crate) fn reset(&mut self, length: usize) -> &mut [u8] {
        if self.buffer.len() < self.start + length {
            self.buffer = vec![0; length + ALIGNMENT];
            let address = self.buffer.as_ptr().addr();
            self.start = address.next_multiple_of(ALIGNMENT) - address;
        }
        self.unread.clear();
        &mut self.buffer[self.start..self.start + length]
    }

    /// A part of the buffer that [`reset`](Self::reset) returned.
    pub(crate) fn bytes(&self, range: Range<usize>) -> &[u8] {
        &self.buffer[self.start..][range]
    }

    /// Makes a verified, non-empty part of the buffer readable.
    pub(crate) fn push(&mut self, content: Range<usize>) {
        self.unread.push_back(content);
    }

    /// The number of unread bytes.
    pub(crate) fn len(&self) -> usize {
        self.unread.iter().map(Range::len).sum()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.unread.is_empty()
    }

    /// The next unread bytes, up to the end of their page. Empty only if the extent is.
    pub(crate) fn peek(&self) -> &[u8] {
        self.unread.front().map_or(&[], |content| self.bytes(content.clone()))
    }

    /// Marks the first `length` bytes of [`peek`](Self::peek) as read.
    pub(crate) fn consume(&mut self, length: usize) {
        let Some(content) = self.unread.front_mut() else { return };
        content.start += length;
        if content.start == content.end {
            self.unread.pop_front();
        }
    }

    /// Moves unread content to `out`, and returns its length.
    pub(crate) fn read(&mut self, out: &mut [u8]) -> usize {
        let content = self.peek();
        let length = content.len().min(out.len());
        out[..length].copy_from_slice(&content[..length]);
        self.consume(length);
        length
    }
}
