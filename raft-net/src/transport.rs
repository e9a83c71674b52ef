//! Connects nodes with each other. This module contains everything that needs raft-core and an async runtime.
//!
//! ```text
//!        node ──send──► lane_queue ─► link ──────────┐                 (one task per peer and lane)
//!         ▲                                          ├─ handshake ─ framed_stream ─ connector ─ TCP
//!         └─events── incoming ◄──────────────────────┘                 (one task per incoming connection)
//! ```
//! A *lane* is a separate connection to a peer for one class of traffic. `shared` holds the state that the tasks have
//! in common: known nodes, connections and snapshot transfers.

mod adaptive_timeout;
mod backoff;
mod cancellation;
mod clone_detection;
mod clone_probe;
pub mod codec;
mod dialer;
mod dialing;
mod directory;
mod error;
mod framed_stream;
mod greeting;
pub mod handshake;
mod incoming;
mod keepalive;
mod lane_queue;
mod lineage;
mod link;
mod log_once;
mod net_transport;
mod options;
mod peer_stream;
mod peers;
mod pending_handshakes;
mod search;
mod shared;
mod snapshot_transfer;
mod statistics;

pub use backoff::BackoffBounds;
pub use clone_detection::{KnownAddresses, RefusedCopy};
pub use dialer::{Dialer, greet, open_stream};
pub use error::ConnectionError;
pub use greeting::{Greeting, answer_greetings};
pub use handshake::Local;
pub use lane_queue::LaneBounds;
pub use lineage::Lineage;
pub use net_transport::NetTransport;
pub use options::{ExtraOptions, GreetingObserver, Options, PeerConnectors};
pub use peer_stream::PeerStream;
pub use peers::{ForeignCaller, Peers};
pub use statistics::{PeerStatistics, Statistics, StatisticsByPeer};
