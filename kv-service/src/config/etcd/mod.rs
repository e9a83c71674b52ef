//! Translates etcd's configuration into `kvd run` settings. No other module knows etcd's flags.
//!
//! `table` lists all flags. `given` and `yaml` read their values, and `translation` converts them.

mod cluster;
pub(super) mod directory;
#[cfg(any(test, fuzzing))]
mod fuzz;
mod given;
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
use kv_client::escape::printable;

use super::extra::TUNING;
use super::{RollbackConfig, Settings};
use given::FlagValues;
pub(super) use translation::Translation;

/// The etcd version that `--version` prints. Matches the version that the API reports.
const VERSION: &str = "3.6.0";

/// Settings whose `KV_…` variables cause no warning, because the container image sets them. The `tls-` variables are
/// exempt too, because `kvctl` reads them.
const SHARED_VARIABLES: [&str; 4] = ["alone-without-join", "client", "dir", "peer"];

/// Detects an etcd-style command line, and returns the equivalent kvd subcommand and the etcd flags.
pub(super) fn recognise(words: &[OsString]) -> Option<(&'static str, &[OsString])> {
    match words {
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
    let own = match name {
        "cacert" => return Some("set a node's CA with --tls-ca".to_owned()),
        "data-dir" => Some("dir"),
        "initial-cluster" => Some("join"),
        "listen-client-urls" => Some("client"),
        "listen-peer-urls" => Some("peer"),
        "advertise-client-urls" => Some("advertise-client"),
        "initial-advertise-peer-urls" => Some("advertise-peer"),
        _ => match table::find(name)?.treatment {
            table::Treatment::Same(own) if own != name => Some(own),
            _ => None,
        },
    };
    let own = own.map_or_else(String::new, |own| format!("; the equivalent kvd run flag is --{own}"));
    Some(format!("{option} is an etcd flag: use it with the kvd etcd command{own}"))
}

/// Translates the flags, environment and config file. As in `clap`, `--help` and `--version` are returned as errors.
pub(super) fn translate(
    flags: &[OsString],
    variables: &[(OsString, OsString)],
) -> Result<Translation, clap::Error> {
    let refuse =
        |text: String| clap::Error::raw(ErrorKind::ValueValidation, format!("{}\n", printable(&text)));
    let given = FlagValues::from_arguments(flags).map_err(refuse)?;
    if let Some(request) = ["help", "version"].into_iter().find(|name| given.is_on(name)) {
        // Scripts expect the version to be the third word of the first line.
        let version = format!("Version: {VERSION}\nkvd: {}\nOS/Arch: {OS}/{ARCH}", env!("CARGO_PKG_VERSION"));
        let program = clap::Command::new("etcd").version(version).override_help(table::help());
        program.try_get_matches_from(["etcd", &format!("--{request}")])?;
    }
    let mut translation = complete(given, variables).and_then(Translation::of).map_err(refuse)?;
    for setting in Settings::definitions().get_arguments().filter_map(clap::Arg::get_long) {
        let variable = format!("KV_{}", setting.to_uppercase().replace('-', "_"));
        if variables.iter().all(|(name, _)| *name != *variable) {
            continue;
        }
        if TUNING.contains(&setting) {
            translation.unset(setting);
        } else if !SHARED_VARIABLES.contains(&setting) && !setting.starts_with("tls-") {
            translation.notes.push(format!(
                "{variable} has no effect with the kvd etcd command: use the corresponding flag instead"
            ));
        }
    }
    Ok(translation)
}

/// Reads the same sources as [`translate`], without checking that a node could start with these settings.
pub(super) fn rollback_settings(
    flags: &[OsString],
    variables: &[(OsString, OsString)],
) -> Result<RollbackConfig, String> {
    let given = FlagValues::from_arguments(flags)?;
    if given.is_on("help") || given.is_on("version") {
        return Err("--help and --version must come before the file names".to_owned());
    }
    let given = complete(given, variables)?;
    let listed = [given.list(cluster::OWN_URLS), given.list(cluster::MEMBERS)].concat();
    Ok(RollbackConfig {
        dir: cluster::dir(&given).into(),
        wal_dir: given.own_text("etcd-wal-dir").or(given.text("wal-dir")).map(Into::into),
        peer_urls: listed.iter().filter_map(|entry| entry.rsplit('=').next()?.parse().ok()).collect(),
        warnings: given.notes,
    })
}

/// Merges environment variables into the flags. A config file, if given, replaces both.
fn complete(mut given: FlagValues, variables: &[(OsString, OsString)]) -> Result<FlagValues, String> {
    let variable = variables.iter().find(|(name, value)| name == "ETCD_CONFIG_FILE" && !value.is_empty());
    let Some(path) = given.text("config-file").map(Path::new).or(variable.map(|(_, path)| Path::new(path)))
    else {
        given.add_variables(variables)?;
        return Ok(given);
    };
    let mut file = yaml::read(path)?;
    file.own.clone_from(&given.own);
    let mut unused = Vec::new();
    for flag in table::flags().filter(|flag| flag.name != "config-file") {
        unused.extend(given.text(flag.name).map(|_| format!("--{}", flag.name)));
        unused.extend(
            Some(flag.variable()).filter(|own| variables.iter().any(|(name, _)| name == own.as_str())),
        );
    }
    if !unused.is_empty() {
        let (path, unused) = (path.display(), unused.join(", "));
        file.notes.push(format!("ignoring these flags and environment variables because, as in etcd, the config file {path} replaces \
             them: {unused}"));
    }
    Ok(file)
}
