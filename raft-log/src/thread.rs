//! Runs the log on three threads. The first thread handles writes. The second handles reads, so that a slow
//! read does not delay a write. The third creates the next segment in advance and removes old segments, so
//! that this work does not delay writes either.
//!
//! Writes that arrive during an fsync wait in the channel, and then share the next fsync (group commit).

use std::any::Any;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::{Builder, JoinHandle};

use raft_core::LogIndex;
use raft_core::fs::Fs;
use raft_core::storage::{LogEvent, LogStore, ReadRequest, Sink, Write};

use crate::background::{Background, RETRY_DELAY};
use crate::error::WriteError;
use crate::log::SegmentedLog;
use crate::reader::LogReader;
use crate::reserve::Reserve;
use crate::stats::LogStats;

const WRITER: &str = "raft-log";
const READER: &str = "raft-log-read";
const BACKGROUND: &str = "raft-log-files";

/// A command for the writing thread.
enum Command {
    Submit(Write),
    Compact(LogIndex),
}

/// A [`SegmentedLog`] that runs on its own threads. These threads also call the event sink.
///
/// The channels are unbounded, because a full channel would make the caller wait for the disk, which
/// [`LogStore`] forbids. The channels still stay short: raft-core limits the number of unsynced bytes and of
/// reads in flight.
///
/// When a `LogThread` is dropped, it finishes the queued work, records on disk that all batches are durable
/// (`SegmentedLog::mark`), and waits for its threads to end.
#[derive(Debug)]
pub struct LogThread {
    /// `None` only while the `LogThread` is being dropped.
    commands: Option<Sender<Command>>,
    reads: Option<Sender<ReadRequest>>,
    threads: Vec<JoinHandle<()>>,
    stats: Arc<LogStats>,
    reserve: Reserve,
}

impl LogThread {
    /// Starts the threads.
    ///
    /// # Errors
    /// The operating system cannot start a thread.
    pub fn spawn<F: Fs>(log: SegmentedLog<F>) -> io::Result<Self> {
        let (stats, reader, background, sink) = (log.stats(), log.reader(), log.background(), log.sink());
        let reserve = log.reserve();
        let (commands, queue) = channel();
        let (reads, requests) = channel();
        let mut this =
            Self { commands: Some(commands), reads: Some(reads), threads: Vec::new(), stats, reserve };
        this.start(WRITER, sink.clone(), move || run_writer(log, &queue))?;
        this.start(BACKGROUND, sink.clone(), move || run_background(&background))?;
        this.start(READER, sink.clone(), move || run_reader(&reader, &requests, &sink))?;
        Ok(this)
    }

    /// Counters that any thread may read.
    #[must_use]
    pub fn stats(&self) -> Arc<LogStats> {
        self.stats.clone()
    }

    /// Returns a handle that sets how many bytes the log must leave free on the disk. The handle works on any
    /// thread.
    #[must_use]
    pub fn reserve(&self) -> Reserve {
        self.reserve.clone()
    }

    /// Starts a thread. If the thread panics, the sink gets [`LogEvent::Failed`].
    fn start(
        &mut self,
        name: &str,
        sink: Sink<LogEvent>,
        body: impl FnOnce() + Send + 'static,
    ) -> io::Result<()> {
        let thread = name.to_owned();
        let guarded = move || {
            // This is unwind safe, because everything that `body` owns is dropped after a panic.
            if let Err(panic) = catch_unwind(AssertUnwindSafe(body)) {
                let message = panic_message(&*panic);
                tracing::error!(%thread, %message, "a log thread panicked");
                sink(LogEvent::Failed(Arc::new(WriteError::Panicked { thread, message })));
            }
        };
        self.threads.push(Builder::new().name(name.to_owned()).spawn(guarded)?);
        Ok(())
    }
}

impl LogStore for LogThread {
    fn submit(&mut self, write: Write) {
        send(self.commands.as_ref(), Command::Submit(write));
    }

    fn read(&mut self, request: ReadRequest) {
        send(self.reads.as_ref(), request);
    }

    fn compact(&mut self, through: LogIndex) {
        send(self.commands.as_ref(), Command::Compact(through));
    }

    fn written_bytes(&self) -> u64 {
        self.stats.total_bytes()
    }
}

/// Sends a command to a thread. The send fails only if the thread has ended. In that case, the thread has
/// already reported [`LogEvent::Failed`]. After that event, the [`LogStore`] contract allows the log to
/// ignore commands.
fn send<T>(channel: Option<&Sender<T>>, message: T) {
    if channel.is_some_and(|channel| channel.send(message).is_err()) {
        tracing::debug!("ignored a command, because the log has stopped");
    }
}

impl Drop for LogThread {
    fn drop(&mut self) {
        self.commands = None;
        self.reads = None;
        for thread in self.threads.drain(..) {
            if thread.join().is_err() {
                tracing::error!("the log's event sink panicked");
            }
        }
    }
}

/// Runs group commits until the channel is closed and empty.
fn run_writer<F: Fs>(mut log: SegmentedLog<F>, queue: &Receiver<Command>) {
    while wait_for_command(&mut log, queue) {
        loop {
            queue.try_iter().for_each(|command| dispatch(&mut log, command));
            if !log.step() {
                break;
            }
        }
    }
    log.mark();
}

/// Waits for the next command. If the disk is full, waits at most [`RETRY_DELAY`]. Returns `false` once the
/// channel is closed. If no command arrives within [`LogOptions::idle_mark`](crate::LogOptions::idle_mark),
/// calls `SegmentedLog::mark` to record that all batches are durable, and returns `true`.
fn wait_for_command<F: Fs>(log: &mut SegmentedLog<F>, queue: &Receiver<Command>) -> bool {
    if log.is_waiting_for_space() {
        let command = queue.recv_timeout(RETRY_DELAY);
        let is_closed = matches!(command, Err(RecvTimeoutError::Disconnected));
        command.into_iter().for_each(|command| dispatch(log, command));
        return !is_closed;
    }
    if !log.is_marked() {
        match queue.recv_timeout(log.options().idle_mark) {
            Ok(command) => {
                dispatch(log, command);
                return true;
            }
            Err(RecvTimeoutError::Disconnected) => return false,
            Err(RecvTimeoutError::Timeout) => {
                // Return after the mark instead of blocking on the channel. If the disk is full, the mark is
                // not written yet, and the caller's loop must retry it.
                log.mark();
                return true;
            }
        }
    }
    queue.recv().map(|command| dispatch(log, command)).is_ok()
}

fn dispatch<F: Fs>(log: &mut SegmentedLog<F>, command: Command) {
    match command {
        Command::Submit(write) => log.submit(write),
        Command::Compact(through) => log.compact(through),
    }
}

fn run_reader<F: Fs>(reader: &LogReader<F>, requests: &Receiver<ReadRequest>, sink: &Sink<LogEvent>) {
    for request in requests {
        let answer = reader.read(request);
        sink(LogEvent::Read { id: request.id, answer });
    }
}

/// Creates and removes segments until the log is closed.
fn run_background<F: Fs>(background: &Background<F>) {
    while background.wait() {
        while background.step() {}
    }
}

fn panic_message(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().map(|text| (*text).to_owned());
    text.or_else(|| panic.downcast_ref::<String>().cloned()).unwrap_or_else(|| "no message".to_owned())
}
