//! [`Client`]: crate::Client
//! [`Error`]: crate::Error
//! [`Client::transaction`]: crate::Client::transaction
//! [`Transaction`]: crate::command::Transaction
//! [`Client::prefix`]: crate::Client::prefix
//! [`Scan`]: crate::Scan
//! [`Client::watch`]: crate::Client::watch
//! [`Watch`]: crate::Watch
//! [`Client::lock`]: crate::Client::lock
//! [`Lock`]: crate::Lock
//! [`Client::campaign`]: crate::Client::campaign
//! [`Client::lease`]: crate::Client::lease
//! [`Lease`]: crate::Lease
//! [`command`]: crate::command
//! [`protocol`]: crate::protocol
//! [`Client::with_connector`]: crate::Client::with_connector
//!
// Rustdoc uses the first definition of a link, so the links above replace those of README.md.
#![doc = include_str!("../README.md")]

#[cfg(feature = "authority")]
mod authority;
#[cfg(feature = "format")]
mod browsing;
mod client;
pub mod command;
mod connection;
#[cfg(feature = "tls")]
mod context;
mod error;
#[cfg(feature = "format")]
mod escape;
#[cfg(feature = "etcd")]
pub mod etcd;
#[cfg(feature = "format")]
pub mod format;
#[cfg(feature = "grpc")]
pub mod grpc;
#[cfg(feature = "format")]
mod input;
mod jitter;
#[cfg(feature = "format")]
pub mod jsonl;
pub mod layout;
#[cfg(feature = "manual")]
pub mod manual;
#[cfg(any(test, feature = "testing"))]
pub mod model;
mod options;
pub mod protocol;
mod response;
mod routing;
mod stall;
#[cfg(feature = "format")]
mod system_memory;
mod time;
#[cfg(feature = "format")]
mod undo;

pub use client::Client;
pub use client::lease::Lease;
pub use client::lock::Lock;
pub use client::scan::Scan;
pub use client::stamped::Stamped;
pub use client::watch::{Change, Update, Watch};
pub use command::expect::Expect;
pub use command::records::{Page, Record};
pub use connection::FRAME_LIMITS;
#[cfg(feature = "tls")]
pub use context::{Context, ContextError};
pub use error::{Cause, Error, NoEndpoints, NodeError, Problem, Rejection};
#[cfg(feature = "testing")]
pub use jitter::disable_jitter;
pub use options::Options;
pub use protocol::{Stamp, TimeError, Trigger};
pub use raft_net::connector::{BoxStream, ByteStream, Connector, TcpConnector};
#[cfg(feature = "tls")]
pub use raft_net::tls;
pub use response::{ReadOptions, Response, Versioned};

/// What `kvd` and `kvctl` share. It may change in any release.
#[doc(hidden)]
pub mod internal {
    pub use crate::connection::LONG_REPLY_LIMITS;

    #[cfg(feature = "authority")]
    pub mod authority {
        pub use crate::authority::*;
    }

    #[cfg(feature = "format")]
    pub mod browsing {
        pub use crate::browsing::*;
    }

    #[cfg(feature = "format")]
    pub mod escape {
        pub use crate::escape::*;
    }

    #[cfg(feature = "format")]
    pub mod input {
        pub use crate::input::*;
    }

    pub mod stall {
        pub use crate::stall::*;
    }

    #[cfg(feature = "format")]
    pub mod system_memory {
        pub use crate::system_memory::*;
    }

    pub mod time {
        pub use crate::time::*;
    }

    #[cfg(feature = "format")]
    pub mod undo {
        pub use crate::undo::*;
    }
}
