//! Counts the parts (comparisons and operations) of a transaction before the transaction is decoded. Each
//! part needs much more memory after decoding than in the request, so a short request could otherwise fill
//! the memory of the node.

use bytes::Buf;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};

use crate::server::rpc::framing::Encoding;

/// The maximum number of parts. The store has a lower limit, and returns a more precise error for a
/// transaction between the two limits.
const MOST: usize = 10_000;

/// The nesting depth up to which parts are counted. The Protobuf decoder refuses deeper transactions.
const DEEPEST: usize = 100;

/// The number of the Protobuf field in which an operation holds a nested transaction.
const NESTED: u32 = 4;

/// Whether an encoded transaction has too many comparisons and operations.
pub(crate) fn too_many(encoding: Encoding, message: &[u8]) -> bool {
    match encoding {
        // Keys and values are in Base64, so each `{` starts a JSON object. The factor 3 allows for
        // operations that consist of several objects.
        Encoding::Json => message.iter().filter(|byte| **byte == b'{').count() > 3 * MOST,
        Encoding::Grpc => {
            let mut left = MOST;
            count(message, 2 * DEEPEST, &mut left);
            left == 0
        }
    }
}

/// Counts the comparisons and operations in `message`, and subtracts the count from `left`. Stops
/// when `left` is 0, or at the first invalid field, where decoding would fail too. `message` is a
/// transaction if `depth` is even, and an operation if `depth` is odd.
fn count(mut message: &[u8], depth: usize, left: &mut usize) {
    while depth > 0 && message.has_remaining() && *left > 0 {
        let Ok((field, kind)) = decode_key(&mut message) else { return };
        if kind != WireType::LengthDelimited {
            if skip_field(kind, field, &mut message, DecodeContext::default()).is_err() {
                return;
            }
            continue;
        }
        let length = decode_varint(&mut message).ok().and_then(|length| usize::try_from(length).ok());
        let Some((part, rest)) = length.and_then(|length| message.split_at_checked(length)) else { return };
        message = rest;
        let is_operation = depth % 2 == 1;
        if !is_operation {
            *left -= 1;
        }
        if !is_operation || field == NESTED {
            count(part, depth - 1, left);
        }
    }
}

#[cfg(test)]
mod tests {
    use kv_client::etcd::etcdserverpb::request_op::Request;
    use kv_client::etcd::etcdserverpb::{PutRequest, RequestOp, TxnRequest};
    use prost::Message;

    use super::*;

    #[test]
    fn parts_are_counted_at_all_levels_but_not_in_values() {
        let of = |request: &TxnRequest| too_many(Encoding::Grpc, &request.encode_to_vec());
        let empty =
            |count| TxnRequest { success: vec![RequestOp::default(); count], ..TxnRequest::default() };
        let nested = |inner| {
            let operation = RequestOp { request: Some(Request::RequestTxn(inner)) };
            TxnRequest { failure: vec![operation], ..TxnRequest::default() }
        };
        assert!(!of(&empty(MOST - 1)) && of(&empty(MOST)));
        assert!(!of(&nested(empty(MOST - 2))) && of(&nested(empty(MOST - 1))));
        let put = PutRequest { value: [0x12, 0].repeat(MOST).into(), ..PutRequest::default() };
        let operation = RequestOp { request: Some(Request::RequestPut(put)) };
        assert!(!of(&TxnRequest { success: vec![operation], ..TxnRequest::default() }));
        let text = format!(r#"{{"compare":[{}]}}"#, vec!["{}"; 4 * MOST].join(","));
        assert!(
            too_many(Encoding::Json, text.as_bytes()) && !too_many(Encoding::Json, br#"{"compare":[{}]}"#)
        );
    }
}
