//! Finds settings that are valid, but probably not what the operator means.

use std::path::PathBuf;

use clap::ArgMatches;
use kv_client::input::units::{size_warning, time_warning};

use super::ByteSize;
use super::extra::{SIZES, TIMES};

/// Returns a warning for each implausible value. `is_checked` selects the settings to check, by name.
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
            "--dir {} exists under a directory literally named ~ in the working directory, so the node keeps its \
             data there instead of in the home directory. Stop the node and move its data",
            dir.display()
        )
    });
    sizes.chain(times).chain(dir).collect()
}

/// Returns a setting's raw text and parsed value, or `None` if it is unset or unknown to the subcommand.
fn written<'a, T: Clone + Send + Sync + 'static>(settings: &'a ArgMatches, id: &str) -> Option<(&'a str, T)> {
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
        let ids = SIZES.iter().map(|size| size.0).chain(TIMES.iter().map(|time| time.0)).collect::<Vec<_>>();
        for setting in Settings::definitions().get_arguments() {
            let parsed = setting.get_value_parser().type_id();
            let has_unit = parsed == TypeId::of::<ByteSize>() || parsed == TypeId::of::<Duration>();
            assert_eq!(ids.contains(&setting.get_id().as_str()), has_unit, "{}", setting.get_id());
        }
    }
}
