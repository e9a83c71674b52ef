//! Combines the sources of the settings: flags, environment variables, a settings file and
//! defaults. Each source in this list has priority over the next source.
//!
//! `clap` applies flags, environment variables and defaults in this order, but does not support a
//! file. So this module replaces the defaults by the values of the file before `clap` parses the
//! command line.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, CommandFactory, FromArgMatches};
use kv_client::escape::{printable, printable_json};
use kv_client::input::arguments::{innermost, printable_error};

use super::file::{Kind, SettingsFile};
use super::{Address, Cli, Command, Config, ExtraSettings, Settings, SnapshotCommand, plausibility, values};

/// The column at which [`Invocation::effective`] prints where each value comes from.
const ORIGIN_COLUMN: usize = 40;

const MOST_THREADS: u32 = 1024;

/// The parsed command line, and the origins of its settings.
#[derive(Debug)]
pub struct Invocation {
    /// The subcommand with its settings.
    pub command: Command,
    /// The further settings of `kvd run` and `kvd config`.
    pub extra: ExtraSettings,
    matches: ArgMatches,
    file: Option<SettingsFile>,
}

impl Invocation {
    /// Parses a command line, which starts with the name of the program. Reads the environment
    /// variables and the settings file.
    ///
    /// # Errors
    /// The command line or the file is invalid, or the user has requested help. The error contains
    /// the text that the program prints for the user.
    pub fn parse(words: impl IntoIterator<Item = OsString>) -> Result<Self, clap::Error> {
        let words: Vec<_> = words.into_iter().collect();
        let mut cli = values::lenient(Cli::command());
        let mut matches = cli.clone().try_get_matches_from(&words).map_err(printable_error)?;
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
        let Cli { mut command } = Cli::from_arg_matches(&matches)?;
        remove_blank_items(&mut command)?;
        let (_name, matches) = matches.remove_subcommand().expect("the command line has a subcommand");
        let extra = match command {
            Command::Run(_) | Command::Config(_) => ExtraSettings::from_arg_matches(&matches)?,
            _ => ExtraSettings::default(),
        };
        if let Some(count) = extra.client_threads.filter(|count| !(1..=MOST_THREADS).contains(count)) {
            let message = format!("--client-threads is {count} (expected 1 to {MOST_THREADS})");
            return Err(Cli::command().error(ErrorKind::ValueValidation, message));
        }
        Ok(Self { command, extra, matches, file })
    }

    /// Returns a warning for each setting whose value is probably a mistake, such as a size without a unit.
    #[doc(hidden)]
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        plausibility::warnings(innermost(&self.matches))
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
            Some(ValueSource::CommandLine) => format!("flag --{name}"),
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
