//! Replaces the `:authority` header in the first call of an HTTP/2 connection.
//!
//! `etcdctl` 3.4 and programs with the same library send the URL of the node as the authority of a call (the
//! header `:authority`). A URL is invalid in this header. etcd ignores the authority, but the HTTP library of
//! this node refuses the call. So this module replaces the authority of the first call. Later calls need no
//! repair, because they refer to the first call's header by its index in the HPACK table. `[RFC 7541 §2.3]`

use std::mem;

use bytes::{Buf, BytesMut};

/// The length of the text with which each HTTP/2 connection starts, in bytes.
const PREFACE_BYTES: usize = 24;

/// The length of the head of a frame, in bytes. `[RFC 9113 §4.1]`
const HEAD_BYTES: usize = 9;

/// The type code of a HEADERS frame. The next three constants are its flags. `[RFC 9113 §6.2]`
const HEADERS: u8 = 1;
const END_HEADERS: u8 = 0x4;
const PADDED: u8 = 0x8;
const PRIORITY: u8 = 0x20;

/// The length of the optional priority fields in a HEADERS frame, in bytes.
const PRIORITY_BYTES: usize = 5;

/// The position of `:authority` in the static table of headers. `[RFC 7541 Appendix A]`
const AUTHORITY: usize = 1;

/// The replacement for `:authority`: the text "n" as an HPACK string, with its length byte. The text is as
/// short as possible, because a text longer than the original takes more space in the node's HPACK table. The
/// table could then evict a header that the client still refers to. `[RFC 7541 §4.4]`
const REPLACEMENT: &[u8] = b"\x01n";

/// The maximum length of a frame with headers, in bytes. The HTTP library refuses longer frames.
const MAX_FRAME_BYTES: usize = 16 << 10;

/// The first bytes of a connection, which the HTTP library has not read yet.
#[derive(Debug)]
pub(super) struct AuthorityFilter {
    bytes: BytesMut,
    /// The position of the next frame in `bytes`, or `None` if the search for the first call has ended.
    next: Option<usize>,
}

impl AuthorityFilter {
    /// Creates a buffer that replaces the `:authority` header of the first call. `bytes` are the
    /// bytes already read from the connection.
    pub(super) const fn within(bytes: BytesMut) -> Self {
        Self { bytes, next: Some(PREFACE_BYTES) }
    }

    /// Creates a buffer that passes all bytes through unchanged, for HTTP/1.1.
    pub(super) const fn ignored(bytes: BytesMut) -> Self {
        Self { bytes, next: None }
    }

    /// Whether the HTTP library can read all further bytes directly from the connection.
    pub(super) fn is_over(&self) -> bool {
        self.next.is_none() && self.bytes.is_empty()
    }

    /// Adds bytes that have arrived. An empty slice means that the client has closed its side.
    pub(super) fn add(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
        if bytes.is_empty() {
            self.next = None;
        }
    }

    /// Takes up to `most` bytes that the HTTP library can read now.
    pub(super) fn take(&mut self, most: usize) -> BytesMut {
        let length = self.ready().min(most);
        self.next = self.next.map(|next| next - length);
        if length == self.bytes.len() {
            // `split_to` is avoided here, because the empty buffer that it leaves in `self.bytes`
            // would keep the allocation alive until the connection ends.
            return mem::take(&mut self.bytes);
        }
        self.bytes.split_to(length)
    }

    /// Replaces `:authority` in the first HEADERS frame once that frame is complete. Returns how
    /// many bytes the HTTP library may read.
    fn ready(&mut self) -> usize {
        while let Some(next) = self.next {
            let Some(&[a, b, c, kind, flags, ..]) = self.bytes.get(next..next + HEAD_BYTES) else {
                return next.min(self.bytes.len());
            };
            let length = u32::from_be_bytes([0, a, b, c]) as usize;
            let end = next + HEAD_BYTES + length;
            if kind != HEADERS {
                self.next = Some(end);
                continue;
            }
            self.next = None;
            if length > MAX_FRAME_BYTES {
                break;
            }
            let Some(payload) = self.bytes.get(next + HEAD_BYTES..end) else {
                self.next = Some(next);
                return next;
            };
            if let Some(repaired) = repaired(payload, flags) {
                let rest = self.bytes.split_off(end);
                self.bytes.truncate(next + HEAD_BYTES);
                let length = u32::try_from(repaired.len()).expect("a frame has less than 16 MiB");
                self.bytes[next..next + 3].copy_from_slice(&length.to_be_bytes()[1..]);
                self.bytes.extend_from_slice(&repaired);
                self.bytes.unsplit(rest);
            }
        }
        self.bytes.len()
    }
}

/// Returns the payload of a frame with its authority replaced, or `None` if the frame contains no
/// literal authority.
fn repaired(payload: &[u8], flags: u8) -> Option<Vec<u8>> {
    if flags & END_HEADERS == 0 {
        return None;
    }
    let before = usize::from(flags & PADDED != 0) + if flags & PRIORITY != 0 { PRIORITY_BYTES } else { 0 };
    let mut rest = payload.get(before..)?;
    loop {
        let (&first, _) = rest.split_first()?;
        // Each kind of field starts with its own bit pattern. `[RFC 7541 §6]`
        let (bits, has_value) = match first {
            0x80.. => (7, false),
            0x40.. => (6, true),
            0x20.. => (5, false),
            _ => (4, true),
        };
        let name = number(&mut rest, bits)?;
        if !has_value {
            continue;
        }
        if name == 0 {
            skip_text(&mut rest)?;
        }
        let start = payload.len() - rest.len();
        skip_text(&mut rest)?;
        if name == AUTHORITY {
            return Some([&payload[..start], REPLACEMENT, rest].concat());
        }
    }
}

/// Reads an HPACK integer with a prefix of `bits` bits. `[RFC 7541 §5.1]`
fn number(from: &mut &[u8], bits: u32) -> Option<usize> {
    let most = (1 << bits) - 1;
    let mut number = usize::from(from.try_get_u8().ok()?) & most;
    if number < most {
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

/// Skips a length-prefixed HPACK string. `[RFC 7541 §5.2]`
fn skip_text(from: &mut &[u8]) -> Option<()> {
    let length = number(from, 7)?;
    from.split_off(..length).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
        let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
        [&length[1..], &[kind, flags, 0, 0, 0, 1], payload].concat()
    }

    /// The fields of a call: method, scheme, path, authority, and a header with a literal name.
    fn fields(authority: &[u8]) -> Vec<u8> {
        let path = [&[0x44, 2], &b"/a"[..]].concat();
        [&[0x83, 0x86], &path[..], &[0x41], authority, &[0x40, 1, b'x', 1, b'y']].concat()
    }

    /// Feeds `sent` to a `AuthorityFilter` in chunks of `part` bytes, and returns what the HTTP library reads.
    fn read(sent: &[u8], part: usize) -> Vec<u8> {
        let (mut call, mut found) = (AuthorityFilter::within(BytesMut::new()), Vec::new());
        for part in sent.chunks(part) {
            call.add(part);
            while let taken @ [_, ..] = &call.take(7)[..] {
                found.extend_from_slice(taken);
            }
        }
        assert!(call.is_over());
        found
    }

    #[test]
    fn the_authority_of_the_first_call_is_replaced() {
        let url = [&[20], &b"http://10.0.0.1:7101"[..]].concat();
        let long = [&[0x7f, 0xab, 0x01], &[b'a'; 298][..]].concat();
        for (authority, flags, before) in
            [(&url, 0x4, &[][..]), (&long, 0x5, &[]), (&url, 0x2c, &[0, 1, 2, 3, 4, 5])]
        {
            let call = |authority: &[u8]| {
                let payload = [before, &fields(authority)].concat();
                let second = frame(HEADERS, 0x4, &fields(&url));
                let settings = frame(4, 0, &[0; 6]);
                [&[b'P'; PREFACE_BYTES], &settings[..], &frame(HEADERS, flags, &payload), &second].concat()
            };
            for part in [1, 10, 1000] {
                assert_eq!(read(&call(authority), part), call(REPLACEMENT), "{part}");
            }
        }
    }

    #[test]
    fn other_frames_pass_without_a_change() {
        for payload in [&[0x83, 0x86][..], &[0x41], &[0x41, 9, 1], &[0x7f], &[]] {
            let sent = [&[b'P'; PREFACE_BYTES][..], &frame(HEADERS, END_HEADERS, payload)].concat();
            assert_eq!(read(&sent, 3), sent);
        }
    }
}
