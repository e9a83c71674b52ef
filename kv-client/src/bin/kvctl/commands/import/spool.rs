//! Holds the pairs from a pipe between checking and writing them, because a pipe cannot be read twice.

use std::cell::RefCell;
use std::env;

use anyhow::{Context, Result, ensure};
use kv_client::internal::system_memory::{available, is_on_tmpfs};

use super::Pair;
use crate::backing::Backing;

const REMEDY: &str =
    "cannot hold the piped input: import from a file, or set TMPDIR to a directory on a disk";

/// A queue of pairs. Each is stored as its number and two lengths, followed by the key and the value.
pub(super) struct Spool {
    backing: Backing,
    capacity: u64,
    written: u64,
    read: u64,
}

impl Spool {
    /// Uses an unlinked temporary file, or else memory, since a container may have no temporary directory.
    pub(super) fn new() -> Self {
        let (backing, capacity) = match tempfile::tempfile() {
            Ok(file) if !is_on_tmpfs(&env::temp_dir()) => (Backing::File(file), u64::MAX),
            // Leave half of the memory to a node in the same container.
            _ => (Backing::Memory(RefCell::default()), available().unwrap_or(u64::MAX) / 2),
        };
        Self { backing, capacity, written: 0, read: 0 }
    }

    pub(super) fn push(&mut self, pair: &Pair) -> Result<()> {
        let head = [pair.number, pair.key.len() as u64, pair.value.len() as u64].map(u64::to_le_bytes);
        let record = [head.as_flattened(), &pair.key, &pair.value].concat();
        ensure!(self.written + record.len() as u64 <= self.capacity, REMEDY);
        self.backing.write_at(&record, self.written).context(REMEDY)?;
        self.written += record.len() as u64;
        Ok(())
    }

    pub(super) fn pop(&mut self) -> Result<Option<Pair>> {
        if self.read == self.written {
            return Ok(None);
        }
        let mut head = [[0; 8]; 3];
        self.read_into(head.as_flattened_mut())?;
        let [number, key_bytes, value_bytes] = head.map(u64::from_le_bytes);
        let mut key = vec![0; key_bytes as usize];
        let mut value = vec![0; value_bytes as usize];
        self.read_into(&mut key)?;
        self.read_into(&mut value)?;
        self.backing.release_before(self.read);
        Ok(Some(Pair { number, key, value, is_leased: false }))
    }

    fn read_into(&mut self, buffer: &mut [u8]) -> Result<()> {
        self.backing.read_at(buffer, self.read).context("cannot read the temporary copy of the input")?;
        self.read += buffer.len() as u64;
        Ok(())
    }
}
