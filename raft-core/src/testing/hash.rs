//! A fast, non-cryptographic hash for simulation traces. It gives the same result on every machine.

/// The hash of a sequence of numbers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TraceHash(u64);

impl TraceHash {
    /// Adds a number.
    pub const fn add(&mut self, value: u64) {
        self.0 = (self.0.rotate_left(26) ^ value).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    }

    /// Adds numbers in order.
    pub fn add_all(&mut self, values: impl IntoIterator<Item = u64>) {
        values.into_iter().for_each(|value| self.add(value));
    }

    /// The hash of all numbers so far.
    #[must_use]
    pub const fn value(self) -> u64 {
        let mixed = (self.0 ^ (self.0 >> 32)).wrapping_mul(0xD6E8_FEB8_6659_FD93);
        mixed ^ (mixed >> 32)
    }
}
