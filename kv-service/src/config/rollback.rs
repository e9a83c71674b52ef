//! The command line of `kvd rollback`.

use std::env;
use std::ffi::OsString;
use std::path::PathBuf;

use clap::Subcommand;

use super::{Url, etcd, usage_error};

#[derive(Debug, Subcommand)]
pub(crate) enum RollbackCommand {
    /// Export this member's data and Raft log position to a file
    ///
    /// If authentication is enabled and etcd cannot verify root's password hash, prompts for a new password, or reads
    /// it from standard input when there is no terminal.
    #[command(override_usage = "kvd rollback export <FILE> [ETCD FLAGS]")]
    Export {
        /// Output file or - for standard output, followed by etcd's flags, such as --data-dir and --wal-dir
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
    pub(crate) fn resolve(&self) -> Result<(RollbackStep, RollbackConfig), clap::Error> {
        let (Self::Export { words } | Self::Install { words }) = self;
        let count = words
            .iter()
            .take_while(|word| *word == "-" || !word.as_encoded_bytes().starts_with(b"-"))
            .count();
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
