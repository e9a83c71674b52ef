//! The format of a data folder.
//!
//! The folder has an empty file `format-N` for each format in which a program has written to it. An
//! empty file appears atomically, and needs no free block on a full disk. The highest number states
//! which programs can open the folder. A folder without such a file has format 0 or 1.

use std::io::ErrorKind;
use std::path::Path;

use raft_core::fs::Fs;

use super::{DataFolder, FolderError, failed};

/// The format that this program writes. The program reads all formats up to this one.
pub(crate) const FORMAT: u32 = 2;

const PREFIX: &str = "format-";

/// Returns the formats that the folder at `path` states. Requires no lock and changes nothing.
///
/// # Errors
/// [`FolderError::Newer`] if this program cannot read one of the formats.
pub(crate) fn stated_formats(fs: &impl Fs, path: &Path) -> Result<Vec<u32>, FolderError> {
    let names = match fs.read_dir(path) {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Vec::new(),
        names => names.map_err(failed("list the folder", path, "choose a --dir that this user can read"))?,
    };
    let formats: Vec<u32> = names.iter().filter_map(|name| name.strip_prefix(PREFIX)?.parse().ok()).collect();
    match formats.iter().max() {
        Some(&found) if found > FORMAT => {
            Err(FolderError::Newer { path: path.to_owned(), found, newest: FORMAT })
        }
        _ => Ok(formats),
    }
}

impl<F: Fs> DataFolder<F> {
    pub(crate) fn formats(&self) -> Result<Vec<u32>, FolderError> {
        stated_formats(&self.fs, &self.path)
    }

    /// Durably states that the folder contains data of this format.
    pub(crate) fn add_format(&self, format: u32) -> Result<(), FolderError> {
        self.add_empty_file(&format!("{PREFIX}{format}"))
    }
}
