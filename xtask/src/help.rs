//! The help of the programs to which xtask passes its arguments. xtask has copies of these texts in the directory
//! `help`, so that `--help` builds nothing. A test compares each copy with its program.

use std::ffi::OsStr;

/// Whether the arguments for a program ask for its help.
pub(crate) fn is_requested(arguments: &[impl AsRef<OsStr>]) -> bool {
    arguments.iter().map(AsRef::as_ref).any(|argument| argument == "--help" || argument == "-h")
}

pub(crate) const CHAOS: &str = include_str!("../help/chaos.txt");
pub(crate) const EXPLORE: &str = include_str!("../help/explore.txt");
pub(crate) const SIM: &str = include_str!("../help/sim.txt");
