//! Reads this process's memory limit and usage from `/proc` and cgroups.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

const MIB: u64 = 1 << 20;

/// Returns the effective memory limit: the lowest cgroup limit or the machine's RAM, whichever is smaller.
pub fn limit() -> Option<u64> {
    limit_in(Cgroup::find().as_ref())
}

/// Like [`limit`], but reuses the result of [`Cgroup::find`].
pub fn limit_in(cgroup: Option<&Cgroup>) -> Option<u64> {
    limit_with_root("/".as_ref(), cgroup)
}

/// `root` contains the directories `proc` and `sys`.
fn limit_with_root(root: &Path, cgroup: Option<&Cgroup>) -> Option<u64> {
    match cgroup {
        Some(cgroup) => Some(cgroup.limit),
        None => total_ram(&read(root.join("proc/meminfo"))),
    }
}

/// Returns total RAM, rounded down because identical machines report slightly different sizes.
fn total_ram(meminfo: &str) -> Option<u64> {
    let bytes = parse_kib_field(meminfo, "MemTotal:").filter(|bytes| *bytes >= MIB)?;
    Some(bytes - bytes % (1 << (bytes.ilog2() - 4)))
}

/// The cgroup with the lowest limit among those that contain this process.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Cgroup {
    dir: PathBuf,
    limit: u64,
    /// The free swap space that the group may use.
    swap: u64,
}

/// The unreclaimable memory charged to a cgroup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Charges {
    /// The heaps and stacks of all processes in the cgroup.
    pub anonymous: u64,
    /// Files on tmpfs, and shared memory.
    pub tmpfs: u64,
    /// Socket buffers. Only cgroup v2 counts them towards the limit.
    pub sockets: u64,
}

impl Cgroup {
    /// Finds the limiting cgroup. Returns `None` if no cgroup limit is lower than the machine's RAM.
    pub fn find() -> Option<Self> {
        Self::below("/".as_ref())
    }

    /// Like [`find`](Self::find), but looks for the directories `proc` and `sys` in `root` instead of `/`.
    pub fn below(root: &Path) -> Option<Self> {
        let meminfo = read(root.join("proc/meminfo"));
        let machine = total_ram(&meminfo).unwrap_or(u64::MAX);
        let free_swap = parse_kib_field(&meminfo, "SwapFree:").unwrap_or(0);
        let mut groups = Vec::new();
        for line in read(root.join("proc/self/cgroup")).lines() {
            let (mount, path) = match line.splitn(3, ':').collect::<Vec<_>>()[..] {
                [_, "", path] => ("sys/fs/cgroup", path),
                [_, controllers, path] if controllers.split(',').any(|controller| controller == "memory") => {
                    ("sys/fs/cgroup/memory", path)
                }
                _ => continue,
            };
            // Check every ancestor: a container may see only its own cgroup, mounted as the root.
            for group in Path::new(path.trim_start_matches('/')).ancestors() {
                groups.extend(Self::from_dir(root.join(mount).join(group), free_swap));
            }
        }
        groups.into_iter().filter(|group| group.limit < machine).min_by_key(|group| group.limit)
    }

    fn from_dir(dir: PathBuf, free_swap: u64) -> Option<Self> {
        let setting = |name| parse_field(&read(dir.join(name)), "");
        let (limit, swap) = if let Some(local_limit) = setting("memory.limit_in_bytes") {
            // In cgroup v1, `memory.stat` reports the limit inherited from parents that are not visible here.
            let inherited = parse_field(&read(dir.join("memory.stat")), "hierarchical_memory_limit ");
            let limit = local_limit.min(inherited.unwrap_or(local_limit));
            (limit, setting("memory.memsw.limit_in_bytes").map(|with_swap| with_swap.saturating_sub(limit)))
        } else {
            // Treat `memory.high` as a limit too: without swap, a process above it is throttled to a standstill.
            let limit = ["memory.max", "memory.high"].into_iter().filter_map(setting).min()?;
            (limit, setting("memory.swap.max"))
        };
        Some(Self { dir, limit, swap: free_swap.min(swap.unwrap_or(u64::MAX)) })
    }

    /// The usage that triggers an OOM kill.
    pub const fn capacity(&self) -> u64 {
        self.limit + self.swap
    }

    /// The memory that the group can still allocate.
    pub fn available(&self) -> u64 {
        let charges = self.charges();
        self.capacity().saturating_sub(charges.anonymous + charges.tmpfs + charges.sockets)
    }

    /// Reads the current charges.
    pub fn charges(&self) -> Charges {
        let statistics = read(self.dir.join("memory.stat"));
        let first_of =
            |names: &[&str]| names.iter().find_map(|name| parse_field(&statistics, name)).unwrap_or(0);
        Charges {
            anonymous: first_of(&["anon ", "total_rss "]),
            tmpfs: first_of(&["total_shmem ", "shmem "]),
            sockets: first_of(&["sock "]),
        }
    }
}

/// The memory that the machine can provide without swapping.
pub fn available() -> Option<u64> {
    parse_kib_field(&read("/proc/meminfo".into()), "MemAvailable:")
}

/// Whether files at this path are kept in memory. The path need not exist yet.
pub fn is_on_tmpfs(path: &Path) -> bool {
    let nearest = path.ancestors().chain([Path::new(".")]).find_map(|path| rustix::fs::statfs(path).ok());
    // TMPFS_MAGIC. The type of the field differs between platforms.
    nearest.is_some_and(|file_system| file_system.f_type == 0x0102_1994)
}

/// This process's unreclaimable memory, which excludes the page cache.
pub fn resident() -> Option<u64> {
    // Keep the file open so that this still works when the process runs out of file descriptors.
    static STATUS: OnceLock<File> = OnceLock::new();
    if STATUS.get().is_none() {
        _ = STATUS.set(File::open("/proc/self/status").ok()?);
    }
    let status = read_at_once(STATUS.get()?).ok()?;
    Some(parse_kib_field(&status, "RssAnon:")? + parse_kib_field(&status, "VmPTE:").unwrap_or(0))
}

fn read(path: PathBuf) -> String {
    File::open(path).and_then(|file| read_at_once(&file)).unwrap_or_default()
}

/// Reads a kernel-generated file with one read at offset 0, retrying if the buffer is too small. These files report no
/// size, so `read_to_string` would need up to ten system calls.
fn read_at_once(file: &File) -> io::Result<String> {
    let mut buffer = vec![0; 4096];
    loop {
        let length = file.read_at(&mut buffer, 0)?;
        if length < buffer.len() {
            return Ok(String::from_utf8_lossy(&buffer[..length]).into_owned());
        }
        buffer.resize(2 * length, 0);
    }
}

fn parse_field(text: &str, name: &str) -> Option<u64> {
    text.lines().find_map(|line| line.strip_prefix(name))?.split_whitespace().next()?.parse().ok()
}

/// Parses a field that is given in KiB, and returns bytes.
fn parse_kib_field(text: &str, name: &str) -> Option<u64> {
    parse_field(text, name).map(|count| count << 10)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_long_file_is_read_to_its_end() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for length in [0, 4096, 20_000] {
            fs::write(&file, "x".repeat(length)).unwrap();
            assert_eq!(read(file.path().to_owned()).len(), length);
        }
    }

    #[test]
    fn limit_is_the_minimum_of_cgroup_limits_and_ram() {
        let root = tempfile::tempdir().unwrap();
        let write = |path: &str, text: &str| {
            fs::create_dir_all(root.path().join(path).parent().unwrap()).unwrap();
            fs::write(root.path().join(path), text).unwrap();
            limit_with_root(root.path(), Cgroup::below(root.path()).as_ref()).map(|bytes| bytes / MIB)
        };
        assert_eq!(write("proc/self/cgroup", "0::/pods/one\n4:cpu,memory:/hidden\n"), None);
        assert_eq!(write("proc/meminfo", "MemTotal:  8140000 kB\nMemFree: 1 kB\n"), Some(7936));
        assert_eq!(write("sys/fs/cgroup/pods/one/memory.max", "max\n"), Some(7936));
        assert_eq!(write("sys/fs/cgroup/pods/memory.max", "1073741824\n"), Some(1024));
        let charges = || Cgroup::below(root.path()).unwrap().charges();
        write("sys/fs/cgroup/pods/one/memory.stat", "anon 1\nfile 9\nshmem 2\nsock 3\n");
        assert_eq!(write("sys/fs/cgroup/pods/one/memory.high", "805306368\n"), Some(768));
        assert_eq!(charges(), Charges { anonymous: 1, tmpfs: 2, sockets: 3 });
        assert_eq!(write("sys/fs/cgroup/memory/memory.limit_in_bytes", "536870912\n"), Some(512));
        let statistics = "rss 0\nhierarchical_memory_limit 268435456\ntotal_rss 4\ntotal_shmem 5\n";
        assert_eq!(write("sys/fs/cgroup/memory/memory.stat", statistics), Some(256));
        assert_eq!(charges(), Charges { anonymous: 4, tmpfs: 5, sockets: 0 });
        write("sys/fs/cgroup/memory/memory.memsw.limit_in_bytes", "536870912\n");
        assert_eq!(Cgroup::below(root.path()).unwrap().capacity(), 256 * MIB, "the machine has no swap");
        write("proc/meminfo", "MemTotal:  8140000 kB\nSwapFree: 8140000 kB\n");
        assert_eq!(Cgroup::below(root.path()).unwrap().capacity(), 512 * MIB);
    }
}
