//! Finds settings that are valid, but probably not what the operator means.

use std::path::PathBuf;

use clap::ArgMatches;
use kv_client::internal::input::units::{size_warning, time_warning};

use super::ByteSize;
use super::metadata::{PLAUSIBLE_DURATIONS, PLAUSIBLE_SIZES};

/// Returns a warning for each implausible value. `should_check` selects the settings to check, by name.
pub(super) fn warnings(settings: &ArgMatches, should_check: impl Fn(&str) -> bool) -> Vec<String> {
    let flag = |id: &str| format!("--{}", id.replace('_', "-"));
    let sizes = PLAUSIBLE_SIZES.iter().filter(|size| should_check(&size.0.replace('_', "-"))).filter_map(
        |&(id, min, typical, max)| {
            let (text, size) = raw_and_parsed::<ByteSize>(settings, id)?;
            size_warning(&flag(id), (text, size.bytes()), min..=max, typical)
        },
    );
    let times = PLAUSIBLE_DURATIONS.iter().filter(|time| should_check(&time.0.replace('_', "-"))).filter_map(
        |&(id, min, typical, max)| time_warning(&flag(id), raw_and_parsed(settings, id)?, min..=max, typical),
    );
    let dir = raw_and_parsed::<PathBuf>(settings, "dir").filter(|(_, dir)| dir.starts_with("~"));
    let dir = dir.map(|(_, dir)| {
        format!(
            "--dir {} exists under a directory literally named ~ in the working directory, so the node keeps its \
             data there instead of in the home directory. Stop the node and move its data",
            dir.display()
        )
    });
    sizes.chain(times).chain(dir).collect()
}

/// Returns a setting's raw text and parsed value, or `None` if it is unset or unknown to the subcommand.
fn raw_and_parsed<'a, T: Clone + Send + Sync + 'static>(
    settings: &'a ArgMatches,
    id: &str,
) -> Option<(&'a str, T)> {
    let value = settings.try_get_one::<T>(id).ok()??.clone();
    Some((settings.get_raw(id)?.next()?.to_str()?, value))
}

#[cfg(test)]
mod tests {
    use std::any::TypeId;
    use std::time::Duration;

    use super::*;
    use crate::config::Settings;

    #[test]
    fn each_size_and_each_time_has_a_plausible_range() {
        let ids = PLAUSIBLE_SIZES
            .iter()
            .map(|size| size.0)
            .chain(PLAUSIBLE_DURATIONS.iter().map(|time| time.0))
            .collect::<Vec<_>>();
        for setting in Settings::definitions().get_arguments() {
            let parsed = setting.get_value_parser().type_id();
            let has_unit = parsed == TypeId::of::<ByteSize>() || parsed == TypeId::of::<Duration>();
            assert_eq!(ids.contains(&setting.get_id().as_str()), has_unit, "{}", setting.get_id());
        }
    }
}
