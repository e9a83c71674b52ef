//! The memory allocator of `kvd`.
//!
//! The program uses mimalloc, because each put allocates and frees several small blocks, often on different
//! threads. By default, mimalloc returns free memory to the kernel after 10 ms. That splits the heap's huge
//! pages, and the store needs the memory again a moment later. Both make puts slower, so `kvd` waits longer.

#![expect(unsafe_code, reason = "mimalloc has no safe function that sets an option")]

use std::ffi::c_long;

use libmimalloc_sys::{mi_option_set_default, mi_option_t};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// `mi_option_purge_delay` of `mimalloc.h`: how long free memory stays in the process, in milliseconds.
const PURGE_DELAY: mi_option_t = 15;

/// `mi_option_arena_purge_mult` of `mimalloc.h`: a factor for that delay, which applies to large free areas.
const ARENA_PURGE_FACTOR: mi_option_t = 24;

/// The options that `kvd` changes, with their values.
const OPTIONS: [(mi_option_t, c_long); 2] = [(PURGE_DELAY, 300_000), (ARENA_PURGE_FACTOR, 1)];

/// Makes the allocator keep free memory for five minutes. The environment variable `MIMALLOC_PURGE_DELAY`
/// takes precedence. Call this function before the program starts a thread.
pub(crate) fn keep_free_memory() {
    for (option, value) in OPTIONS {
        // SAFETY: the function checks that the option exists. No other thread reads the options yet.
        unsafe { mi_option_set_default(option, value) };
    }
}

#[cfg(test)]
mod tests {
    use std::env;
    use std::process::Command;

    use super::*;

    /// The bindings have no constants for these options, so a new version of mimalloc could renumber them
    /// unnoticed. The test starts itself with the options in its environment, where they have names.
    #[test]
    fn the_numbers_of_the_options_match_their_names() {
        let named = [("MIMALLOC_PURGE_DELAY", "1234"), ("MIMALLOC_ARENA_PURGE_MULT", "56")];
        if named.iter().all(|(name, value)| env::var(name).is_ok_and(|found| found == *value)) {
            // SAFETY: the function checks that the option exists, and no thread changes the options.
            let found = OPTIONS.map(|(option, _)| unsafe { libmimalloc_sys::mi_option_get(option) });
            return assert_eq!(found, [1234, 56]);
        }
        let mut again = Command::new(env::current_exe().unwrap());
        let output = again.arg("the_numbers_of_the_options").envs(named).output().unwrap();
        assert!(String::from_utf8_lossy(&output.stdout).contains("1 passed"), "{output:?}");
    }
}
