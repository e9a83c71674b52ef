//! Reads and writes JSON messages in the format of etcd's HTTP gateway.

use std::borrow::Cow;

use bytes::{Buf, Bytes, BytesMut};
use kv_client::internal::input::text::{MARK, is_utf16, without_mark};
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::json;

use super::errors::{invalid, malformed};
use super::status::Status;
use crate::limits::MAX_JSON_ITEMS;

/// Parses exactly one message. Empty input yields the default message.
pub(crate) fn read<M: DeserializeOwned + Default>(text: &[u8]) -> Result<M, Status> {
    check_encoding(text)?;
    let text = without_mark(text);
    if text.trim_ascii().is_empty() {
        return Ok(M::default());
    }
    serde_json::from_slice(&prepare(text)?).map_err(parse_error)
}

/// Limits the number of list items. Also blanks the names of `null` fields, which are equivalent to missing fields, so
/// that the parser skips them as unknown. Leaves syntax errors to the parser.
fn prepare(text: &[u8]) -> Result<Cow<'_, [u8]>, Status> {
    let mut prepared = Cow::Borrowed(text);
    let mut brackets = Vec::new();
    let mut items = 0;
    let mut rest = text;
    while let Some(byte) = rest.split_off_first() {
        match byte {
            b'"' => {
                let start = text.len() - rest.len();
                let Some(length) = string_length(rest) else { break };
                rest = rest[length + 1..].trim_ascii_start();
                if rest.strip_prefix(b":").is_some_and(|value| value.trim_ascii_start().starts_with(b"null"))
                {
                    prepared.to_mut()[start..start + length].fill(b' ');
                }
            }
            b'{' | b'[' => brackets.push(*byte),
            b'}' | b']' => _ = brackets.pop(),
            _ => {}
        }
        let precedes_item = matches!(byte, b'[' | b',') && brackets.ends_with(b"[");
        items += usize::from(precedes_item && !rest.trim_ascii_start().starts_with(b"]"));
    }
    if items > MAX_JSON_ITEMS {
        return Err(invalid(format!(
            "the request has too many JSON elements ({items} list items; the limit is {MAX_JSON_ITEMS})"
        )));
    }
    Ok(prepared)
}

/// Returns the offset of the first quote that is not escaped.
fn string_length(text: &[u8]) -> Option<usize> {
    let mut is_escaped = false;
    text.iter().position(|byte| {
        let is_end = *byte == b'"' && !is_escaped;
        is_escaped = *byte == b'\\' && !is_escaped;
        is_end
    })
}

/// Removes the next message of a stream from `text`, and returns it. Returns `None` if the message
/// is incomplete.
pub(crate) fn take_next(text: &mut BytesMut) -> Result<Option<Bytes>, Status> {
    text.advance(text.len() - without_mark(text.trim_ascii_start()).trim_ascii_start().len());
    check_encoding(text)?;
    // Wait for more input: a byte order mark can arrive in pieces.
    if matches!(text[..], [0xfe | 0xff]) || MARK.starts_with(text) {
        return Ok(None);
    }
    let mut messages = serde_json::Deserializer::from_slice(text).into_iter();
    match messages.next() {
        Some(Ok(IgnoredAny)) => {
            let length = messages.byte_offset();
            let message = Bytes::copy_from_slice(&text[..length]);
            text.advance(length);
            Ok(Some(message))
        }
        Some(Err(error)) if !error.is_eof() => Err(parse_error(error)),
        _ => Ok(None),
    }
}

/// Rejects UTF-16, because JSON sent over a network must be UTF-8. `[RFC 8259 §8.1]`
fn check_encoding(text: &[u8]) -> Result<(), Status> {
    if is_utf16(text) { Err(invalid("the request is in UTF-16 (expected UTF-8)")) } else { Ok(()) }
}

fn parse_error(error: serde_json::Error) -> Status {
    malformed(&error)
}

/// Returns the body of the response to a failed call.
pub(crate) fn error(status: &Status) -> Vec<u8> {
    let text = &*status.text;
    json!({ "error": text, "code": status.code as u16, "message": text }).to_string().into_bytes()
}

/// Returns the last line of a failed stream, which contains the error.
pub(crate) fn stream_error(status: &Status) -> Vec<u8> {
    let http = status.http();
    let error = json!({
        "grpc_code": status.code as u16,
        "http_code": http.as_u16(),
        "message": &*status.text,
        "http_status": http.canonical_reason(),
    });
    format!("{}\n", json!({ "error": error })).into_bytes()
}

#[cfg(test)]
mod tests {
    use kv_client::etcd::etcdserverpb::{LeaseGrantRequest, PutRequest, TxnRequest};

    use super::*;

    fn read_next<M: DeserializeOwned + Default>(text: &mut BytesMut) -> Result<Option<M>, Status> {
        take_next(text)?.map(|message| read(&message)).transpose()
    }

    #[test]
    fn accepts_quoted_numbers_and_camel_or_snake_case() {
        let put: PutRequest = read(br#"{"key": "YQ==", "prevKv": true, "lease": "7", "new": {}}"#).unwrap();
        assert_eq!((&put.key[..], put.prev_kv, put.lease), (&b"a"[..], true, 7));
        assert_eq!(read::<PutRequest>(br#"{"prev_kv": true, "lease": 7}"#).unwrap().lease, 7);
        assert_eq!(read::<PutRequest>(br#"{"lease": null}"#).unwrap(), PutRequest::default());
        assert_eq!(read::<PutRequest>(b" ").unwrap(), PutRequest::default());
        assert!(read::<PutRequest>(br#"{"key": 5}"#).is_err());
    }

    #[test]
    fn a_byte_order_mark_is_ignored_and_utf_16_is_rejected() {
        assert_eq!(read::<PutRequest>("\u{feff}{\"lease\": 7}\r\n".as_bytes()).unwrap().lease, 7);
        let mut stream = BytesMut::from(&MARK[..2]);
        assert_eq!(read_next::<PutRequest>(&mut stream).unwrap(), None);
        stream.extend_from_slice(b"\xbf{\"lease\": 7}");
        assert_eq!(read_next::<PutRequest>(&mut stream).unwrap().unwrap().lease, 7);
        for text in [&b"\xff\xfe{\0}\0"[..], b"\xfe\xff\0{\0}"] {
            assert!(read::<PutRequest>(text).unwrap_err().text.contains("UTF-16"));
            assert!(read_next::<PutRequest>(&mut text.into()).unwrap_err().text.contains("UTF-16"));
        }
    }

    #[test]
    fn an_invalid_request_needs_little_memory() {
        let quoted = read::<PutRequest>(format!("{:?}", "é".repeat(100_000)).as_bytes()).unwrap_err();
        assert!(error(&quoted).len() < 2000);
        let parts = format!(r#"{{"x": [{} null]}}"#, r#"{"": 0},"#.repeat(MAX_JSON_ITEMS));
        assert!(read::<PutRequest>(parts.as_bytes()).unwrap_err().text.contains("too many JSON elements"));
    }

    #[test]
    fn only_list_items_count_towards_the_limit() {
        let item = r#"{"request_txn": {"compare": [ ], "success": null, "x": "[,\",\\"}}"#;
        let text = |count| format!(r#"{{"failure": [{}]}}"#, vec![item; count].join(","));
        assert_eq!(
            read::<TxnRequest>(text(MAX_JSON_ITEMS).as_bytes()).unwrap().failure.len(),
            MAX_JSON_ITEMS
        );
        assert!(read::<TxnRequest>(text(MAX_JSON_ITEMS + 1).as_bytes()).is_err());
    }

    #[test]
    fn null_fields_are_skipped_but_invalid_json_is_not_repaired() {
        let put: PutRequest =
            read(br#"{"x": "\": null", "value" : null, "key": "null", "lease":null}"#).unwrap();
        assert_eq!(put, PutRequest { key: vec![0x9e, 0xe9, 0x65].into(), ..PutRequest::default() });
        for text in
            [r#"{"key": nullx}"#, r#"{"key": null"#, r#"{"key"#, r#"{"key\"#, r#"{"key": null,}"#, "]}"]
        {
            assert!(read::<PutRequest>(text.as_bytes()).is_err(), "{text}");
        }
    }

    #[test]
    fn a_stream_of_messages_can_arrive_in_pieces() {
        let mut text = BytesMut::from(&br#"{"TTL": 1}{"TTL": 2, "ID": null} {"TT"#[..]);
        let next = |text: &mut BytesMut| read_next::<LeaseGrantRequest>(text).unwrap().map(|next| next.ttl);
        assert_eq!((next(&mut text), next(&mut text), next(&mut text)), (Some(1), Some(2), None));
        text.extend_from_slice(br#"L": 3}"#);
        assert_eq!((next(&mut text), next(&mut text)), (Some(3), None));
        assert!(read_next::<LeaseGrantRequest>(&mut BytesMut::from(&b"x"[..])).is_err());
    }
}
