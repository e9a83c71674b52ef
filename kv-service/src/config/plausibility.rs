//! Finds settings that are valid, but probably not what the operator means.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Arg, ArgMatches};
use kv_client::internal::input::units::{size_warning, time_warning};

use super::metadata::Plausible;
use super::{ByteSize, Settings};

/// Returns a warning for each implausible value. `should_check` selects the settings to check, by name.
pub(super) fn warnings(settings: &ArgMatches, should_check: impl Fn(&str) -> bool) -> Vec<String> {
    let definitions = Settings::definitions();
    let checked = definitions.get_arguments().filter(|setting| setting.get_long().is_some_and(&should_check));
    let units = checked.filter_map(|setting| unit_warning(settings, setting));
    let dir = raw_and_parsed::<PathBuf>(settings, "dir").filter(|(_, dir)| dir.starts_with("~"));
    let dir = dir.map(|(_, dir)| {
        format!(
            "--dir {} exists under a directory literally named ~ in the working directory, so the node keeps its \
             data there instead of in the home directory. Stop the node and move its data",
            dir.display()
        )
    });
    units.chain(dir).collect()
}

/// Returns a warning if a size or a duration is outside its plausible range.
fn unit_warning(settings: &ArgMatches, setting: &Arg) -> Option<String> {
    let id = setting.get_id().as_str();
    let flag = format!("--{}", setting.get_long()?);
    if let Some(&Plausible { min, typical, max }) = setting.get::<Plausible<u64>>() {
        let (text, size) = raw_and_parsed::<ByteSize>(settings, id)?;
        return size_warning(&flag, (text, size.bytes()), min..=max, typical);
    }
    let &Plausible { min, typical, max } = setting.get::<Plausible<Duration>>()?;
    time_warning(&flag, raw_and_parsed(settings, id)?, min..=max, typical)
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

    use super::*;

    #[test]
    fn each_size_and_each_time_has_a_plausible_range() {
        for setting in Settings::definitions().get_arguments() {
            let parsed = setting.get_value_parser().type_id();
            let id = setting.get_id();
            assert_eq!(setting.get::<Plausible<u64>>().is_some(), parsed == TypeId::of::<ByteSize>(), "{id}");
            assert_eq!(
                setting.get::<Plausible<Duration>>().is_some(),
                parsed == TypeId::of::<Duration>(),
                "{id}"
            );
        }
    }
}
