//! Replaces a file so that a crash leaves either the old contents or the new ones.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// Lets `write` fill the new file `temp_path`, and durably renames it to `path`. Only its owner can read it.
///
/// Both paths must be in one directory. A file that an interrupted run has left at `temp_path` is removed.
pub fn replace(path: &Path, temp_path: &Path, write: impl FnOnce(&File) -> io::Result<()>) -> io::Result<()> {
    _ = fs::remove_file(temp_path);
    let file = File::options().write(true).create_new(true).mode(0o600).open(temp_path)?;
    let renamed = write(&file).and_then(|()| file.sync_all()).and_then(|()| fs::rename(temp_path, path));
    // Ignore cleanup errors, so that the original error is reported.
    renamed.inspect_err(|_| drop(fs::remove_file(temp_path)))?;
    let directory = path.parent().filter(|directory| !directory.as_os_str().is_empty());
    File::open(directory.unwrap_or(Path::new(".")))?.sync_all()
}
