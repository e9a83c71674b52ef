//! Adapts [`Action`] and [`NodeConfig`] to the released API. `kvd` itself uses nothing in this module.
//! docs/library-upgrading.md lists the released names that are not available.

use std::ffi::OsString;
use std::ops::{Deref, DerefMut};
use std::time::Duration;

use super::node_args::{self, Purpose};
use super::undo::UndoArgs;
use super::{
    Action, BackupSource, Command, CommandLine, Config, ConfigError, ConvertArgs, DataDir, ExtraRecoverArgs,
    ExtraSettings, ListenError, ListenSettings, NetworkConfig, NodeConfig, RecoverArgs, RestoreArgs, RunArgs,
    Settings, SnapshotCommand, Sources, effective, usage_error,
};

/// The parsed command line, and the origins of its settings.
#[derive(Debug)]
pub struct Invocation {
    /// The subcommand with its settings.
    pub command: Command,
    /// The additional settings of `kvd run` and `kvd config`.
    pub extra: ExtraSettings,
    /// The additional options of `kvd snapshot`.
    pub restore: RestoreArgs,
    /// The options of `kvd snapshot convert`. For this subcommand, `command` is a `Verify` that holds the source path.
    pub convert: Option<ConvertArgs>,
    /// The options of `kvd snapshot list` and `plan-undo`. For these, `command` is a `Verify` that holds the target path.
    #[doc(hidden)]
    pub listing: ListingArgs,
    /// The additional options of `kvd recover`.
    pub recover: ExtraRecoverArgs,
    sources: Sources,
    memory_warning: Option<String>,
}

/// Options for the subcommands that are represented as a [`Verify`](super::SnapshotCommand::Verify).
#[doc(hidden)]
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct ListingArgs {
    /// Whether the command is `kvd snapshot list`.
    pub reads_only_names: bool,
    /// The maximum age of the latest restore point.
    pub max_age: Option<Duration>,
    /// The options of `kvd snapshot plan-undo`.
    pub undo: Option<UndoArgs>,
}

impl Invocation {
    /// Parses a command line, including the program name, along with the environment variables and config file. Running
    /// as `kvd etcd`, or under the name `etcd`, yields [`Command::Run`].
    ///
    /// # Errors
    /// The command line or the file is invalid, or the user has requested help. The error contains
    /// the text that the program prints for the user.
    pub fn parse(args: impl IntoIterator<Item = OsString>) -> Result<Self, clap::Error> {
        CommandLine::parse(args).and_then(Self::from_command_line)
    }

    /// Maps an action onto the released fields. Subcommands with no [`SnapshotCommand`] variant are represented as a
    /// `Verify` with additional options.
    fn from_command_line(CommandLine { action, sources }: CommandLine) -> Result<Self, clap::Error> {
        let extra = action.node().map(|node| node.extra.clone()).unwrap_or_default();
        let mut restore = RestoreArgs::default();
        let mut convert = None;
        let mut listing = ListingArgs::default();
        let mut recover = ExtraRecoverArgs::default();
        let mut memory_warning = None;
        let mut verify = |source: BackupSource| {
            restore.verify.skip_hash_check = !source.verify_hash;
            restore.moment = source.restore_point;
            Command::Snapshot(SnapshotCommand::Verify { file: source.path })
        };
        let command = match action {
            Action::Run(node) => {
                memory_warning = node.memory_warning;
                Command::Run(node.run)
            }
            Action::ShowConfig(node) | Action::Preflight(node) => {
                memory_warning = node.memory_warning;
                Command::Config(node.run)
            }
            Action::Inspect(command) => Command::Inspect(command),
            Action::Verify { source, max_age } => {
                listing.max_age = max_age;
                verify(source)
            }
            Action::ListBackups { target, max_age } => {
                listing.reads_only_names = true;
                listing.max_age = max_age;
                Command::Snapshot(SnapshotCommand::Verify { file: target })
            }
            Action::Convert { source, args } => {
                convert = Some(args);
                verify(source)
            }
            Action::PlanUndo { target, restore_point: moment, args } => {
                listing.undo = Some(args);
                verify(BackupSource { path: target, restore_point: moment, verify_hash: true })
            }
            Action::Restore { source, node, args } => {
                restore = *args;
                Command::Snapshot(SnapshotCommand::Restore { file: source.path, args: node.run })
            }
            Action::Recover { args, bump_revision, etcd_node } => {
                recover.bump_revision = bump_revision;
                recover.etcd_settings = etcd_node.map(|node| node.run.settings);
                Command::Recover(args)
            }
            Action::Rollback { .. } => return Err(usage_error("only the kvd binary can roll back to etcd")),
            Action::WriteManual { dir } => Command::Manual { dir },
        };
        Ok(Self { command, extra, restore, convert, listing, recover, sources, memory_warning })
    }

    /// Whether the command line has etcd flags, as with `kvd etcd`.
    #[must_use]
    pub const fn is_etcd(&self) -> bool {
        self.sources.is_etcd()
    }

    /// Checks that the settings are valid in combination, as `kvd` does.
    ///
    /// # Errors
    /// The message for the operator.
    #[doc(hidden)]
    pub fn check(&self, settings: Settings) -> Result<Config, String> {
        let purpose = match self.command {
            Command::Run(_) => Purpose::Run,
            Command::Config(_) => Purpose::Show,
            _ => Purpose::Repair,
        };
        node_args::check(settings, &self.extra, purpose, &self.sources)
    }

    /// Returns the text of an error.
    #[doc(hidden)]
    #[must_use]
    #[deprecated(note = "use `to_string`")]
    pub fn explain(&self, error: &impl ToString) -> String {
        error.to_string()
    }

    /// Returns a warning for each setting whose value is probably a mistake, such as a size without a unit.
    #[doc(hidden)]
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        let mut warnings = self.sources.warnings();
        warnings.extend(self.restore.warnings().chain(self.memory_warning.clone()));
        warnings
    }

    /// Returns the settings of `kvd run` or `kvd config` as the text of a config file. A comment
    /// in each line shows the origin of the value.
    ///
    /// `config` is the configuration that results from the settings, or `None` if the settings are invalid. Addresses
    /// that are derived from other settings are commented out, so that they still follow those settings if the output
    /// is edited and used as a config file.
    ///
    /// # Panics
    /// Panics in debug builds if the subcommand is neither `kvd run` nor `kvd config`.
    #[must_use]
    pub fn effective(&self, config: Option<&Config>) -> String {
        let config = config.map(|config| NodeConfig::resolve(config.clone(), &self.extra));
        effective::render(&self.sources, &self.extra, config.as_ref())
    }
}

impl ListenSettings {
    /// Checks that each setting can take effect. Reads no file.
    ///
    /// # Errors
    /// [`ListenError`] names the missing setting.
    pub fn check(&self, config: &Config) -> Result<(), ListenError> {
        NetworkConfig::resolve(config, self).plan().map(drop)
    }
}

// Code written against the first release accesses settings directly, as in `args.name` and `args.dir`. These `Deref`
// impls forward to the nested structs that hold those fields.
#[doc(hidden)]
impl Deref for RunArgs {
    type Target = Settings;

    fn deref(&self) -> &Settings {
        &self.settings
    }
}

#[doc(hidden)]
impl DerefMut for RunArgs {
    fn deref_mut(&mut self) -> &mut Settings {
        &mut self.settings
    }
}

#[doc(hidden)]
impl Deref for Settings {
    type Target = DataDir;

    fn deref(&self) -> &DataDir {
        &self.folder
    }
}

#[doc(hidden)]
impl DerefMut for Settings {
    fn deref_mut(&mut self) -> &mut DataDir {
        &mut self.folder
    }
}

#[doc(hidden)]
impl Deref for RecoverArgs {
    type Target = DataDir;

    fn deref(&self) -> &DataDir {
        &self.folder
    }
}

#[doc(hidden)]
impl DerefMut for RecoverArgs {
    fn deref_mut(&mut self) -> &mut DataDir {
        &mut self.folder
    }
}

#[doc(hidden)]
impl TryFrom<RunArgs> for Config {
    type Error = ConfigError;

    fn try_from(args: RunArgs) -> Result<Self, ConfigError> {
        Self::try_from(args.settings)
    }
}
