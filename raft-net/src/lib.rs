//! A framed TCP transport for raft-core.
//!
//! A stream starts with four bytes that identify its protocol ([`preamble`]). The rest of the stream consists
//! of [frames](frame). The modules `preamble` and `frame` do no I/O and need no Cargo feature.
//!
//! Feature `connector` adds traits that open and accept byte streams, and implements them for TCP. Feature
//! `tls` encrypts these streams.
//!
//! Feature `transport` (on by default) adds `NetTransport`, which implements raft-core's `Transport` over
//! byte streams:
//!
//! * Peers identify themselves in a versioned handshake. If a node refuses a connection, the error names both
//!   nodes and says what to do.
//! * A node opens one connection per peer and *lane* (kind of traffic: control, append or snapshot), so that
//!   bulk data never delays a heartbeat. Only the node that opened a connection sends Raft messages on it. A
//!   newer connection from the same node for the same lane replaces the older one.
//! * Queues have limits in messages and bytes. A message that does not fit is rejected at once. After a
//!   connection breaks, the node reconnects after a random pause, and resolves the peer's name again.
//! * Before delivering a message, the receiver checks the structure of its entries, and the checksums of
//!   payloads and snapshot chunks.
//! * An application can open its own byte streams to other nodes, over the same port (`open_stream`).
//! * Snapshots are sent in chunks on a connection of their own. The sender sends only as many chunks as the
//!   receiver has allowed. A transfer has no total time limit, but it fails if it makes no progress.

#[cfg(feature = "transport")]
mod compat;
#[cfg(feature = "connector")]
pub mod connector;
pub mod frame;
pub mod preamble;
#[cfg(feature = "tls")]
pub mod tls;
#[cfg(feature = "transport")]
mod transport;

#[cfg(feature = "transport")]
pub use transport::{
    BackoffBounds, ConnectionError, ExtraOptions, Greeting, LaneBounds, Local, NetTransport, Options,
    PeerStream, Statistics, codec, greet, handshake, open_stream,
};

#[cfg(feature = "transport")]
#[doc(hidden)]
pub use compat::Counter;
