//! The output to which a node writes its log: a named pipe, which a thread copies to the log file.

use std::fs::{File, OpenOptions};
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::{sleep, spawn};
use std::time::Duration;

use anyhow::{Context, Result};
use rustix::fs::{Mode, OFlags};

use crate::sandbox;

const COPY_EVERY: Duration = Duration::from_millis(20);
/// The byte that fills a blocked pipe. No log line contains it.
const FILLER: u8 = 0;

pub(crate) struct Output {
    path: PathBuf,
    pipe: Arc<Mutex<Pipe>>,
    /// Whether the next process of the node writes to `/dev/full`, where each write fails with `ENOSPC`.
    pub(crate) is_full: bool,
}

struct Pipe {
    /// Open for reading and writing. No call blocks.
    fifo: File,
    log: File,
    is_blocked: bool,
}

impl Output {
    pub(crate) fn create(log_file: &Path) -> Result<Self> {
        let path = log_file.with_extension("pipe");
        sandbox::run("mkfifo", [&path])?;
        let fifo = rustix::fs::open(&path, OFlags::RDWR | OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty());
        let fifo = fifo.with_context(|| path.display().to_string())?.into();
        let log = OpenOptions::new().create(true).append(true).open(log_file);
        let log = log.with_context(|| log_file.display().to_string())?;
        let pipe = Arc::new(Mutex::new(Pipe { fifo, log, is_blocked: false }));
        let weak = Arc::downgrade(&pipe);
        spawn(move || {
            while let Some(pipe) = weak.upgrade() {
                lock(&pipe).copy();
                sleep(COPY_EVERY);
            }
        });
        Ok(Self { path, pipe, is_full: false })
    }

    /// Returns the file to which the next process of the node writes.
    pub(crate) fn target(&self) -> PathBuf {
        if self.is_full { PathBuf::from("/dev/full") } else { self.path.clone() }
    }

    /// Copies the lines in the pipe to the log file, unless the pipe is blocked.
    pub(crate) fn flush(&self) {
        lock(&self.pipe).copy();
    }

    /// Stops reading the pipe, and fills it. The next write of the node blocks.
    pub(crate) fn block(&self) {
        let mut pipe = lock(&self.pipe);
        pipe.copy();
        pipe.is_blocked = true;
        for size in [4096, 1] {
            while pipe.fifo.write(&[FILLER; 4096][..size]).is_ok() {}
        }
    }

    pub(crate) fn unblock(&self) {
        lock(&self.pipe).is_blocked = false;
    }
}

impl Pipe {
    fn copy(&mut self) {
        if self.is_blocked {
            return;
        }
        let mut bytes = Vec::new();
        // The read ends with an error when the pipe is empty.
        _ = self.fifo.read_to_end(&mut bytes);
        bytes.retain(|byte| *byte != FILLER);
        self.log.write_all(&bytes).expect("the directory of the run has space for the logs");
    }
}

fn lock(pipe: &Mutex<Pipe>) -> MutexGuard<'_, Pipe> {
    pipe.lock().expect("the log file accepts all writes")
}
