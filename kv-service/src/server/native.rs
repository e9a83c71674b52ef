//! The native protocol, as [`kv_client::protocol`] defines it.
//!
//! ```text
//!  connection ─► requests ─► Service
//!      ▲                        │
//!      └──────── outbox ◄───────┘
//! ```

mod admission;
mod connection;
mod outbox;
mod requests;
#[cfg(test)]
mod tests;
mod waiting;

pub(super) use connection::Connection;
