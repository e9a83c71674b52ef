//! The first four bytes of every stream. They identify the protocol and the version of its frame layout.
//!
//! The side that opens the connection sends these bytes first. The other side replies with the same bytes.
//!
//! The preamble lets a server distinguish peers, clients and HTTP requests. Each side can also report that a
//! connection has reached the wrong port.

use std::fmt;

/// Length of a preamble, in bytes.
pub const PREAMBLE_BYTES: usize = 4;

const VERSION_OFFSET: usize = 3;

/// A protocol whose messages are sent in [frames](crate::frame).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Preamble {
    /// The protocol between nodes.
    Peer,
    /// The protocol between clients and nodes.
    Client,
}

impl Preamble {
    const ALL: [Self; 2] = [Self::Peer, Self::Client];

    /// The bytes that start a stream of this protocol. The last byte is the version of the frame layout.
    #[must_use]
    pub const fn bytes(self) -> [u8; PREAMBLE_BYTES] {
        match self {
            Self::Peer => *b"RFT\x01",
            // No HTTP request, Redis command or TLS handshake starts with a zero byte. So the same port could
            // also serve these protocols later.
            Self::Client => *b"\0kv\x01",
        }
    }

    /// Finds the protocol that starts with the bytes `first`. Returns `None` if no protocol starts with them.
    /// A server that accepts several protocols on one port uses this function.
    #[must_use]
    pub fn sniff(first: [u8; PREAMBLE_BYTES]) -> Option<Self> {
        Self::ALL.into_iter().find(|known| known.bytes() == first)
    }

    /// Checks that a stream starts with the bytes of this protocol.
    ///
    /// # Errors
    /// [`PreambleError`]: the stream starts with another protocol. Close the stream.
    pub fn check(self, found: [u8; PREAMBLE_BYTES]) -> Result<(), PreambleError> {
        match found == self.bytes() {
            true => Ok(()),
            false => Err(PreambleError { found, expected: self }),
        }
    }
}

impl fmt::Display for Preamble {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Peer => "the peer protocol",
            Self::Client => "the client protocol",
        })
    }
}

/// The stream starts with the bytes of another protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the stream starts with \"{}\" (expected \"{}\" for {expected}): {}",
    .found.escape_ascii(),
    .expected.bytes().escape_ascii(),
    self.advice()
)]
pub struct PreambleError {
    /// The first bytes of the stream.
    pub found: [u8; PREAMBLE_BYTES],
    /// The protocol that this port serves.
    pub expected: Preamble,
}

impl PreambleError {
    /// Whether the stream has the expected protocol, but another version of the frame layout.
    #[must_use]
    pub fn is_other_version(&self) -> bool {
        self.found[..VERSION_OFFSET] == self.expected.bytes()[..VERSION_OFFSET]
    }

    fn advice(&self) -> &'static str {
        match self.found[VERSION_OFFSET] > self.expected.bytes()[VERSION_OFFSET] {
            _ if !self.is_other_version() => "check the port in the address",
            true => "the remote binary is newer: upgrade the local binary",
            false => "the remote binary is older: upgrade it",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_protocol_is_recognised_by_its_first_four_bytes() {
        assert_eq!(Preamble::sniff(*b"RFT\x01"), Some(Preamble::Peer));
        assert_eq!(Preamble::sniff(*b"\0kv\x01"), Some(Preamble::Client));
        for other in [*b"RFT\x02", *b"GET ", [0; 4]] {
            assert_eq!(Preamble::sniff(other), None);
        }
    }

    #[test]
    fn a_version_mismatch_says_which_binary_to_upgrade() {
        let advice = |found| Preamble::Peer.check(found).unwrap_err().to_string();
        assert!(advice(*b"RFT\x02").ends_with("newer: upgrade the local binary"));
        assert!(advice(*b"RFT\x00").ends_with("older: upgrade it"));
        assert!(advice(*b"\0kv\x02").ends_with("check the port in the address"));
    }

    #[test]
    fn an_error_for_another_protocol_shows_the_found_and_the_expected_bytes() {
        assert_eq!(Preamble::Peer.check(*b"RFT\x01"), Ok(()));
        let error = Preamble::Peer.check(*b"GET ").unwrap_err();
        let text = error.to_string();
        assert!(text.contains("\"GET \"") && text.contains("RFT\\x01"), "{text}");
    }
}
