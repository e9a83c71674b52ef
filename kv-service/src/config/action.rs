//! Parses the `kvd` command line into an [`Action`]: a subcommand with its arguments.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::error::ErrorKind;
use clap::{ArgMatches, CommandFactory, FromArgMatches};
use kv_client::escape::printable;
use kv_client::input::arguments::innermost;

use super::convert::{CONVERT, ConvertCommand};
use super::etcd;
use super::listing::{AgeArgs, LIST, ListCommand, PLAN_UNDO, PlanUndoCommand};
use super::node_args::{NodeArgs, Purpose};
use super::rollback::{ROLLBACK, RollbackCommand, RollbackConfig, RollbackStep};
use super::sources::Sources;
use super::undo::UndoArgs;
use super::{
    Address, Cli, Command, ConvertArgs, ExtraRecoverArgs, ExtraSettings, InspectCommand, MomentArgs,
    RecoverArgs, RestoreArgs, RunArgs, SnapshotCommand, VerifyArgs, memory,
};
use crate::config::time::{self, Time};

#[derive(Debug)]
pub(crate) enum Action {
    Run(Box<NodeArgs>),
    ShowConfig(Box<NodeArgs>),
    Preflight(Box<NodeArgs>),
    Inspect(InspectCommand),
    Verify {
        source: BackupSource,
        max_age: Option<Duration>,
    },
    ListBackups {
        target: PathBuf,
        max_age: Option<Duration>,
    },
    Convert {
        source: BackupSource,
        args: ConvertArgs,
    },
    PlanUndo {
        target: PathBuf,
        restore_point: MomentArgs,
        args: UndoArgs,
    },
    Restore {
        source: BackupSource,
        node: Box<NodeArgs>,
        args: Box<RestoreArgs>,
    },
    Recover {
        args: RecoverArgs,
        bump_revision: Option<u64>,
        /// The surviving node, if the command line describes it with etcd flags.
        etcd_node: Option<Box<NodeArgs>>,
    },
    Rollback {
        step: RollbackStep,
        settings: RollbackConfig,
    },
    WriteManual {
        dir: PathBuf,
    },
}

/// The backup that a subcommand reads.
#[derive(Debug)]
pub(crate) struct BackupSource {
    /// A file, a continuous backup target or a data directory.
    pub(crate) path: PathBuf,
    pub(crate) restore_point: MomentArgs,
    pub(crate) verify_hash: bool,
}

impl BackupSource {
    fn parse(path: PathBuf, flags: &ArgMatches) -> Result<Self, clap::Error> {
        let verify_hash = !VerifyArgs::from_arg_matches(flags)?.skip_hash_check;
        Ok(Self { path, restore_point: MomentArgs::from_arg_matches(flags)?, verify_hash })
    }

    pub(crate) const fn has_restore_point(&self) -> bool {
        self.restore_point.to_revision.is_some() || self.restore_point.to_time.is_some()
    }
}

impl Action {
    pub(super) fn parse(sources: &Sources) -> Result<Self, clap::Error> {
        let flags = innermost(&sources.matches);
        let max_age = || AgeArgs::from_arg_matches(flags).map(|args| args.max_age);
        if let Some(matches) = sources.matches.subcommand_matches(ROLLBACK) {
            let (step, settings) = RollbackCommand::from_arg_matches(matches)?.resolve()?;
            return Ok(Self::Rollback { step, settings });
        }
        // Match these subcommands by name, because adding variants to `SnapshotCommand` would break the released API.
        match sources.matches.subcommand_matches("snapshot").and_then(ArgMatches::subcommand_name) {
            Some(LIST) => {
                let ListCommand { target } = ListCommand::from_arg_matches(flags)?;
                return Ok(Self::ListBackups { target, max_age: max_age()? });
            }
            Some(CONVERT) => {
                let ConvertCommand { source, args } = ConvertCommand::from_arg_matches(flags)?;
                return Ok(Self::Convert { source: BackupSource::parse(source, flags)?, args });
            }
            Some(PLAN_UNDO) => {
                let PlanUndoCommand { target, args } = PlanUndoCommand::from_arg_matches(flags)?;
                return Ok(Self::PlanUndo {
                    target,
                    restore_point: MomentArgs::from_arg_matches(flags)?,
                    args,
                });
            }
            _ => {}
        }
        Ok(match Cli::from_arg_matches(&sources.matches)?.command {
            Command::Run(args) => Self::Run(parse_node_args(args, Purpose::Run, sources)?),
            Command::Config(args) => Self::ShowConfig(parse_node_args(args, Purpose::Show, sources)?),
            Command::Inspect(command) => Self::Inspect(command),
            Command::Snapshot(SnapshotCommand::Verify { file }) => {
                Self::Verify { source: BackupSource::parse(file, flags)?, max_age: max_age()? }
            }
            Command::Snapshot(SnapshotCommand::Restore { file, args }) => parse_restore(file, args, sources)?,
            Command::Recover(args) => {
                etcd::directory::reject_foreign_data(&args.folder.dir).map_err(usage_error)?;
                let bump_revision = ExtraRecoverArgs::from_arg_matches(flags)?.bump_revision;
                Self::Recover { args, bump_revision, etcd_node: None }
            }
            Command::Manual { dir } => Self::WriteManual { dir },
        })
    }

    /// The input backup or data directory, if the subcommand requires it to be intact.
    pub(crate) fn intact_input(&self) -> Option<&Path> {
        match self {
            Self::Restore { args, .. } if args.salvage => None,
            Self::Restore { source, .. } | Self::Verify { source, .. } | Self::Convert { source, .. } => {
                Some(&source.path)
            }
            Self::Recover { args, .. } => Some(&args.folder.dir),
            _ => None,
        }
    }

    /// The node settings, if the subcommand takes any.
    pub(crate) fn node(&self) -> Option<&NodeArgs> {
        match self {
            Self::Run(node) | Self::ShowConfig(node) | Self::Preflight(node) | Self::Restore { node, .. } => {
                Some(node)
            }
            Self::Recover { etcd_node, .. } => etcd_node.as_deref(),
            _ => None,
        }
    }
}

/// Builds a clap-style usage error, which exits with code 2.
pub(crate) fn usage_error(message: impl AsRef<str>) -> clap::Error {
    Cli::command().error(ErrorKind::ValueValidation, printable(message.as_ref()))
}

fn parse_node_args(
    mut run: Box<RunArgs>,
    purpose: Purpose,
    sources: &Sources,
) -> Result<Box<NodeArgs>, clap::Error> {
    remove_blank_items(&mut run.settings.join)?;
    let flags = innermost(&sources.matches);
    let mut extra = ExtraSettings::from_arg_matches(flags)?.validated().map_err(usage_error)?;
    if extra.alone_without_join {
        run.settings.default_to_standalone();
    }
    extra.has_history_size = sources.is_set("history_size");
    let memory_warning = memory::find_limit(&mut extra);
    Ok(Box::new(NodeArgs { run, extra, purpose, memory_warning }))
}

fn parse_restore(file: PathBuf, mut run: Box<RunArgs>, sources: &Sources) -> Result<Action, clap::Error> {
    remove_blank_items(&mut run.settings.join)?;
    let flags = innermost(&sources.matches);
    let mut args = Box::new(RestoreArgs::from_arg_matches(flags)?);
    args.apply(&mut run.settings, |id| sources.is_set(id)).map_err(usage_error)?;
    // An upgrade trial can still be rolled back, so do not nest the data in a `member` subdirectory, which the previous
    // release cannot open.
    args.nests &= !flags.get_flag("upgrade_trial");
    check_absolute_time(&args, flags).map_err(usage_error)?;
    // A restore opens no port and starts no node, so the other settings have no effect.
    let extra = ExtraSettings::default();
    let node = Box::new(NodeArgs { run, extra, purpose: Purpose::Repair, memory_warning: None });
    Ok(Action::Restore { source: BackupSource::parse(file, flags)?, node, args })
}

/// Removes empty `--join` items, such as the one left by a trailing comma.
fn remove_blank_items(join: &mut Vec<Address>) -> Result<(), clap::Error> {
    // Reject an all-blank list: treating it as unset could make the node bootstrap its own cluster.
    if !join.is_empty() && join.iter().all(|address| *address == Address::BLANK) {
        return Err(usage_error("--join is empty (expected HOST:PORT)"));
    }
    join.retain(|address| *address != Address::BLANK);
    Ok(())
}

/// Rejects a relative time such as "20m ago" in a multi-member restore, because each member would resolve it differently.
fn check_absolute_time(restore: &RestoreArgs, flags: &ArgMatches) -> Result<(), String> {
    let is_relative = flags
        .get_raw("to_time")
        .into_iter()
        .flatten()
        .any(|text| time::parse_age(&text.to_string_lossy()).is_some());
    match restore.moment.to_time.filter(|_| is_relative && restore.members.len() > 1) {
        None => Ok(()),
        Some(time) => Err(format!(
            "--to-time is relative to the current time, so each member would restore a different point in time: use --to-time {} on all \
             members",
            Time::from_system_time(time)
        )),
    }
}
