//! Limits for moving clients to other members, and for closing the connections that they do not use.

use std::time::Duration;

/// How long a node that cannot serve a gRPC client delays each of its attempts. The 100 attempts of etcd's Go client then
/// last a minute. The time must exceed the 250 ms after which gRPC's C library tries its next endpoint, and stay well
/// below the 1 s timeout of Kubernetes' probes and the 2 s in which `etcdctl` must connect and log in.
pub(crate) const RETRY_PACING_TIME: Duration = Duration::from_millis(600);

/// How long the node completes no gRPC channel from an address whose call it has refused. The repeated call must not come
/// back within the longest deadline.
pub(crate) const SHED_ADDRESS_TIME: Duration = super::MAX_REQUEST_TIMEOUT;

/// How long such a channel waits for a joining node before it fails. gRPC's C library gives up after the same time, whereas
/// its Java library tries no other endpoint until then.
pub(crate) const MAX_CHANNEL_DELAY_TIME: Duration = Duration::from_secs(20);

/// The maximum number of such addresses that the node remembers.
pub(crate) const MAX_SHED_ADDRESSES: usize = 10_000;

/// The timeout for an HTTP/1 request's headers, from their first byte. A crowded node also closes a connection that has
/// been idle for this long.
pub(crate) const HTTP_HEADER_TIMEOUT: Duration = Duration::from_secs(30);
