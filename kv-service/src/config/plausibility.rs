//! Finds settings that are valid, but probably not what the operator means.

use std::path::PathBuf;
use std::time::Duration;

use clap::ArgMatches;
use kv_client::input::units::{size_warning, time_warning};

use super::ByteSize;

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;

/// The sizes with their least, usual and largest plausible values, in bytes.
const SIZES: [(&str, u64, u64, u64); 7] = [
    ("memory_limit", 128 * MIB, 16 * GIB, 16384 * GIB),
    ("max_request_bytes", KIB, 2 * MIB, 10 * MIB),
    ("quota", MIB, 8 * GIB, 2048 * GIB),
    ("request_memory", 4 * MIB, 256 * MIB, 32 * GIB),
    ("history_size", 64 * KIB, 256 * MIB, 128 * GIB),
    ("snapshot_bytes", 64 * KIB, 256 * MIB, 32 * GIB),
    ("log_segment", 64 * KIB, 64 * MIB, 4 * GIB),
];

/// The times with their least, usual and largest plausible values.
const TIMES: [(&str, Duration, Duration, Duration); 8] = [
    ("backup_retention", Duration::from_mins(10), Duration::from_hours(72), Duration::MAX),
    ("token_ttl", Duration::from_secs(1), Duration::from_mins(5), Duration::from_hours(30 * 24)),
    ("watch_progress_interval", Duration::from_millis(100), Duration::from_mins(1), Duration::from_hours(24)),
    ("slow_request", Duration::from_millis(1), Duration::from_millis(500), Duration::from_hours(1)),
    ("election_timeout", Duration::from_millis(20), Duration::from_millis(500), Duration::from_mins(1)),
    ("heartbeat", Duration::from_millis(2), Duration::from_millis(100), Duration::from_secs(30)),
    ("request_timeout", Duration::from_millis(100), Duration::from_secs(10), Duration::from_hours(1)),
    ("history_age", Duration::from_secs(1), Duration::from_hours(1), Duration::MAX),
];

/// Returns a warning for each setting with an implausible value, among those whose name `is_checked`.
pub(super) fn warnings(settings: &ArgMatches, is_checked: impl Fn(&str) -> bool) -> Vec<String> {
    let flag = |id: &str| format!("--{}", id.replace('_', "-"));
    let sizes = SIZES.iter().filter(|size| is_checked(&size.0.replace('_', "-"))).filter_map(
        |&(id, least, usual, most)| {
            let (text, size) = written::<ByteSize>(settings, id)?;
            size_warning(&flag(id), (text, size.bytes()), least..=most, usual)
        },
    );
    let times = TIMES.iter().filter(|time| is_checked(&time.0.replace('_', "-"))).filter_map(
        |&(id, least, usual, most)| time_warning(&flag(id), written(settings, id)?, least..=most, usual),
    );
    let dir = written::<PathBuf>(settings, "dir").filter(|(_, dir)| dir.starts_with("~"));
    let dir = dir.map(|(_, dir)| {
        format!(
            "--dir {} exists in a folder with the name ~ in the working directory, so the node uses it and not the \
             home folder: stop the node, and move its data",
            dir.display()
        )
    });
    sizes.chain(times).chain(dir).collect()
}

/// Returns a setting as the operator wrote it, and its value. Returns `None` if the subcommand lacks it.
fn written<'a, T: Clone + Send + Sync + 'static>(settings: &'a ArgMatches, id: &str) -> Option<(&'a str, T)> {
    let value = settings.try_get_one::<T>(id).ok()??.clone();
    Some((settings.get_raw(id)?.next()?.to_str()?, value))
}

#[cfg(test)]
mod tests {
    use std::any::TypeId;

    use super::*;
    use crate::config::Settings;

    #[test]
    fn each_size_and_each_time_has_a_plausible_range() {
        let ids = SIZES.map(|size| size.0).into_iter().chain(TIMES.map(|time| time.0)).collect::<Vec<_>>();
        for setting in Settings::definitions().get_arguments() {
            let parsed = setting.get_value_parser().type_id();
            let has_unit = parsed == TypeId::of::<ByteSize>() || parsed == TypeId::of::<Duration>();
            assert_eq!(ids.contains(&setting.get_id().as_str()), has_unit, "{}", setting.get_id());
        }
    }
}
