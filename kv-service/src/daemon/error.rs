//! The errors that stop a node.

use std::error::Error;
use std::path::Path;

use raft_core::error::Halt;
use tokio::task::JoinError;

use super::StartError;
use super::recovery::RecoverError;
use crate::backup::{BackupError, salvage};
use crate::layout::Contents;
use crate::node::bootstrap::RemedyTexts;
use crate::node::data_dir::DataDirError;

/// The reason why a node failed to start or stopped unexpectedly.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RunError {
    /// The node could not start.
    #[error("cannot start: {0}")]
    Start(#[source] Box<StartError>),
    /// The node stopped to preserve Raft safety. [`Halt`] contains the cause.
    #[error("stopped: {0}")]
    Halted(#[from] Halt),
    /// The node stopped because disaster recovery rebuilt its cluster without it.
    #[error("stopped: {reason}")]
    #[non_exhaustive]
    Superseded {
        /// How this was detected, and what the operator can do.
        reason: String,
    },
    /// A task panicked, which is a bug.
    #[error("stopped by a bug: {0}")]
    Panicked(#[from] JoinError),
    /// The node stopped without a reason, which is a bug.
    #[error("stopped unexpectedly; this is a bug")]
    Ended,
}

/// Formats an error, with advice that uses the commands in `remedies`. `input` is the path that the failed command was
/// reading. If it is a corrupt data directory, the message also explains how to salvage it.
pub(crate) fn explain(
    error: &(dyn Error + 'static),
    remedies: &'static RemedyTexts,
    input: Option<&Path>,
) -> String {
    let message = with_remedies(error, remedies);
    match input.filter(|path| matches!(Contents::detect(path), Contents::Flat | Contents::Nested)) {
        Some(dir) if is_corruption(error) => {
            let problem = match (error.downcast_ref::<BackupError>(), error.downcast_ref::<RecoverError>()) {
                (Some(BackupError::Damaged { path, reason }), _) => {
                    format!("{}: damaged: {reason}", path.display())
                }
                (_, Some(RecoverError::NoNode { path })) => format!("{}: the log is missing", path.display()),
                _ => message,
            };
            format!("{}. {}", DataDirError::without_advice(problem), salvage::advice(dir))
        }
        _ => message,
    }
}

fn is_corruption(error: &(dyn Error + 'static)) -> bool {
    use raft_core::StartError::{DamagedAlone, SnapshotNotInLog, TermLost};
    if let Some(RunError::Start(start)) = error.downcast_ref() {
        return match &**start {
            StartError::DataDir(dir_error) => dir_error.is_corruption(),
            StartError::Node(DamagedAlone { .. } | SnapshotNotInLog { .. } | TermLost { .. }) => true,
            _ => false,
        };
    }
    matches!(error.downcast_ref(), Some(RunError::Halted(Halt::LogUnreadable { .. })))
        || matches!(error.downcast_ref(), Some(BackupError::Damaged { .. }))
        || error.downcast_ref().is_some_and(RecoverError::is_corruption)
}

fn with_remedies(error: &(dyn Error + 'static), remedies: &'static RemedyTexts) -> String {
    if let Some(RunError::Start(start)) = error.downcast_ref()
        && let StartError::DataDir(dir_error) = &**start
    {
        return format!("cannot start: {}", explain_directory(dir_error, remedies));
    }
    if let Some(RecoverError::DataDir(dir_error)) = error.downcast_ref() {
        return explain_directory(dir_error, remedies);
    }
    if let Some(BackupError::DataDir(dir_error)) = error.downcast_ref() {
        return explain_directory(dir_error, remedies);
    }
    error.to_string()
}

fn explain_directory(error: &DataDirError, remedies: &RemedyTexts) -> String {
    let text = error.explain(remedies.list_setting);
    match error {
        DataDirError::Io { .. } | DataDirError::InUse { .. } => {
            format!("{text} (--dir sets the data directory, or --data-dir with kvd etcd)")
        }
        _ => text,
    }
}

impl From<StartError> for RunError {
    fn from(error: StartError) -> Self {
        Self::Start(Box::new(error))
    }
}

impl RunError {
    /// Returns the error for a node that has stopped unexpectedly.
    pub(super) fn from_exit(exit: Result<Result<(), Halt>, JoinError>) -> Self {
        match exit {
            Ok(Ok(())) => Self::Ended,
            Ok(Err(halt)) => Self::Halted(halt),
            Err(panicked) => Self::Panicked(panicked),
        }
    }
}
