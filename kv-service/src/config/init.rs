//! The command lines of `kvd init`, `kvd rotate-ca` and `kvd reset-root`.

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
    #[command(flatten)]
    pub(crate) route: RouteArgs,
}

#[derive(Debug, Args)]
#[command(about = None, long_about = None)]
pub(crate) struct ResetRootArgs {
    /// Directory with the kvd.toml that the nodes run
    pub(crate) dir: PathBuf,
    #[command(flatten)]
    pub(crate) route: RouteArgs,
}

#[derive(Debug, Args)]
#[command(about = None, long_about = None)]
pub(crate) struct RouteArgs {
    /// Reach the cluster at these client addresses, such as that of a port-forward, instead of those in the files
    #[arg(long, short, value_name = "HOST:PORT,..", value_delimiter = ',')]
    pub(crate) endpoints: Vec<Address>,
}

/// The client address of each of a config file's `machines`. `client` is its setting with that name.
pub(crate) fn client_addresses(machines: &[String], client: Option<&str>) -> Vec<String> {
    let client = Address::unchecked(client.unwrap_or(DEFAULT_CLIENT).to_owned());
    machines.iter().map(|host| with_host(&client, host).to_string()).collect()
}

impl InitArgs {
    pub(crate) const DATA_DIR: &str = SERVICE_DIRECTORY;

    /// Returns a usage error if the nodes could not use the arguments.
    pub(crate) fn check(&self) -> Result<(), String> {
        for (index, machine) in self.machines.iter().enumerate() {
            let is_same = |other: &Machine| other.0.trim_end_matches('.') == machine.0.trim_end_matches('.');
            if self.machines[..index].iter().any(is_same) {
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

    /// An even number of machines needs a larger quorum than one machine fewer, and survives no more failures.
    pub(crate) fn fault_tolerance_warning(&self) -> Option<String> {
        let count = self.machines.len();
        if !count.is_multiple_of(2) {
            return None;
        }
        let quorum = count / 2 + 1;
        Some(format!(
            "{count} machines need {quorum} for a quorum, so writes stop if {} of them fail{}, as with {}: use {} to \
             survive that",
            count / 2,
            if count == 2 { "s" } else { "" },
            count - 1,
            count + 1
        ))
    }

    /// The client address of each machine.
    pub(crate) fn endpoints(&self) -> Vec<String> {
        client_addresses(&Vec::from_iter(self.machines.iter().map(|machine| machine.0.clone())), None)
    }
}
