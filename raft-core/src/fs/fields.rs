//! Reads and writes the fields of a header at fixed offsets. Numbers are little-endian.

/// Reads `N` bytes at the offset `at`.
///
/// # Panics
/// Panics if the range is out of bounds.
#[must_use]
pub fn bytes_at<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
    *bytes[at..].first_chunk().expect("the caller checked the length")
}

/// Reads a little-endian `u32` at offset `at`.
///
/// # Panics
/// Panics if the field is out of bounds.
#[must_use]
pub fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes_at(bytes, at))
}

/// Reads a little-endian `u64` at offset `at`.
///
/// # Panics
/// Panics if the field is out of bounds.
#[must_use]
pub fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes_at(bytes, at))
}

/// Writes a little-endian `u32` at offset `at`.
///
/// # Panics
/// Panics if the field is out of bounds.
pub fn put_u32(bytes: &mut [u8], at: usize, value: u32) {
    bytes[at..at + 4].copy_from_slice(&value.to_le_bytes());
}

/// Writes a little-endian `u64` at offset `at`.
///
/// # Panics
/// Panics if the field is out of bounds.
pub fn put_u64(bytes: &mut [u8], at: usize, value: u64) {
    bytes[at..at + 8].copy_from_slice(&value.to_le_bytes());
}

/// Writes the CRC-32 of `bytes[..at]` at the offset `at`.
///
/// # Panics
/// Panics if the checksum field is out of bounds.
pub fn put_checksum(bytes: &mut [u8], at: usize) {
    put_u32(bytes, at, crc32fast::hash(&bytes[..at]));
}

/// Verifies the checksum that [`put_checksum`] wrote at offset `at`.
///
/// # Errors
/// The bytes do not match the checksum.
///
/// # Panics
/// Panics if the checksum field is out of bounds.
pub fn check_checksum(bytes: &[u8], at: usize) -> Result<(), WrongChecksum> {
    let (found, expected) = (crc32fast::hash(&bytes[..at]), u32_at(bytes, at));
    if found == expected { Ok(()) } else { Err(WrongChecksum { found, expected }) }
}

/// A checksum mismatch. The caller adds the file and offset when reporting it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WrongChecksum {
    /// The CRC-32 of the bytes.
    pub found: u32,
    /// The stored CRC-32.
    pub expected: u32,
}
