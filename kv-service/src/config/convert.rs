//! The command line of `kvd snapshot convert`.

use std::path::PathBuf;

use clap::{Args, ValueEnum};

#[derive(Clone, Debug, Args)]
#[command(about = None, long_about = None)]
#[non_exhaustive]
pub(crate) struct ConvertArgs {
    /// Output file, or - for standard output. The file is created or replaced only once the conversion is complete
    pub output: PathBuf,
    /// Output format
    #[arg(long, value_enum, value_name = "FORMAT")]
    pub to: BackupFormat,
}

/// The format of a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
#[non_exhaustive]
pub(crate) enum BackupFormat {
    /// An etcd snapshot, which both etcdutl and kvd can restore
    Etcd,
    /// The format of kvctl snapshot save.
    Kvd,
}
