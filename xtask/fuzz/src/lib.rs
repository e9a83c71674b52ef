//! Builds a libFuzzer target from a parser's check function and seed inputs.

use std::path::Path;
use std::{env, fs};

/// Defines the entry points that libFuzzer calls.
#[macro_export]
macro_rules! target {
    ($check:expr, $seeds:expr) => {
        libfuzzer_sys::fuzz_target!(init: $crate::write_seeds($check, $seeds), |input: &[u8]| {
            $check(input);
        });
    };
}

/// Writes the seeds to the `FUZZ_CORPUS` directory before libFuzzer reads it.
pub fn write_seeds(check: fn(&[u8]) -> bool, seeds: fn() -> Vec<Vec<u8>>) {
    let Some(corpus) = env::var_os("FUZZ_CORPUS") else { return };
    for (number, seed) in seeds().iter().enumerate() {
        fs::write(Path::new(&corpus).join(format!("seed-{number}")), seed).expect("the corpus is writable");
        if !check(seed) {
            eprintln!("warning: the parser rejected seed-{number}");
        }
    }
}
