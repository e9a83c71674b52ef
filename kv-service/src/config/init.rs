//! The command lines of `kvd init` and `kvd rotate-ca`.

use std::path::PathBuf;

use clap::Args;

use super::machines::parse_host;
use super::machines::with_host;
use super::settings::{DEFAULT_CLIENT, SERVICE_DIRECTORY};
use super::{Address, Location};

#[derive(Debug, Args)]
#[command(about = None, long_about = None)]
pub(crate) struct InitArgs {
    /// Directory for the new files
    pub(crate) dir: PathBuf,
    /// IP address or host name of each machine, usually three or five
    #[arg(required = true, value_name = "HOST", value_delimiter = ',', value_parser = parse_machine)]
    pub(crate) machines: Vec<Machine>,
    /// Enable continuous backup to this shared directory or s3://BUCKET/PREFIX
    #[arg(long, value_name = "TARGET")]
    pub(crate) backup_to: Option<PathBuf>,
}

/// A checked item of `--machines`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Machine(pub(crate) String);

fn parse_machine(text: &str) -> Result<Machine, String> {
    parse_host(text).map(Machine)
}

#[derive(Debug, Args)]
#[command(about = None, long_about = None)]
pub(crate) struct RotateCaArgs {
    /// Directory with the cluster's current kvd.toml, and its root.context
    pub(crate) old: PathBuf,
    /// Directory for the new files
    pub(crate) new: PathBuf,
}

impl InitArgs {
    pub(crate) const DATA_DIR: &str = SERVICE_DIRECTORY;

    /// Returns a usage error if the nodes could not use the arguments.
    pub(crate) fn check(&self) -> Result<(), String> {
        for (index, machine) in self.machines.iter().enumerate() {
            if self.machines[..index].contains(machine) {
                return Err(format!("{} is listed twice: list each machine once", machine.0));
            }
        }
        match self.backup_to.as_deref().map(Location::parse) {
            Some(Err(reason)) => Err(format!("--backup-to {reason}")),
            Some(Ok(Location::Directory(path))) if path.is_relative() => {
                Err("--backup-to is a relative path (expected the absolute path that all machines share)"
                    .to_owned())
            }
            _ => Ok(()),
        }
    }

    /// The client address of each machine.
    pub(crate) fn endpoints(&self) -> Vec<String> {
        let default = Address::unchecked(DEFAULT_CLIENT.to_owned());
        self.machines.iter().map(|machine| with_host(&default, &machine.0).to_string()).collect()
    }
}
