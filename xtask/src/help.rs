//! Help texts for `chaos`, `explore` and `sim`, which pass their arguments on to other programs. `xtask/help` holds a
//! copy of each program's help text, so that `--help` works without building the program. Tests check that the copies
//! are up to date.

use std::ffi::OsStr;

/// Whether the arguments include `--help` or `-h`.
pub(crate) fn is_requested(arguments: &[impl AsRef<OsStr>]) -> bool {
    arguments.iter().map(AsRef::as_ref).any(|argument| argument == "--help" || argument == "-h")
}

pub(crate) const CHAOS: &str = include_str!("../help/chaos.txt");
pub(crate) const EXPLORE: &str = include_str!("../help/explore.txt");
pub(crate) const SIM: &str = include_str!("../help/sim.txt");
