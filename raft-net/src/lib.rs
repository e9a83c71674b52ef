//! [`preamble`]: crate::preamble
//! [frames]: crate::frame
//!
// Rustdoc uses the first definition of a link, so the links above replace those of README.md.
#![doc = include_str!("../README.md")]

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
    BackoffBounds, ConnectionError, Dialer, ExtraOptions, ForeignCaller, Greeting, GreetingObserver,
    KnownAddresses, LaneBounds, Lineage, Local, NetTransport, Options, PeerConnectors, PeerStatistics,
    PeerStream, Peers, RefusedCopy, Statistics, StatisticsByPeer, answer_greetings, codec, greet, handshake,
    open_stream,
};

#[cfg(feature = "tls")]
/// What only kv-service and kv-client need. It may change in any release.
#[doc(hidden)]
pub mod internal {
    pub use crate::tls::expiries::expiries_in;
    pub use crate::tls::pem::{is_inline_pem, is_missing_pem, read_pem};
    pub use crate::tls::small_file::{read_small_file, shown_path};
}
