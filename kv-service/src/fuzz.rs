//! Targets for `cargo xtask fuzz`. Each is an associated constant of [`Target`], defined in a `fuzz` module next to the
//! private parser that it tests.
//!
//! No input causes a DNS query, a connection, or a write outside the temporary directory.

/// A fuzz target for one parser.
pub struct Target {
    /// Runs one input and returns whether the parser accepted it. Panics if it finds a bug.
    pub check: fn(&[u8]) -> bool,
    /// The seed corpus. Every seed is a valid input.
    pub seeds: fn() -> Vec<Vec<u8>>,
}

/// Delimiter for multi-part inputs. Unlike a length prefix, it stays valid when the fuzzer inserts bytes.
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
