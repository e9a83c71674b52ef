//! Commands, protocol and client of the replicated key-value store.
//!
//! ```no_run
//! use kv_client::{Client, Options};
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let client = Client::new(["127.0.0.1:7101"], Options::default())?;
//! client.put("greeting", "hello").await?;
//! let found = client.get("greeting").await?;
//! assert_eq!(found.value.expect("it was just put").bytes, "hello");
//! client.close().await?;
//! # Ok(())
//! # }
//! ```
//!
//! * [`Client`] sends requests to the leader, and repeats a failed request until its time limit.
//!   Each write is applied exactly once, even if the client sends it several times. The [`Error`]
//!   of a failed write states whether the write may have been applied.
//! * [`Client::transaction`] runs a [`Transaction`](command::Transaction), whose comparisons decide which
//!   operations the store runs. [`Client::prefix`] returns a [`Scan`], which reads all keys with a prefix.
//! * [`Client::watch`] returns a [`Watch`], which receives the changes of a key. After a lost
//!   connection, the watch resumes without missing a change.
//! * [`Client::lock`] takes a [`Lock`], and [`Client::campaign`] elects a leader. [`Client::lease`]
//!   creates a [`Lease`], whose keys the store deletes when the client stops.
//! * The modules [`command`] and [`protocol`] define the messages, for programs that implement a
//!   server or another client.
//!
//! The feature `tls` adds encrypted connections: pass a [`TlsConnector`](tls::TlsConnector) to
//! [`Client::with_connector`]. The feature `cli` adds the program `kvctl` and its dependencies. The
//! feature `format` adds the output formats that `kvctl` and `kvd` share, as the modules `format` and
//! `jsonl`. The feature `manual` adds the module `manual`, which writes the man pages of both programs.
//! The feature `etcd` adds the messages of the etcd API, and the feature `grpc` a client for them. The
//! feature `testing` adds the module `model`, a simple implementation of the store.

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

pub use client::Client;
pub use client::lease::Lease;
pub use client::lock::Lock;
pub use client::scan::Scan;
pub use client::watch::{Change, Update, Watch};
pub use command::expect::Expect;
pub use command::records::{Page, Record};
pub use connection::FRAME_LIMITS;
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
