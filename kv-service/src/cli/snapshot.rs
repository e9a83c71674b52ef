//! The subcommands of `kvd snapshot`.

use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result};
use kv_client::command::ROOT;
use kv_client::internal::input::password;

use super::{EXIT_CORRUPT, EXIT_INCONCLUSIVE, EXIT_TOO_OLD, Outcome, exit_with_usage, progress, warn};
use crate::backup::salvage::Salvaged;
use crate::backup::{self, Backup, ContinuousBackup, Conversion, Listing, NewNode, RestoreOptions, UndoArgs};
use crate::config::{
    BackupFormat, ConfigError, ConvertArgs, NodeArgs, RestoreArgs, RestorePointArgs, SnapshotCommand,
    Sources, VerifyArgs,
};

/// The backup that a subcommand reads.
struct BackupSource {
    /// A file, a continuous backup target or a data directory.
    path: PathBuf,
    restore_point: RestorePointArgs,
    verify_hash: bool,
}

impl BackupSource {
    fn new(path: &Path, verify: &VerifyArgs, point: &RestorePointArgs) -> Self {
        Self { path: path.to_owned(), restore_point: point.clone(), verify_hash: !verify.skip_hash_check }
    }

    const fn has_restore_point(&self) -> bool {
        self.restore_point.to_revision.is_some() || self.restore_point.to_time.is_some()
    }
}

pub(super) fn execute(command: &SnapshotCommand, sources: &Sources) -> Outcome {
    match command {
        SnapshotCommand::Verify { file, verify: flags, point, age } => {
            verify(&BackupSource::new(file, flags, point), age.max_age)
        }
        SnapshotCommand::List { target, age } => list(target, age.max_age),
        SnapshotCommand::Convert { source, args, verify, point } => {
            convert(&BackupSource::new(source, verify, point), args)
        }
        SnapshotCommand::PlanUndo { target, args, point } => plan_undo(target, point, args),
        SnapshotCommand::History { target, keys, args } => {
            let audit = require_target(target)?.audit(keys, args, &progress)?;
            writeln!(io::stdout(), "{}", serde_json::to_string(&audit)?)?;
            Ok(ExitCode::SUCCESS)
        }
        SnapshotCommand::Restore { file, node, args } => {
            restore(&BackupSource::new(file, &args.verify, &args.moment), node, args, sources)
        }
    }
}

fn verify(source: &BackupSource, max_age: Option<Duration>) -> Outcome {
    if max_age.is_some() {
        if source.has_restore_point() {
            exit_with_usage(
                "--max-age applies only to the latest restore point: remove --to-revision and --to-time",
            );
        }
        return report(&require_target(&source.path)?, Listing::Contents, max_age);
    }
    let summary = match open_source(source)? {
        Some(target) if !source.has_restore_point() => return report(&target, Listing::Contents, None),
        Some(target) => {
            target.read_for(&source.restore_point, &RestoreOptions::default(), &progress)?.to_string()
        }
        None => Backup::verify(&source.path, source.verify_hash)?.to_string(),
    };
    writeln!(io::stdout(), "{summary}")?;
    Ok(ExitCode::SUCCESS)
}

fn list(target: &Path, max_age: Option<Duration>) -> Outcome {
    report(&require_target(target)?, Listing::Names, max_age)
}

fn plan_undo(target: &Path, restore_point: &RestorePointArgs, args: &UndoArgs) -> Outcome {
    require_target(target)?.plan_undo(
        restore_point,
        args,
        &progress,
        &mut BufWriter::new(io::stdout().lock()),
    )?;
    Ok(ExitCode::SUCCESS)
}

fn convert(source: &BackupSource, args: &ConvertArgs) -> Outcome {
    let backup = match open_source(source)? {
        Some(target) => target.read_for(&source.restore_point, &RestoreOptions::default(), &progress)?,
        None if source.verify_hash => Backup::read(&source.path)?,
        None => Backup::read_without_hash(&source.path)?,
    };
    let mut report = backup::convert::Output::report_stream(&args.output);
    writeln!(report, "{backup}")?;
    let conversion = match args.to {
        BackupFormat::Etcd if backup.needs_root_password() => {
            writeln!(
                io::stderr(),
                "\netcd cannot verify root's password hash, so root needs a new password. The new password \
                 applies only in etcd."
            )?;
            Conversion::ToEtcd { root_password: Some(password::new(ROOT)?) }
        }
        BackupFormat::Etcd => Conversion::ToEtcd { root_password: None },
        BackupFormat::Kvd => Conversion::ToKvd,
    };
    let converted = backup::convert(&backup, &args.output, &conversion)?;
    writeln!(report, "\n{converted}")?;
    Ok(ExitCode::SUCCESS)
}

fn restore(source: &BackupSource, node: &NodeArgs, args: &RestoreArgs, sources: &Sources) -> Outcome {
    // Validate the settings first, because reading a large backup is slow.
    for warning in node.warnings(sources).into_iter().chain(args.warnings()) {
        warn(&warning);
    }
    if node.is_unlisted() {
        exit_with_usage(
            "this machine is not among --machines, so those would create an empty cluster beside the restored one: \
             restore on a listed machine, or add this one to the list on all machines",
        );
    }
    let options = RestoreOptions {
        initial_cluster: args.members.clone(),
        token: args.initial_cluster_token.clone(),
        bump_revision: args.bump_revision,
        hold_leases: args.hold_leases,
        nests: args.nests,
        without_history: args.without_history,
        keep_revisions: args.keep_revisions,
        setup: sources.setup(),
        is_takeover: false,
    };
    if args.salvage {
        return salvage(&source.path, node, &options, sources);
    }
    let config = node.resolve(sources).unwrap_or_else(|error| exit_with_usage(&error));
    let backup = match open_source(source)? {
        Some(target) => target.read_for(&source.restore_point, &options, &progress)?,
        None => Backup::read_for(&source.path, &options, source.verify_hash)?,
    };
    let node = NewNode {
        peer_address: config.network.peer_address.to_string(),
        client_address: config.network.client_address.to_string(),
        name: config.name,
        dir: config.dir,
    };
    let restored = backup::restore(backup, &node, &options)?;
    writeln!(io::stdout(), "{restored}")?;
    Ok(ExitCode::SUCCESS)
}

fn salvage(source: &Path, node: &NodeArgs, options: &RestoreOptions, sources: &Sources) -> Outcome {
    if options.initial_cluster.len() > 1 {
        exit_with_usage(
            "--salvage creates a single member: remove --initial-cluster, and add the other members afterwards",
        );
    }
    let salvaged = Salvaged::read(source, node.dir())?;
    let identity = node.identity(sources, salvaged.member.as_ref());
    if identity.name.is_empty() {
        exit_with_usage(&ConfigError::EmptyName.to_string());
    }
    let node = NewNode {
        dir: node.dir().to_owned(),
        name: identity.name,
        peer_address: identity.peer_address,
        client_address: identity.client_address,
    };
    writeln!(io::stdout(), "{}", salvaged.restore(&node, options)?)?;
    Ok(ExitCode::SUCCESS)
}

/// Returns `None` if `path` is not a continuous backup target.
fn open_target(path: &Path) -> Result<Option<ContinuousBackup>> {
    for warning in ContinuousBackup::warnings(path) {
        progress(&format!("warning: {warning}"));
    }
    Ok(ContinuousBackup::open(path)?)
}

fn require_target(path: &Path) -> Result<ContinuousBackup> {
    open_target(path)?.with_context(|| {
        format!(
            "{} has no continuous backup: specify the location that was passed to --backup-to",
            path.display()
        )
    })
}

/// Like [`open_target`], but rejects `--to-revision` and `--to-time` unless the source is a continuous backup.
fn open_source(source: &BackupSource) -> Result<Option<ContinuousBackup>> {
    let target = open_target(&source.path)?;
    if target.is_none() && source.has_restore_point() && source.path.exists() {
        exit_with_usage(
            "point-in-time restore needs a continuous backup: remove --to-revision and --to-time",
        );
    }
    Ok(target)
}

fn report(target: &ContinuousBackup, listing: Listing, max_age: Option<Duration>) -> Outcome {
    let findings = target.report(listing, max_age, &progress)?;
    writeln!(io::stdout(), "{}", findings.text)?;
    Ok(if findings.is_inconclusive {
        EXIT_INCONCLUSIVE.into()
    } else if !findings.is_intact {
        EXIT_CORRUPT.into()
    } else if !findings.is_recent {
        EXIT_TOO_OLD.into()
    } else {
        ExitCode::SUCCESS
    })
}
