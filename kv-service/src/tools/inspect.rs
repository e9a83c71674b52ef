//! Prints the contents of a node's files, for `kvd inspect`.
//!
//! Inspection is read-only and does not prevent the node from starting. It also works on a running node and on corrupt
//! files. Each function writes its result to `out` and returns whether the files are intact.

mod commands;
mod log;
mod meta;
mod snapshot;

use std::io;
use std::path::{Path, PathBuf};

use kv_client::format;
use kv_client::protocol::MemberStatus;
use raft_core::configuration::Configuration;
use raft_core::fs::StdFs;

use crate::layout;
use crate::node::data_dir::{DataDirError, DataDirectory, is_data_loss, recorded_formats};
use crate::service::member_status;

pub use log::{entries, segments};
pub use meta::meta;
pub use snapshot::{keys, snapshots};

/// Why an inspection failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum InspectError {
    /// The log files cannot be read.
    #[error("log: {0}")]
    Log(#[from] raft_log::OpenError),
    /// The snapshot files cannot be read.
    #[error("snapshots: {0}")]
    Snapshots(#[from] raft_snapshot::FsError),
    /// The data directory cannot be listed, or has a newer format.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// The snapshot does not fit in the container's available memory.
    #[error("{0}")]
    Memory(io::Error),
    /// The output cannot be written.
    #[error("cannot write the output: {0}")]
    Output(#[from] io::Error),
}

impl InspectError {
    /// Whether corruption kept the inspection from reading the files.
    #[must_use]
    pub const fn is_damage(&self) -> bool {
        matches!(self, Self::Log(error) if is_data_loss(error))
    }
}

/// Whether a node is using the data directory now.
///
/// # Errors
/// The lock file cannot be read, for example because the user has no permission.
pub fn is_in_use(dir: &Path) -> io::Result<bool> {
    DataDirectory::is_in_use(&layout::storage_dir(dir))
}

/// Returns the path of subdirectory `name` in the data directory `dir`. Fails if `dir` has a newer format.
fn checked_subdir(dir: &Path, name: &str) -> Result<PathBuf, InspectError> {
    let data = layout::storage_dir(dir);
    recorded_formats(&StdFs, &data)?;
    Ok(data.join(name))
}

fn members(configuration: &Configuration) -> Vec<MemberStatus> {
    configuration.members().iter().map(|member| member_status(configuration, member)).collect()
}

fn member_table(configuration: &Configuration) -> String {
    let row = |member: MemberStatus| {
        let MemberStatus { name, node_id, role, client_address, peer_address, .. } = member;
        [name, node_id, role.to_string(), client_address, peer_address]
    };
    format::table(["NAME", "ID", "ROLE", "CLIENT", "PEER"], members(configuration).into_iter().map(row))
}
