//! Relates the memory of a node to its quota, and returns freed memory to the system.

use std::convert::Infallible;
use std::fs;
use std::path::Path;
use std::time::Duration;

use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::store::Copies;

const MIB: u64 = 1 << 20;

/// The memory of the program, of its buffers for the log and the peers, and the part of the budget of clients that
/// `--request-memory` does not contain.
const FIXED_BYTES: u64 = 192 * MIB;

/// The part of the memory that a raised quota leaves for buffers that an idle node does not have.
const RESERVED_BYTES: u64 = 72 * MIB;

/// The lowest limits of the copies of the store, and of a lowered quota.
const LEAST_BYTES: u64 = 16 * MIB;

/// The time without freed data after which the allocator returns its free memory.
const QUIET: Duration = Duration::from_secs(2);

/// The entries that wait for a continuous backup, and the buffers of its uploads.
const ARCHIVE_BYTES: u64 = 88 * MIB;

/// The requests of clients get at most this part of the memory by default.
pub(crate) const REQUEST_SHARE: u64 = 16;

/// The memory that the data of this quota needs. The allocator rounds each value up by at most a quarter, and copies of
/// the store can keep a quarter of the quota.
const fn for_quota(quota: u64) -> u64 {
    quota.div_ceil(5).saturating_mul(8)
}

/// The lowest limit with which the default quota is at least `quota`. `request_memory` is the usual default.
pub(crate) fn least_limit(quota: u64, request_memory: u64) -> u64 {
    let rest = for_quota(quota.next_multiple_of(MIB)) + FIXED_BYTES;
    rest + request_memory.min(rest.div_ceil(REQUEST_SHARE - 1))
}

/// The memory of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Memory {
    pub(crate) limit: u64,
    pub(crate) request_memory: u64,
    /// Whether the node has a continuous backup.
    pub(crate) archives: bool,
    /// The default of the quota, if the limit has lowered it.
    pub(crate) usual_quota: Option<u64>,
}

impl Memory {
    /// The memory that the node needs for this quota.
    pub(crate) const fn needed(self, quota: u64) -> u64 {
        for_quota(quota).saturating_add(self.request_memory).saturating_add(FIXED_BYTES + self.for_archive())
    }

    const fn for_archive(self) -> u64 {
        if self.archives { ARCHIVE_BYTES } else { 0 }
    }

    /// The largest quota that fits, in whole MiB.
    pub(crate) fn quota(self) -> u64 {
        (self.for_data() / 8 * 5 / MIB * MIB).max(LEAST_BYTES)
    }

    /// An operator can allow requests far more memory than they ever use. That must leave room for data.
    fn for_requests(self) -> u64 {
        self.request_memory.min(self.limit / 4)
    }

    fn for_data(self) -> u64 {
        (self.limit - self.for_requests()).saturating_sub(FIXED_BYTES + self.for_archive())
    }

    /// Returns a quota for a store of the size `live`, which comes from a time or a member with another limit. The store
    /// gets half of the memory that is free. `resident` is the memory of the process.
    pub(crate) fn raised_quota(self, live: u64, resident: u64) -> Option<u64> {
        let free =
            (self.limit - self.for_requests()).saturating_sub(resident + RESERVED_BYTES + self.for_archive());
        Some((live + free / 2).min(self.usual_quota?)).filter(|raised| *raised > live)
    }
}

/// The bytes that copies of the store may keep: a quarter of the quota, or what the limit leaves.
pub(crate) fn for_copies(quota: u64, memory: Option<Memory>) -> u64 {
    let left = memory.filter(|memory| memory.usual_quota.is_some());
    let left = left.map_or(u64::MAX, |memory| (memory.for_data() / 5 * 4).saturating_sub(quota));
    (quota / 4).min(left).max(LEAST_BYTES)
}

/// Returns the lowest limit of the cgroups of this process and of the machine. `root` has the folders `proc` and `sys`.
pub(crate) fn system_limit(root: &Path) -> Option<u64> {
    let read = |path: &Path| fs::read_to_string(root.join(path)).unwrap_or_default();
    let mut limits: Vec<u64> = Vec::new();
    for line in read("proc/self/cgroup".as_ref()).lines() {
        let (mount, file, group) = match line.splitn(3, ':').collect::<Vec<_>>()[..] {
            [_, "", group] => ("sys/fs/cgroup", "memory.max", group),
            [_, kinds, group] if kinds.split(',').any(|kind| kind == "memory") => {
                ("sys/fs/cgroup/memory", "memory.limit_in_bytes", group)
            }
            _ => continue,
        };
        // A container can see only its own group, as the root of the mount.
        let files = Path::new(group.trim_start_matches('/'))
            .ancestors()
            .map(|group| Path::new(mount).join(group).join(file));
        limits.extend(files.filter_map(|file| read(&file).trim().parse::<u64>().ok()));
    }
    // Equal machines report slightly different sizes, and their quotas should be equal.
    let machine = kibibytes(&read("proc/meminfo".as_ref()), "MemTotal:").filter(|bytes| *bytes >= MIB);
    limits.extend(machine.map(|bytes| bytes - bytes % (1 << (bytes.ilog2() - 4))));
    limits.into_iter().min()
}

/// The memory of this process that the system cannot reclaim, or `None` if the system does not report it.
pub(crate) fn resident() -> Option<u64> {
    kibibytes(&fs::read_to_string("/proc/self/status").ok()?, "RssAnon:")
}

fn kibibytes(text: &str, name: &str) -> Option<u64> {
    let line = text.lines().find_map(|line| line.strip_prefix(name))?;
    line.split_whitespace().next()?.parse::<u64>().ok().map(|count| count << 10)
}

/// Makes the allocator return its free memory whenever the store has stopped freeing data. By itself, it does that only
/// during later allocations. The consensus thread runs this task, because its heap has the keys.
pub(crate) async fn return_freed(copies: &Copies) -> Infallible {
    let (mut before, mut collected) = (0, (0, 0));
    loop {
        sleep(QUIET).await;
        let (freed, now) = (copies.freed(), resident().unwrap_or(0));
        let is_quiet = std::mem::replace(&mut before, freed) + MIB > freed;
        // The buffers of clients also leave free memory.
        if is_quiet && (freed > collected.0 + MIB || now > collected.1 + LEAST_BYTES) {
            // The system calls for much memory take long, so another thread makes them first.
            drop(spawn_blocking(|| mimalloc::collect(true)).await);
            mimalloc::collect(false);
            // A copy of the store can still have the freed data.
            if copies.kept() == 0 && resident().unwrap_or(0) + MIB > now {
                collected = (freed, now);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_limit_of_all_groups_and_of_the_machine_counts() {
        let root = tempfile::tempdir().unwrap();
        let write = |path: &str, text: &str| {
            fs::create_dir_all(root.path().join(path).parent().unwrap()).unwrap();
            fs::write(root.path().join(path), text).unwrap();
            system_limit(root.path()).map(|bytes| bytes / MIB)
        };
        assert_eq!(write("proc/self/cgroup", "0::/pods/one\n4:cpu,memory:/hidden\n"), None);
        assert_eq!(write("proc/meminfo", "MemTotal:  8140000 kB\nMemFree: 1 kB\n"), Some(7936));
        assert_eq!(write("sys/fs/cgroup/pods/one/memory.max", "max\n"), Some(7936));
        assert_eq!(write("sys/fs/cgroup/pods/memory.max", "1073741824\n"), Some(1024));
        assert_eq!(write("sys/fs/cgroup/memory/memory.limit_in_bytes", "536870912\n"), Some(512));
    }

    #[test]
    fn a_lowered_quota_fits_and_rises_only_for_a_larger_store_with_free_memory() {
        let memory = Memory {
            limit: 512 * MIB,
            request_memory: 32 * MIB,
            archives: false,
            usual_quota: Some(8 << 30),
        };
        let quota = memory.quota();
        assert!(memory.needed(quota) <= 512 * MIB && memory.needed(quota + MIB) > 512 * MIB);
        assert_eq!(least_limit(quota, 256 * MIB), 512 * MIB);
        assert_eq!(Memory { archives: true, ..memory }.quota(), 125 * MIB);
        assert_eq!(memory.raised_quota(300 * MIB, 348 * MIB), Some(330 * MIB));
        assert_eq!(memory.raised_quota(400 * MIB, 450 * MIB), None);
        assert_eq!(Memory { usual_quota: None, ..memory }.raised_quota(300 * MIB, 348 * MIB), None);
        assert_eq!(Memory { request_memory: u64::MAX, ..memory }.quota(), 120 * MIB);
    }
}
