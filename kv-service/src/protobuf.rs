//! Encodes a borrowed key as etcd's `mvccpb.KeyValue`. The generated type owns its bytes, so it costs a copy per key.

use kv_client::command::{KeyMeta, KeyValue};
use prost::encoding::{WireType, encode_varint, encoded_len_varint};

/// Each field's number is below 16, so its Protobuf key takes one byte.
const FIELD_KEY_BYTES: usize = 1;

/// The number of bytes that [`encode`] appends.
pub(crate) fn encoded_len(KeyValue { key, value, meta }: &KeyValue<'_>) -> usize {
    let KeyMeta { create_revision, mod_revision, version, lease } = *meta;
    let numbers = [key.len() as u64, create_revision, mod_revision, version, value.len() as u64, lease];
    let present = numbers.into_iter().filter(|number| *number != 0);
    present.map(|number| FIELD_KEY_BYTES + encoded_len_varint(number)).sum::<usize>()
        + key.len()
        + value.len()
}

pub(crate) fn encode(KeyValue { key, value, meta }: &KeyValue<'_>, out: &mut Vec<u8>) {
    bytes_field(1, key, out);
    number_field(2, meta.create_revision, out);
    number_field(3, meta.mod_revision, out);
    number_field(4, meta.version, out);
    bytes_field(5, value, out);
    number_field(6, meta.lease, out);
}

/// The number of bytes that [`encode_as_field`] appends.
pub(crate) fn field_len(pair: &KeyValue<'_>) -> usize {
    delimited_field_len(encoded_len(pair))
}

/// The length of a field with `length` bytes of content.
pub(crate) fn delimited_field_len(length: usize) -> usize {
    FIELD_KEY_BYTES + encoded_len_varint(length as u64) + length
}

/// Appends `pair` as a field of another message. `field` must be below 16.
pub(crate) fn encode_as_field(field: u32, pair: &KeyValue<'_>, out: &mut Vec<u8>) {
    begin_field(field, encoded_len(pair), out);
    encode(pair, out);
}

/// Appends what precedes the `length` bytes of a field's content.
#[inline]
pub(crate) fn begin_field(field: u32, length: usize, out: &mut Vec<u8>) {
    out.push(field_key(field, WireType::LengthDelimited));
    encode_varint(length as u64, out);
}

#[inline]
fn number_field(field: u32, number: u64, out: &mut Vec<u8>) {
    if number != 0 {
        out.push(field_key(field, WireType::Varint));
        encode_varint(number, out);
    }
}

#[inline]
fn bytes_field(field: u32, bytes: &[u8], out: &mut Vec<u8>) {
    if !bytes.is_empty() {
        begin_field(field, bytes.len(), out);
        out.extend_from_slice(bytes);
    }
}

const fn field_key(field: u32, kind: WireType) -> u8 {
    (field << 3) as u8 | kind as u8
}

#[cfg(test)]
mod tests {
    use kv_client::etcd::etcdserverpb::RangeResponse;
    use kv_client::etcd::mvccpb;
    use prost::Message;

    use super::*;

    #[test]
    fn the_bytes_equal_those_of_the_generated_type() {
        let numbers = [0, 1, 127, 128, 1 << 46, u64::MAX];
        for (number, lease) in numbers.into_iter().flat_map(|number| numbers.map(|lease| (number, lease))) {
            for value in [0, 1, 110, 127, 128, 20_000].map(|length| vec![7; length]) {
                let meta =
                    KeyMeta { create_revision: number / 2, mod_revision: number, version: number / 3, lease };
                let pair = KeyValue { key: b"key", value: &value, meta };
                let generated = mvccpb::KeyValue {
                    key: "key".into(),
                    create_revision: meta.create_revision.cast_signed(),
                    mod_revision: meta.mod_revision.cast_signed(),
                    version: meta.version.cast_signed(),
                    value: value.clone().into(),
                    lease: lease.cast_signed(),
                };
                assert_eq!(encoded_len(&pair), generated.encoded_len());
                let mut bytes = Vec::new();
                encode_as_field(2, &pair, &mut bytes);
                assert_eq!(
                    bytes,
                    RangeResponse { kvs: vec![generated], ..Default::default() }.encode_to_vec()
                );
                assert_eq!(field_len(&pair), bytes.len());
            }
        }
    }
}
