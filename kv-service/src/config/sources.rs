//! Combines the sources of the settings: flags, environment variables, a settings file and
//! defaults. Each source in this list has priority over the next source.
//!
//! `clap` applies flags, environment variables and defaults in this order, but does not support a
//! file. So this module replaces the defaults by the values of the file before `clap` parses the
//! command line.

use std::env;
use std::ffi::{OsStr, OsString};
use std::path::PathBuf;

use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, CommandFactory, FromArgMatches};
use kv_client::escape::{printable, printable_json};
use kv_client::input::arguments::{innermost, printable_error, with_hint};

use super::convert::{CONVERT, ConvertCommand};
use super::etcd::{self, Translation};
use super::file::{Kind, SettingsFile};
use super::listing::{LIST, ListCommand, ListingArgs, PLAN_UNDO, PlanUndoCommand};
use super::memory;
use super::{
    Address, Cli, Command, Config, ConfigError, ConvertArgs, ExtraRecoverArgs, ExtraSettings, MomentArgs,
    RestoreArgs, Settings, SnapshotCommand, VerifyArgs, plausibility, values,
};
use crate::backup::time::{self, Time};
use crate::memory::Limit;

/// The column at which [`Invocation::effective`] prints where each value comes from.
const ORIGIN_COLUMN: usize = 40;

/// The smallest quota, in bytes. The store counts this many bytes for each key, in addition to its length.
const LEAST_QUOTA: u64 = 100;

/// The parsed command line, and the origins of its settings.
#[derive(Debug)]
pub struct Invocation {
    /// The subcommand with its settings.
    pub command: Command,
    /// The further settings of `kvd run` and `kvd config`.
    pub extra: ExtraSettings,
    /// The further options of `kvd snapshot`.
    pub restore: RestoreArgs,
    /// The options of `kvd snapshot convert`, whose `command` verifies the source.
    pub convert: Option<ConvertArgs>,
    /// The options of `kvd snapshot list` and its like, whose `command` verifies the target.
    #[doc(hidden)]
    pub listing: ListingArgs,
    /// The further options of `kvd recover`.
    pub recover: ExtraRecoverArgs,
    matches: ArgMatches,
    file: Option<SettingsFile>,
    etcd: Option<Translation>,
    memory_warning: Option<String>,
}

impl Invocation {
    /// Whether the command line has the flags of etcd, as with `kvd etcd`.
    #[must_use]
    pub const fn is_etcd(&self) -> bool {
        self.etcd.is_some()
    }

    /// Parses a command line, which starts with the name of the program. Reads the environment
    /// variables and the settings file. `kvd etcd`, and a program with the name `etcd`, give [`Command::Run`].
    ///
    /// # Errors
    /// The command line or the file is invalid, or the user has requested help. The error contains
    /// the text that the program prints for the user.
    pub fn parse(words: impl IntoIterator<Item = OsString>) -> Result<Self, clap::Error> {
        let mut words: Vec<_> = words.into_iter().collect();
        let variables: Vec<_> = env::vars_os().collect();
        if let Some((subcommand, flags)) = etcd::recognise(&words) {
            return Self::translated(subcommand, etcd::translate(flags, &variables)?);
        }
        if let Some([own, flags]) = etcd::recover::split(&words, &variables) {
            return Self::translated("run", etcd::translate(&flags, &variables)?)?.recovering(own);
        }
        // `docker run IMAGE FLAGS` replaces the default command of the image.
        if words.get(1).is_some_and(|first| is_setting(first)) {
            words.insert(1, "run".into());
        }
        let mut cli = values::lenient(Cli::command());
        let explain = |error| with_hint(printable_error(error), etcd::hint);
        let mut matches = cli.clone().try_get_matches_from(&words).map_err(explain)?;
        let mut file = None;
        let (mut names, mut args) = (Vec::new(), &matches);
        while let Some((name, inner)) = args.subcommand() {
            names.push(name);
            args = inner;
        }
        if let Ok(Some(path)) = args.try_get_one::<PathBuf>("config") {
            let read = SettingsFile::read(path);
            let read =
                read.map_err(|error| cli.error(ErrorKind::ValueValidation, printable(&error.to_string())))?;
            cli = with_defaults(cli, &names, &read);
            matches = cli.try_get_matches_from(&words).map_err(printable_error)?;
            file = Some(read);
        }
        Self::new(matches, file, None)
    }

    /// Parses the result of the translation of etcd's settings as the flags of `subcommand`.
    pub(super) fn translated(subcommand: &str, translation: Translation) -> Result<Self, clap::Error> {
        let restrict = |setting: Arg| match setting.get_long() {
            Some(name) if etcd::TUNING.contains(&name) => setting,
            _ => setting.env(None::<&'static str>),
        };
        let cli =
            values::lenient(Cli::command()).mut_subcommand(subcommand, |inner| inner.mut_args(restrict));
        let words = ["kvd", subcommand].into_iter().chain(translation.words());
        let matches = cli.try_get_matches_from(words).map_err(printable_error)?;
        Self::new(matches, None, Some(translation))
    }

    /// Turns the command line that starts a node of etcd into the one that recovers it, with these further flags.
    fn recovering(self, flags: Vec<OsString>) -> Result<Self, clap::Error> {
        let Command::Run(node) = self.command else { unreachable!("the translation is for kvd run") };
        let mut dir = OsString::from("--dir=");
        dir.push(&node.settings.folder.dir);
        let words = ["kvd".into(), "recover".into(), dir].into_iter().chain(flags);
        let mut own =
            Self::new(Cli::command().try_get_matches_from(words).map_err(printable_error)?, None, self.etcd)?;
        (own.extra, own.recover.etcd_settings) = (self.extra, Some(node.settings));
        Ok(own)
    }

    fn new(
        mut matches: ArgMatches,
        file: Option<SettingsFile>,
        etcd: Option<Translation>,
    ) -> Result<Self, clap::Error> {
        let invalid = |text: String| Cli::command().error(ErrorKind::ValueValidation, printable(&text));
        let (mut command, convert, listing) = command_of(&matches)?;
        remove_blank_items(&mut command)?;
        let (_name, matches) = matches.remove_subcommand().expect("the command line has a subcommand");
        let (mut extra, mut restore, flags) =
            (ExtraSettings::default(), RestoreArgs::default(), innermost(&matches));
        let (mut recover, mut memory_warning) = (ExtraRecoverArgs::default(), None);
        match &mut command {
            Command::Run(args) | Command::Config(args) => {
                extra = ExtraSettings::from_arg_matches(flags)?.checked().map_err(invalid)?;
                let is_default = |name: &str| {
                    let id = name.replace('-', "_");
                    etcd.as_ref().is_some_and(|etcd| etcd.is_default(name))
                        || flags.value_source(&id) == Some(ValueSource::DefaultValue)
                            && !file.as_ref().is_some_and(|file| file.contains(name))
                };
                if extra.alone_without_join {
                    args.settings.default_to_alone();
                }
                extra.has_history_size = !is_default("history-size");
                memory_warning = memory::find_limit(&mut extra);
            }
            Command::Snapshot(SnapshotCommand::Verify { .. }) if listing.reads_only_names => {}
            Command::Snapshot(SnapshotCommand::Verify { .. }) => {
                if listing.undo.is_none() {
                    restore.verify = VerifyArgs::from_arg_matches(flags)?;
                }
                restore.moment = MomentArgs::from_arg_matches(flags)?;
            }
            Command::Snapshot(SnapshotCommand::Restore { args, .. }) => {
                let is_set = |id: &str| {
                    flags.value_source(id) != Some(ValueSource::DefaultValue)
                        || file.as_ref().is_some_and(|file| file.contains(id))
                };
                restore = RestoreArgs::from_arg_matches(flags)?;
                restore.apply(&mut args.settings, is_set).map_err(invalid)?;
                restore.nests &= !flags.get_flag("upgrade_trial");
                check_shared_time(&restore, flags).map_err(invalid)?;
            }
            Command::Recover(args) => {
                etcd::folder::refuse_other_data(&args.folder.dir).map_err(invalid)?;
                recover = ExtraRecoverArgs::from_arg_matches(flags)?;
            }
            _ => {}
        }
        Ok(Self { command, extra, restore, convert, listing, recover, matches, file, etcd, memory_warning })
    }

    /// Checks the settings together. Only the program refuses a useless quota: a test that embeds a node may
    /// want one.
    ///
    /// # Errors
    /// The text for the operator.
    #[doc(hidden)]
    pub fn check(&self, settings: Settings) -> Result<Config, String> {
        // Operators run `kvd config` before they stop etcd. A node with `--etcd-folder` examines its folder itself.
        if !matches!(self.command, Command::Config(_)) && !self.extra.etcd_folder {
            etcd::folder::refuse_other_data(&settings.folder.dir)?;
        }
        self.combine(settings).map_err(|error| match (&self.command, &self.etcd) {
            (Command::Run(_), None) => format!("{error}; kvd config shows where each setting comes from"),
            (Command::Run(_), Some(_)) => {
                format!("{error}; kvd etcd --help names etcd's flag for each setting")
            }
            _ => error,
        })
    }

    /// Returns the text of an error.
    #[doc(hidden)]
    #[must_use]
    #[deprecated(note = "use daemon::explain, which chooses the remedy from the type of the error")]
    pub fn explain(&self, error: &impl ToString) -> String {
        error.to_string()
    }

    fn combine(&self, settings: Settings) -> Result<Config, String> {
        let quota = settings.quota.bytes();
        if quota < LEAST_QUOTA {
            let example = if quota == 0 { 8 } else { quota };
            return Err(format!(
                "--quota is {quota} bytes, which is too small for one key (expected a size with a unit, such as \
                 {example}GiB or {example}MiB)"
            ));
        }
        let (found, least) = (settings.request_memory, self.extra.request_limits().message_bytes());
        if self.extra.max_request_bytes.is_some() && found.bytes() < least as u64 {
            return Err(ConfigError::RequestMemory { found, least }.to_string());
        }
        let config =
            Config::checked(settings, self.extra.etcd_membership).map_err(|error| error.to_string())?;
        self.extra.listen.check(&config).map_err(|error| error.to_string())?;
        Ok(config)
    }

    /// Returns a warning for each setting whose value is probably a mistake, such as a size without a unit.
    #[doc(hidden)]
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        // The flags of etcd have fixed units.
        let is_own = |name: &str| self.translated_from(name).is_none();
        let mut warnings = plausibility::warnings(innermost(&self.matches), is_own);
        warnings.extend(self.etcd.iter().flat_map(|etcd| etcd.notes.clone()).chain(self.restore.warnings()));
        warnings.extend(self.memory_warning.clone());
        warnings
    }

    fn translated_from(&self, setting: &str) -> Option<&str> {
        self.etcd.as_ref()?.origin(setting)
    }

    /// Returns the settings of `kvd run` or `kvd config` as the text of a settings file. A comment
    /// in each line shows the origin of the value.
    ///
    /// `config` is the configuration that results from the settings, or `None` if the settings are invalid.
    /// An address that the user has not set is derived from other settings, and appears commented out. If the
    /// user edits the output and uses it as a settings file, the address is derived from the new values.
    ///
    /// # Panics
    /// Panics in debug builds if the subcommand is neither `kvd run` nor `kvd config`.
    #[must_use]
    pub fn effective(&self, config: Option<&Config>) -> String {
        let definitions = Settings::definitions();
        let lines = definitions.get_arguments().map(|setting| self.line(setting, config));
        lines.collect()
    }

    fn line(&self, setting: &Arg, config: Option<&Config>) -> String {
        let name = setting.get_long().expect("each setting is a flag");
        if let ("memory-limit", Some(Limit::OfSystem(bytes))) = (name, self.extra.memory) {
            let setting = format!("# {name} = {bytes}");
            return format!("{setting:<ORIGIN_COLUMN$}  # the limit of the cgroup or of the machine\n");
        }
        let Some(values) = values::clean(&self.matches, setting) else {
            return match config.and_then(|config| following(name, config)) {
                Some(value) => {
                    let setting = format!("# {name} = {}", one_line(&value));
                    format!("{setting:<ORIGIN_COLUMN$}  # follows from other settings\n")
                }
                None => format!("# {name} is not set\n"),
            };
        };
        let origin = match self.matches.value_source(setting.get_id().as_str()) {
            Some(ValueSource::CommandLine) => self
                .translated_from(name)
                .map_or_else(|| format!("flag --{name}"), |origin| printable(origin).into_owned()),
            Some(ValueSource::EnvVariable) => {
                let variable = setting.get_env().unwrap_or_default();
                format!("environment variable {}", variable.display())
            }
            _ => match self.file.as_ref().and_then(|file| file.place(setting)) {
                Some(place) => printable(&place.to_string()).into_owned(),
                None => "default".to_owned(),
            },
        };
        let setting = format!("{name} = {}", one_line(&Kind::of(setting).toml(values)));
        format!("{setting:<ORIGIN_COLUMN$}  # {origin}\n")
    }
}

/// The released type [`SnapshotCommand`] has no variant for a conversion, so its options come separately.
fn command_of(matches: &ArgMatches) -> Result<(Command, Option<ConvertArgs>, ListingArgs), clap::Error> {
    let mut convert = None;
    let mut listing = ListingArgs::default();
    let Some(("snapshot", Some((name, flags)))) =
        matches.subcommand().map(|(name, inner)| (name, inner.subcommand()))
    else {
        return Ok((Cli::from_arg_matches(matches)?.command, convert, listing));
    };
    listing.max_age = flags.try_get_one("max_age").ok().flatten().copied();
    let file = match name {
        CONVERT => {
            let ConvertCommand { source, args } = ConvertCommand::from_arg_matches(flags)?;
            convert = Some(args);
            source
        }
        LIST => {
            listing.reads_only_names = true;
            ListCommand::from_arg_matches(flags)?.target
        }
        PLAN_UNDO => {
            let PlanUndoCommand { target, args } = PlanUndoCommand::from_arg_matches(flags)?;
            listing.undo = Some(args);
            target
        }
        _ => return Ok((Cli::from_arg_matches(matches)?.command, convert, listing)),
    };
    Ok((Command::Snapshot(SnapshotCommand::Verify { file }), convert, listing))
}

/// Refuses a time such as "20m ago" for several members, because each would count from its own start.
fn check_shared_time(restore: &RestoreArgs, flags: &ArgMatches) -> Result<(), String> {
    let is_relative = flags
        .get_raw("to_time")
        .into_iter()
        .flatten()
        .any(|text| time::age(&text.to_string_lossy()).is_some());
    match restore.moment.to_time.filter(|_| is_relative && restore.members.len() > 1) {
        None => Ok(()),
        Some(time) => Err(format!(
            "--to-time counts from now, so each member would restore another moment: use --to-time {} on all members",
            Time::of(time)
        )),
    }
}

/// Removes the empty items of `--join`, which a comma at the end of the list causes.
fn remove_blank_items(command: &mut Command) -> Result<(), clap::Error> {
    let (Command::Run(args)
    | Command::Config(args)
    | Command::Snapshot(SnapshotCommand::Restore { args, .. })) = command
    else {
        return Ok(());
    };
    let join = &mut args.settings.join;
    // Without a list, the node could create a cluster of its own.
    if !join.is_empty() && join.iter().all(|address| *address == Address::BLANK) {
        return Err(Cli::command().error(ErrorKind::ValueValidation, "--join is empty (expected HOST:PORT)"));
    }
    join.retain(|address| *address != Address::BLANK);
    Ok(())
}

/// Formats a value as TOML, on one line and without control characters.
fn one_line(value: &toml::Value) -> String {
    let text = value.to_string();
    if printable(&text) == text {
        return text;
    }
    // The strings and arrays of JSON are valid TOML.
    printable_json(&serde_json::to_string(value).expect("JSON can represent each setting")).into_owned()
}

fn is_setting(word: &OsStr) -> bool {
    let name = word.as_encoded_bytes().strip_prefix(b"--");
    name.is_some_and(|name| !matches!(name, b"" | b"help" | b"version"))
}

/// Replaces the defaults of a subcommand by the settings of the file. `names` selects the subcommand, for
/// example `["snapshot", "restore"]`.
fn with_defaults(command: clap::Command, names: &[&str], file: &SettingsFile) -> clap::Command {
    match names {
        [] => command.mut_args(|flag| file.replace_default(flag)),
        [name, rest @ ..] => command.mut_subcommand(name, |inner| with_defaults(inner, rest, file)),
    }
}

/// Returns the value of an unset setting if the value is derived from other settings.
fn following(name: &str, config: &Config) -> Option<toml::Value> {
    let text = |address: &Address| toml::Value::String(address.to_string());
    match name {
        "advertise-client" => Some(text(&config.client_address)),
        "advertise-peer" => Some(text(&config.peer_address)),
        "join" => Some(config.join.iter().map(text).collect::<Vec<_>>().into()),
        _ => None,
    }
}
