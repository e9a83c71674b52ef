//! Fuzzes HPACK. Each part of the input is used as a header block, as a Huffman-coded string, and as encoder input.

use super::*;
use crate::fuzz::{SEPARATOR, Target, parts};

impl Target {
    /// Fuzzes HTTP/2 header compression.
    pub const HPACK: Self = Self { check, seeds };
}

fn check(input: &[u8]) -> bool {
    let (parts, mut decoder) = (parts(input), Decoder::new());
    for &part in &parts {
        assert_eq!(huffman::decode(&huffman_encode(part)).as_deref(), Some(part));
        assert!(
            huffman::decode(part).is_none_or(|text| huffman_encode(&text) == part),
            "a string has only one valid Huffman encoding"
        );
    }
    check_dynamic_table(&parts);
    parts.iter().all(|block| {
        let Some(head) = decoder.decode(block) else { return false };
        assert_eq!(decoder.bytes, decoder.table.iter().map(|entry| entry.bytes).sum::<usize>());
        assert!(decoder.bytes <= MAX_TABLE_BYTES);
        let sizes =
            head.headers.iter().map(|(name, value)| ENTRY_OVERHEAD_BYTES + name.as_str().len() + value.len());
        assert!(sizes.sum::<usize>() <= MAX_HTTP_HEADER_BYTES);
        let mut encoded = BytesMut::new();
        encode(None, &head.headers, &mut encoded);
        assert_eq!(Decoder::new().decode(&encoded).expect("the encoder is correct").headers, head.headers);
        _ = head.into_request();
        true
    })
}

/// Checks that the decoder keeps the same dynamic table as an encoder.
fn check_dynamic_table(instructions: &[&[u8]]) {
    let (mut decoder, mut table, mut max_bytes) = (Decoder::new(), VecDeque::<&[u8]>::new(), MAX_TABLE_BYTES);
    for instruction in instructions {
        let [kind, number, value @ ..] = *instruction else { continue };
        let (number, mut block) = (usize::from(*number), BytesMut::new());
        let expected = match kind % 3 {
            0 => {
                max_bytes = 16 * number;
                put_integer(max_bytes, 5, &mut block);
                block[0] |= 0x20;
                Some(None)
            }
            1 => {
                // Dynamic table indices start at 62.
                put_integer(62 + number, 7, &mut block);
                block[0] |= 0x80;
                table.get(number).map(|value| HeaderValue::from_bytes(value).ok())
            }
            _ => {
                // The name is `age`, from the static table or from the newest entry.
                block.put_u8(if table.is_empty() { 0x55 } else { 0x7e });
                put_string(value, &mut block);
                table.push_front(value);
                Some(HeaderValue::from_bytes(value).ok())
            }
        };
        // 35 is the per-entry overhead plus the length of `age`.
        while table.iter().map(|value| 35 + value.len()).sum::<usize>() > max_bytes {
            table.pop_back();
        }
        assert_eq!(decoder.decode(&block).map(|mut head| head.headers.remove("age")), expected);
    }
}

fn huffman_encode(text: &[u8]) -> Vec<u8> {
    static CODES: LazyLock<Vec<u64>> = LazyLock::new(|| {
        let all = || huffman::LENGTHS.into_iter().zip(0_u16..);
        all()
            .map(|symbol| {
                all().filter(|other| *other < symbol).map(|other| 1_u64 << (symbol.0 - other.0)).sum()
            })
            .collect()
    });
    let (mut out, mut bits, mut count) = (Vec::new(), 0, 0);
    for byte in text.iter().copied().map(usize::from) {
        (bits, count) = ((bits << huffman::LENGTHS[byte]) | CODES[byte], count + huffman::LENGTHS[byte]);
        while count >= 8 {
            count -= 8;
            out.push((bits >> count) as u8);
        }
    }
    out.extend((count > 0).then(|| (bits << (8 - count)) as u8 | (u8::MAX >> count)));
    out
}

fn seeds() -> Vec<Vec<u8>> {
    let first = b"\x83\x86\x44\x04/a?b\x41\x01h\x40\x02te\x08trailers\x40\x05token\x81\x1f\x1f\x10\x01c";
    vec![[&first[..], b"\x3f\x61\x02\x04HEAD\x87\x84\xbe\0\x0aconnection\0"].join(SEPARATOR), vec![0x93; 500]]
}
