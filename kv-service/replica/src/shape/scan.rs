//! Checks encoded bytes against a shape (a type's serialized layout), to tell whether another member's type could decode them.

use super::{Kind, Shape};

enum ScanError {
    /// The value uses a variant that the type does not have, or an integer too large for it.
    Unsupported,
    /// The shape gives too little information to scan further.
    Unknown,
}

impl Shape {
    /// Whether the type certainly cannot decode these bytes.
    pub(crate) fn rejects(&self, mut bytes: &[u8]) -> bool {
        matches!(self.skip(0, &mut bytes), Err(ScanError::Unsupported))
    }

    fn skip(&self, record: usize, bytes: &mut &[u8]) -> Result<(), ScanError> {
        for field in self.record(record) {
            match &field.kind {
                Kind::Integer { bits: 8, .. } => advance(bytes, 1)?,
                Kind::Integer { bits, .. } => {
                    if take::<u128>(bytes)?.checked_shr((*bits).into()).is_some_and(|excess| excess > 0) {
                        return Err(ScanError::Unsupported);
                    }
                }
                Kind::Float { bits } => advance(bytes, usize::from(bits / 8))?,
                Kind::Text => {
                    let length = take(bytes)?;
                    advance(bytes, length)?;
                }
                Kind::Sequence(element) => {
                    let count: usize = take(bytes)?;
                    // Cap the loop: `count` can exceed the remaining bytes only if the elements are zero-sized.
                    for _ in 0..count.min(bytes.len()) {
                        self.skip(*element, bytes)?;
                    }
                }
                Kind::Choice(variants) => {
                    let variant = variants.get(take::<usize>(bytes)?).ok_or(ScanError::Unsupported)?;
                    self.skip(variant.record, bytes)?;
                }
                Kind::Unknown => return Err(ScanError::Unknown),
            }
        }
        Ok(())
    }
}

fn take<T: serde::de::DeserializeOwned>(bytes: &mut &[u8]) -> Result<T, ScanError> {
    let (value, rest) = postcard::take_from_bytes(bytes).map_err(|_| ScanError::Unknown)?;
    *bytes = rest;
    Ok(value)
}

fn advance(bytes: &mut &[u8], count: usize) -> Result<(), ScanError> {
    bytes.split_off(..count).map(drop).ok_or(ScanError::Unknown)
}
