//! Describes the machine on which a benchmark runs.

use std::fmt;
use std::fs;
use std::thread;

use serde::Serialize;

/// This machine, as described by `/proc`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct Machine {
    pub(crate) cpu_model: String,
    pub(crate) cores: usize,
    pub(crate) kernel: String,
    pub(crate) memory_bytes: u64,
}

impl Machine {
    /// Describes this machine. A value that cannot be read becomes `unknown` or 0.
    pub(crate) fn detect() -> Self {
        let read = |path| fs::read_to_string(path).unwrap_or_default();
        let unknown = || "unknown".to_owned();
        let kilobytes = field(&read("/proc/meminfo"), "MemTotal")
            .and_then(|value| value.split_whitespace().next()?.parse::<u64>().ok());
        let kernel = read("/proc/sys/kernel/osrelease").trim().to_owned();
        Self {
            cpu_model: field(&read("/proc/cpuinfo"), "model name").unwrap_or_else(unknown),
            cores: thread::available_parallelism().map_or(0, usize::from),
            kernel: if kernel.is_empty() { unknown() } else { kernel },
            memory_bytes: kilobytes.unwrap_or(0) * 1024,
        }
    }
}

impl fmt::Display for Machine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let gigabytes = self.memory_bytes as f64 / f64::from(1 << 30);
        write!(f, "{}, {} cores, {gigabytes:.1} GiB, Linux {}", self.cpu_model, self.cores, self.kernel)
    }
}

/// Returns the value from the first line of the form `name : value`.
fn field(text: &str, name: &str) -> Option<String> {
    text.lines().find_map(|line| {
        let (key, value) = line.split_once(':')?;
        (key.trim() == name).then(|| value.trim().to_owned())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_field_is_found_only_by_its_full_name() {
        let text = "processor\t: 0\nmodel name\t: Some CPU @ 2.0: GHz\n";
        assert_eq!(field(text, "model name").as_deref(), Some("Some CPU @ 2.0: GHz"));
        assert_eq!(field(text, "model"), None);
    }

    #[test]
    fn this_machine_has_cores_and_memory() {
        let machine = Machine::detect();
        assert!(machine.cores > 0 && machine.memory_bytes > 0, "{machine}");
    }
}
