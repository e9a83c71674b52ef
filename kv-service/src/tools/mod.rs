//! The subcommands of `kvd` that work on files instead of running a node.

pub mod inspect;
pub mod recover;
