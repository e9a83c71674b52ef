//! The directory in which `kvctl` keeps files between runs.

use std::env;
use std::path::PathBuf;

/// Returns `None` if the user has no home directory.
pub(crate) fn path() -> Option<PathBuf> {
    let state = env::var_os("XDG_STATE_HOME").map(PathBuf::from).filter(|path| path.is_absolute());
    Some(state.or_else(|| Some(env::home_dir()?.join(".local/state")))?.join("kvctl"))
}
