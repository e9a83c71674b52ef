//! [`preamble`]: crate::preamble
//! [frames]: crate::frame
//!
// Rustdoc uses the first definition of a link, so the links above replace those of README.md.
#![doc = include_str!("../README.md")]

#[cfg(feature = "connector")]
pub mod connector;
pub mod frame;
mod host_port;
mod login;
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

/// What only kv-service and kv-client need. It may change in any release.
#[doc(hidden)]
pub mod internal {
    pub use crate::host_port::{bare_host, join_host_port, split_host_port, without_port};
    pub use crate::login::without_login;
    #[cfg(feature = "tls")]
    pub use crate::tls::expiries::expiries_in;
    #[cfg(feature = "tls")]
    pub use crate::tls::pem::{is_inline_pem, is_missing_pem, read_pem};
    #[cfg(feature = "tls")]
    pub use crate::tls::small_file::{read_small_file, shown_path};
}
