//! The command line of `kvd rollback`.

use std::env;
use std::ffi::OsString;
use std::path::PathBuf;

use clap::Parser;

use super::{Url, etcd, usage_error};

pub(super) const ROLLBACK: &str = "rollback";

/// Return a stopped cluster to etcd
///
/// Stop all members, run export on each, copy the files to every member, and run install on each. Both commands read
/// etcd's flags, ETCD_* variables and config file as kvd etcd does, but need only --data-dir and any --wal-dir.
///
/// Exit codes: 0 success, 1 refused or failed, 2 usage error, 8 corrupt data directory.
#[derive(Debug, Parser)]
#[command(name = ROLLBACK, display_order = 5)]
pub(super) enum RollbackCommand {
    /// Export this member's data and Raft log position to a file
    ///
    /// If authentication is enabled and etcd cannot verify root's password hash, prompts for a new password, or reads
    /// it from standard input when there is no terminal.
    #[command(override_usage = "kvd rollback export <FILE> [ETCD FLAGS]")]
    Export {
        /// Output file, followed by etcd's flags, such as --data-dir and --wal-dir
        #[arg(value_name = "FILE", required = true, allow_hyphen_values = true)]
        words: Vec<OsString>,
    },
    /// Prepare this member's data directory for etcd, using files exported by a majority of the members
    ///
    /// Restores the newest export with etcdutl. If kvd never served requests, reinstates etcd's original files instead.
    /// Replaced files move to kvd.old-N in the data directory. The command is safe to repeat.
    #[command(override_usage = "kvd rollback install <FILE>... [ETCD FLAGS]")]
    Install {
        /// Export files (pass the same set on every member), followed by etcd flags such as --data-dir and --wal-dir
        #[arg(value_name = "FILE", required = true, allow_hyphen_values = true)]
        words: Vec<OsString>,
    },
}

#[derive(Debug)]
pub(crate) enum RollbackStep {
    Export(PathBuf),
    Install(Vec<PathBuf>),
}

/// The few etcd settings that a rollback needs. The rest of the configuration may be outdated or incomplete.
#[derive(Debug)]
pub(crate) struct RollbackConfig {
    pub(crate) dir: PathBuf,
    pub(crate) wal_dir: Option<PathBuf>,
    /// Used to find the scheme (`http` or `https`) of members that have no stored URL.
    pub(crate) peer_urls: Vec<Url>,
    pub(crate) warnings: Vec<String>,
}

impl RollbackCommand {
    pub(super) fn resolve(&self) -> Result<(RollbackStep, RollbackConfig), clap::Error> {
        let (Self::Export { words } | Self::Install { words }) = self;
        let count = words.iter().take_while(|word| !word.as_encoded_bytes().starts_with(b"-")).count();
        let (files, flags) = words.split_at(count);
        let step = match (self, files) {
            (_, []) => {
                return Err(usage_error(
                    "missing export file: list the export files first, followed by the etcd flags",
                ));
            }
            (Self::Export { .. }, [file]) => RollbackStep::Export(file.into()),
            (Self::Export { .. }, _) => {
                return Err(usage_error(format!("got {count} output files (expected one)")));
            }
            (Self::Install { .. }, _) => RollbackStep::Install(files.iter().map(PathBuf::from).collect()),
        };
        let variables: Vec<_> = env::vars_os().collect();
        Ok((step, etcd::rollback_settings(flags, &variables).map_err(usage_error)?))
    }
}
