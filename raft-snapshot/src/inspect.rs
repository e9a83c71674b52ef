//! Reads the snapshots in a directory without opening the store. An inspection works even if some snapshots are
//! corrupt, or if another process uses the directory. An inspection changes nothing and takes no lock.

use std::io::{ErrorKind, Read};
use std::path::{Path, PathBuf};

use raft_core::fs::{File, Fs};
use raft_core::snapshot::SnapshotInfo;

use crate::directory::fs_error;
use crate::error::FsError;
use crate::file_error::FileError;
use crate::name::Name;
use crate::options::Options;
use crate::reader::BodyReader;
use crate::scan::Verified;

/// A published snapshot.
#[non_exhaustive]
pub struct Inspected {
    /// The file.
    pub path: PathBuf,
    /// The length of the state before compression, or 0 if something is wrong with the file.
    pub uncompressed_bytes: u64,
    /// The snapshot's metadata and a reader for its state, or what is wrong with the file.
    pub contents: Result<(SnapshotInfo, Box<dyn Read + Send>), FileError>,
}

/// Reads and verifies all published snapshots in `dir`, oldest first. Returns an empty list if the directory
/// does not exist.
///
/// # Errors
/// The directory or a file cannot be opened.
pub fn inspect<F: Fs>(dir: &Path, fs: &F, options: Options) -> Result<Vec<Inspected>, FsError> {
    let names = match fs.read_dir(dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        names => names.map_err(fs_error("list the directory", dir))?,
    };
    let parse_published = |name: &String| match name.parse() {
        Ok(Name::Snapshot(last)) => Some(last),
        _ => None,
    };
    let mut published: Vec<_> = names.iter().filter_map(parse_published).collect();
    published.sort_unstable_by_key(|last| last.index);
    let mut inspected = Vec::new();
    for last in published {
        let path = dir.join(Name::Snapshot(last).to_string());
        let file = match fs.open(&path, false) {
            // A running node has replaced this snapshot since the directory was listed.
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            file => file.map_err(fs_error("open the file", &path))?,
        };
        let read = Verified::read(file, &options).and_then(|snapshot| snapshot.check_name(last));
        let uncompressed_bytes = read.as_ref().map_or(0, |snapshot| snapshot.body_bytes);
        let contents = read.map(|snapshot| {
            let info = snapshot.info.clone();
            let reader = BodyReader::new(path.clone(), &snapshot, options.state_version);
            (info, Box::new(reader) as Box<dyn Read + Send>)
        });
        let contents = contents.map_err(|flaw| flaw.with_path(&path));
        inspected.push(Inspected { path, uncompressed_bytes, contents });
    }
    Ok(inspected)
}

/// Returns how many bytes in `dir` the store can reclaim for the next snapshot: the space used by partial files, corrupt
/// snapshots, and all snapshots except the newest. Unreadable files are skipped.
pub fn reusable_bytes<F: Fs>(dir: &Path, fs: &F) -> u64 {
    let names = fs.read_dir(dir).unwrap_or_default();
    let names: Vec<Name> = names.iter().filter_map(|name| name.parse().ok()).collect();
    let is_reusable = |name: &&Name| match name {
        Name::Snapshot(last) => {
            names.iter().any(|other| matches!(other, Name::Snapshot(newer) if newer > last))
        }
        Name::Creating(_) | Name::Receiving(..) | Name::Corrupt(_) => true,
    };
    let bytes = |name: &Name| fs.open(&dir.join(name.to_string()), false).ok()?.allocated().ok();
    names.iter().filter(is_reusable).filter_map(bytes).sum()
}
