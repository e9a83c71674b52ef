//! Tests with a disk that reports successful fsyncs, but stores wrong bytes. The store must detect the wrong
//! bytes when it reads the file back.

use std::assert_matches;
use std::io;
use std::os::fd::BorrowedFd;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use raft_core::fs::{File, Fs};
use raft_core::storage::{SnapshotEvent, SnapshotStore};
use raft_core::testing::SimFs;
use raft_core::testing::sim_fs::{SimFile, SimLock};
use raft_snapshot::Options;

use crate::support::*;

/// Returns the bytes that the disk stores instead of the written ones.
type Lie = fn(Vec<u8>) -> Vec<u8>;

/// A disk that changes the contents of partial files when their cached pages are dropped.
#[derive(Clone)]
struct LyingDisk {
    fs: SimFs,
    lie: Lie,
}

struct LyingFile {
    file: SimFile,
    path: PathBuf,
    disk: LyingDisk,
}

impl LyingDisk {
    fn file(&self, path: &Path, file: SimFile) -> LyingFile {
        LyingFile { file, path: path.to_owned(), disk: self.clone() }
    }
}

impl Fs for LyingDisk {
    type File = LyingFile;
    type Lock = SimLock;

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        self.fs.create_dir_all(path)
    }

    fn read_dir(&self, path: &Path) -> io::Result<Vec<String>> {
        self.fs.read_dir(path)
    }

    fn create_new(&self, path: &Path) -> io::Result<LyingFile> {
        Ok(self.file(path, self.fs.create_new(path)?))
    }

    fn open(&self, path: &Path, writable: bool) -> io::Result<LyingFile> {
        Ok(self.file(path, self.fs.open(path, writable)?))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.fs.rename(from, to)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.fs.remove_file(path)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        self.fs.sync_dir(path)
    }

    fn lock(&self, path: &Path) -> io::Result<SimLock> {
        self.fs.lock(path)
    }

    fn salt(&self) -> u32 {
        self.fs.salt()
    }
}

impl File for LyingFile {
    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn allocated(&self) -> io::Result<u64> {
        self.file.allocated()
    }

    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.file.read_exact_at(buffer, offset)
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.file.write_all_at(bytes, offset)
    }

    /// The disk offers direct I/O, but every read from that handle fails.
    fn open_direct_reader(&self) -> Option<Self> {
        Some(self.disk.file(&self.path, SimFs::new(0).create_new(Path::new("/empty")).unwrap()))
    }

    fn set_len(&self, length: u64) -> io::Result<()> {
        self.file.set_len(length)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    fn drop_cache(&self) -> io::Result<()> {
        let bytes = self.disk.fs.contents(&self.path)?;
        if self.path.extension().is_some_and(|extension| extension == "part") {
            self.disk.fs.set_contents(&self.path, (self.disk.lie)(bytes))?;
        }
        Ok(())
    }

    fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        None
    }
}

fn flip_a_bit(mut bytes: Vec<u8>) -> Vec<u8> {
    bytes[400] ^= 1;
    bytes
}

/// Returns an intact snapshot file that ends at the same entry but contains another state.
fn another_state(_: Vec<u8>) -> Vec<u8> {
    let fs = disk();
    let mut store = Store::open(&fs);
    store.files.create(meta_at(20), Box::new(State(b"another state".to_vec())));
    store.run();
    fs.contents(format!("{DIR}/{}", file_name(20))).unwrap()
}

#[test]
fn a_file_system_that_fails_direct_reads_still_works() {
    let mut store = Store::open_in(DIR, LyingDisk { fs: disk(), lie: |bytes| bytes });
    let state = vec![7; 3 << 19];
    store.files.create(meta_at(20), Box::new(State(state.clone())));
    store.run();
    assert!(store.read().unwrap() == state);
}

#[test]
fn a_created_snapshot_is_not_published_if_the_disk_has_other_bytes() {
    let lies: [(Lie, &str); 2] = [(flip_a_bit, "checksum of page 3"), (another_state, "BLAKE3")];
    for (lie, expected) in lies {
        let fs = disk();
        Store::open(&fs).create(10);
        let mut store = Store::open_in(DIR, LyingDisk { fs: fs.clone(), lie });
        let event = store.try_create(20);
        assert!(reason(&event).contains(expected), "{}", reason(&event));
        assert_eq!((store.latest_index(), store.read().unwrap()), (10, state_at(10)));
        let names: Vec<_> = fs.image(DIR).unwrap().into_keys().collect();
        assert_eq!(names, [file_name(10), "lock".into()]);
    }
}

#[test]
fn a_received_snapshot_is_not_finished_if_the_disk_has_other_bytes() {
    let mut store = Store::open_in(DIR, LyingDisk { fs: disk(), lie: another_state });
    let (info, mut source) = remote_snapshot(20);
    let error = transfer(&info, &mut *source, &mut *store.sink(&info)).unwrap_err();
    assert!(error.to_string().contains("BLAKE3"), "{error}");
    assert_matches!(store.publish(&info), SnapshotEvent::Failed { received: true, .. });
}

#[test]
fn a_large_snapshot_leaves_the_page_cache_while_it_is_written_and_read_back() {
    /// The length of the file in MiB, recorded each time the store evicts the file from the page cache.
    static LENGTHS: Mutex<Vec<usize>> = Mutex::new(Vec::new());
    let lie = |bytes: Vec<u8>| {
        LENGTHS.lock().unwrap().push(bytes.len() >> 20);
        bytes
    };
    let mut store = Store::try_open(DIR, LyingDisk { fs: disk(), lie }, Options::default()).unwrap();
    store.files.create(meta_at(10), Box::new(State(vec![7; 33 << 20])));
    store.run();
    // The last three evictions happen before the file is read back, after 32 MiB are read, and after all of it
    // is read.
    assert_eq!(*LENGTHS.lock().unwrap(), [4, 8, 12, 16, 20, 24, 28, 32, 33, 33, 33]);
}
