//! Reads the newest snapshot of a folder that is not open yet, so that a node can load it during the verification.

use std::io::Read;
use std::path::Path;
use std::sync::Arc;

use raft_core::fs::Fs;
use raft_core::types::EntryId;

use crate::name::Name;
use crate::options::Options;
use crate::read_ahead::ReadAhead;
use crate::reader::BodyReader;

/// Returns the last entry and the body of the newest snapshot, or `None` if there is none that opens. The reader
/// verifies the file, and fails at its end at the latest. Use the body only if the open store has the same snapshot.
pub fn preview<F: Fs>(dir: &Path, fs: &F, options: Options) -> Option<(EntryId, Box<dyn Read + Send>)> {
    let names = fs.read_dir(dir).ok()?;
    let published = names.iter().filter_map(|name| match name.parse().ok()? {
        Name::Snapshot(last) => Some((last, dir.join(name))),
        Name::Damaged(_) | Name::Creating(_) | Name::Receiving(..) => None,
    });
    let (last, path) = published.max_by_key(|(last, _)| last.index)?;
    let file = Arc::new(fs.open(&path, false).ok()?);
    let body = BodyReader::of_file(path, file, options.state_version);
    Some((last, Box::new(ReadAhead::new(Box::new(body)))))
}
