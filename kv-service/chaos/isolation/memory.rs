//! Samples the memory of the nodes from outside, because a stalled node does not report its status.

use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

use crate::testkit::node::memory;

const INTERVAL: Duration = Duration::from_millis(20);
/// The sampler kills a node that exceeds this size, to protect the machine.
const MAX_BYTES: u64 = 2_000_000_000;

#[derive(Clone, Default)]
pub(super) struct Sample {
    pub(super) peak: u64,
    /// `None` while the process is running.
    pub(super) exit_reason: Option<&'static str>,
}

pub(super) struct Sampler {
    running: Sender<()>,
    thread: JoinHandle<Vec<Sample>>,
}

impl Sampler {
    /// Starts sampling. The caller must not reap the processes before [`Self::stop`], so their ids stay valid.
    pub(super) fn start(processes: Vec<Pid>) -> Self {
        let (running, stopped) = mpsc::channel();
        let thread = thread::spawn(move || {
            let mut samples = vec![Sample::default(); processes.len()];
            loop {
                let is_last = stopped.recv_timeout(INTERVAL) != Err(RecvTimeoutError::Timeout);
                samples.iter_mut().zip(&processes).for_each(|(sample, process)| sample.update(*process));
                if is_last {
                    return samples;
                }
            }
        });
        Self { running, thread }
    }

    pub(super) fn stop(self) -> Vec<Sample> {
        drop(self.running);
        self.thread.join().expect("the sampler does not panic")
    }
}

impl Sample {
    fn update(&mut self, process: Pid) {
        let Some(bytes) = resident(process) else {
            self.exit_reason.get_or_insert("exited unexpectedly");
            return;
        };
        self.peak = self.peak.max(bytes);
        if bytes > MAX_BYTES && kill_process(process, Signal::KILL).is_ok() {
            self.exit_reason = Some("was killed, because it used more than 2 GB");
        }
    }
}

/// Returns the resident memory of a running process. It excludes mapped files, such as the log, because the
/// kernel can reclaim their pages.
pub(super) fn resident(process: Pid) -> Option<u64> {
    memory(process, "RssAnon")
}
