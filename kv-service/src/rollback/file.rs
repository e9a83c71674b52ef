//! The file that `kvd rollback export` writes: one member's log position and data.
//!
//! ```text
//! kvd rollback export 1\n
//! header, as JSON\n
//! CRC-32 of the line above, as 8 hex digits\n
//! an etcd snapshot with its own SHA-256, if the member has kvd's data
//! ```

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom, Write};
use std::path::Path;

use anyhow::{Result, anyhow};
use serde::{Deserialize, Serialize};

use super::position::Position;
use crate::backup::format::{self, Contents, ReadError};

const MAGIC: &str = "kvd rollback export ";
const VERSION: &str = "1\n";

/// Bounds memory use when reading a file that is not an export.
const MAX_LINE: u64 = 16 << 20;

const CORRUPT: &str = "the export is truncated or corrupt: copy it again";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Header {
    pub(super) position: Position,
    pub(super) snapshot: Option<SnapshotInfo>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SnapshotInfo {
    pub(super) bytes: u64,
    pub(super) revision: u64,
    pub(super) digest: String,
    /// The users whose password hashes etcd cannot check.
    pub(super) lost_passwords: Vec<String>,
}

/// An export with verified checksums.
pub(super) struct Export {
    pub(super) header: Header,
    file: File,
    snapshot_offset: u64,
}

impl Export {
    pub(super) fn open(path: &Path) -> Result<Self> {
        let with_path = |error| anyhow!("{}: {error}", path.display());
        let file = File::open(path).map_err(with_path)?;
        let (header, snapshot_offset) = read(BufReader::new(&file)).map_err(with_path)?;
        Ok(Self { header, file, snapshot_offset })
    }

    pub(super) fn copy_snapshot(&self, path: &Path) -> io::Result<()> {
        let mut file = &self.file;
        file.seek(SeekFrom::Start(self.snapshot_offset))?;
        io::copy(&mut file, &mut File::create_new(path)?).map(drop)
    }
}

pub(super) fn write(header: &Header, snapshot: Option<&Contents>, out: &mut dyn Write) -> io::Result<()> {
    let json = serde_json::to_string(header)? + "\n";
    write!(out, "{MAGIC}{VERSION}{json}{}", checksum_line(json.as_bytes()))?;
    match snapshot {
        Some(contents) => format::write(contents, out),
        None => out.flush(),
    }
}

/// Verifies the whole file. Returns the header and the offset of the snapshot.
fn read(mut input: impl BufRead + Seek) -> io::Result<(Header, u64)> {
    let refuse = |reason: &str| Err(io::Error::other(reason));
    let first = read_line(&mut input)?;
    match first.strip_prefix(MAGIC.as_bytes()) {
        Some(version) if version == VERSION.as_bytes() => {}
        Some([.., b'\n']) => {
            return refuse(
                "the export has a newer format than this binary supports: use the kvd version that wrote the export",
            );
        }
        _ => return refuse("the file is not an export: create one with kvd rollback export"),
    }
    let json = read_line(&mut input)?;
    if read_line(&mut input)? != checksum_line(&json).as_bytes() {
        return refuse(CORRUPT);
    }
    let header: Header = serde_json::from_slice(&json)?;
    let offset = input.stream_position()?;
    let bytes = header.snapshot.as_ref().map_or(0, |snapshot| snapshot.bytes);
    if input.seek(SeekFrom::End(0))?.checked_sub(offset) != Some(bytes) {
        return refuse(CORRUPT);
    }
    if header.snapshot.is_some() {
        input.seek(SeekFrom::Start(offset))?;
        match format::check(input, bytes) {
            Ok(()) => {}
            Err(ReadError::Io(error)) => return Err(error),
            Err(_) => return refuse(CORRUPT),
        }
    }
    Ok((header, offset))
}

fn read_line(input: impl BufRead) -> io::Result<Vec<u8>> {
    let mut line = Vec::new();
    Read::take(input, MAX_LINE).read_until(b'\n', &mut line)?;
    Ok(line)
}

fn checksum_line(json: &[u8]) -> String {
    format!("{:08x}\n", crc32fast::hash(json))
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use raft_core::snapshot::SnapshotView;
    use sha2::{Digest, Sha256};

    use super::*;

    const HEAD: &str = concat!(
        "kvd rollback export 1\n",
        r#"{"position":{"name":"n1","etcd":null,"kvd":{"cluster":18446744073709551616,"member":1,"term":2,"index":3,"#,
        r#""members":[{"id":1,"name":"n1","peer_urls":["http://n1:2380"],"is_voter":true,"was_voter":false}]}},"#,
        r#""snapshot":{"bytes":544,"revision":4,"digest":"5","lost_passwords":["ann"]}}"#,
        "\nd29defa0\n"
    );
    const DATABASE: [u8; 512] = [7; 512];

    struct Database;

    impl SnapshotView for Database {
        fn write_to(&self, out: &mut dyn Write) -> io::Result<()> {
            out.write_all(&DATABASE)
        }
    }

    fn example() -> Vec<u8> {
        [HEAD.as_bytes(), &DATABASE, &Sha256::digest(DATABASE)].concat()
    }

    #[test]
    fn export_format_is_stable() {
        let (header, offset) = read(Cursor::new(example())).unwrap();
        assert_eq!(offset, HEAD.len() as u64);
        let mut written = Vec::new();
        write(&header, Some(&Contents::measure(Box::new(Database)).unwrap()), &mut written).unwrap();
        assert_eq!(written, example());
    }

    #[test]
    fn every_truncation_and_every_changed_byte_is_refused() {
        for at in 0..example().len() {
            let mut bytes = example();
            read(Cursor::new(&bytes[..at])).unwrap_err();
            bytes[at] ^= 1;
            read(Cursor::new(bytes)).unwrap_err();
        }
    }
}
