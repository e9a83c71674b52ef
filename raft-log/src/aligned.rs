//! A buffer that starts at a page boundary in memory, as a
//! [direct write](raft_core::fs::File::write_direct_at) requires.

use std::ops::Deref;

use crate::page::PAGE;

/// Invariant (aligned): unless the buffer is empty, the address of its first byte is a multiple of [`PAGE`].
#[derive(Default)]
pub(crate) struct AlignedBuffer {
    /// The padding, followed by the contents.
    bytes: Vec<u8>,
    padding: usize,
}

impl AlignedBuffer {
    pub(crate) fn zeros(length: usize) -> Self {
        let mut buffer = Self::default();
        buffer.append(length, |bytes| bytes.resize(bytes.len() + length, 0));
        buffer
    }

    /// Calls `fill`, which must append exactly `length` bytes to the vector.
    pub(crate) fn append<T>(&mut self, length: usize, fill: impl FnOnce(&mut Vec<u8>) -> T) -> T {
        let total = self.len() + length;
        // Reallocate explicitly: if `Vec` grew by itself, the padding would be wrong for the new address.
        if self.padding + total > self.bytes.capacity() {
            let mut bytes = Vec::<u8>::with_capacity((PAGE + total).next_power_of_two());
            let address = bytes.as_ptr().addr();
            let padding = address.next_multiple_of(PAGE) - address;
            bytes.resize(padding, 0);
            bytes.extend_from_slice(self);
            *self = Self { bytes, padding };
        }
        let result = fill(&mut self.bytes);
        debug_assert_eq!(self.len(), total, "`fill` appends `length` bytes");
        result
    }

    /// Empties the buffer. Also frees its memory if the capacity is at least twice `max_retained_bytes`. The factor of
    /// two allows for `append`, which rounds the capacity up to a power of two.
    pub(crate) fn clear(&mut self, max_retained_bytes: usize) {
        self.bytes.truncate(self.padding);
        if self.bytes.capacity() / 2 >= max_retained_bytes {
            *self = Self::default();
        }
    }
}

impl Deref for AlignedBuffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.bytes[self.padding..]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_contents_stay_aligned_when_the_buffer_grows_and_is_reused() {
        let mut buffer = AlignedBuffer::default();
        for max_retained_bytes in [usize::MAX, 0, PAGE] {
            let mut expected = Vec::new();
            for pages in 1..20 {
                let added = vec![pages; usize::from(pages) * PAGE];
                buffer.append(added.len(), |bytes| bytes.extend(&added));
                expected.extend(added);
                assert_eq!(buffer.as_ptr().addr() % PAGE, 0);
                assert!(*buffer == *expected);
            }
            buffer.clear(max_retained_bytes);
            assert!(buffer.is_empty() && buffer.bytes.capacity() <= max_retained_bytes);
        }
    }
}
