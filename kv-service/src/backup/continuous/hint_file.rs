//! Stores two little-endian numbers in a file of the data directory. Such a file only lets a warning survive a restart,
//! so it is written without an fsync.

use std::io;
use std::path::Path;

use raft_core::fs::{File, Fs};

pub(super) type Hint = (u64, u64);

pub(super) fn read(fs: &impl Fs, path: &Path) -> io::Result<Hint> {
    let mut numbers = [[0; 8]; 2];
    fs.open(path, false)?.read_exact_at(numbers.as_flattened_mut(), 0)?;
    Ok((u64::from_le_bytes(numbers[0]), u64::from_le_bytes(numbers[1])))
}

/// Removes the file if `hint` is `None`.
pub(super) fn write(fs: &impl Fs, path: &Path, hint: Option<Hint>) -> io::Result<()> {
    _ = fs.remove_file(path);
    let Some((first, second)) = hint else { return Ok(()) };
    fs.create_new(path)?.write_all_at([first, second].map(u64::to_le_bytes).as_flattened(), 0)
}
