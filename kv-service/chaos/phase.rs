//! The measurements from one phase of the isolation test, in which a client sends one kind of abusive traffic
//! (*noise*).

use std::fmt;
use std::time::Duration;

pub(crate) const MIB: u64 = 1 << 20;

#[derive(Clone, Debug, Default)]
pub(crate) struct Phase {
    pub(crate) kind: String,
    /// The name and the role of the node that receives the noise.
    pub(crate) target: String,
    pub(crate) duration: Duration,
    /// The number of requests that the noisy client has begun.
    pub(crate) sent: usize,
    /// The number of terms that have begun during the phase.
    pub(crate) terms: u64,
    /// The number of times that the program has moved leadership.
    pub(crate) transfers: u64,
    /// The clients whose lease has ended although they renewed it.
    pub(crate) lost_leases: Vec<String>,
    /// The longest time that a well-behaved client has needed for a put.
    pub(crate) longest_put: Duration,
    pub(crate) memory: Vec<Memory>,
    /// The steps that must succeed, but have failed.
    pub(crate) failures: Vec<String>,
}

/// The memory of a node, in bytes. The allocator keeps freed memory for a while, so `data` and `connections`
/// are the highest values since the start of the node.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Memory {
    /// The resident memory before the first noise.
    pub(crate) idle: u64,
    /// The highest resident memory during the phase.
    pub(crate) peak: u64,
    /// The size of the keys, values, leases and history, as the quota counts it.
    pub(crate) data: u64,
    /// The value of `--request-memory`.
    pub(crate) budget: u64,
    pub(crate) connections: u64,
}

impl Memory {
    /// Returns the resident memory that docs/sizing.md states, with 100 MiB of slack for the allocator.
    pub(crate) const fn allowed(&self) -> u64 {
        let clients = self.budget + 64 * MIB + self.connections * (64 << 10);
        self.idle + 2 * self.data + clients + 100 * MIB
    }
}

impl fmt::Display for Phase {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { kind, target, duration, sent, longest_put, .. } = self;
        let fullest = self.memory.iter().max_by_key(|memory| memory.peak * 1000 / memory.allowed());
        let (peak, allowed) = fullest.map_or((0, 0), |memory| (memory.peak / MIB, memory.allowed() / MIB));
        write!(out, "{kind} at {target}: {sent} requests in {:.1} s, ", duration.as_secs_f64())?;
        write!(out, "{peak} of {allowed} MiB, longest quiet put {} ms", longest_put.as_millis())
    }
}
