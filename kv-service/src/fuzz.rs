//! The targets of `cargo xtask fuzz`. Each is a constant of [`Target`], in a module `fuzz` beside its private parser.
//!
//! No input causes a DNS query, a connection, or a write outside the temporary directory.

/// The checks of one parser.
pub struct Target {
    /// Panics if it finds a bug. Returns whether the parser has accepted the input.
    pub check: fn(&[u8]) -> bool,
    /// The inputs from which the fuzzer starts. The parser accepts each of them.
    pub seeds: fn() -> Vec<Vec<u8>>,
}

/// Separates the parts of an input. Unlike a length, it stays correct when the fuzzer inserts bytes.
pub(crate) const SEPARATOR: &[u8] = b"\xfe|\xfd";

pub(crate) fn parts(mut input: &[u8]) -> Vec<&[u8]> {
    let mut parts = Vec::new();
    let is_separator = |bytes: &[u8]| bytes[0] == SEPARATOR[0] && bytes == SEPARATOR;
    while let Some(at) = input.windows(SEPARATOR.len()).position(is_separator) {
        parts.push(&input[..at]);
        input = &input[at + SEPARATOR.len()..];
    }
    parts.push(input);
    parts
}

#[test]
fn each_fuzz_target_accepts_its_seeds() {
    for target in [Target::HTTP2, Target::HPACK, Target::ENTRIES, Target::BBOLT, Target::YAML] {
        for seed in (target.seeds)() {
            assert!((target.check)(&seed), "{}", seed.escape_ascii());
        }
    }
}
