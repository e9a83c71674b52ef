//! The shell's command history file.

use std::fs::{DirBuilder, OpenOptions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use crate::state_dir;

/// The path of the file, or `None` if the user has no home directory.
pub(super) fn path() -> Option<PathBuf> {
    Some(state_dir::path()?.join("history"))
}

/// Creates the history file if needed. Only its owner can read it, because commands can contain secrets.
pub(super) fn create(path: &Path) -> io::Result<()> {
    if let Some(directory) = path.parent() {
        DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
    }
    OpenOptions::new().create(true).append(true).mode(0o600).open(path).map(drop)
}
