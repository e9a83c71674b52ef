//! Reads the CPU time, memory and file descriptors that this process uses.

#[cfg(target_os = "linux")]
use std::fs;
use std::time::Duration;

#[cfg(target_os = "linux")]
use rustix::param::{clock_ticks_per_second, page_size};

/// The resources that this process uses. A value is 0 if the system does not report it.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Usage {
    /// The CPU time, in user and system mode.
    pub(crate) cpu: Duration,
    /// The resident memory in bytes.
    pub(crate) memory_bytes: u64,
    pub(crate) virtual_bytes: u64,
    pub(crate) open_files: u64,
    /// The process start time, since the Unix epoch.
    pub(crate) start_time: Duration,
}

impl Usage {
    #[cfg(target_os = "linux")]
    pub(crate) fn now() -> Self {
        let stat = fs::read_to_string("/proc/self/stat").unwrap_or_default();
        Self {
            cpu: cpu_time(&stat).unwrap_or_default(),
            memory_bytes: Self::resident_bytes(),
            virtual_bytes: stat_field(&stat, 23).unwrap_or(0),
            start_time: start_time(&stat).unwrap_or_default(),
            open_files: fs::read_dir("/proc/self/fd").map_or(0, |files| files.count() as u64),
        }
    }

    /// Returns the resident set size. Cheaper than [`now`](Self::now), which lists every open file descriptor.
    #[cfg(target_os = "linux")]
    pub(crate) fn resident_bytes() -> u64 {
        let memory = fs::read_to_string("/proc/self/statm").unwrap_or_default();
        let pages = memory.split_ascii_whitespace().nth(1).and_then(|pages| pages.parse().ok());
        pages.unwrap_or(0) * page_size() as u64
    }

    #[cfg(not(target_os = "linux"))]
    pub(crate) const fn resident_bytes() -> u64 {
        0
    }

    /// Reports only the CPU time, because the other values need `/proc`.
    #[cfg(not(target_os = "linux"))]
    pub(crate) fn now() -> Self {
        let cpu = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
        Self { cpu: cpu.try_into().unwrap_or_default(), ..Self::default() }
    }
}

/// Returns field `number` of `/proc/self/stat`, as numbered in `proc(5)`. Parsing starts after field 2, the parenthesized
/// process name, which can contain spaces.
#[cfg(target_os = "linux")]
fn stat_field(stat: &str, number: usize) -> Option<u64> {
    stat.rsplit_once(')')?.1.split_ascii_whitespace().nth(number - 3)?.parse().ok()
}

#[cfg(target_os = "linux")]
fn ticks_to_duration(count: u64) -> Duration {
    Duration::from_secs_f64(count as f64 / clock_ticks_per_second() as f64)
}

/// Adds the fields `utime` and `stime`.
#[cfg(target_os = "linux")]
fn cpu_time(stat: &str) -> Option<Duration> {
    Some(ticks_to_duration(stat_field(stat, 14)? + stat_field(stat, 15)?))
}

/// Converts the `starttime` field, which is relative to boot, to Unix time.
#[cfg(target_os = "linux")]
fn start_time(stat: &str) -> Option<Duration> {
    let system = fs::read_to_string("/proc/stat").ok()?;
    let boot = system.lines().find_map(|line| line.strip_prefix("btime "))?.trim().parse().ok()?;
    Some(Duration::from_secs(boot) + ticks_to_duration(stat_field(stat, 22)?))
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use super::*;

    #[test]
    fn a_process_uses_memory_and_files() {
        let usage = Usage::now();
        assert!(usage.memory_bytes > 1 << 20 && usage.open_files >= 3, "{usage:?}");
        let line = "7 (a ) b) S 1 7 7 0 -1 4194304 500 0 0 0 150 50 0 0 20 0 8 0 100";
        assert_eq!(cpu_time(line), Some(Duration::from_secs_f64(200.0 / clock_ticks_per_second() as f64)));
    }
}
