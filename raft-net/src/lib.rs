//! [`preamble`]: crate::preamble
//! [frames]: crate::frame
//!
// Rustdoc uses the first definition of a link, so the links above replace those of README.md.
#![doc = include_str!("../README.md")]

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
    BackoffBounds, ConnectionError, Dialer, ExtraOptions, ForeignCaller, Greeting, LaneBounds, Lineage,
    Local, NetTransport, Options, PeerConnectors, PeerStatistics, PeerStream, Peers, Places, RefusedCopy,
    Statistics, StatisticsByPeer, answer_greetings, codec, greet, handshake, open_stream,
};

#[cfg(feature = "transport")]
#[doc(hidden)]
pub use compat::Counter;
