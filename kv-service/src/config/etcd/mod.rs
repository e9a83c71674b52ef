//! Translates etcd's configuration into `kvd run` settings. No other module knows etcd's flags.
//!
//! `table` lists all flags. `flag_values` and `yaml` read their values, and `translation` converts them.

mod cluster;
pub(super) mod directory;
mod flag_values;
#[cfg(any(test, fuzzing))]
mod fuzz;
pub(super) mod recover;
pub(super) mod restore;
mod syntax;
mod table;
#[cfg(test)]
mod tests;
mod translation;
mod yaml;

use std::env::consts::{ARCH, OS};
use std::ffi::OsString;
use std::path::Path;

use clap::error::ErrorKind;
use kv_client::internal::escape::printable;

use super::metadata::UnderEtcd;
use super::{RollbackConfig, Settings};
use flag_values::FlagValues;
pub(super) use translation::Translation;

/// The etcd version that `--version` prints. Matches the version that the API reports.
const VERSION: &str = "3.6.0";

/// Detects an etcd-style command line, and returns the equivalent kvd subcommand and the etcd flags.
pub(super) fn recognise(args: &[OsString]) -> Option<(&'static str, &[OsString])> {
    match args {
        [program, flags @ ..] if Path::new(program).ends_with("etcd") => Some(("run", flags)),
        [_, first, flags @ ..] if first == "etcd" => Some(("run", flags)),
        [_, first, second, flags @ ..] if first == "config" && second == "etcd" => Some(("config", flags)),
        _ => None,
    }
}

/// A stub that lists `kvd etcd` in the help and man pages. [`recognise`] intercepts the real command before `clap` sees
/// it.
pub(super) fn command() -> clap::Command {
    clap::Command::new("etcd")
        .about("Run a node with etcd's flags, environment variables and config file (see kvd etcd --help)")
        .override_help(table::help())
        .disable_version_flag(true)
        .display_order(1)
}

/// Returns a hint for an etcd or `etcdctl` flag that was passed to a `kvd` command that does not accept it.
pub(super) fn hint(option: &str) -> Option<String> {
    let name = option.strip_prefix("--")?;
    let kvd_flag = match name {
        "cacert" => return Some("set a node's CA with --tls-ca".to_owned()),
        "data-dir" => Some("dir"),
        "initial-cluster" => Some("join"),
        "listen-client-urls" => Some("client"),
        "listen-peer-urls" => Some("peer"),
        "advertise-client-urls" => Some("advertise-client"),
        "initial-advertise-peer-urls" => Some("advertise-peer"),
        _ => match table::find(name)?.treatment {
            table::Treatment::MapsTo(kvd_flag) if kvd_flag != name => Some(kvd_flag),
            _ => None,
        },
    };
    let equivalent = kvd_flag
        .map_or_else(String::new, |equivalent| format!("; the equivalent kvd run flag is --{equivalent}"));
    Some(format!("{option} is an etcd flag: use it with the kvd etcd command{equivalent}"))
}

/// Translates the flags, environment and config file. As in `clap`, `--help` and `--version` are returned as errors.
pub(super) fn translate(
    flags: &[OsString],
    variables: &[(OsString, OsString)],
) -> Result<Translation, clap::Error> {
    let to_clap_error =
        |text: String| clap::Error::raw(ErrorKind::ValueValidation, format!("{}\n", printable(&text)));
    let values = FlagValues::from_arguments(flags).map_err(to_clap_error)?;
    if let Some(request) = ["help", "version"].into_iter().find(|name| values.is_on(name)) {
        // Scripts expect the version to be the third word of the first line.
        let version = format!("Version: {VERSION}\nkvd: {}\nOS/Arch: {OS}/{ARCH}", env!("CARGO_PKG_VERSION"));
        let program = clap::Command::new("etcd").version(version).override_help(table::help());
        program.try_get_matches_from(["etcd", &format!("--{request}")])?;
    }
    let mut translation =
        merge_sources(values, variables).and_then(Translation::new).map_err(to_clap_error)?;
    for flag in Settings::definitions().get_arguments() {
        let setting = flag.get_long().expect("each setting is a flag");
        let variable = format!("KV_{}", setting.to_uppercase().replace('-', "_"));
        if variables.iter().all(|(name, _)| *name != *variable) {
            continue;
        }
        match UnderEtcd::of(flag) {
            UnderEtcd::Warn => translation.warnings.push(format!(
                "{variable} has no effect with the kvd etcd command: use the corresponding flag instead"
            )),
            UnderEtcd::Ignore => {}
            UnderEtcd::Apply => translation.unset(setting),
            UnderEtcd::Refuse => {
                return Err(to_clap_error(format!(
                    "{variable} has no effect with the kvd etcd command, which would leave a port less protected than \
                     intended: unset it, and pass --{setting} or the corresponding etcd flag"
                )));
            }
        }
    }
    Ok(translation)
}

/// Reads the same sources as [`translate`], without checking that a node could start with these settings.
pub(super) fn rollback_settings(
    flags: &[OsString],
    variables: &[(OsString, OsString)],
) -> Result<RollbackConfig, String> {
    let values = FlagValues::from_arguments(flags)?;
    if values.is_on("help") || values.is_on("version") {
        return Err("--help and --version must come before the file names".to_owned());
    }
    let values = merge_sources(values, variables)?;
    let listed = [values.list(cluster::ADVERTISE_PEER_URLS), values.list(cluster::INITIAL_CLUSTER)].concat();
    Ok(RollbackConfig {
        dir: cluster::dir(&values).into(),
        wal_dir: values.kvd_flag("etcd-wal-dir").or(values.text("wal-dir")).map(Into::into),
        peer_urls: listed.iter().filter_map(|entry| entry.rsplit('=').next()?.parse().ok()).collect(),
        warnings: values.warnings,
    })
}

/// Merges environment variables into the flags. A config file, if given, replaces both.
fn merge_sources(mut values: FlagValues, variables: &[(OsString, OsString)]) -> Result<FlagValues, String> {
    let variable = variables.iter().find(|(name, value)| name == "ETCD_CONFIG_FILE" && !value.is_empty());
    let Some(path) = values.text("config-file").map(Path::new).or(variable.map(|(_, path)| Path::new(path)))
    else {
        values.add_env_vars(variables)?;
        return Ok(values);
    };
    let mut file = yaml::read(path)?;
    file.kvd_flags.extend(values.kvd_flags.clone());
    for (name, value) in variables {
        if let Some(key) =
            name.to_str().and_then(|name| name.strip_prefix("ETCD_")).filter(|_| !value.is_empty())
        {
            file.add_backup_setting(key, &value.to_string_lossy());
        }
    }
    let mut unused = Vec::new();
    for flag in table::flags().filter(|flag| flag.name != "config-file") {
        unused.extend(values.text(flag.name).map(|_| format!("--{}", flag.name)));
        unused.extend(
            Some(flag.env_var()).filter(|env_var| variables.iter().any(|(name, _)| name == env_var.as_str())),
        );
    }
    if !unused.is_empty() {
        let (path, unused) = (path.display(), unused.join(", "));
        file.warnings.push(format!("ignoring these flags and environment variables because, as in etcd, the config file {path} replaces \
             them: {unused}"));
    }
    Ok(file)
}
