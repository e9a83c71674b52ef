//! Decodes the Huffman code of HPACK. `[RFC 7541 §5.2]`
//!
//! The code is canonical: codes of equal length are consecutive numbers, assigned in symbol order. The code lengths are
//! therefore enough to reconstruct it.

use std::sync::LazyLock;

/// The length of the code of each byte, in bits. `[RFC 7541 Appendix B]`
pub(super) const LENGTHS: [u8; 256] = [
    13, 23, 28, 28, 28, 28, 28, 28, 28, 24, 30, 28, 28, 30, 28, 28, 28, 28, 28, 28, 28, 28, 30, 28, 28, 28,
    28, 28, 28, 28, 28, 28, 6, 10, 10, 12, 13, 6, 8, 11, 10, 10, 8, 11, 8, 6, 6, 6, 5, 5, 5, 6, 6, 6, 6, 6,
    6, 6, 7, 8, 15, 6, 12, 10, 13, 6, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 8, 7,
    8, 13, 19, 13, 14, 6, 15, 5, 6, 5, 6, 5, 6, 6, 6, 5, 7, 7, 6, 6, 6, 5, 6, 7, 6, 5, 5, 6, 7, 7, 7, 7, 7,
    15, 11, 14, 13, 28, 20, 22, 20, 20, 22, 22, 22, 23, 22, 23, 23, 23, 23, 23, 24, 23, 24, 24, 22, 23, 24,
    23, 23, 23, 23, 21, 22, 23, 22, 23, 23, 24, 22, 21, 20, 22, 22, 23, 23, 21, 23, 22, 22, 24, 21, 22, 23,
    23, 21, 21, 22, 21, 23, 22, 23, 23, 20, 22, 22, 22, 23, 22, 22, 23, 26, 26, 20, 19, 22, 23, 22, 25, 26,
    26, 26, 27, 27, 26, 24, 25, 19, 21, 26, 27, 27, 26, 27, 24, 21, 21, 26, 26, 28, 27, 27, 27, 20, 24, 20,
    21, 22, 21, 21, 23, 22, 22, 25, 25, 24, 24, 26, 23, 26, 27, 26, 26, 27, 27, 27, 27, 27, 28, 27, 27, 27,
    27, 27, 26,
];

const MAX_CODE_BITS: u8 = 30;

/// For each length, the bytes that have a code of this length.
static BY_LENGTH: LazyLock<Vec<Vec<u8>>> = LazyLock::new(|| {
    let with_length = |length| (0..=u8::MAX).filter(|byte| LENGTHS[usize::from(*byte)] == length).collect();
    (0..=MAX_CODE_BITS).map(with_length).collect()
});

/// Returns `None` if the text has an invalid code or invalid padding.
pub(super) fn decode(text: &[u8]) -> Option<Vec<u8>> {
    let (by_length, mut decoded) = (&*BY_LENGTH, Vec::with_capacity(2 * text.len()));
    // `rank` is the value of the bits read so far, minus the first code of that length.
    let (mut length, mut rank) = (0, 0);
    for byte in text {
        for shift in (0..8).rev() {
            (length, rank) = (length + 1, 2 * rank + usize::from(byte >> shift & 1));
            let candidates = by_length.get(length)?;
            if let Some(symbol) = candidates.get(rank) {
                decoded.push(*symbol);
                (length, rank) = (0, 0);
            } else {
                rank -= candidates.len();
            }
        }
    }
    let ones = text.last().map_or(0, |last| last.trailing_ones() as usize);
    (length <= ones.min(7)).then_some(decoded)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lengths_and_eos_form_a_complete_code() {
        assert_eq!(
            LENGTHS.iter().map(|length| 1_u64 << (MAX_CODE_BITS - length)).sum::<u64>() + 1,
            1 << MAX_CODE_BITS
        );
    }

    #[test]
    fn decodes_rfc_example_and_rejects_invalid_padding() {
        assert_eq!(decode(b"\xf1\xe3\xc2\xe5\xf2\x3a\x6b\xa0\xab\x90\xf4\xff").unwrap(), b"www.example.com");
        assert_eq!(decode(b"\x1f").unwrap(), b"a");
        for wrong in [&b"\x1e"[..], b"\x1f\xff", b"\xff\xff\xff\xff"] {
            assert_eq!(decode(wrong), None);
        }
    }
}
