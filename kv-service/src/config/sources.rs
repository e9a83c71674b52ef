//! Merges settings from flags, environment variables, a config file and defaults, in that order of precedence.
//!
//! `clap` handles all of these except the file, so the file's values are installed as `clap` defaults before parsing.

use std::env;
use std::ffi::{OsStr, OsString};
use std::path::PathBuf;

use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, CommandFactory, FromArgMatches};
use kv_client::internal::escape::{printable, shell_option};
use kv_client::internal::input::arguments::{innermost, printable_error, with_hint};

use super::etcd::{self, Translation};
use super::file::ConfigFile;
use super::metadata::UnderEtcd;
use super::node_args::Purpose;
use super::{Cli, Command, Settings, Setup, SnapshotCommand, plausibility, usage_error, values};

const PREFLIGHT: &str = "--preflight";

#[derive(Debug)]
pub(crate) struct CommandLine {
    pub(crate) command: Command,
    pub(crate) sources: Sources,
}

/// The values as the operator wrote them, and where each one comes from.
#[derive(Debug)]
pub(crate) struct Sources {
    pub(super) matches: ArgMatches,
    file: Option<ConfigFile>,
    etcd: Option<Translation>,
}

impl CommandLine {
    /// Parses the arguments, environment and config file. As in `clap`, `--help` is returned as an error.
    pub(crate) fn parse(argv: impl IntoIterator<Item = OsString>) -> Result<Self, clap::Error> {
        let mut argv: Vec<_> = argv.into_iter().collect();
        let variables: Vec<_> = env::vars_os().collect();
        if Self::is_preflight(&argv) {
            argv.retain(|arg| arg != PREFLIGHT);
            let mut parsed = Self::parse(argv)?;
            let Command::Config(node) = &mut parsed.command else { unreachable!("the subcommand is config") };
            node.purpose = Purpose::Preflight;
            return Ok(parsed);
        }
        if let Some((subcommand, flags)) = etcd::recognise(&argv) {
            return Self::from_translation(subcommand, etcd::translate(flags, &variables)?);
        }
        if let Some([recover_args, flags]) = etcd::recover::split(&argv, &variables) {
            return Self::from_translation("run", etcd::translate(&flags, &variables)?)?
                .into_recover(recover_args);
        }
        // Default to `run`, because `docker run IMAGE FLAGS` replaces the image's default subcommand.
        if argv.get(1).is_some_and(|first| is_setting(first)) {
            argv.insert(1, "run".into());
        }
        let mut cli = values::lenient(Cli::command());
        let explain = |error| with_hint(printable_error(error), etcd::hint);
        let mut matches = cli.clone().try_get_matches_from(&argv).map_err(explain)?;
        let mut file = None;
        let mut names = Vec::new();
        let mut args = &matches;
        while let Some((name, inner)) = args.subcommand() {
            names.push(name);
            args = inner;
        }
        if let Ok(Some(path)) = args.try_get_one::<PathBuf>("config") {
            let config_file = ConfigFile::read(path);
            let config_file = config_file
                .map_err(|error| cli.error(ErrorKind::ValueValidation, printable(&error.to_string())))?;
            cli = with_defaults(cli, &names, &config_file);
            matches = cli.try_get_matches_from(&argv).map_err(printable_error)?;
            file = Some(config_file);
        }
        Self::new(matches, file, None)
    }

    /// Whether the command is `kvd config etcd --preflight`, even if its settings are invalid.
    pub(crate) fn is_preflight(argv: &[OsString]) -> bool {
        matches!(etcd::recognise(argv), Some(("config", flags)) if flags.iter().any(|flag| flag == PREFLIGHT))
    }

    /// Parses translated etcd settings as flags of `subcommand`.
    pub(super) fn from_translation(subcommand: &str, translation: Translation) -> Result<Self, clap::Error> {
        let restrict_env = |setting: Arg| match UnderEtcd::of(&setting) {
            UnderEtcd::Apply => setting,
            _ => setting.env(None::<&'static str>),
        };
        let cli =
            values::lenient(Cli::command()).mut_subcommand(subcommand, |inner| inner.mut_args(restrict_env));
        let argv = ["kvd", subcommand].into_iter().chain(translation.args());
        let matches = cli.try_get_matches_from(argv).map_err(printable_error)?;
        Self::new(matches, None, Some(translation))
    }

    /// Converts a parsed `kvd etcd` command into `kvd recover` for the same node, with the additional `flags`.
    fn into_recover(self, flags: Vec<OsString>) -> Result<Self, clap::Error> {
        let Command::Run(mut node) = self.command else { unreachable!("the translation is for kvd run") };
        node.purpose = Purpose::Repair;
        let mut dir = OsString::from("--dir=");
        dir.push(node.dir());
        let argv = ["kvd".into(), "recover".into(), dir].into_iter().chain(flags);
        let matches = Cli::command().try_get_matches_from(argv).map_err(printable_error)?;
        let mut recovery = Self::new(matches, None, self.sources.etcd)?;
        if let Command::Recover(args) = &mut recovery.command {
            args.etcd_node = Some(node);
        }
        Ok(recovery)
    }

    fn new(
        matches: ArgMatches,
        file: Option<ConfigFile>,
        etcd: Option<Translation>,
    ) -> Result<Self, clap::Error> {
        let sources = Sources { matches, file, etcd };
        let mut command = Cli::from_arg_matches(&sources.matches)?.command;
        let completed = match &mut command {
            Command::Run(node) => node.complete(Purpose::Run, &sources),
            Command::Config(node) => node.complete(Purpose::Show, &sources),
            Command::Snapshot(SnapshotCommand::Restore { node, args, .. }) => {
                node.complete_restore(args, &sources)
            }
            Command::Recover(args) => {
                args.dir =
                    innermost(&sources.matches).get_one("dir").cloned().expect("the flag has a default");
                etcd::directory::reject_foreign_data(&args.dir)
            }
            _ => Ok(()),
        };
        completed.map_err(usage_error)?;
        Ok(Self { command, sources })
    }
}

impl Sources {
    /// Whether the command line has etcd flags, as with `kvd etcd`.
    pub(crate) const fn is_etcd(&self) -> bool {
        self.etcd.is_some()
    }

    pub(crate) fn setup(&self) -> Setup {
        let flags = innermost(&self.matches);
        let option = |id: &str| {
            let value = flags.try_get_raw(id).ok()??.next()?;
            Some(shell_option(&format!("--{}", id.replace('_', "-")), &value.to_string_lossy()))
        };
        let mut overrides = String::new();
        for id in ["dir", "machine", "name", "client", "peer", "advertise_client", "advertise_peer"] {
            if let Some(option) = option(id)
                && flags.value_source(id) == Some(ValueSource::CommandLine)
            {
                overrides += &format!(" {option}");
            }
        }
        let has_machines = self.file.as_ref().is_some_and(|file| file.contains("machines"));
        Setup { config: option("config"), overrides, has_machines }
    }

    /// Whether the setting with field name `id` was set explicitly. Only meaningful for settings that have a default.
    pub(super) fn is_set(&self, id: &str) -> bool {
        let name = id.replace('_', "-");
        if self.etcd.as_ref().is_some_and(|etcd| etcd.is_default(&name)) {
            return false;
        }
        innermost(&self.matches).value_source(id) != Some(ValueSource::DefaultValue)
            || self.file.as_ref().is_some_and(|file| file.contains(&name))
    }

    /// Warns of ignored etcd flags, and of values that are probably mistakes, such as a size without a unit.
    pub(super) fn warnings(&self) -> Vec<String> {
        // Skip translated settings: etcd flags have fixed units, so a unit cannot be forgotten.
        let is_native = |name: &str| self.translated_from(name).is_none();
        let mut warnings = plausibility::warnings(innermost(&self.matches), is_native);
        warnings.extend(self.etcd.iter().flat_map(|etcd| etcd.warnings.clone()));
        // The error for a missing file does not show its name, so name its setting. `kvd config` marks the line instead.
        if self.matches.subcommand_name() == Some("run") {
            let definitions = Settings::definitions();
            warnings.extend(definitions.get_arguments().filter_map(|setting| {
                let shown = values::missing_file(innermost(&self.matches), setting)?;
                Some(format!(
                    "{} ({}) names no file: {}",
                    setting.get_long()?,
                    self.origin(setting),
                    printable(&shown)
                ))
            }));
        }
        warnings
    }

    /// Describes where the value of a setting comes from.
    pub(super) fn origin(&self, setting: &Arg) -> String {
        let name = setting.get_long().expect("each setting is a flag");
        match innermost(&self.matches).value_source(setting.get_id().as_str()) {
            Some(ValueSource::CommandLine) => self
                .translated_from(name)
                .map_or_else(|| format!("flag --{name}"), |origin| printable(origin).into_owned()),
            Some(ValueSource::EnvVariable) => {
                let variable = setting.get_env().unwrap_or_default();
                format!("environment variable {}", variable.display())
            }
            _ => match self.file.as_ref().and_then(|file| file.location(setting)) {
                Some(location) => printable(&location.to_string()).into_owned(),
                None => "default".to_owned(),
            },
        }
    }

    fn translated_from(&self, setting: &str) -> Option<&str> {
        self.etcd.as_ref()?.origin(setting)
    }
}

fn is_setting(arg: &OsStr) -> bool {
    let name = arg.as_encoded_bytes().strip_prefix(b"--");
    name.is_some_and(|name| !matches!(name, b"" | b"help" | b"version"))
}

/// Installs the config file's values as a subcommand's defaults. `names` is the subcommand path, for example
/// `["snapshot", "restore"]`.
fn with_defaults(command: clap::Command, names: &[&str], file: &ConfigFile) -> clap::Command {
    match names {
        [] => command.mut_args(|flag| file.replace_default(flag)),
        [name, rest @ ..] => command.mut_subcommand(name, |inner| with_defaults(inner, rest, file)),
    }
}
