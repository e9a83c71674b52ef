//! Counters of the network traffic of one transport.

use raft_core::metrics::Counter;

/// Counters of one transport. Byte counts include the frames of all Raft messages, and the snapshot chunks.
#[derive(Debug, Default)]
pub struct Statistics {
    /// Messages written to the kernel.
    pub messages_sent: Counter,
    /// Messages delivered to the node.
    pub messages_received: Counter,
    /// Messages dropped because a queue was full or a connection ended.
    pub messages_dropped: Counter,
    /// Bytes written to the kernel.
    pub bytes_sent: Counter,
    /// Bytes received in frames.
    pub bytes_received: Counter,
    /// Writes of one or more messages. `messages_sent / writes` is the average number of messages per write.
    pub writes: Counter,
    /// Connections that this node opened.
    pub connects: Counter,
    /// Failed attempts to connect, including refusals by peers.
    pub connect_failures: Counter,
    /// Incoming connections that this node refused or that failed during the handshake.
    pub callers_refused: Counter,
}
