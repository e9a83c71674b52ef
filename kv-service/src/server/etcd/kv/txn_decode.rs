//! Decodes a transaction after counting its *parts* (comparisons and operations) and reserving memory for them.
//!
//! A decoded part is much larger than its encoding, so a small request could otherwise exhaust the node's memory. This
//! module also decodes nested transactions itself, because the generated decoder allows less nesting than etcd.

use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes};
use kv_client::command::Limits;
use kv_client::etcd::etcdserverpb::request_op::Request;
use kv_client::etcd::etcdserverpb::{RequestOp, TxnRequest};
use prost::encoding::{self, DecodeContext, WireType, decode_key, decode_varint, skip_field};
use prost::{DecodeError, Message};
use serde::Deserialize;

use crate::limits::{MAX_INLINE_TXN_PARTS, MAX_UNCHARGED_TXN_PARTS, TXN_PART_COST_BYTES};
use crate::server::placement::leave_consensus_thread;
use crate::server::rpc::errors::{invalid, nested_too_deeply, too_many_operations, too_many_requests};
use crate::server::rpc::status::Status;
use crate::service::{Account, Share, Use};

/// Protobuf field numbers of `TxnRequest.success`, `TxnRequest.failure` and `RequestOp.request_txn`.
const SUCCESS: u32 = 2;
const FAILURE: u32 = 3;
const NESTED: u32 = 4;

/// A `Txn` request as it was received. A Protobuf request stays encoded until `unpack`. A JSON request is decoded
/// immediately, because the JSON parser limits the number of elements itself.
#[derive(Debug, Default, Deserialize)]
#[serde(transparent)]
pub(super) struct Received {
    decoded: TxnRequest,
    #[serde(skip)]
    encoded: Bytes,
}

impl Received {
    /// Returns the decoded transaction and the memory reserved for it.
    pub(super) async fn unpack(mut self, account: &Arc<Account>) -> Result<(TxnRequest, Share), Status> {
        let parts = count_encoded(&self.encoded, 1)? + count_decoded(&self.decoded);
        if parts > MAX_INLINE_TXN_PARTS {
            leave_consensus_thread().await;
        }
        let memory = match parts {
            ..=MAX_UNCHARGED_TXN_PARTS => Share::none(),
            _ if parts <= MAX_INLINE_TXN_PARTS => account.charge(Use::Running, parts * TXN_PART_COST_BYTES),
            _ => account
                .try_take_now(Use::Running, parts * TXN_PART_COST_BYTES)
                .ok_or_else(too_many_requests)?,
        };
        decode(self.encoded, &mut self.decoded)
            .map_err(|error| invalid(format!("invalid request: {error}")))?;
        Ok((self.decoded, memory))
    }
}

impl Message for Received {
    /// Keeps the bytes for [`unpack`](Self::unpack).
    fn merge(&mut self, mut buffer: impl Buf) -> Result<(), DecodeError> {
        self.encoded = buffer.copy_to_bytes(buffer.remaining());
        Ok(())
    }

    fn merge_field(
        &mut self,
        field: u32,
        kind: WireType,
        buffer: &mut impl Buf,
        context: DecodeContext,
    ) -> Result<(), DecodeError> {
        self.decoded.merge_field(field, kind, buffer, context)
    }

    fn encode_raw(&self, buffer: &mut impl BufMut) {
        self.decoded.encode_raw(buffer);
        buffer.put_slice(&self.encoded);
    }

    fn encoded_len(&self) -> usize {
        self.decoded.encoded_len() + self.encoded.len()
    }

    fn clear(&mut self) {
        *self = Self::default();
    }
}

/// Iterates over the length-delimited fields. Stops at the first invalid field, where decoding would also fail.
fn fields(mut message: &[u8]) -> impl Iterator<Item = (u32, &[u8])> {
    std::iter::from_fn(move || {
        while message.has_remaining() {
            let (field, kind) = decode_key(&mut message).ok()?;
            if kind == WireType::LengthDelimited {
                let length = usize::try_from(decode_varint(&mut message).ok()?).ok()?;
                return Some((field, message.split_off(..length)?));
            }
            skip_field(kind, field, &mut message, DecodeContext::default()).ok()?;
        }
        None
    })
}

/// Counts an encoded transaction's parts. Fails if there are too many, or the nesting is too deep.
fn count_encoded(transaction: &[u8], depth: usize) -> Result<usize, Status> {
    let add = |sum: usize, more| {
        Some(sum + more).filter(|sum| *sum <= Limits::WIDE.operations).ok_or_else(too_many_operations)
    };
    let mut sum = (depth <= Limits::WIDE.depth).then_some(0).ok_or_else(nested_too_deeply)?;
    for (list, part) in fields(transaction) {
        sum = add(sum, 1)?;
        if let SUCCESS | FAILURE = list {
            for (_, nested) in fields(part).filter(|(field, _)| *field == NESTED) {
                sum = add(sum, count_encoded(nested, depth + 1)?)?;
            }
        }
    }
    Ok(sum)
}

fn count_decoded(transaction: &TxnRequest) -> usize {
    let parts = |operation: &RequestOp| match &operation.request {
        Some(Request::RequestTxn(nested)) => 1 + count_decoded(nested),
        _ => 1,
    };
    transaction.compare.len()
        + transaction.success.iter().chain(&transaction.failure).map(parts).sum::<usize>()
}

/// Decodes a transaction. `count_encoded` must have accepted it, which bounds the recursion.
fn decode(mut message: Bytes, transaction: &mut TxnRequest) -> Result<(), DecodeError> {
    while message.has_remaining() {
        match decode_key(&mut message)? {
            (SUCCESS, kind) => {
                transaction.success.push(decode_operation(take_length_delimited(kind, &mut message)?)?)
            }
            (FAILURE, kind) => {
                transaction.failure.push(decode_operation(take_length_delimited(kind, &mut message)?)?)
            }
            (field, kind) => transaction.merge_field(field, kind, &mut message, DecodeContext::default())?,
        }
    }
    Ok(())
}

fn decode_operation(mut message: Bytes) -> Result<RequestOp, DecodeError> {
    let mut operation = RequestOp::default();
    while message.has_remaining() {
        match decode_key(&mut message)? {
            (NESTED, kind) => {
                let mut nested = TxnRequest::default();
                decode(take_length_delimited(kind, &mut message)?, &mut nested)?;
                operation.request = Some(Request::RequestTxn(nested));
            }
            (field, kind) => operation.merge_field(field, kind, &mut message, DecodeContext::default())?,
        }
    }
    Ok(operation)
}

fn take_length_delimited(kind: WireType, message: &mut Bytes) -> Result<Bytes, DecodeError> {
    let mut body = Bytes::new();
    encoding::bytes::merge(kind, &mut body, message, DecodeContext::default())?;
    Ok(body)
}

#[cfg(test)]
mod tests {
    use kv_client::etcd::etcdserverpb::PutRequest;

    use super::*;

    #[test]
    fn parts_are_counted_at_all_levels_but_not_in_values() {
        const TOO_MANY: usize = Limits::WIDE.operations + 1;
        let is_rejected = |request: &TxnRequest| count_encoded(&request.encode_to_vec(), 1).is_err();
        let empty =
            |count| TxnRequest { success: vec![RequestOp::default(); count], ..TxnRequest::default() };
        let nested = |inner| {
            let operation = RequestOp { request: Some(Request::RequestTxn(inner)) };
            TxnRequest { failure: vec![operation], ..TxnRequest::default() }
        };
        assert!(!is_rejected(&empty(TOO_MANY - 1)) && is_rejected(&empty(TOO_MANY)));
        assert!(!is_rejected(&nested(empty(TOO_MANY - 2))) && is_rejected(&nested(empty(TOO_MANY - 1))));
        let put = PutRequest { value: [0x12, 0].repeat(TOO_MANY).into(), ..PutRequest::default() };
        let operation = RequestOp { request: Some(Request::RequestPut(put)) };
        assert!(!is_rejected(&TxnRequest { success: vec![operation], ..TxnRequest::default() }));
        let deepest = (1..Limits::WIDE.depth).fold(empty(1), |inner, _| nested(inner));
        let mut decoded = TxnRequest::default();
        decode(deepest.encode_to_vec().into(), &mut decoded).unwrap();
        assert!(decoded == deepest && count_decoded(&decoded) == Limits::WIDE.depth);
        assert!(!is_rejected(&deepest) && is_rejected(&nested(deepest)));
    }
}
