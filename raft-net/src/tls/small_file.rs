//! Reads and names the files that hold credentials: PEM files, config files and context files.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

/// Far more than a CA bundle or a CRL needs, and little enough for the smallest node.
const MAX_MIB: u64 = 16;

/// Reads a file or a pipe to its end.
///
/// # Errors
/// The file is unreadable, or exceeds the limit, as a device or a backup does.
pub fn read_small_file(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(path)?.take((MAX_MIB << 20) + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > MAX_MIB << 20 {
        let reason = format!("the file exceeds the limit of {MAX_MIB} MiB");
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, reason));
    }
    Ok(bytes)
}

/// Returns the part of `path` that exists, followed by `…` if there is more.
///
/// People put a password or a key where its path belongs, in any encoding. A secret is not the name of a file, so a
/// message may show only what the file system confirms.
#[must_use]
pub fn shown_path(path: &Path) -> PathBuf {
    match path.ancestors().find(|part| part.symlink_metadata().is_ok()) {
        Some(existing) if existing == path => path.to_owned(),
        existing => existing.unwrap_or(Path::new("")).join("…"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_existing_part_of_a_path_is_shown() {
        for (path, shown) in
            [("/dev/null", "/dev/null"), ("/dev/hunter2/x", "/dev/…"), ("hunter2", "…"), ("/hun/ter2", "/…")]
        {
            assert_eq!(shown_path(path.as_ref()), Path::new(shown));
        }
    }

    #[test]
    fn an_endless_file_fails_with_the_limit() {
        assert!(read_small_file("/dev/zero".as_ref()).unwrap_err().to_string().contains("16 MiB"));
    }
}
