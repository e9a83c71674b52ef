//! Size, count and time limits for the service and the client port.
//!
//! Constants dictated by a protocol or format live with the code that implements it. Required relations between limits
//! are asserted at the end of each section. This module imports nothing from the crate, so relations to other modules'
//! constants are asserted in those modules. A test checks docs/sizing.md against these values.
//!
//! Names consist of a prefix, a subject and a unit. The prefix is `MAX_` or `MIN_` for a bound, `INITIAL_` for an
//! adaptive value, and `DEFAULT_` for one that a setting or request can override. The units are:
//!
//! | ending | meaning |
//! |---|---|
//! | `_BYTES` | a size; `_COST_BYTES` and `_COST_PER_…` are estimates that the memory budget charges |
//! | a plural, with an optional `_PER_…` | a count; a *turn* is the work of a task before it yields |
//! | `_TIMEOUT` | a `Duration` after which the node stops waiting |
//! | `_INTERVAL` | a `Duration` between two runs of periodic work |
//! | `_BACKOFF` | a `Duration` before the next attempt |
//! | `_TIME` | any other `Duration` |
//! | `_SECONDS`, `_MS` | a time that a message carries as a number |
//! | `_FRAME_LIMITS`, `_PERMITS` | a [`FrameLimits`], a [`PermitLimits`] |
//!
//! Other modules import limits from here and must not alias them.

pub(crate) mod connections;
pub(crate) mod eviction;
pub(crate) mod guards;
pub(crate) mod shutdown;
#[cfg(test)]
mod tests;
pub(crate) mod top;
pub(crate) mod watches;
pub(crate) mod websocket;
pub(crate) mod windows;

use std::time::Duration;

use kv_client::FRAME_LIMITS;
use kv_client::command::{Limits, MAX_RESULT_BYTES};
use raft_net::frame::{FrameLimits, HEADER_BYTES};

// --- The memory budget ---

/// The default of `--history-size`.
pub(crate) const DEFAULT_HISTORY_BYTES: u64 = 256 << 20;

/// The share of the budget that large requests cannot use. The total budget is `--request-memory` plus this.
pub(crate) const BUDGET_RESERVE_BYTES: usize = 64 << 20;

/// Memory guaranteed to each connection even if the budget is exhausted. The connection gets this much for its
/// requests, and the same again for its streams.
pub(crate) const GUARANTEED_CONNECTION_BYTES: usize = 16 << 10;

/// When the budget is nearly exhausted, only connections holding at most this much can reserve more.
pub(crate) const MAX_SMALL_CONNECTION_BYTES: usize = 256 << 10;

/// The largest reservation that is considered *small*. Larger reservations must leave headroom for small ones.
pub(crate) const MAX_SMALL_RESERVATION_BYTES: usize = 8 << 10;

/// Total memory for large requests from unauthenticated clients.
pub(crate) const MAX_ANONYMOUS_REQUEST_BYTES: usize = 32 << 20;

/// Under memory pressure, a request larger than this must reserve its full size before the node reads the rest.
pub(crate) const MAX_UNRESERVED_REQUEST_BYTES: usize = 64 << 10;

/// The size to reserve for a large request whose length the client did not declare.
pub(crate) const DEFAULT_EXPECTED_REQUEST_BYTES: usize = 1 << 20;

/// Initial backoff for a connection or read that is waiting for memory.
pub(crate) const INITIAL_MEMORY_BACKOFF: Duration = Duration::from_millis(1);

/// Maximum backoff for a connection that is waiting for memory.
pub(crate) const MAX_MEMORY_BACKOFF: Duration = Duration::from_millis(100);

// A small request runs even if the budget is used up.
const _: () = assert!(GUARANTEED_CONNECTION_BYTES >= MAX_SMALL_RESERVATION_BYTES);

// A frame waits until its full size is reserved, so the largest frame must fit or it would wait forever.
const _: () = assert!(MAX_ANONYMOUS_REQUEST_BYTES >= MAX_REQUEST_FRAME_BYTES);

// --- What the budget charges ---

/// The buffers of an HTTP/2 call with a small request and a small response.
pub(crate) const HTTP2_CALL_COST_BYTES: usize = 2 << 10;

/// The state of a gzip decoder.
pub(crate) const GZIP_DECODER_COST_BYTES: usize = 80 << 10;

/// Overhead of field names and numbers in a JSON-encoded event.
pub(crate) const JSON_EVENT_COST_BYTES: usize = 200;

/// Decoded events need about this many times the memory of their records.
pub(crate) const DECODED_COST_PER_RECORD_BYTE: usize = 3;

/// Size limit for a decoded chunk of a revision's events. Only a single event can exceed it, and such an event shares
/// its record's memory.
pub(crate) const MAX_DECODED_PART_BYTES: usize = 1 << 20;

/// Approximate overhead of a running request, excluding its payload.
pub(crate) const REQUEST_COST_BYTES: usize = 1 << 10;

/// Approximate store growth per operation, excluding the key and value.
pub(crate) const CHANGE_COST_BYTES: u64 = 256;

/// Approximate number of copies of a large result that exist while it is built, converted and encoded.
pub(crate) const RESULT_COST_PER_BYTE: u64 = 4;

/// The approximate overhead per record in large results.
pub(crate) const RESULT_RECORD_COST_BYTES: u64 = 400;

/// The approximate memory of a task that serves one request.
pub(crate) const TASK_COST_BYTES: usize = 2 << 10;

/// The approximate memory of a waiting watch request, besides the request itself.
pub(crate) const WATCH_POLL_COST_BYTES: usize = 2 << 10;

/// The approximate memory of an open stream, besides the future of its handler.
pub(crate) const STREAM_COST_BYTES: usize = 6 << 10;

/// The approximate memory that one watch uses. The watched keys are counted separately.
pub(crate) const WATCH_COST_BYTES: usize = 1 << 10;

/// The approximate memory of a candidate that waits for a lock or an election, besides its request.
pub(crate) const CANDIDATE_COST_BYTES: usize = 4 << 10;

/// Approximate memory per lease renewal in a batch, including its response.
pub(crate) const RENEWAL_COST_BYTES: usize = 160;

/// Approximate memory per decoded transaction *part* (a comparison or an operation), including its result.
pub(crate) const TXN_PART_COST_BYTES: usize = 512;

/// The number of transaction parts included in a request's base cost.
pub(crate) const MAX_UNCHARGED_TXN_PARTS: usize = 8;

/// The number of request bytes included in a call's base cost.
pub(crate) const MAX_UNCHARGED_REQUEST_BYTES: usize = 1 << 10;

/// Responses smaller than this are included in the call's base cost.
pub(crate) const MIN_CHARGED_RESPONSE_BYTES: usize = 1 << 10;

// A connection can open a watch even if the budget is used up.
const _: () = assert!(STREAM_COST_BYTES + WATCH_COST_BYTES < GUARANTEED_CONNECTION_BYTES);

// --- Unread responses ---

/// A stream (an etcd API call or a native connection) stops producing responses while more than this is unread. The limit
/// is low so that events for slow watchers stay in the history instead of being buffered.
pub(crate) const MAX_UNREAD_BYTES: usize = 64 << 10;

/// How often to check how much memory a copy of the store is retaining.
pub(crate) const COPY_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Per-connection limit on the memory reserved for the results of in-flight writes. Further writes that return values
/// must wait. Actual results can exceed their reservations, so the budget alone would admit too many writes.
pub(crate) const MAX_EXPECTED_RESULT_BYTES: usize = 24 << 20;

/// The memory that the first write of a connection reserves for its results.
pub(crate) const INITIAL_RESULT_RESERVATION_BYTES: usize = 1 << 20;

/// Lower bound for later reservations, which adapt to the size of recent results.
pub(crate) const MIN_RESULT_RESERVATION_BYTES: usize = 128 << 10;

/// Upper bound for a write's reservation: the native protocol's maximum result size.
pub(crate) const MAX_RESULT_RESERVATION_BYTES: usize = MAX_RESULT_BYTES;

/// Per-connection limit on concurrent retries of reads that ran out of memory.
pub(crate) const MAX_READ_RETRIES_PER_CONNECTION: usize = 8;

/// Maximum backoff before retrying a request that had no effect.
pub(crate) const MAX_RETRY_BACKOFF: Duration = Duration::from_millis(200);

/// How long a call that holds old versions of keys waits for a client that has stopped reading.
pub(crate) const UNREAD_RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

// `clamp` panics otherwise.
const _: () = assert!(MIN_RESULT_RESERVATION_BYTES <= MAX_RESULT_RESERVATION_BYTES);

// --- Connections ---

/// Backoff after a failed `accept`, for example because of too many open files.
pub(crate) const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// A node that is out of memory still accepts connections until this many are open. When it closes connections to free
/// memory, it keeps at least half this number.
pub(crate) const MIN_CONNECTIONS_WITHOUT_MEMORY: u32 = 128;

/// The maximum lifetime of a connection that is restricted to health checks. The number of connections is
/// limited, so long-lived restricted connections could lock out other clients.
pub(crate) const RESTRICTED_CONNECTION_TIMEOUT: Duration = Duration::from_secs(5);

/// The timeout for the client's hello message.
pub(crate) const HELLO_TIMEOUT: Duration = Duration::from_secs(5);

/// The node closes a native connection if a partly received frame or a pending write makes no progress for this
/// long.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// Timeout for receiving a complete unary request or native frame. For a frame, it starts once memory is reserved.
pub(crate) const REQUEST_ARRIVAL_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a closing connection waits for the client to close its side. It must exceed the RTT, because an earlier
/// close can reset the connection and discard the last responses.
pub(crate) const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Read buffer size for an idle connection.
pub(crate) const IDLE_READ_BUFFER_BYTES: usize = 16 << 10;

/// Read buffer size for a busy connection.
pub(crate) const READ_BUFFER_BYTES: usize = 64 << 10;

// --- The native protocol ---

/// The maximum number of unanswered requests on one connection. At this limit, the node stops reading from
/// the connection until it has answered a request.
pub(crate) const MAX_REQUESTS_PER_CONNECTION: usize = 1024;

/// The limits for the client's hello message.
pub(crate) const HELLO_FRAME_LIMITS: FrameLimits = FrameLimits { head_bytes: 4 << 10, tail_bytes: 0 };

/// The limits for request frames. The tail of a frame holds the command, and may be twice as long as the
/// protocol allows. This lets the node read an oversized command and answer it with an error. If the tail is
/// even longer, the node closes the connection.
pub(crate) const REQUEST_FRAME_LIMITS: FrameLimits =
    FrameLimits { head_bytes: FRAME_LIMITS.head_bytes, tail_bytes: 2 * FRAME_LIMITS.tail_bytes };

/// The maximum length of a client's frame. `--request-memory` must be at least this large.
pub(crate) const MAX_REQUEST_FRAME_BYTES: usize =
    HEADER_BYTES + REQUEST_FRAME_LIMITS.head_bytes as usize + REQUEST_FRAME_LIMITS.tail_bytes as usize;

/// The maximum size of a write buffer that a connection keeps after use.
pub(crate) const MAX_IDLE_WRITE_BUFFER_BYTES: usize = 16 << 10;

// --- HTTP ---

pub(crate) const MAX_HTTP_HEADER_BYTES: usize = 16 << 10;

/// The default of `--max-concurrent-streams`. It is high because some clients use one connection for everything,
/// and open a call for each watch and each waiting lock.
pub(crate) const DEFAULT_CALLS_PER_CONNECTION: usize = 1 << 14;

/// The maximum number of calls that a connection runs before yielding.
pub(crate) const MAX_CALLS_PER_TURN: usize = 256;

/// Streams stop adding output while this many bytes are waiting to be written to the socket.
pub(crate) const MAX_HTTP2_OUTPUT_BYTES: usize = 64 << 10;

/// The node pings a client that has been silent for one interval, and closes the connection after two.
pub(crate) const HTTP2_PING_INTERVAL: Duration = Duration::from_secs(20);

/// The node inserts a ping after sending this much data to a silent client. Pings queue behind data in the kernel's
/// buffers, so they must be interleaved with it for a slow reader to acknowledge them in time.
pub(crate) const MAX_UNCONFIRMED_BYTES: usize = 128 << 10;

/// The maximum number of uploads per connection that the node drains after responding early.
pub(crate) const MAX_DISCARDED_REQUESTS_PER_CONNECTION: usize = 1024;

// hyper panics if the buffer of an HTTP/1 connection is smaller.
const _: () = assert!(MAX_HTTP_HEADER_BYTES >= 8192);

// --- gRPC and JSON messages ---

/// A fully received request up to this size may wait for the memory needed to execute it.
pub(crate) const MAX_SMALL_MESSAGE_BYTES: usize = 4096;

/// A partly received gRPC message must grow by this much in each [`PARTIAL_MESSAGE_TIMEOUT`].
pub(crate) const MIN_MESSAGE_PROGRESS_BYTES: usize = 64 << 10;

/// The time in which the rest of a message, or its next [`MIN_MESSAGE_PROGRESS_BYTES`], must arrive.
pub(crate) const PARTIAL_MESSAGE_TIMEOUT: Duration = Duration::from_secs(20);

/// The maximum length of a request in a JSON stream.
pub(crate) const MAX_JSON_STREAM_MESSAGE_BYTES: usize = 64 << 10;

/// The maximum number of list items in a JSON message. Each takes far more memory parsed than as text.
pub(crate) const MAX_JSON_ITEMS: usize = Limits::WIDE.operations;

/// The largest JSON request that is parsed on the consensus thread.
pub(crate) const MAX_INLINE_JSON_BYTES: usize = 64 << 10;

/// Maximum input per decompression step. Needed because empty blocks take time but produce no output.
pub(crate) const GZIP_STEP_INPUT_BYTES: usize = 1 << 10;

/// Maximum output per decompression step.
pub(crate) const GZIP_STEP_OUTPUT_BYTES: usize = 32 << 10;

/// Maximum length of an error message, which could otherwise quote an arbitrarily large request.
pub(crate) const MAX_ERROR_TEXT_BYTES: usize = 512;

// In a JSON stream, `PARTIAL_MESSAGE_TIMEOUT` applies only to messages whose length lies between these two limits.
const _: () = assert!(MAX_SMALL_MESSAGE_BYTES < MAX_JSON_STREAM_MESSAGE_BYTES);

// --- Inline work, which runs on the consensus thread ---

/// The maximum number of connections that may run on the consensus thread. [`MAX_INLINE_ROUND_TIME`] alone is not enough,
/// because it excludes the cost of I/O events and of moving connections between threads.
pub(crate) const MAX_INLINE_CONNECTIONS: usize = 512;

/// Time budget for one round of polling connections. Once it is spent, the remaining connections move to the workers.
pub(crate) const MAX_INLINE_ROUND_TIME: Duration = Duration::from_millis(20);

/// A connection moves to the workers if a single poll takes this much CPU time.
pub(crate) const MAX_INLINE_POLL_TIME: Duration = Duration::from_micros(500);

/// After a slow poll, CPU time is measured for this many polls to tell an expensive connection from a preempted thread.
/// It is not measured all the time, because that takes a system call.
pub(crate) const MAX_MEASURED_POLLS: u8 = 8;

/// How long a connection stays on the workers after it has left the consensus thread.
pub(crate) const WORKER_STAY_TIME: Duration = Duration::from_millis(250);

/// The largest read-only transaction that is executed on the consensus thread.
pub(crate) const MAX_INLINE_COMMAND_BYTES: usize = 4 << 10;

/// The most comparisons and operations in a transaction that is decoded on the consensus thread.
pub(crate) const MAX_INLINE_TXN_PARTS: usize = 256;

/// The largest response that is converted to the etcd API's format on the consensus thread.
pub(crate) const MAX_INLINE_RESPONSE_BYTES: usize = 256 << 10;

/// The most keys or leases in a lease response that is built inline.
pub(crate) const MAX_INLINE_LEASE_ITEMS: u64 = 256;

// An expensive connection must hit its own limit before it uses up the round and displaces the others.
const _: () = assert!(MAX_INLINE_POLL_TIME.as_nanos() < MAX_INLINE_ROUND_TIME.as_nanos());

// --- Reads and writes ---

/// The longest timeout that a client can set for a request. If the node's default timeout is longer, the default is the
/// maximum instead.
pub(crate) const MAX_REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// The maximum margin that a node subtracts from a request's deadline, for example when forwarding it, so that the
/// client gets a specific response instead of a timeout.
pub(crate) const MAX_FORWARD_MARGIN_TIME: Duration = Duration::from_millis(100);

/// The maximum number of keys that a write's comparisons and reads may visit. Deletes are exempt, because a key can only
/// be deleted once, and because they are needed to free space in a full store.
pub(crate) const MAX_VISITS_PER_WRITE: u64 = 2_000_000;

/// Writes larger than this need [`LARGE_WRITE_PERMITS`].
pub(crate) const MAX_SMALL_WRITE_BYTES: usize = 4 << 10;

/// Initial size limit for unpaginated results. A read that exceeds it is retried with a higher limit.
pub(crate) const INITIAL_UNPAGED_RESULT_BYTES: usize = 4 << 20;

/// Hard size limit for unpaginated results, regardless of the budget.
pub(crate) const MAX_UNPAGED_RESULT_BYTES: usize = 1 << 30;

/// The maximum number of keys per page when streaming a large range.
pub(crate) const MAX_RANGE_KEYS_PER_TURN: usize = 500;

/// The most keys that a worker visits to find the length of a range response. It reads only their metadata, so this takes
/// about as long as encoding one page.
pub(crate) const MAX_QUICKLY_MEASURED_KEYS: usize = 4096;

/// Maximum size of a range page, unless it holds a single key. Each reader keeps one page until its client has read it.
/// The limit is above 80 KiB because the allocator can free buffers that large without involving the thread that
/// allocated them.
pub(crate) const MAX_RANGE_PAGE_BYTES: usize = 120 << 10;

/// Backoff before a lock or watch retries a failed step, for example during an election.
pub(crate) const FAILED_STEP_BACKOFF: Duration = Duration::from_millis(50);

/// The maximum number of backups that the node sends at the same time. Each one uses its own thread.
pub(crate) const MAX_BACKUPS_PER_NODE: usize = 2;

/// The size of a backup chunk, except for the last ones. Each chunk wakes three threads, so it is large, but gRPC clients
/// refuse messages above 4 MiB by default.
pub(crate) const BACKUP_CHUNK_BYTES: usize = 512 << 10;

// Unpaginated results may use a quarter of the budget, and the first attempt must fit even the smallest budget.
const _: () = assert!(INITIAL_UNPAGED_RESULT_BYTES <= BUDGET_RESERVE_BYTES / 4);

// --- Expensive work ---

/// How much work of one kind can run at the same time.
#[derive(Clone, Copy)]
pub(crate) struct PermitLimits {
    pub(crate) per_connection: usize,
    per_node: usize,
    per_worker: usize,
}

impl PermitLimits {
    const fn new(per_connection: usize, per_node: usize) -> Self {
        // A request can need all permits of its connection, and would wait forever if the node had fewer.
        assert!(0 < per_connection && per_connection <= per_node);
        Self { per_connection, per_node, per_worker: 0 }
    }

    /// Raises the per-node limit to at least this many permits per worker.
    const fn or_per_worker(self, per_worker: usize) -> Self {
        Self { per_worker, ..self }
    }

    pub(crate) fn per_node(self, workers: usize) -> usize {
        self.per_node.max(self.per_worker * workers)
    }
}

/// Memory required per worker. A worker runs up to eight reads at once, and their pages and encoding buffers may take
/// an eighth of this.
const MIN_MEMORY_PER_WORKER_BYTES: u64 = 128 << 20;

/// Returns how many workers the memory limit supports, which caps the default worker count. If more are configured, the
/// permit limits do not grow with them, and freed memory is not cached. The result is at least two, because the node's
/// memory headroom already covers two workers.
pub(crate) fn affordable_workers(memory_limit: u64) -> usize {
    usize::try_from(memory_limit / MIN_MEMORY_PER_WORKER_BYTES).unwrap_or(usize::MAX).max(2)
}

/// Reads that run on a worker.
pub(crate) const READ_PERMITS: PermitLimits = PermitLimits::new(4, 8).or_per_worker(8);

/// Reads that need their own thread. Very long reads have a second queue with the same limits.
pub(crate) const LONG_READ_PERMITS: PermitLimits = PermitLimits::new(1, 2).or_per_worker(1);

/// Large reads that a follower has forwarded and is waiting for.
pub(crate) const FORWARDED_READ_PERMITS: PermitLimits = PermitLimits::new(4, 1024);

/// Watches that read changes.
pub(crate) const WATCH_PERMITS: PermitLimits = PermitLimits::new(16, 1024);

/// Writes that read ranges. Such a write takes one permit per key that it visits, because its scan delays all later
/// writes.
pub(crate) const SCANNING_WRITE_PERMITS: PermitLimits = PermitLimits::new(10_000, 15_000);

/// Writes with large commands. Such a write takes one permit per byte.
pub(crate) const LARGE_WRITE_PERMITS: PermitLimits = PermitLimits::new(4 << 20, 16 << 20);

/// Writes that copy values. The copies are not charged to the quota until the entry is applied.
pub(crate) const COPYING_WRITE_PERMITS: PermitLimits = PermitLimits::new(96, 128);

/// Writes that return whole ranges, whose length is unknown until the entry is applied.
pub(crate) const LARGE_RESULT_PERMITS: PermitLimits = PermitLimits::new(1, 2);

// --- Leases ---

/// Generated lease IDs have 14 digits, because some JSON libraries, such as Lua's, preserve no more.
pub(crate) const MIN_GENERATED_LEASE_ID: u64 = 10_u64.pow(13);

/// The minimum lease TTL in the etcd API. Shorter TTLs are raised to this value.
pub(crate) const MIN_LEASE_TTL_SECONDS: i64 = 1;

/// The TTL of a lease that the node creates for a lock or election candidate without a lease.
pub(crate) const DEFAULT_CANDIDATE_TTL_MS: u64 = 60_000;

/// The maximum number of leases in a batch. The leader renews them in one iteration of its loop.
pub(crate) const MAX_RENEWALS_PER_BATCH: usize = 2048;

/// Fallback batch size when a stream cannot reserve memory for a full batch.
pub(crate) const MAX_RENEWALS_PER_SMALL_BATCH: usize = 32;

/// The maximum number of renewals that a stream reads ahead.
pub(crate) const MAX_WAITING_RENEWALS_PER_STREAM: usize = 8 * MAX_RENEWALS_PER_BATCH;

/// The delay before the next attempt to renew a lease.
pub(crate) const RENEWAL_BACKOFF: Duration = Duration::from_millis(5);

/// The maximum number of leases in a response. Only the last page is shorter.
pub(crate) const MAX_LEASES_PER_PAGE: usize = 30_000;

/// A page of a lease's keys is full once the keys reach this total size.
pub(crate) const MAX_LEASE_PAGE_BYTES: usize = 1 << 20;

/// Approximate limit on the total size of a lease's keys in an etcd API response.
pub(crate) const MAX_LEASE_KEYS_BYTES: usize = 32 << 20;

// A small batch must qualify as a small reservation, so that leases are still renewed when memory is short.
const _: () = assert!(MAX_RENEWALS_PER_SMALL_BATCH * RENEWAL_COST_BYTES <= MAX_SMALL_RESERVATION_BYTES);

// A page can overshoot its limit by one key and its length prefix, and must still fit in a frame.
const _: () = assert!(
    MAX_LEASE_PAGE_BYTES + size_of::<u16>() + Limits::WIDE.key_bytes <= FRAME_LIMITS.tail_bytes as usize
);

// --- Logins ---

/// PBKDF2 iterations for password hashing. A login takes a few tenths of a second.
pub(crate) const PASSWORD_HASH_ITERATIONS: u32 = 600_000;

/// The maximum number of logins queued for password hashing.
pub(crate) const MAX_WAITING_LOGINS: usize = 1024;

/// How many recently served logins the login queue tracks when deciding who goes next.
pub(crate) const MAX_RECENT_LOGINS: usize = 256;

pub(crate) const MAX_CACHED_LOGINS: usize = 10_000;

/// The maximum number of tokens whose last use is tracked, which takes about 5 MiB. The lifetime of an untracked token
/// counts from its login instead of its last use. A user's logins within the same second share a token.
pub(crate) const MAX_TRACKED_TOKENS: usize = 65_536;

/// How many tracked tokens are checked for expiry each time a token is added.
pub(crate) const MAX_TOKENS_PER_SWEEP: usize = 4;

/// The minimum time between two warnings about failed logins.
pub(crate) const LOGIN_WARNING_INTERVAL: Duration = Duration::from_secs(5);

/// How long a request waits for a newly started node to catch up with the current users and roles.
pub(crate) const ACCESS_CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

/// How often to check for changes to users and roles.
pub(crate) const ACCESS_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The minimum time between two snapshots that save the users and roles.
pub(crate) const ACCESS_SAVE_INTERVAL: Duration = Duration::from_secs(5);

// A stored hash with 0 iterations is a bcrypt hash.
const _: () = assert!(PASSWORD_HASH_ITERATIONS > 0);

// Expired tokens must be removed faster than new ones are added.
const _: () = assert!(MAX_TOKENS_PER_SWEEP > 1);

// --- Members and their health ---

/// How long to wait before reporting leader loss to etcd clients, or three election timeouts if that is longer. This
/// matches etcd, whose clients do not resume a watch after this error.
pub(crate) const NO_LEADER_TIMEOUT: Duration = Duration::from_secs(3);

/// How often to check that the node is still applying entries.
pub(crate) const APPLY_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// How long a status request waits for the store before omitting the store's data. The store is unavailable while another
/// thread is loading a snapshot or applying a slow entry.
pub(crate) const STORE_STATUS_TIMEOUT: Duration = Duration::from_millis(500);

/// The timeout for the status of another node. A long election timeout extends it.
pub(crate) const PEER_STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// Timeout for the leader to handle a new node's claim to a reserved member id. The claiming node waits longer.
pub(crate) const CLAIM_TIMEOUT: Duration = Duration::from_millis(1500);

/// Interval and timeout for the pings that measure peer round-trip times and compare clocks.
pub(crate) const PEER_PING_INTERVAL: Duration = Duration::from_secs(3);

/// The number of election timeouts without a leader after which the node requests the status of the other
/// members.
pub(crate) const MAX_LEADERLESS_ELECTION_TIMEOUTS: u32 = 3;

/// The minimum time between two requests for the status of the other members.
pub(crate) const REMOVAL_CHECK_INTERVAL: Duration = Duration::from_secs(3);

/// The same interval for a node whose own member list has just dropped it. TCP proxies send it clients until it knows.
pub(crate) const LEAVING_CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// Delay between retries of a membership change, and between checks of a learner's progress.
pub(crate) const MEMBER_CHANGE_BACKOFF: Duration = Duration::from_millis(10);

/// How long a starting node leaves clients in the listen backlog before telling them what it is waiting for.
pub(crate) const QUIET_START_TIME: Duration = Duration::from_secs(1);

/// Bounds on a port's connections during startup. Beyond its limit, a new connection replaces the oldest.
pub(crate) const MIN_CONNECTIONS_WHILE_STARTING: usize = 64;
pub(crate) const MAX_CONNECTIONS_WHILE_STARTING: usize = 1024;

/// The delay before a node retries recording its name and URLs in the cluster membership.
pub(crate) const PROFILE_PUBLISH_BACKOFF: Duration = Duration::from_secs(1);

/// The longest delay between a node's attempts to report the newest cluster version that it supports.
pub(crate) const VERSION_REPORT_BACKOFF: Duration = Duration::from_secs(1);

/// The maximum total length of the peer URLs of one member.
pub(crate) const MAX_PEER_URLS_BYTES: usize = 8 << 10;

// A node whose store is busy still reports its status before its peer stops waiting.
const _: () = assert!(STORE_STATUS_TIMEOUT.as_nanos() < PEER_STATUS_TIMEOUT.as_nanos());
