//! HPACK: decodes and encodes HTTP/2 headers. `[RFC 7541]`
//!
//! The tables hold parsed headers, so a repeated header is neither parsed nor copied again. The encoder uses no dynamic
//! table, because responses have only a few short headers.

#[cfg(any(test, fuzzing))]
mod fuzz;

use std::borrow::Cow;
use std::collections::VecDeque;
use std::sync::LazyLock;

use bytes::{Buf, BufMut, BytesMut};
use hyper::header::{CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue};
use hyper::{Method, Request, StatusCode, Uri};

use super::huffman;
use crate::limits::MAX_HTTP_HEADER_BYTES;

/// The maximum size of the dynamic table. `[RFC 9113 §6.5.2]`
const MAX_TABLE_BYTES: usize = 4096;

/// Per-entry overhead, in addition to the name and value. `[RFC 7541 §4.1]`
const ENTRY_OVERHEAD_BYTES: usize = 32;

/// The instruction that sets the size of the encoder's table to 0, which is within the limit of every client.
pub(super) const NO_TABLE: u8 = 0x20;

/// The static table, as `name` or `name=value` entries. Values that the node does not use are omitted. `[RFC 7541
/// Appendix A]`
const STATIC: &str = ":authority :method=GET :method=POST :path=/ :path=/index.html :scheme :scheme :status :status \
    :status :status :status :status :status accept-charset accept-encoding accept-language accept-ranges accept \
    access-control-allow-origin age allow authorization cache-control content-disposition content-encoding \
    content-language content-length content-location content-range content-type cookie date etag expect expires from \
    host if-match if-modified-since if-none-match if-range if-unmodified-since last-modified link location \
    max-forwards proxy-authenticate proxy-authorization range referer refresh retry-after server set-cookie \
    strict-transport-security transfer-encoding user-agent vary via www-authenticate";

/// Positions in the static table.
const STATUS_OK_INDEX: usize = 8;
const CONTENT_TYPE_INDEX: usize = 31;

static STATIC_TABLE: LazyLock<Vec<Entry>> = LazyLock::new(|| {
    let pairs = STATIC.split(' ').map(|entry| entry.split_once('=').unwrap_or((entry, "")));
    pairs
        .map(|(name, value)| Entry::new(Field::from_name(name.as_bytes()), name.len(), value.as_bytes()))
        .collect()
});

/// A parsed header. An invalid value is stored as `None`.
#[derive(Clone)]
enum Field {
    Method(Option<Method>),
    Path(Option<Uri>),
    Header(HeaderName, Option<HeaderValue>),
    Scheme,
    Authority,
    /// The `te` header, and whether it is `trailers`, the only allowed value.
    Te(bool),
    Ignored,
    InvalidName,
}

impl Field {
    fn from_name(name: &[u8]) -> Self {
        match name {
            b":method" => Self::Method(None),
            b":path" => Self::Path(None),
            // Ignore the value, as etcd does: old etcd clients send a URL here, which is invalid.
            b":authority" => Self::Authority,
            b":scheme" => Self::Scheme,
            b"te" => Self::Te(false),
            b"user-agent" | b"accept-encoding" => Self::Ignored,
            // HTTP/2 forbids connection-specific headers. `[RFC 9113 §8.2.2]`
            b"connection" | b"keep-alive" | b"proxy-connection" | b"transfer-encoding" | b"upgrade" => {
                Self::InvalidName
            }
            _ => HeaderName::from_lowercase(name).map_or(Self::InvalidName, |name| Self::Header(name, None)),
        }
    }
}

struct Entry {
    field: Field,
    name_bytes: usize,
    bytes: usize,
}

impl Entry {
    fn new(name_field: Field, name_bytes: usize, value: &[u8]) -> Self {
        let field = match name_field {
            Field::Method(_) => Field::Method(Method::from_bytes(value).ok()),
            Field::Path(_) => Field::Path(Uri::try_from(value).ok()),
            Field::Header(name, _) => Field::Header(name, HeaderValue::from_bytes(value).ok()),
            Field::Te(_) => Field::Te(value.eq_ignore_ascii_case(b"trailers")),
            other => other,
        };
        Self { field, name_bytes, bytes: ENTRY_OVERHEAD_BYTES + name_bytes + value.len() }
    }
}

/// The decoded headers of a request.
#[derive(Default)]
pub(super) struct Head {
    pub(super) method: Option<Method>,
    path: Option<Uri>,
    headers: HeaderMap,
    pub(super) bytes: usize,
    has_scheme: bool,
    has_plain_headers: bool,
    is_invalid: bool,
}

impl Head {
    fn add(&mut self, entry: &Entry) {
        self.bytes += entry.bytes;
        // The pseudo-headers come first. `[RFC 9113 §8.3]`
        let is_pseudo =
            matches!(entry.field, Field::Method(_) | Field::Path(_) | Field::Scheme | Field::Authority);
        self.is_invalid |= is_pseudo && self.has_plain_headers;
        self.has_plain_headers |= !is_pseudo;
        match &entry.field {
            _ if self.bytes > MAX_HTTP_HEADER_BYTES => {}
            Field::Method(Some(method)) if self.method.is_none() => self.method = Some(method.clone()),
            Field::Path(Some(path)) if self.path.is_none() => self.path = Some(path.clone()),
            Field::Header(name, Some(value)) => _ = self.headers.append(name, value.clone()),
            Field::Scheme if !self.has_scheme => self.has_scheme = true,
            Field::Authority | Field::Te(true) | Field::Ignored => {}
            _ => self.is_invalid = true,
        }
    }

    pub(super) const fn has_pseudo_headers(&self) -> bool {
        self.method.is_some() || self.path.is_some() || self.has_scheme
    }

    /// Returns the request, or the status with which the node refuses it.
    pub(super) fn into_request(self) -> Result<Request<()>, StatusCode> {
        if self.bytes > MAX_HTTP_HEADER_BYTES {
            return Err(StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE);
        }
        let (method, path) = self
            .method
            .zip(self.path)
            .filter(|_| self.has_scheme && !self.is_invalid)
            .ok_or(StatusCode::BAD_REQUEST)?;
        let mut request = Request::new(());
        (*request.method_mut(), *request.uri_mut(), *request.headers_mut()) = (method, path, self.headers);
        Ok(request)
    }
}

/// The dynamic table of a connection. The newest entry comes first.
pub(super) struct Decoder {
    table: VecDeque<Entry>,
    bytes: usize,
    max_bytes: usize,
}

impl Decoder {
    pub(super) const fn new() -> Self {
        Self { table: VecDeque::new(), bytes: 0, max_bytes: MAX_TABLE_BYTES }
    }

    /// Decodes a header block. Returns `None` if the block is invalid. The table is then in an undefined state, so the
    /// connection must be closed.
    pub(super) fn decode(&mut self, mut block: &[u8]) -> Option<Head> {
        let mut head = Head::default();
        // The leading bits identify the instruction. `[RFC 7541 §6]`
        while let Some(first) = block.first() {
            match first {
                0x80.. => head.add(self.entry(read_integer(&mut block, 7)?)?),
                0x40.. => {
                    let entry = self.literal(&mut block, 6)?;
                    head.add(&entry);
                    self.bytes += entry.bytes;
                    self.table.push_front(entry);
                }
                // A table size update must precede all headers. `[RFC 7541 §4.2]`
                0x20.. if head.bytes > 0 => return None,
                0x20.. => {
                    self.max_bytes = read_integer(&mut block, 5).filter(|bytes| *bytes <= MAX_TABLE_BYTES)?
                }
                _ => head.add(&self.literal(&mut block, 4)?),
            }
            while self.bytes > self.max_bytes {
                self.bytes -= self.table.pop_back()?.bytes;
            }
        }
        Some(head)
    }

    fn entry(&self, position: usize) -> Option<&Entry> {
        let at = position.checked_sub(1)?;
        STATIC_TABLE.get(at).or_else(|| self.table.get(at - STATIC_TABLE.len()))
    }

    fn literal(&self, block: &mut &[u8], bits: u32) -> Option<Entry> {
        let (name_field, name_bytes) = match read_integer(block, bits)? {
            0 => read_string(block).map(|name| (Field::from_name(&name), name.len()))?,
            position => self.entry(position).map(|entry| (entry.field.clone(), entry.name_bytes))?,
        };
        Some(Entry::new(name_field, name_bytes, &read_string(block)?))
    }
}

/// Reads an integer with a prefix of `bits` bits. `[RFC 7541 §5.1]`
fn read_integer(from: &mut &[u8], bits: u32) -> Option<usize> {
    let prefix_max = (1 << bits) - 1;
    let mut number = usize::from(from.try_get_u8().ok()?) & prefix_max;
    if number < prefix_max {
        return Some(number);
    }
    for shift in [0, 7, 14, 21] {
        let byte = usize::from(from.try_get_u8().ok()?);
        number += (byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(number);
        }
    }
    None
}

/// Reads a string. `[RFC 7541 §5.2]`
fn read_string<'a>(from: &mut &'a [u8]) -> Option<Cow<'a, [u8]>> {
    let (is_huffman, length) = (*from.first()? >= 0x80, read_integer(from, 7)?);
    let text = from.split_off(..length)?;
    if is_huffman { huffman::decode(text).map(Cow::Owned) } else { Some(Cow::Borrowed(text)) }
}

/// Encodes the headers of a response, or trailers if there is no status.
pub(super) fn encode(status: Option<StatusCode>, headers: &HeaderMap, out: &mut BytesMut) {
    match status {
        Some(StatusCode::OK) => out.put_u8(0x80 | STATUS_OK_INDEX as u8),
        Some(status) => {
            put_integer(STATUS_OK_INDEX, 4, out);
            put_string(status.as_str().as_bytes(), out);
        }
        None => {}
    }
    for (name, value) in headers {
        if name == CONTENT_TYPE {
            put_integer(CONTENT_TYPE_INDEX, 4, out);
        } else {
            put_integer(0, 4, out);
            put_string(name.as_ref(), out);
        }
        put_string(value.as_bytes(), out);
    }
}

fn put_integer(number: usize, bits: u32, out: &mut BytesMut) {
    let prefix_max = (1 << bits) - 1;
    out.put_u8(number.min(prefix_max) as u8);
    if let Some(rest) = number.checked_sub(prefix_max) {
        prost::encoding::encode_varint(rest as u64, out);
    }
}

fn put_string(text: &[u8], out: &mut BytesMut) {
    put_integer(text.len(), 7, out);
    out.extend_from_slice(text);
}
