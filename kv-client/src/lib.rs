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

#[cfg(feature = "format")]
#[doc(hidden)]
pub mod browsing;
mod client;
pub mod command;
mod compat;
mod connection;
mod error;
#[cfg(feature = "format")]
#[doc(hidden)]
pub mod escape;
#[cfg(feature = "etcd")]
pub mod etcd;
#[cfg(feature = "format")]
pub mod format;
#[cfg(feature = "grpc")]
pub mod grpc;
#[cfg(feature = "format")]
#[doc(hidden)]
pub mod input;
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
#[doc(hidden)]
pub mod stall;
#[cfg(feature = "format")]
#[doc(hidden)]
pub mod system_memory;
#[cfg(feature = "format")]
#[doc(hidden)]
pub mod undo;

pub use client::Client;
pub use client::lease::Lease;
pub use client::lock::Lock;
pub use client::scan::Scan;
pub use client::watch::{Change, Update, Watch};
pub use command::expect::Expect;
pub use command::records::{Page, Record};
pub use connection::FRAME_LIMITS;
#[doc(hidden)]
pub use connection::{LONG_REPLY_LIMITS, frame_limits};
pub use error::{Cause, Error, NoEndpoints, NodeError, Problem, Rejection};
#[cfg(feature = "testing")]
pub use jitter::disable_jitter;
pub use options::Options;
pub use raft_net::connector::{BoxStream, ByteStream, Connector, TcpConnector};
#[cfg(feature = "tls")]
pub use raft_net::tls;
pub use response::{ReadOptions, Response, Versioned};

#[doc(hidden)]
#[expect(deprecated, reason = "old programs import the trait from here")]
pub use compat::KvStore;
