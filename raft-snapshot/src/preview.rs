//! Reads the newest snapshot without opening the store, so that a starting node can load and verify it in one pass.

use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::channel;

use raft_core::fs::{File, Fs};
use raft_core::types::EntryId;

use crate::layout::Layout;
use crate::name::Name;
use crate::options::Options;
use crate::read_ahead::ReadAhead;
use crate::reader::BodyReader;
use crate::scan::{ReadMode, Verified};

/// Proof that a snapshot file is durable and intact. [`SnapshotFiles::look_verified`](crate::SnapshotFiles::look_verified) then
/// need not read the file again.
#[non_exhaustive]
pub struct Verification<F: Fs>(pub(crate) Verified<F::File>);

impl<F: Fs> Verification<F> {
    /// The last entry that the snapshot covers.
    #[must_use]
    pub const fn last(&self) -> EntryId {
        self.0.info.meta.last
    }
}

/// Passes the body of the newest snapshot to `load`, and verifies the file in the same pass. Returns `None` if `load`
/// does, or if the file is missing, unreadable or corrupt. Opening the store then reports the reason.
///
/// The snapshots in `dir` must not change until the store is open.
pub fn load_newest<F: Fs, T>(
    dir: &Path,
    fs: &F,
    options: Options,
    load: impl FnOnce(&mut dyn Read) -> Option<T>,
) -> Option<(T, Verification<F>)> {
    let (last, path) = newest(dir, fs)?;
    let file = fs.open(&path, false).ok()?;
    // Verify the bytes on the disk, because the page cache may hold some that never reached it.
    file.sync_data().ok()?;
    file.drop_cache().ok()?;
    let (sender, verified) = channel();
    let body = BodyReader::from_file(path, Arc::new(file), ReadMode::Direct, options.state_version);
    let mut body = ReadAhead::new(body.report_to(sender, options.chunk_bytes));
    let loaded = load(&mut body)?;
    io::copy(&mut body, &mut io::sink()).ok()?;
    let verified = verified.try_recv().ok()?.check_name(last).ok()?;
    Some((loaded, Verification(verified)))
}

/// The last entry of the snapshot that [`load_newest`] reads, according to its file name alone.
pub fn newest_entry(dir: &Path, fs: &impl Fs) -> Option<EntryId> {
    newest(dir, fs).map(|(last, _)| last)
}

/// The uncompressed size that the newest snapshot states, or `None` if it cannot be read. The pages are not verified.
pub fn newest_uncompressed_bytes(dir: &Path, fs: &impl Fs) -> Option<u64> {
    let (_, path) = newest(dir, fs)?;
    let file = fs.open(&path, false).ok()?;
    let layout = Layout::read(&file, file.len().ok()?, u32::MAX).ok()?;
    let (trailer, _) = layout.read_trailer(&file).ok()?;
    Some(trailer.body_bytes)
}

fn newest(dir: &Path, fs: &impl Fs) -> Option<(EntryId, PathBuf)> {
    let names = fs.read_dir(dir).ok()?;
    let published = names.iter().filter_map(|name| match name.parse().ok()? {
        Name::Snapshot(last) => Some((last, dir.join(name))),
        Name::Corrupt(_) | Name::Creating(_) | Name::Receiving(..) => None,
    });
    published.max_by_key(|(last, _)| last.index)
}
