//! Uploads and verifies the full backups of a continuous backup, and decides when the next is due.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufReader, Read, Write};
use std::path::Path;
use std::thread;

use raft_core::state_machine::StateMachine;
use tokio::runtime::Builder;
use tokio::sync::mpsc::{Receiver, channel};
use tokio::time::Instant;

use super::catalog::{Catalog, Chain};
use super::damage::Damages;
use super::entries;
use super::names::{Kind, Object};
use super::target::Target;
use crate::backup::format::{self, Contents, Fingerprint, ReadError};
use crate::backup::sending::BackupSender;
use crate::store::journal::HistoryPoint;
use crate::store::{Store, VERSION_6};

/// However small the store is, this many bytes of entries may accumulate between full backups.
const MIN_REPLAY_BYTES: u64 = 256 << 20;

/// An upper bound on the size of a snapshot's first record.
const HEAD_BYTES: u64 = 4096;

/// When a backup chain needs its next full backup.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum FullBackupDue {
    /// Now, because the end of the chain cannot be restored from any full backup.
    Missing,
    /// Now, because the latest full backup is old, or a restore would replay too many entries.
    Stale,
    /// After this many more bytes of entries.
    After(u64),
}

/// The latest full backup, if the end of the chain can be restored from it.
pub(super) fn newest(chain: &Chain) -> Option<&Object> {
    chain.full_backups().next_back().filter(|_| chain.restorable_index() == Some(chain.end().index))
}

/// Decides when `chain` needs its next full backup. The latest one is stale if it was taken at or before
/// `stale_cutoff_ms` and entries follow it. Sizes are uncompressed, because they stand for the work of a restore.
pub(super) fn due(
    target: &dyn Target,
    cache: &mut IntegrityCache,
    chain: &Chain,
    stale_cutoff_ms: Option<u64>,
) -> FullBackupDue {
    let Some(full) = newest(chain) else { return FullBackupDue::Missing };
    let bytes = entries::uncompressed_bytes(target, chain.entries_between(full.end.index + 1, u64::MAX));
    let is_stale =
        bytes > 0 && stale_cutoff_ms.is_some_and(|stale_cutoff_ms| full.end.time_ms <= stale_cutoff_ms);
    match cache.max_replay_bytes(target, full).saturating_sub(bytes) {
        left if left > 0 && !is_stale => FullBackupDue::After(left),
        _ => FullBackupDue::Stale,
    }
}

/// Caches what the leader has learned by reading objects. A full backup is read once a day while it is the latest, and
/// once before retention deletes the objects it supersedes.
#[derive(Debug, Default)]
pub(super) struct IntegrityCache {
    pub(super) damages: Damages,
    /// The keys of the full backups that were verified for retention.
    verified_bases: BTreeSet<String>,
    heads: BTreeMap<String, Head>,
    /// The key of the latest full backup, once it is verified.
    newest: Option<String>,
    /// The chains that were found to be prefixes of another: the key of each one's last object, and the other's path.
    pub(super) prefixes: BTreeSet<(String, String)>,
    unread_uploads: Option<UnreadUploads>,
}

/// Consecutive full backups that the target has accepted, but would not return.
#[derive(Debug)]
struct UnreadUploads {
    count: u32,
    last_at: Instant,
    error: String,
}

/// Downloads the object and verifies its hash. Fails with `InvalidData` if it is corrupt.
fn verify(target: &dyn Target, full: &Object) -> io::Result<()> {
    download(target, full, |file| format::check(file, full.bytes))
}

fn download(
    target: &dyn Target,
    full: &Object,
    check: impl FnOnce(&mut dyn Read) -> Result<(), ReadError>,
) -> io::Result<()> {
    Ok(check(&mut BufReader::with_capacity(256 << 10, target.open(&full.key)?))?)
}

impl IntegrityCache {
    /// Evicts the results for deleted objects, and retries the unreadable ones.
    pub(super) fn refresh(&mut self, target: &dyn Target, catalog: &Catalog) {
        let listed: BTreeSet<_> = catalog.objects().map(|object| &object.key).collect();
        self.verified_bases.retain(|key| listed.contains(key));
        self.heads.retain(|key, _| listed.contains(key));
        self.prefixes.retain(|(key, _)| listed.contains(key));
        self.damages.refresh(catalog, |object| match object.is_full() {
            true => verify(target, object),
            false => entries::download(target, object).map(drop),
        });
    }

    pub(super) fn is_intact(&mut self, target: &dyn Target, full: &Object) -> io::Result<bool> {
        if !self.verified_bases.contains(&full.key) {
            let verified = self.damages.read(target, full, || verify(target, full))?;
            self.verified_bases.extend(verified.map(|()| full.key.clone()));
        }
        Ok(self.verified_bases.contains(&full.key) && !self.damages.contains(full))
    }

    pub(super) fn forget_newest(&mut self) {
        self.newest = None;
    }

    pub(super) fn is_newest_intact(&mut self, target: &dyn Target, full: &Object) -> io::Result<bool> {
        if self.newest.as_ref() != Some(&full.key) {
            if self.damages.read(target, full, || verify(target, full))?.is_none() {
                return Ok(false);
            }
            self.newest = Some(full.key.clone());
            self.unread_uploads = None;
        }
        Ok(!self.damages.contains(full))
    }

    /// A target that returns no object would collect a useless full backup in each pass. So the pause between such
    /// uploads doubles, up to 18 hours, and this fails during it.
    pub(super) fn check_upload_pause(&self) -> io::Result<()> {
        match &self.unread_uploads {
            Some(unread) if unread.last_at.elapsed().as_secs() < 1 << unread.count.min(16) => {
                Err(io::Error::other(unread.error.clone()))
            }
            _ => Ok(()),
        }
    }

    /// Returns `None` if the first bytes of the object are damaged.
    pub(super) fn cluster_time(&mut self, target: &dyn Target, full: &Object) -> io::Result<Option<u64>> {
        Ok(self.head(target, full)?.cluster_time)
    }

    /// How many bytes of entries may follow `full` before the next full backup is due.
    pub(super) fn max_replay_bytes(&mut self, target: &dyn Target, full: &Object) -> u64 {
        let bytes = self.head(target, full).unwrap_or_default().uncompressed_bytes.unwrap_or(full.bytes);
        MIN_REPLAY_BYTES.max(2 * bytes)
    }

    fn head(&mut self, target: &dyn Target, full: &Object) -> io::Result<Head> {
        if !self.heads.contains_key(&full.key) {
            let head = self.damages.read(target, full, || Head::read(target, full))?;
            self.heads.extend(head.map(|head| (full.key.clone(), head)));
        }
        Ok(self.heads.get(&full.key).copied().unwrap_or_default())
    }
}

/// What the first bytes of a full backup tell.
#[derive(Clone, Copy, Debug, Default)]
struct Head {
    cluster_time: Option<u64>,
    uncompressed_bytes: Option<u64>,
}

impl Head {
    fn read(target: &dyn Target, full: &Object) -> io::Result<Self> {
        let (backup, uncompressed_bytes) = format::decompress(target.open(&full.key)?)?;
        let mut head = Vec::new();
        backup.take(HEAD_BYTES).read_to_end(&mut head)?;
        Ok(Self { cluster_time: Store::cluster_time_of_snapshot(&head), uncompressed_bytes })
    }
}

/// Uploads a full backup of `copy`, then reads it back to verify it.
pub(super) fn upload_and_verify(
    target: &dyn Target,
    cache: &mut IntegrityCache,
    directory: &str,
    copy: Store,
    time_ms: u64,
    data_dir: &Path,
) -> io::Result<Object> {
    let cluster_time = copy.stats().cluster_time_micros;
    let Upload { object, stored, written } = upload(target, directory, copy, time_ms, data_dir)?;
    // Discard cached results: the upload may have replaced a corrupt object with the same name.
    cache.newest = None;
    cache.verified_bases.remove(&object.key);
    cache.damages.remove(&object);
    let unread_count = cache.unread_uploads.take().map_or(0, |unread| unread.count);
    match download(target, &object, |file| format::check_read_back(file, stored, written)) {
        Ok(()) => cache.newest = Some(object.key.clone()),
        Err(error) if error.kind() == io::ErrorKind::InvalidData => {
            target.remove(&[&object.key])?;
            return Err(io::Error::other(format!(
                "the new object {} was corrupt when read back",
                object.key
            )));
        }
        // Keep the object, because a restore may have permissions that the node lacks.
        Err(error) => {
            let error = format!("cannot read back the new object {}: {error}", object.key);
            cache.unread_uploads = Some(UnreadUploads {
                count: unread_count + 1,
                last_at: Instant::now(),
                error: error.clone(),
            });
            return Err(io::Error::other(error));
        }
    }
    cache.heads.insert(
        object.key.clone(),
        Head { cluster_time: Some(cluster_time), uncompressed_bytes: Some(written.bytes) },
    );
    tracing::info!(revision = object.end.revision, bytes = object.bytes, "stored a full backup");
    Ok(object)
}

/// The size of a full backup of this store, in the target.
pub(super) fn encoded_len(store: &Store) -> io::Result<u64> {
    let contents = Contents::measure(store.clone().without_secret().freeze())?;
    if store.cluster_version() < VERSION_6 {
        return Ok(contents.length());
    }
    Ok(format::write_compressed(io::sink(), contents.length(), |out| format::write(&contents, out))?.bytes)
}

struct Upload {
    object: Object,
    /// The bytes that the target received.
    stored: Fingerprint,
    /// The backup, before it was spooled or compressed.
    written: Fingerprint,
}

/// Uploads a full backup of `store`. If the target is slow, the backup may be spooled to `data_dir`.
fn upload(
    target: &dyn Target,
    directory: &str,
    store: Store,
    time_ms: u64,
    data_dir: &Path,
) -> io::Result<Upload> {
    let is_compressed = store.cluster_version() >= VERSION_6;
    let copy = store.register_copy();
    let end = HistoryPoint::from_store(&store, time_ms);
    let contents = Contents::measure(store.without_secret().freeze())?;
    let length = contents.length();
    let object = Object::new(directory, Kind::Full, end, 0);
    let (sender, parts) = channel(1);
    let dir = data_dir.to_owned();
    let runtime = Builder::new_current_thread().enable_time().build()?;
    let sending = runtime.spawn_blocking(move || {
        BackupSender::run(contents, copy, &dir, sender, |contents, out| {
            format::write_fingerprinted(contents, out)
        })
    });
    thread::scope(|scope| {
        // This thread runs the timers of `sending`.
        let timer_thread = thread::Builder::new().spawn_scoped(scope, || runtime.block_on(sending)?)?;
        let created = upload_parts(target, &object.key, parts, length, is_compressed);
        let sent =
            timer_thread.join().unwrap_or_else(|_| Err(io::Error::other("the backup thread panicked")));
        let written = match sent {
            // `BrokenPipe` only means that the upload failed, so report the upload's error in that case.
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => return created.and(Err(error)),
            sent => sent?,
        };
        let stored = created?.unwrap_or(written);
        Ok(Upload { object: Object { bytes: stored.bytes, ..object }, stored, written })
    })
}

/// Returns the fingerprint of the object if it is compressed. Compression runs here, so that the sender can still spool
/// at full speed.
fn upload_parts(
    target: &dyn Target,
    key: &str,
    parts: Receiver<Vec<u8>>,
    length: u64,
    is_compressed: bool,
) -> io::Result<Option<Fingerprint>> {
    let parts = RefCell::new(parts);
    let copy_parts = |out: &mut dyn Write| {
        let mut parts = parts.borrow_mut();
        let mut written = 0;
        while let Some(part) = parts.blocking_recv() {
            out.write_all(&part)?;
            written += part.len() as u64;
        }
        if written == length { Ok(()) } else { Err(io::ErrorKind::UnexpectedEof.into()) }
    };
    if !is_compressed {
        return target.create(key, length, &copy_parts).map(|()| None);
    }
    let stored = Cell::new(None);
    target.create_compressed(key, length, &|out| {
        format::write_compressed(out, length, copy_parts).map(|file| stored.set(Some(file)))
    })?;
    Ok(stored.get())
}
