//! The subcommands. Each file defines the arguments and the function `run`.

pub(crate) mod bench;
pub(crate) mod bugs;
pub(crate) mod campaign;
pub(crate) mod chaos;
pub(crate) mod clients;
pub(crate) mod cluster_down;
pub(crate) mod cluster_status;
pub(crate) mod cluster_up;
pub(crate) mod conformance;
pub(crate) mod cont;
pub(crate) mod crate_files;
pub(crate) mod env;
pub(crate) mod fuzz;
pub(crate) mod kill;
pub(crate) mod library;
pub(crate) mod lint;
pub(crate) mod outages;
pub(crate) mod package;
pub(crate) mod release;
pub(crate) mod restart;
pub(crate) mod sim;
pub(crate) mod stop;
pub(crate) mod test;
pub(crate) mod tidy;
pub(crate) mod upgrade;
