//! The limits of the service and of the client port: the sizes, counts and times that `kvd` chooses.
//!
//! A constant that a protocol or a format dictates stays with its code. This module imports nothing from the
//! crate, so a relation to a constant of another module is asserted there. All other relations that the code
//! relies on are at the end of their section. A test compares docs/sizing.md with these values.
//!
//! A bound starts with `MAX_` or `MIN_`. A value that adapts starts with `INITIAL_`, and one that a setting or
//! a request replaces starts with `DEFAULT_`. The subject follows, and then the unit:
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
//! Other modules import a limit from here, and give it no second name.

pub(crate) mod eviction;
pub(crate) mod guards;
#[cfg(test)]
mod tests;
pub(crate) mod top;
pub(crate) mod windows;

use std::time::Duration;

use kv_client::FRAME_LIMITS;
use kv_client::command::{Limits, MAX_RESULT_BYTES};
use raft_net::frame::{FrameLimits, HEADER_BYTES};

// --- The memory budget ---

/// The default of `--history-size`.
pub(crate) const DEFAULT_HISTORY_BYTES: u64 = 256 << 20;

/// The part of the budget that long requests cannot use. The budget is `--request-memory` plus this.
pub(crate) const BUDGET_RESERVE_BYTES: usize = 64 << 20;

/// Each connection gets this much for its calls, and again for its streams, even if the budget is used up.
pub(crate) const GUARANTEED_CONNECTION_BYTES: usize = 16 << 10;

/// Only connections that hold at most this many bytes can use the last part of the budget.
pub(crate) const MAX_SMALL_CONNECTION_BYTES: usize = 256 << 10;

/// A request that reserves at most this much is short. Long requests leave memory for short ones.
pub(crate) const MAX_SHORT_RESERVATION_BYTES: usize = 8 << 10;

/// The memory for the long requests of all clients that have not logged in.
pub(crate) const MAX_ANONYMOUS_REQUEST_BYTES: usize = 32 << 20;

/// Under pressure, a longer request reserves its whole length before the node reads on.
pub(crate) const MAX_UNRESERVED_REQUEST_BYTES: usize = 64 << 10;

/// The reservation of such a request if its client has announced no length.
pub(crate) const DEFAULT_EXPECTED_REQUEST_BYTES: usize = 1 << 20;

/// The first pause of a connection or a read that waits for memory.
pub(crate) const INITIAL_MEMORY_BACKOFF: Duration = Duration::from_millis(1);

/// The longest pause of a connection that waits for memory.
pub(crate) const MAX_MEMORY_BACKOFF: Duration = Duration::from_millis(100);

// A short request runs even if the budget is used up.
const _: () = assert!(GUARANTEED_CONNECTION_BYTES >= MAX_SHORT_RESERVATION_BYTES);

// A frame waits until its whole length is reserved, so a longer one would wait forever.
const _: () = assert!(MAX_ANONYMOUS_REQUEST_BYTES >= MAX_REQUEST_FRAME_BYTES);

// --- What the budget charges ---

/// The buffers of an HTTP/2 call with a short request and a short response.
pub(crate) const HTTP2_CALL_COST_BYTES: usize = 2 << 10;

/// The state of a gzip decoder.
pub(crate) const GZIP_DECODER_COST_BYTES: usize = 80 << 10;

/// The names and the numbers in the JSON text of an event.
pub(crate) const JSON_EVENT_COST_BYTES: usize = 200;

/// Decoded events need about this many times the memory of their records.
pub(crate) const DECODED_COST_PER_RECORD_BYTE: usize = 3;

/// A longer part of a revision has a single event, which shares the memory of its record.
pub(crate) const MAX_DECODED_PART_BYTES: usize = 1 << 20;

/// The approximate memory of a running request, besides its own bytes.
pub(crate) const REQUEST_COST_BYTES: usize = 1 << 10;

/// The approximate growth of the store by one operation, besides its key and its value.
pub(crate) const CHANGE_COST_BYTES: u64 = 256;

/// Long results exist about this many times while the node builds, converts and encodes them.
pub(crate) const RESULT_COST_PER_BYTE: u64 = 4;

/// The approximate overhead per record in long results.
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

/// The approximate memory of a renewal in a batch, with its response.
pub(crate) const RENEWAL_COST_BYTES: usize = 160;

/// The approximate memory of a decoded part of a transaction (a comparison or an operation) with its result.
pub(crate) const TXN_PART_COST_BYTES: usize = 512;

/// The memory of a request covers this many parts of a transaction.
pub(crate) const MAX_UNCHARGED_TXN_PARTS: usize = 8;

/// The memory of a call includes this many bytes of its request.
pub(crate) const MAX_UNCHARGED_REQUEST_BYTES: usize = 1 << 10;

/// Shorter responses are not counted, because the memory of their call includes them.
pub(crate) const MIN_CHARGED_RESPONSE_BYTES: usize = 1 << 10;

// A connection can open a watch even if the budget is used up.
const _: () = assert!(STREAM_COST_BYTES + WATCH_COST_BYTES < GUARANTEED_CONNECTION_BYTES);

// --- Unread responses ---

/// While a stream has more unread bytes than this, it produces no further response. A stream is a call of the etcd API,
/// or a native connection. The limit is low, so that the changes for many slow watches wait in the history.
pub(crate) const MAX_UNREAD_BYTES: usize = 64 << 10;

/// The time between two checks of the memory that a copy of the store keeps.
pub(crate) const COPY_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// A write that returns values waits while its connection's running writes have reserved this much for results. Actual
/// results can be larger, so the budget alone would admit too many writes.
pub(crate) const MAX_EXPECTED_RESULT_BYTES: usize = 24 << 20;

/// The memory that the first write of a connection reserves for its results.
pub(crate) const INITIAL_RESULT_RESERVATION_BYTES: usize = 1 << 20;

/// A later write reserves as much as recent results have needed, but at least this much.
pub(crate) const MIN_RESULT_RESERVATION_BYTES: usize = 128 << 10;

/// A write reserves no more than the longest results of the native protocol.
pub(crate) const MAX_RESULT_RESERVATION_BYTES: usize = MAX_RESULT_BYTES;

/// The maximum number of reads that a connection repeats at the same time for lack of memory.
pub(crate) const MAX_READ_RETRIES_PER_CONNECTION: usize = 8;

/// The longest pause before the node repeats a request that had no effect.
pub(crate) const MAX_RETRY_BACKOFF: Duration = Duration::from_millis(200);

/// How long a call that holds old versions of keys waits for a client that has stopped reading.
pub(crate) const UNREAD_RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

// `clamp` panics otherwise.
const _: () = assert!(MIN_RESULT_RESERVATION_BYTES <= MAX_RESULT_RESERVATION_BYTES);

// --- Connections ---

/// The pause before the next `accept` after one has failed, for example because of too many open files.
pub(crate) const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// A node that is out of memory still accepts this many connections, and evicts down to half as many.
pub(crate) const MIN_CONNECTIONS_WITHOUT_MEMORY: u32 = 128;

/// The maximum lifetime of a connection that is restricted to health checks. The number of connections is
/// limited, so long-lived restricted connections could lock out other clients.
pub(crate) const RESTRICTED_CONNECTION_TIMEOUT: Duration = Duration::from_secs(5);

/// The timeout for the client's hello message.
pub(crate) const HELLO_TIMEOUT: Duration = Duration::from_secs(5);

/// During a takeover, the node closes an HTTP/2 connection that sends no request within this time.
pub(crate) const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_millis(500);

/// The node closes a native connection if a partly received frame or a pending write makes no progress for this
/// long.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// The time in which a request must arrive completely: the only request of a call, or a native frame after
/// the node has reserved memory for it.
pub(crate) const REQUEST_ARRIVAL_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a closing connection waits for the client to close its side. It must exceed the RTT, because an earlier
/// close can reset the connection and discard the last responses.
pub(crate) const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The size of the buffer with which an idle connection waits.
pub(crate) const IDLE_READ_BUFFER_BYTES: usize = 16 << 10;

/// The size of the buffer for one read of a busy connection.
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

/// The maximum length of the headers of an HTTP request.
pub(crate) const MAX_HTTP_HEADER_BYTES: usize = 16 << 10;

/// The default of `--max-concurrent-streams`. It is high because some clients use one connection for everything,
/// and open a call for each watch and each waiting lock.
pub(crate) const DEFAULT_CALLS_PER_CONNECTION: usize = 1 << 14;

/// The maximum number of calls that run before the connection lets other tasks run.
pub(crate) const MAX_CALLS_PER_TURN: usize = 256;

/// No stream adds data while this many bytes wait for the socket.
pub(crate) const MAX_HTTP2_OUTPUT_BYTES: usize = 64 << 10;

/// After a whole interval without bytes from the client, the node sends a ping. After a second one, it closes
/// the connection.
pub(crate) const HTTP2_PING_INTERVAL: Duration = Duration::from_secs(20);

/// A ping follows this much data unless the client sends something. A ping waits behind the data in the buffers of the
/// kernel, so a slow reader must find pings between the data to show that it is alive.
pub(crate) const MAX_UNCONFIRMED_BYTES: usize = 128 << 10;

/// The maximum number of uploads per connection that the node drains after responding early.
pub(crate) const MAX_DISCARDED_REQUESTS_PER_CONNECTION: usize = 1024;

// hyper panics if the buffer of an HTTP/1 connection is smaller.
const _: () = assert!(MAX_HTTP_HEADER_BYTES >= 8192);

// --- Messages of gRPC and JSON ---

/// A complete request of at most this length waits for the memory that its execution needs.
pub(crate) const MAX_SHORT_MESSAGE_BYTES: usize = 4096;

/// A partly received gRPC message must grow by this much in each [`PARTIAL_MESSAGE_TIMEOUT`].
pub(crate) const MIN_MESSAGE_PROGRESS_BYTES: usize = 64 << 10;

/// The time in which the rest of a message, or its next [`MIN_MESSAGE_PROGRESS_BYTES`], must arrive.
pub(crate) const PARTIAL_MESSAGE_TIMEOUT: Duration = Duration::from_secs(20);

/// The maximum length of a request in a JSON stream.
pub(crate) const MAX_JSON_STREAM_MESSAGE_BYTES: usize = 64 << 10;

/// The maximum number of fields, items, objects and arrays in a message. Each of these parts needs much more
/// memory after parsing than as text. The largest transaction of the native protocol is within this limit.
pub(crate) const MAX_JSON_PARTS: usize = 50_000;

/// A step of decompression ends after this much input, because empty blocks take time without any output.
pub(crate) const GZIP_STEP_INPUT_BYTES: usize = 1 << 10;

/// A step of decompression also ends after this much output.
pub(crate) const GZIP_STEP_OUTPUT_BYTES: usize = 32 << 10;

/// The maximum length of the text of an error. The limit is needed because a text can quote a request of any
/// length.
pub(crate) const MAX_ERROR_TEXT_BYTES: usize = 512;

// In a JSON stream, `PARTIAL_MESSAGE_TIMEOUT` applies only between these lengths.
const _: () = assert!(MAX_SHORT_MESSAGE_BYTES < MAX_JSON_STREAM_MESSAGE_BYTES);

// --- Inline work, which runs on the consensus thread ---

/// Further connections never run on the consensus thread. Each event and each move of a connection costs that
/// thread time outside of [`MAX_INLINE_ROUND_TIME`], so their number needs a limit too.
pub(crate) const MAX_INLINE_CONNECTIONS: usize = 512;

/// All further connections of a round move to the workers after this time.
pub(crate) const MAX_INLINE_ROUND_TIME: Duration = Duration::from_millis(20);

/// A connection moves to the workers after a poll that needs this much CPU time.
pub(crate) const MAX_INLINE_POLL_TIME: Duration = Duration::from_micros(500);

/// Reading the CPU time is a system call. So the thread measures only this many polls of a connection, after one that
/// was slow: either the connection is expensive, or the thread was preempted.
pub(crate) const MAX_MEASURED_POLLS: u8 = 8;

/// How long a connection stays on the workers.
pub(crate) const WORKER_STAY_TIME: Duration = Duration::from_millis(250);

/// The consensus thread executes no read-only transaction that is longer than this.
pub(crate) const MAX_INLINE_COMMAND_BYTES: usize = 4 << 10;

/// The consensus thread decodes no transaction with more parts than this.
pub(crate) const MAX_INLINE_TXN_PARTS: usize = 256;

/// The consensus thread converts no response that is longer than this.
pub(crate) const MAX_INLINE_RESPONSE_BYTES: usize = 256 << 10;

/// A response about at most this many keys or leases needs no other thread.
pub(crate) const MAX_INLINE_LEASE_ITEMS: u64 = 64;

// An expensive connection moves alone, before it makes the other connections of its round move.
const _: () = assert!(MAX_INLINE_POLL_TIME.as_nanos() < MAX_INLINE_ROUND_TIME.as_nanos());

// --- Reads and writes ---

/// The longest timeout that a client can set for a request. If the node's default timeout is longer, the default is the
/// maximum instead.
pub(crate) const MAX_REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// A follower stops waiting up to this long before a request's deadline, so that the client gets a specific response
/// instead of a timeout.
pub(crate) const MAX_FORWARD_MARGIN_TIME: Duration = Duration::from_millis(100);

/// The maximum number of keys that the comparisons and reads of a write may visit. Deletes have no limit,
/// because they visit each key only once in its life, and because a full store needs them.
pub(crate) const MAX_VISITS_PER_WRITE: u64 = 2_000_000;

/// A write with a longer command needs [`LONG_WRITE_PERMITS`].
pub(crate) const MAX_SHORT_WRITE_BYTES: usize = 4 << 10;

/// The first limit for whole results. A read whose results are longer repeats with a higher limit.
pub(crate) const INITIAL_WHOLE_RESULT_BYTES: usize = 4 << 20;

/// The highest limit for whole results, whatever the budget.
pub(crate) const MAX_WHOLE_RESULT_BYTES: usize = 1 << 30;

/// The maximum number of keys that the node reads at once while it sends a long range.
pub(crate) const MAX_RANGE_KEYS_PER_TURN: u32 = 500;

/// The most bytes of such a page, unless it has a single key. Each reader holds one page until its client has read it.
/// Above 80 KiB, the allocator can release a block without the thread that has allocated it.
pub(crate) const MAX_RANGE_PAGE_BYTES: usize = 120 << 10;

/// The pause before a lock or a watch repeats a step that has failed, for example during an election.
pub(crate) const FAILED_STEP_BACKOFF: Duration = Duration::from_millis(50);

/// The maximum number of backups that the node sends at the same time. Each one uses its own thread.
pub(crate) const MAX_BACKUPS_PER_NODE: usize = 2;

/// The minimum length of one part of a backup, except for the last one.
pub(crate) const MIN_BACKUP_PART_BYTES: usize = 64 << 10;

// Whole results get at most a quarter of the budget, and the first attempt must fit the smallest budget.
const _: () = assert!(INITIAL_WHOLE_RESULT_BYTES <= BUDGET_RESERVE_BYTES / 4);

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

    /// Gives the node this many permits for each worker, if that is more.
    const fn or_per_worker(self, per_worker: usize) -> Self {
        Self { per_worker, ..self }
    }

    pub(crate) fn per_node(self, workers: usize) -> usize {
        self.per_node.max(self.per_worker * workers)
    }
}

/// Eight times the memory that a worker's eight concurrent reads need for their pages and encoding.
const MIN_MEMORY_PER_WORKER_BYTES: u64 = 128 << 20;

/// The maximum default number of workers. Additional workers get no permits and cache no freed memory. The headroom
/// covers the first two.
pub(crate) fn affordable_workers(memory_limit: u64) -> usize {
    usize::try_from(memory_limit / MIN_MEMORY_PER_WORKER_BYTES).unwrap_or(usize::MAX).max(2)
}

/// Reads that run on a worker.
pub(crate) const READ_PERMITS: PermitLimits = PermitLimits::new(4, 8).or_per_worker(8);

/// Reads that need their own thread. Very long reads have a second queue with the same limits.
pub(crate) const LONG_READ_PERMITS: PermitLimits = PermitLimits::new(1, 2).or_per_worker(1);

/// Long reads for which a follower waits.
pub(crate) const FORWARDED_READ_PERMITS: PermitLimits = PermitLimits::new(4, 1024);

/// Watches that read changes.
pub(crate) const WATCH_PERMITS: PermitLimits = PermitLimits::new(16, 1024);

/// Writes that read ranges, with one permit for each visited key. All later writes wait for them.
pub(crate) const SCANNING_WRITE_PERMITS: PermitLimits = PermitLimits::new(10_000, 15_000);

/// Writes with long commands, with one permit for each byte.
pub(crate) const LONG_WRITE_PERMITS: PermitLimits = PermitLimits::new(4 << 20, 16 << 20);

/// Writes that copy values. The quota includes the copies only after the entry is applied.
pub(crate) const COPYING_WRITE_PERMITS: PermitLimits = PermitLimits::new(96, 128);

/// Writes that return whole ranges, whose length is unknown until the entry is applied.
pub(crate) const LONG_RESULT_PERMITS: PermitLimits = PermitLimits::new(1, 2);

// --- Watches ---

/// The longest time for which a watch request waits for a change. This limit also ensures that the request of
/// a disconnected client does not wait indefinitely.
pub(crate) const MAX_WATCH_POLL_TIMEOUT: Duration = Duration::from_secs(10);

/// The first pause of a watch that waits for its client to read earlier responses.
pub(crate) const MIN_WATCH_BACKOFF: Duration = Duration::from_millis(20);

/// The pause of such a watch doubles up to this time.
pub(crate) const MAX_WATCH_BACKOFF: Duration = Duration::from_secs(1);

/// The maximum number of watches that read their changes before the stream lets other tasks run.
pub(crate) const MAX_WATCH_READS_PER_TURN: usize = 64;

/// The maximum number of requests of a watch stream that the node handles together.
pub(crate) const MAX_WATCH_REQUESTS_PER_BATCH: usize = 1024;

/// The default interval at which a watch without changes reports its progress, if the client has asked for
/// that.
pub(crate) const DEFAULT_PROGRESS_INTERVAL: Duration = Duration::from_secs(60);

/// The node raises a shorter interval of progress reports to this one, as etcd does.
pub(crate) const MIN_PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

/// The first pause before the node checks again whether it can send a requested progress report.
pub(crate) const MIN_PROGRESS_BACKOFF: Duration = Duration::from_millis(10);

/// That pause grows with the age of the request, because a watch of a future revision can delay the report
/// for any time.
pub(crate) const MAX_PROGRESS_BACKOFF: Duration = Duration::from_secs(1);

/// The check for a progress report visits all watches of the stream. A stream with at most this many also
/// checks after each of its steps.
pub(crate) const MAX_EAGER_PROGRESS_WATCHES: usize = 64;

// `clamp` panics otherwise.
const _: () = assert!(MIN_PROGRESS_BACKOFF.as_nanos() <= MAX_PROGRESS_BACKOFF.as_nanos());

// --- Leases ---

/// Generated lease IDs have 14 digits, because some JSON libraries, such as Lua's, preserve no more.
pub(crate) const MIN_CHOSEN_LEASE_ID: u64 = 10_u64.pow(13);

/// The minimum TTL of a lease of the etcd API. The node replaces a shorter time by this value.
pub(crate) const MIN_LEASE_TTL_SECONDS: i64 = 1;

/// The TTL of a lease that the node creates for a candidate without a lease.
pub(crate) const DEFAULT_CANDIDATE_TTL_MS: u64 = 60_000;

/// The maximum number of leases in a batch. The leader renews them in one iteration of its loop.
pub(crate) const MAX_RENEWALS_PER_BATCH: usize = 2048;

/// A stream renews this many leases at once if it gets no memory for a whole batch.
pub(crate) const MAX_RENEWALS_PER_SMALL_BATCH: usize = 32;

/// The maximum number of renewals that a stream reads ahead.
pub(crate) const MAX_WAITING_RENEWALS_PER_STREAM: usize = 8 * MAX_RENEWALS_PER_BATCH;

/// The pause before the next attempt to renew a lease.
pub(crate) const RENEWAL_BACKOFF: Duration = Duration::from_millis(5);

/// The maximum number of leases in a response.
pub(crate) const MAX_LEASES_PER_PAGE: usize = 30_000;

/// The node adds no more keys of a lease to a page once its keys have this total length.
pub(crate) const MAX_LEASE_PAGE_BYTES: usize = 1 << 20;

/// The approximate maximum length of all keys of a lease in a response of the etcd API.
pub(crate) const MAX_LEASE_KEYS_BYTES: usize = 32 << 20;

// A small batch counts as a short request, so leases are renewed during a shortage of memory.
const _: () = assert!(MAX_RENEWALS_PER_SMALL_BATCH * RENEWAL_COST_BYTES <= MAX_SHORT_RESERVATION_BYTES);

// The last key and its length can exceed a page, which must still fit into a frame.
const _: () = assert!(
    MAX_LEASE_PAGE_BYTES + size_of::<u16>() + Limits::WIDE.key_bytes <= FRAME_LIMITS.tail_bytes as usize
);

// --- Logins ---

/// The number of PBKDF2 iterations for the hash of a password. One login takes some tenths of a second.
pub(crate) const PASSWORD_HASH_ITERATIONS: u32 = 600_000;

/// The maximum number of clients that wait for the hash of a password.
pub(crate) const MAX_WAITING_LOGINS: usize = 64;

/// The number of past turns that the queue of logins remembers.
pub(crate) const MAX_REMEMBERED_LOGIN_TURNS: usize = 256;

/// The maximum number of remembered logins.
pub(crate) const MAX_REMEMBERED_LOGINS: usize = 10_000;

/// The maximum number of tokens whose use a node remembers, about 5 MiB. Further tokens expire by the time of
/// their login. All logins of a user within one second get the same token.
pub(crate) const MAX_REMEMBERED_TOKENS: usize = 65_536;

/// The number of remembered tokens that each new one examines for expiry.
pub(crate) const MAX_TOKENS_PER_SWEEP: usize = 4;

/// The minimum time between two warnings about failed logins.
pub(crate) const LOGIN_WARNING_INTERVAL: Duration = Duration::from_secs(5);

/// How long a request waits for a newly started node to catch up with the current users and roles.
pub(crate) const ACCESS_CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

/// The time between two checks whether the users and roles have changed.
pub(crate) const ACCESS_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The minimum time between two snapshots that save the users and roles.
pub(crate) const ACCESS_SAVE_INTERVAL: Duration = Duration::from_secs(5);

// A stored hash with 0 iterations is a bcrypt hash.
const _: () = assert!(PASSWORD_HASH_ITERATIONS > 0);

// Expired tokens must leave faster than new ones arrive.
const _: () = assert!(MAX_TOKENS_PER_SWEEP > 1);

// --- Members and their health ---

/// The node reports the loss of its leader to etcd clients after this time, or after three election timeouts
/// if these are longer. etcd waits as long, and its clients do not resume a watch after this error.
pub(crate) const NO_LEADER_TIMEOUT: Duration = Duration::from_secs(3);

/// The time between two checks whether the node applies entries.
pub(crate) const APPLY_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The timeout for reading the store. The store is not available while another thread loads a snapshot, or applies an
/// entry that takes long. After this timeout, the service sends the status without the data of the store.
pub(crate) const STORE_STATUS_TIMEOUT: Duration = Duration::from_millis(500);

/// The timeout for the status of another node. A long election timeout extends it.
pub(crate) const PEER_STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// The timeout for the leader's response to a claim. The claiming node waits longer.
pub(crate) const CLAIM_TIMEOUT: Duration = Duration::from_millis(1500);

/// The pause between two measurements of the round-trip times, and the timeout of each.
pub(crate) const PEER_PING_INTERVAL: Duration = Duration::from_secs(3);

/// The number of election timeouts without a leader after which the node requests the status of the other
/// members.
pub(crate) const MAX_SILENT_ELECTION_TIMEOUTS: u32 = 3;

/// The minimum time between two requests for the status of the other members.
pub(crate) const REMOVAL_CHECK_INTERVAL: Duration = Duration::from_secs(3);

/// The pause before a membership change is tried again, and between two checks of a learner.
pub(crate) const MEMBER_CHANGE_BACKOFF: Duration = Duration::from_millis(10);

/// How long a starting node leaves clients in the listen backlog before telling them what it is waiting for.
pub(crate) const QUIET_START_TIME: Duration = Duration::from_secs(1);

/// The connections of one port that a waiting node answers at once.
pub(crate) const MAX_CONNECTIONS_WHILE_WAITING: usize = 64;

/// The pause before a node tries again to publish its profile.
pub(crate) const PROFILE_PUBLISH_BACKOFF: Duration = Duration::from_secs(1);

/// The longest pause between two attempts to report the version.
pub(crate) const VERSION_REPORT_BACKOFF: Duration = Duration::from_secs(1);

/// The maximum total length of the peer URLs of one member.
pub(crate) const MAX_PEER_URLS_BYTES: usize = 8 << 10;

// A node whose store is busy still reports its status before its peer stops waiting.
const _: () = assert!(STORE_STATUS_TIMEOUT.as_nanos() < PEER_STATUS_TIMEOUT.as_nanos());
