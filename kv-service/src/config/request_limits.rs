//! The limits on the size of a request.

use kv_client::command::{Limits, MAX_COMMAND_BYTES, MAX_OPERATIONS, MAX_VALUE_BYTES};

/// Configurable limits, enforced by the node that receives the client's request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct RequestLimits {
    /// The maximum size of an etcd API write. If unset, the native protocol's limits apply.
    pub(crate) max_request_bytes: Option<usize>,
    /// The maximum number of operations in an etcd API transaction, counted as etcd does.
    pub(crate) max_txn_ops: Option<usize>,
}

impl RequestLimits {
    pub(crate) const MAX_REQUEST_BYTES: usize = Limits::WIDE.value_bytes;
    pub(crate) const MAX_TXN_OPS: usize = u16::MAX as usize;

    /// Maximum log entry size. It is not configurable, so any leader can accept whatever a follower forwards.
    pub(crate) const MAX_ENTRY_BYTES: usize = Limits::WIDE.command_bytes + crate::store::MAX_HEADER_BYTES;

    /// etcd accepts gRPC messages that exceed `--max-request-bytes` by up to this many bytes.
    pub(crate) const SLACK_BYTES: usize = 512 << 10;

    /// Maximum etcd API message size. Allows an extra third for base64 in JSON requests.
    pub(crate) fn message_bytes(self) -> usize {
        let bytes = self.max_request_bytes.map_or(0, |bytes| bytes + Self::SLACK_BYTES);
        bytes.max(MAX_COMMAND_BYTES) / 3 * 4 + (64 << 10)
    }

    /// Maximum JSON request size. Allows for field names in a transaction's three lists, which etcd does not count.
    pub(crate) fn json_bytes(self) -> usize {
        const BYTES_PER_ITEM: usize = 256;
        self.message_bytes() + (3 * self.txn_ops()).min(Limits::WIDE.operations) * BYTES_PER_ITEM
    }

    pub(crate) fn txn_ops(self) -> usize {
        self.max_txn_ops.unwrap_or(MAX_OPERATIONS).min(Self::MAX_TXN_OPS)
    }

    /// Returns the largest command limits (`Limits::WIDE`), reduced to the sizes that these settings allow.
    pub(crate) fn wide(self) -> Limits {
        let mut limits = Limits::WIDE;
        match self.max_request_bytes {
            Some(bytes) => limits.value_bytes = bytes.clamp(MAX_VALUE_BYTES, Self::MAX_REQUEST_BYTES),
            None => (limits.value_bytes, limits.command_bytes) = (MAX_VALUE_BYTES, MAX_COMMAND_BYTES),
        }
        limits
    }
}
