//! The bounds that keep the model checker's state space finite.

/// The events that an exploration allows, and how often they can happen.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Bounds {
    /// The initial number of voters, at most 5. If `changes` is nonzero, the limit is 4, because one more node can
    /// join.
    pub nodes: u8,
    /// The number of terms after the first one.
    pub terms: u8,
    /// The maximum number of commands in each log.
    pub entries: u8,
    /// The maximum number of messages in flight, at most 6. If an event would exceed this maximum, the search
    /// instead tries dropping each of the messages in flight.
    pub messages: u8,
    /// The total number of crashes.
    pub crashes: u8,
    /// The maximum number of configuration entries in each log, excluding the initial configuration.
    pub changes: u8,
    /// The total number of reads.
    pub reads: u8,
    /// The total number of messages that arrive twice.
    pub repeats: u8,
    /// Whether a write can stay pending while other events happen. Otherwise writes are durable at once.
    pub slow_disks: bool,
    /// If `true`, an election timer can fire while a write is pending, and other events can happen before an
    /// overdue timer fires. If `false`, an election timer fires only when no write is pending.
    pub late_timers: bool,
    /// Whether leaders send heartbeats.
    pub heartbeats: bool,
    /// Whether pre-vote messages can be delayed or lost. If `false`, voters answer them at once.
    pub questions: bool,
    /// The initial log of each voter, as the terms of its entries. If the list is empty, every log is `[1]`.
    /// All voters start in the highest of these terms. Choose only logs that a real cluster can produce
    /// without committing any entry after the first.
    pub logs: Vec<Vec<u64>>,
    /// The search stops after this many states.
    pub states: u64,
}

impl Default for Bounds {
    /// Bounds for a search that takes about a second.
    fn default() -> Self {
        Self {
            nodes: 3,
            terms: 1,
            entries: 1,
            messages: 4,
            crashes: 0,
            changes: 0,
            reads: 0,
            repeats: 0,
            slow_disks: true,
            late_timers: false,
            heartbeats: true,
            questions: false,
            logs: Vec::new(),
            states: u64::MAX,
        }
    }
}
