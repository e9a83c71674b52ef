//! Transport options. The defaults suit a local network.

use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use raft_core::configuration::Configuration;
use raft_core::types::NodeId;
use tokio::sync::{mpsc, watch};

use crate::connector::Connector;
use crate::frame::FrameLimits;
use crate::transport::adaptive_timeout::AdaptiveTimeout;
use crate::transport::backoff::BackoffBounds;
use crate::transport::clone_detection::KnownAddresses;
use crate::transport::handshake::Hello;
use crate::transport::handshake::exchange::Timeouts;
use crate::transport::lane_queue::LaneBounds;
use crate::transport::lineage::Lineage;
use crate::transport::peer_stream::PeerStream;

/// Limits and timeouts of a [`NetTransport`](crate::NetTransport).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Options {
    /// Maximum frame size. Use the same limits on every node. The limit of a frame's payload
    /// (`limits.tail_bytes`) must be large enough for the largest AppendEntries that the core sends, and for
    /// a snapshot chunk.
    pub limits: FrameLimits,
    /// Limits of each peer's queue for control messages (all messages except `AppendEntries` and `RepairResponse`).
    pub control: LaneBounds,
    /// Limits of each peer's queue for `AppendEntries` and `RepairResponse` messages.
    pub append: LaneBounds,
    /// Timeout for connecting to one address, and separately for the handshake. While handshakes are slow, the timeout
    /// grows to at most four times this value. The DNS timeout is 30 s.
    pub handshake_timeout: Duration,
    /// How long a write or snapshot transfer may stall before the connection fails. This is also how long the sender
    /// tries to reconnect after an interrupted snapshot transfer. The keepalive timeout is half this value, with a
    /// minimum of 8 s.
    pub stall_timeout: Duration,
    /// Delays between connection attempts.
    pub backoff: BackoffBounds,
    /// Seed for the jitter of `backoff`. The transport combines the seed with the node's id.
    pub jitter_seed: u64,
    /// Maximum number of snapshot chunks that a sender may have in flight to this node. This bounds both the receiver's
    /// memory use and the data transferred per round trip.
    pub snapshot_window: u32,
    /// Maximum number of incoming connections. Further connections wait in the backlog of the operating
    /// system. The value must be at least `max_pending_handshakes` plus four for each peer (one per kind of
    /// connection, see `Lane`).
    pub max_incoming: usize,
    /// Maximum number of incoming connections without a completed handshake. At the limit, the transport
    /// closes the oldest of them when a new one arrives.
    pub max_pending_handshakes: usize,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            limits: FrameLimits { head_bytes: 4 << 20, tail_bytes: 64 << 20 },
            control: LaneBounds { messages: 4096, bytes: 1 << 20 },
            append: LaneBounds { messages: 4096, bytes: 64 << 20 },
            handshake_timeout: Duration::from_secs(3),
            stall_timeout: Duration::from_secs(10),
            backoff: BackoffBounds { shortest: Duration::from_millis(50), longest: Duration::from_secs(1) },
            jitter_seed: 0,
            snapshot_window: 32,
            max_incoming: 256,
            max_pending_handshakes: 64,
        }
    }
}

impl Options {
    pub(crate) fn timeouts(&self) -> Timeouts {
        Timeouts { handshake: AdaptiveTimeout::new(self.handshake_timeout), stall: self.stall_timeout }
    }
}

/// Additional options for a [`NetTransport`](crate::NetTransport). Unlike [`Options`], this type may gain fields, so
/// start from the default and set the fields that you need.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ExtraOptions {
    /// Receives the streams that other nodes open with [`open_stream`](crate::open_stream). The transport closes a stream
    /// if this is `None` or the channel is full.
    pub streams: Option<mpsc::Sender<PeerStream>>,
    /// Whether a member needs a valid certificate to announce an address that is not in the configuration. Set this if
    /// the connector uses TLS, but the listener does not require client certificates.
    pub addresses_need_certificate: bool,
    /// Chooses the connector for each peer. If this is set, the transport uses its default connector only to find out
    /// which nodes run at the addresses in `Local::join`.
    pub connectors: Option<Arc<dyn PeerConnectors>>,
    /// The state of clone detection, which refuses a process that runs on a copy of a member's data directory. The
    /// transport reads the initial value from this channel and publishes every change. Persist the value, so that
    /// clones stay refused after a restart.
    pub places: Option<watch::Sender<KnownAddresses>>,
    /// The data directory's ancestry, read and published like [`places`](Self::places). Store it in the data directory
    /// and [record each clean shutdown](Lineage::record_stop), so that a member can move to an address where its clone
    /// was detected.
    pub lineage: Option<watch::Sender<Lineage>>,
    /// Returns a member's additional addresses, for example from its note (application metadata) in the configuration.
    /// They are tried after its configured address.
    pub other_addresses: fn(&Configuration, NodeId) -> Vec<String>,
    /// Sees each greeting, and adds to its answer.
    pub greetings: Option<Arc<dyn GreetingObserver>>,
}

/// Lets a running node tell callers about a state that changes, and learn who has heard which state.
pub trait GreetingObserver: Debug + Send + Sync {
    /// Returns the items to append to [`Local::join`](crate::Local::join) in the answer to `caller`. An item needs a
    /// space, so that it does not pass for an address. The transport holds its lock meanwhile, so this must not block.
    fn greeted(&self, caller: &Hello) -> Vec<String>;
}

/// Lets the configuration decide how a transport connects to each peer, for example with or without TLS.
pub trait PeerConnectors: Debug + Send + Sync {
    /// Receives each new configuration, before the transport connects to its members.
    fn follow(&self, configuration: &Arc<Configuration>);

    /// Returns the connector for the next attempt to reach `peer`, at any of its addresses.
    fn connector(self: Arc<Self>, peer: NodeId) -> Arc<dyn Connector>;
}

impl Default for ExtraOptions {
    fn default() -> Self {
        Self {
            streams: None,
            addresses_need_certificate: false,
            connectors: None,
            places: None,
            lineage: None,
            other_addresses: |_, _| Vec::new(),
            greetings: None,
        }
    }
}
