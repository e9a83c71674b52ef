//! A bounded queue of log lines, which a dedicated thread writes to standard error or the configured outputs.
//!
//! Invariant (the log stops nothing): while a node runs, logging never blocks or panics. If the output blocks or fails,
//! the queue drops its oldest lines, and counts them.
//!
//! When no node is running, the process may exit at any time, so each line is flushed unless the output is stuck.

use std::collections::VecDeque;
use std::io::{self, ErrorKind, Write};
use std::sync::OnceLock;
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex, MutexGuard};

const CAPACITY_BYTES: usize = 1 << 20;

/// An output is considered stuck if writing one line takes this long.
const STUCK_AFTER: Duration = Duration::from_secs(1);

/// Maximum time to spend flushing to an output that is slow but not stuck.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);

/// Retry delay after `WouldBlock`, which can occur if the parent process made the output non-blocking.
const RETRY_DELAY: Duration = Duration::from_millis(10);

static STATE: Mutex<State> = Mutex::new(State::new());
static NOT_EMPTY: Condvar = Condvar::new();
static WRITTEN: Condvar = Condvar::new();

/// The outputs that replace standard error. Only the writer thread locks them.
static OUTPUTS: OnceLock<Mutex<Vec<Output<Writer>>>> = OnceLock::new();

type Writer = Box<dyn Write + Send>;

struct State {
    lines: VecDeque<Vec<u8>>,
    bytes: usize,
    /// When the current write started.
    writing_since: Option<Instant>,
    running_nodes: usize,
    dropped: u64,
}

impl State {
    const fn new() -> Self {
        Self { lines: VecDeque::new(), bytes: 0, writing_since: None, running_nodes: 0, dropped: 0 }
    }

    fn push(&mut self, line: Vec<u8>) {
        while self.bytes + line.len() > CAPACITY_BYTES && self.pop().is_some() {
            self.dropped += 1;
        }
        self.bytes += line.len();
        self.lines.push_back(line);
    }

    fn pop(&mut self) -> Option<Vec<u8>> {
        self.lines.pop_front().inspect(|line| self.bytes -= line.len())
    }
}

fn state() -> MutexGuard<'static, State> {
    STATE.lock()
}

/// Replaces standard error. Only the first call has an effect.
pub(crate) fn set_outputs(writers: impl Iterator<Item = Writer>) {
    _ = OUTPUTS.set(Mutex::new(writers.map(|writer| Output { writer, has_partial_line: false }).collect()));
}

pub(crate) fn has_custom_outputs() -> bool {
    OUTPUTS.get().is_some()
}

/// Queues a newline-terminated line.
pub(crate) fn push(line: Vec<u8>) {
    static WRITER: OnceLock<Option<thread::ThreadId>> = OnceLock::new();
    let start = || thread::Builder::new().name("kv-stderr".to_owned()).spawn(write_lines).ok();
    let Some(writer) = *WRITER.get_or_init(|| start().map(|started| started.thread().id())) else {
        // The writer thread could not be spawned, so node startup will fail too. Write directly so that the error is
        // seen.
        return drop(io::stderr().write_all(&line));
    };
    let mut state = state();
    state.push(line);
    let should_flush = state.running_nodes == 0 && thread::current().id() != writer;
    drop(state);
    NOT_EMPTY.notify_one();
    if should_flush {
        flush();
    }
}

/// Waits until all lines are written, unless the output is stuck.
pub(crate) fn flush() {
    let deadline = Instant::now() + FLUSH_TIMEOUT;
    let mut state = state();
    while !state.lines.is_empty() || state.writing_since.is_some() {
        let now = Instant::now();
        let until = deadline.min(state.writing_since.unwrap_or(now) + STUCK_AFTER);
        if now >= until {
            return;
        }
        WRITTEN.wait_until(&mut state, until);
    }
}

pub(crate) fn dropped_lines() -> u64 {
    state().dropped
}

/// Logging is non-blocking while this guard exists. Dropping it flushes the queue.
pub(crate) struct RunningNode(());

impl RunningNode {
    pub(crate) fn new() -> Self {
        state().running_nodes += 1;
        Self(())
    }
}

impl Drop for RunningNode {
    fn drop(&mut self) {
        state().running_nodes -= 1;
        flush();
    }
}

fn write_lines() {
    let mut output = Output { writer: io::stderr(), has_partial_line: false };
    let mut reported = 0;
    loop {
        let line = next_line();
        let is_written = match OUTPUTS.get() {
            None => output.write(&line),
            Some(outputs) => {
                let mut outputs = outputs.lock();
                outputs.iter_mut().map(|output| output.write(&line)).filter(|is_written| !is_written).count()
                    == 0
            }
        };
        let dropped = {
            let mut state = state();
            state.dropped += u64::from(!is_written);
            state.dropped
        };
        if is_written && dropped > reported {
            tracing::warn!(
                lines = dropped - reported,
                "dropped lines from the log because its output was blocked or full"
            );
            reported = dropped;
        }
        state().writing_since = None;
        WRITTEN.notify_all();
    }
}

fn next_line() -> Vec<u8> {
    let mut state = state();
    loop {
        if let Some(line) = state.pop() {
            state.writing_since = Some(Instant::now());
            return line;
        }
        NOT_EMPTY.wait(&mut state);
    }
}

struct Output<W> {
    writer: W,
    has_partial_line: bool,
}

impl<W: Write> Output<W> {
    /// Returns whether the whole line was written.
    fn write(&mut self, line: &[u8]) -> bool {
        (!self.has_partial_line || self.write_bytes(b"\n")) && self.write_bytes(line)
    }

    fn write_bytes(&mut self, mut bytes: &[u8]) -> bool {
        while !bytes.is_empty() {
            match self.writer.write(bytes) {
                Ok(count @ 1..) => {
                    bytes = &bytes[count..];
                    self.has_partial_line = !bytes.is_empty();
                }
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => thread::sleep(RETRY_DELAY),
                Ok(0) | Err(_) => return false,
            }
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_queue_drops_its_oldest_lines_and_counts_them() {
        let mut state = State::new();
        for number in 0..10 {
            state.push(vec![number; CAPACITY_BYTES / 4]);
        }
        assert_eq!(state.dropped, 6);
        assert_eq!(Vec::from_iter(state.lines.iter().map(|line| line[0])), [6, 7, 8, 9]);
    }

    #[test]
    fn the_line_after_a_torn_one_starts_on_its_own_line() {
        let mut disk = [0; 3];
        let mut full = Output { writer: &mut disk[..], has_partial_line: false };
        assert!(!full.write(b"first\n") && !full.write(b"second\n"));
        let mut repaired = Output { writer: Vec::new(), has_partial_line: full.has_partial_line };
        assert!(repaired.write(b"third\n") && repaired.write(b"fourth\n"));
        assert_eq!(repaired.writer, b"\nthird\nfourth\n");
    }
}
