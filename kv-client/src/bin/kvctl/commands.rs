//! The subcommands, with one module for each group.

pub(crate) mod access;
pub(crate) mod apply;
pub(crate) mod bench;
pub(crate) mod cert;
pub(crate) mod context;
pub(crate) mod doctor;
pub(crate) mod export;
pub(crate) mod health;
pub(crate) mod history;
pub(crate) mod import;
pub(crate) mod leader;
pub(crate) mod lease;
pub(crate) mod lock;
pub(crate) mod ls;
pub(crate) mod member;
pub(crate) mod read;
pub(crate) mod snapshot;
pub(crate) mod status;
pub(crate) mod top;
pub(crate) mod txn;
pub(crate) mod undo;
pub(crate) mod upgrade;
pub(crate) mod watch;
pub(crate) mod write;
