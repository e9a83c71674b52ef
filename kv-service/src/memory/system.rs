//! Asks the kernel for the limit and the use of the memory of this process.

use std::fs;
use std::path::Path;

const MIB: u64 = 1 << 20;

/// Returns the lowest limit of the cgroups of this process and of the machine.
pub(crate) fn limit() -> Option<u64> {
    limit_below("/".as_ref())
}

/// `root` has the folders `proc` and `sys`.
fn limit_below(root: &Path) -> Option<u64> {
    let read = |path: &Path| fs::read_to_string(root.join(path)).unwrap_or_default();
    let mut limits: Vec<u64> = Vec::new();
    for line in read("proc/self/cgroup".as_ref()).lines() {
        let (mount, files, own): (_, &[_], _) = match line.splitn(3, ':').collect::<Vec<_>>()[..] {
            // Above `memory.high`, the kernel throttles a process without swap until it no longer answers.
            [_, "", own] => ("sys/fs/cgroup", &["memory.max", "memory.high"], own),
            [_, kinds, own] if kinds.split(',').any(|kind| kind == "memory") => {
                ("sys/fs/cgroup/memory", &["memory.limit_in_bytes"], own)
            }
            _ => continue,
        };
        // A container can see only its own group, as the root of the mount.
        let groups: Vec<_> = Path::new(own.trim_start_matches('/'))
            .ancestors()
            .map(|group| Path::new(mount).join(group))
            .collect();
        let paths = groups.iter().flat_map(|group| files.iter().map(|file| group.join(file)));
        limits.extend(paths.filter_map(|path| read(&path).trim().parse::<u64>().ok()));
        // With cgroup v1, the statistics of a group have the limit of its hidden parents.
        if mount.ends_with("memory") {
            let inherited = |group: &std::path::PathBuf| {
                number(&read(&group.join("memory.stat")), "hierarchical_memory_limit ")
            };
            limits.extend(groups.iter().find_map(inherited));
        }
    }
    // Equal machines report slightly different sizes, and their limits should be equal.
    let machine = kibibytes(&read("proc/meminfo".as_ref()), "MemTotal:").filter(|bytes| *bytes >= MIB);
    limits.extend(machine.map(|bytes| bytes - bytes % (1 << (bytes.ilog2() - 4))));
    limits.into_iter().min()
}

/// The buffers of the sockets of the cgroup of this process, if that group has a limit of cgroup v2, which counts them.
pub(super) fn socket_bytes() -> Option<u64> {
    socket_bytes_below("/".as_ref())
}

fn socket_bytes_below(root: &Path) -> Option<u64> {
    let groups = fs::read_to_string(root.join("proc/self/cgroup")).ok()?;
    let own = groups.lines().find_map(|line| line.strip_prefix("0::/"))?;
    let read = |name| fs::read_to_string(root.join("sys/fs/cgroup").join(own).join(name)).unwrap_or_default();
    ["memory.max", "memory.high"].into_iter().find_map(|name| number(&read(name), ""))?;
    number(&read("memory.stat"), "sock ")
}

/// The memory of this process that the kernel cannot reclaim. The page cache is not part of it.
pub(super) fn resident() -> Option<u64> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    Some(kibibytes(&status, "RssAnon:")? + kibibytes(&status, "VmPTE:").unwrap_or(0))
}

/// With huge pages, a small block takes 2 MiB, and the kernel fills the gaps that the allocator has returned.
pub(super) fn disable_huge_pages() {
    #[cfg(target_os = "linux")]
    if let Err(error) = rustix::thread::disable_transparent_huge_pages(true) {
        tracing::debug!(%error, "cannot turn off huge pages");
    }
}

fn number(text: &str, name: &str) -> Option<u64> {
    text.lines().find_map(|line| line.strip_prefix(name))?.split_whitespace().next()?.parse().ok()
}

fn kibibytes(text: &str, name: &str) -> Option<u64> {
    number(text, name).map(|count| count << 10)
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
            limit_below(root.path()).map(|bytes| bytes / MIB)
        };
        assert_eq!(write("proc/self/cgroup", "0::/pods/one\n4:cpu,memory:/hidden\n"), None);
        assert_eq!(write("proc/meminfo", "MemTotal:  8140000 kB\nMemFree: 1 kB\n"), Some(7936));
        assert_eq!(write("sys/fs/cgroup/pods/one/memory.max", "max\n"), Some(7936));
        assert_eq!(write("sys/fs/cgroup/pods/memory.max", "1073741824\n"), Some(1024));
        write("sys/fs/cgroup/pods/one/memory.stat", "anon 1\nsock 4096\n");
        assert_eq!(socket_bytes_below(root.path()), None, "other programs can share a group without a limit");
        assert_eq!(write("sys/fs/cgroup/pods/one/memory.high", "805306368\n"), Some(768));
        assert_eq!(socket_bytes_below(root.path()), Some(4096));
        assert_eq!(write("sys/fs/cgroup/memory/memory.limit_in_bytes", "536870912\n"), Some(512));
        let statistics = "rss 0\nhierarchical_memory_limit 268435456\n";
        assert_eq!(write("sys/fs/cgroup/memory/memory.stat", statistics), Some(256));
    }
}
