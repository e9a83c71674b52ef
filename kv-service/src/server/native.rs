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
mod pending;
mod requests;
#[cfg(test)]
mod tests;

pub(super) use connection::Connection;
