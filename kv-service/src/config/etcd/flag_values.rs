//! Collects the values of etcd's flags from the command line and from environment variables.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fmt::Display;

use kv_client::internal::input::arguments::{items, trim};
use raft_net::internal::without_login;

use super::syntax::Kind;
use super::table::{self, Flag};
use crate::config::Settings;

/// Messages say where each value came from. For an unset flag, they use this text followed by the flag name.
pub(super) const DEFAULT_ORIGIN: &str = "etcd's default of";

/// The flags that the operator has set.
#[derive(Debug, Default)]
pub(super) struct FlagValues {
    values: BTreeMap<&'static str, Value>,
    /// Any `kvd run` flags mixed in with the etcd flags. A boolean flag has the value `true` or `false`.
    pub(super) kvd_flags: BTreeMap<String, String>,
    /// Whether the values come from a config file.
    pub(super) is_file: bool,
    /// Warnings to log at startup.
    pub(super) warnings: Vec<String>,
}

#[derive(Debug)]
struct Value {
    text: String,
    /// Where the value was set: a flag, an environment variable or a config file key.
    origin: String,
}

impl FlagValues {
    /// Parses a command line without the program name. If a flag is repeated, the last value wins.
    ///
    /// Invariant (advice works): every `kvd run` flag is accepted here, so any flag that a message suggests can be used.
    /// If etcd has a flag with the same name, etcd's meaning applies.
    pub(super) fn from_arguments(args: &[OsString]) -> Result<Self, String> {
        let (mut parsed, mut args) = (Self::default(), args.iter());
        while let Some(arg) = args.next() {
            let arg = require_utf8("an argument", arg)?;
            if arg == "--" && args.as_slice().is_empty() {
                break;
            }
            let Some(stripped) = arg.strip_prefix("--").or_else(|| arg.strip_prefix('-')) else {
                return Err(match arg {
                    "gateway" | "grpc-proxy" => {
                        format!("kvd has no {arg}: run etcd's {arg} in front of kvd")
                    }
                    _ => {
                        format!(
                            "{arg:?} is not a flag: flags start with --, and a boolean value must be written as \
                             --NAME=VALUE"
                        )
                    }
                });
            };
            let (name, value) =
                stripped.split_once('=').map_or((stripped, None), |(name, text)| (name, Some(text)));
            let origin = format!("flag --{name}");
            let mut text = |is_switch: bool| match value {
                Some(text) => Ok(text),
                None if is_switch => Ok("true"),
                None => require_utf8(&origin, args.next().ok_or_else(|| format!("{origin} needs a value"))?),
            };
            let Some(flag) = table::find(if name == "h" { "help" } else { name }) else {
                let is_switch = is_kvd_switch(name);
                // PEM text starts with hyphens too, and may be a private key.
                let word = name.split(char::is_whitespace).next().unwrap_or_default();
                let is_switch =
                    is_switch.ok_or_else(|| format!("etcd has no flag --{word}: --help lists all flags"))?;
                parsed.kvd_flags.insert(name.to_owned(), text(is_switch)?.to_owned());
                continue;
            };
            let text = text(matches!(flag.kind, Kind::Switch | Kind::Obsolete))?;
            parsed.set(flag, text, origin)?;
        }
        Ok(parsed)
    }

    /// Adds the `ETCD_…` environment variables. As in etcd, setting both a flag and its variable is an error.
    pub(super) fn add_env_vars(&mut self, variables: &[(OsString, OsString)]) -> Result<(), String> {
        let mut unknown = Vec::new();
        for (name, value) in variables.iter().filter(|(_, value)| !value.is_empty()) {
            let Some(name) = name.to_str().filter(|name| name.starts_with("ETCD_")) else { continue };
            // Skip `version`, because container images use ETCD_VERSION for their own purposes.
            let mut flags = table::flags().filter(|flag| !matches!(flag.name, "version" | "help"));
            let Some(flag) = flags.find(|flag| flag.env_var() == name) else {
                if !self.add_backup_setting(&name["ETCD_".len()..], trim(&value.to_string_lossy())) {
                    unknown.push(name);
                }
                continue;
            };
            let origin = format!("environment variable {name}");
            if self.contains(flag.name) {
                return Err(format!("{origin} conflicts with the flag --{}: remove one of them", flag.name));
            }
            let text = trim(require_utf8(&origin, value)?);
            if !text.is_empty() {
                self.set(flag, text, origin)?;
            }
        }
        if !unknown.is_empty() {
            // Log only the names, because startup scripts keep passwords in `ETCD_…` variables.
            self.warnings.push(format!(
                "ignoring environment variables that are not etcd settings: {}",
                unknown.join(", ")
            ));
        }
        Ok(())
    }

    /// Accepts a setting of the continuous backup that was written among etcd's, unless a flag sets it too. Ignoring it
    /// would leave the cluster without the backup that its operator expects.
    pub(super) fn add_backup_setting(&mut self, key: &str, text: &str) -> bool {
        let name = key.to_ascii_lowercase().replace('_', "-");
        let is_backup_setting = name.starts_with("backup-") && is_kvd_switch(&name).is_some();
        if is_backup_setting {
            self.kvd_flags.entry(name).or_insert_with(|| text.to_owned());
        }
        is_backup_setting
    }

    pub(super) fn set(&mut self, flag: Flag, text: &str, origin: String) -> Result<(), String> {
        let text = match flag.kind {
            Kind::Choice(_) if text.is_empty() => String::new(),
            kind => kind
                .normalise(text)
                .map_err(|expected| format!("{origin} is {text:?} (expected {expected})"))?,
        };
        self.values.insert(flag.name, Value { text, origin });
        Ok(())
    }

    /// Returns the value of a flag, unless it is unset or empty.
    pub(super) fn text(&self, name: &str) -> Option<&str> {
        debug_assert!(table::find(name).is_some(), "{name} is not in the table");
        self.values.get(name).map(|value| value.text.as_str()).filter(|text| !text.is_empty())
    }

    pub(super) fn kvd_flag(&self, name: &str) -> Option<&str> {
        self.kvd_flags.get(name).map(String::as_str)
    }

    /// Whether a flag is set, even to an empty string.
    pub(super) fn contains(&self, name: &str) -> bool {
        self.values.contains_key(name)
    }

    pub(super) fn is_on(&self, name: &str) -> bool {
        self.text(name) == Some("true")
    }

    pub(super) fn number(&self, name: &str) -> Option<i128> {
        self.text(name)?.parse().ok()
    }

    pub(super) fn list(&self, name: &str) -> Vec<String> {
        items(self.text(name).unwrap_or_default().split(','))
    }

    /// Describes where the value of a flag comes from.
    pub(super) fn origin(&self, name: &str) -> String {
        self.values
            .get(name)
            .map_or_else(|| format!("{DEFAULT_ORIGIN} --{name}"), |value| value.origin.clone())
    }

    pub(super) fn invalid(&self, name: &str, expected: impl Display) -> String {
        match self.text(name) {
            Some(text) => format!("{} is {:?} (expected {expected})", self.origin(name), without_login(text)),
            None => format!("--{name} has no value (expected {expected})"),
        }
    }
}

/// Whether the `kvd run` flag `name` is a boolean switch. Returns `None` if it does not exist.
pub(super) fn is_kvd_switch(name: &str) -> Option<bool> {
    let definitions = Settings::definitions();
    let setting = definitions.get_arguments().find(|setting| setting.get_long() == Some(name))?;
    Some(!setting.get_action().takes_values())
}

fn require_utf8<'a>(origin: &str, text: &'a OsStr) -> Result<&'a str, String> {
    text.to_str().ok_or_else(|| format!("{origin} is not valid text (expected UTF-8)"))
}
