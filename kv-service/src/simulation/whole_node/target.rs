//! A simulated backup target and simulated wall clocks, with fault injection.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind, Read};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};

use crate::backup::continuous::target::{Contents, Target};

/// The true time at which a run begins, in milliseconds since 1970.
const START_MS: u64 = 1_800_000_000_000;

pub(super) const fn true_ms(now: Duration) -> u64 {
    START_MS + now.as_millis() as u64
}

/// A wall clock that reads the true time plus an injected error. Clones share both.
#[derive(Clone, Default)]
pub(super) struct SimClock {
    now_ms: Arc<AtomicU64>,
    error_ms: Arc<AtomicI64>,
}

impl SimClock {
    /// Returns a clock with the same true time, and its own error.
    pub(super) fn fork(&self) -> Self {
        Self { now_ms: Arc::clone(&self.now_ms), error_ms: Arc::default() }
    }

    pub(super) fn set_true_time(&self, now: Duration) {
        self.now_ms.store(true_ms(now), Ordering::Relaxed);
    }

    pub(super) fn set_error(&self, error_ms: i64) {
        self.error_ms.store(error_ms, Ordering::Relaxed);
    }

    pub(super) fn error_ms(&self) -> i64 {
        self.error_ms.load(Ordering::Relaxed)
    }

    pub(super) fn read(&self) -> u64 {
        self.now_ms.load(Ordering::Relaxed).saturating_add_signed(self.error_ms())
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TargetFault {
    Unreachable,
    /// The target's capacity is limited to this many bytes.
    Full(u64),
    RefusesWrites,
    RefusesRemovals,
    /// Uploads succeed, but the response is lost, so the writer sees a timeout.
    LosesResponses,
}

#[derive(Clone)]
pub(super) struct StoredObject {
    pub(super) bytes: Arc<[u8]>,
    pub(super) from_second_cluster: bool,
    /// When the object was created, in true time.
    pub(super) created_ms: u64,
}

#[derive(Default)]
pub(super) struct Bucket {
    pub(super) objects: BTreeMap<String, StoredObject>,
    pub(super) fault: Option<TargetFault>,
    pub(super) removed_full_backups: u64,
}

/// One process's handle to the bucket.
#[derive(Clone, Default)]
pub(super) struct SimTarget {
    bucket: Arc<Mutex<Bucket>>,
    pub(super) clock: SimClock,
    from_second_cluster: bool,
    /// Set when the process is killed, after which all its requests fail. The runtime still runs the jobs that the
    /// process had queued, and they must not change the bucket.
    is_killed: Arc<AtomicBool>,
}

impl SimTarget {
    pub(super) fn bucket(&self) -> MutexGuard<'_, Bucket> {
        self.bucket.lock()
    }

    pub(super) fn for_node(&self) -> Self {
        Self { is_killed: Arc::default(), ..self.clone() }
    }

    pub(super) fn for_second_cluster(&self) -> Self {
        Self { from_second_cluster: true, ..self.for_node() }
    }

    /// Invalidates the current process's handles, and leaves this one valid for the next process.
    pub(super) fn kill(&mut self) {
        std::mem::take(&mut self.is_killed).store(true, Ordering::Relaxed);
    }

    /// Returns a fault-free copy of the target with its current objects.
    pub(super) fn snapshot(&self) -> Self {
        let bucket = Bucket { objects: self.bucket().objects.clone(), ..Bucket::default() };
        Self { bucket: Arc::new(Mutex::new(bucket)), ..Self::default() }
    }

    /// Lists the objects for violation reports, each with its cluster (1 or 2) and an abbreviated name.
    pub(super) fn names(&self) -> String {
        let line = |(key, object): (&String, &StoredObject)| {
            format!("{} {key}\n", if object.from_second_cluster { '2' } else { '1' })
        };
        self.bucket()
            .objects
            .iter()
            .map(line)
            .collect::<String>()
            .replace("000000000000000", "")
            .replace("2027-01-15T080", "")
    }

    fn connect(&self) -> io::Result<MutexGuard<'_, Bucket>> {
        let bucket = self.bucket();
        match self.is_killed.load(Ordering::Relaxed) || bucket.fault == Some(TargetFault::Unreachable) {
            true => Err(ErrorKind::ConnectionRefused.into()),
            false => Ok(bucket),
        }
    }
}

impl Target for SimTarget {
    fn list(&self, directory: &str, after: &str) -> io::Result<Vec<(String, u64)>> {
        let bucket = self.connect()?;
        // A second cluster can be created only while its node cannot see the first one's backup.
        if self.from_second_cluster && directory.is_empty() {
            return Ok(Vec::new());
        }
        let found =
            bucket.objects.iter().filter(|(key, _)| key.starts_with(directory) && key.as_str() > after);
        Ok(found.map(|(key, object)| (key.clone(), object.bytes.len() as u64)).collect())
    }

    fn exists(&self, key: &str) -> io::Result<bool> {
        Ok(self.connect()?.objects.contains_key(key))
    }

    fn open(&self, key: &str) -> io::Result<Box<dyn Read + '_>> {
        let object = self.connect()?.objects.get(key).cloned().ok_or(ErrorKind::NotFound)?;
        Ok(Box::new(io::Cursor::new(object.bytes)))
    }

    fn create(&self, key: &str, min_bytes: u64, contents: Contents<'_>) -> io::Result<()> {
        let mut bucket = self.connect()?;
        let mut bytes = Vec::new();
        contents(&mut bytes)?;
        let length = bytes.len() as u64;
        assert!([0, length].contains(&min_bytes));
        let used: u64 = bucket.objects.values().map(|object| object.bytes.len() as u64).sum();
        match bucket.fault {
            Some(TargetFault::Full(capacity)) if used + length > capacity => {
                return Err(ErrorKind::StorageFull.into());
            }
            Some(TargetFault::RefusesWrites) => return Err(ErrorKind::PermissionDenied.into()),
            _ => {}
        }
        let created_ms = self.clock.fork().read();
        bucket.objects.insert(
            key.to_owned(),
            StoredObject { bytes: bytes.into(), from_second_cluster: self.from_second_cluster, created_ms },
        );
        if bucket.fault == Some(TargetFault::LosesResponses) {
            Err(ErrorKind::TimedOut.into())
        } else {
            Ok(())
        }
    }

    fn remove(&self, keys: &[&str]) -> io::Result<()> {
        let mut bucket = self.connect()?;
        for key in keys {
            if bucket.fault == Some(TargetFault::RefusesRemovals) {
                return Err(ErrorKind::PermissionDenied.into());
            }
            bucket.removed_full_backups +=
                u64::from(bucket.objects.remove(*key).is_some() && key.ends_with(".kvd"));
        }
        Ok(())
    }

    fn now_ms(&self) -> io::Result<Option<u64>> {
        self.connect().map(|_| Some(self.clock.read()))
    }

    /// Does nothing, because simulated time does not advance during a restore.
    fn sleep(&self, _time: Duration) {}
}
