//! Finds the programs that only some tests need. `cargo xtask test` reports the lines that start with `SKIPPED`.

use std::env;
use std::path::PathBuf;

/// Returns the path of the program, if it is in `PATH`.
pub(crate) fn find(name: &str) -> Option<PathBuf> {
    env::split_paths(&env::var_os("PATH")?).map(|directory| directory.join(name)).find(|path| path.is_file())
}

/// Returns the path of the program. Without it, ends the test with a panic that `cargo xtask test` counts as a skip.
pub(crate) fn require(name: &str) -> PathBuf {
    find(name).unwrap_or_else(|| panic!("SKIPPED: missing program: {name}"))
}
