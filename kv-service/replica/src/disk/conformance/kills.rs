//! Crash testing: kills the application during `apply` or `restore`.
//!
//! There is no hook between two application transactions, so testing a crash there requires killing a real process. The
//! parent therefore reruns the calling test in a child process. A test may call `check` several times. In the child,
//! the earlier calls return the results that the parent recorded, and the current call runs a `Job` until a timer kills
//! the process.

use std::cell::RefCell;
use std::io::{self, Write};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;
use std::{env, fs, thread};

use raft_core::state_machine::ApplyError;
use rustix::process::{Signal, getpid, kill_process};
use serde::{Deserialize, Serialize};

use super::workload::{ENTRIES, Log, restore};
use super::{CheckResult, Rule};
use crate::disk::DiskApplication;
use crate::encoding::PostcardError;

/// Environment variable that passes the job file's path to the child.
const JOB_VARIABLE: &str = "KV_CONFORMANCE_JOB";

/// The child measures how long this many steps take, then kills itself after a random fraction of that time.
const TIMED_STEPS: usize = 4;

thread_local! {
    /// The results of this thread's completed checks.
    static RESULTS: RefCell<Vec<CheckResult>> = const { RefCell::new(Vec::new()) };
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) enum Work {
    /// Applies the log in batches.
    Apply { log: Log, batch_size: usize },
    /// Restores the two snapshots alternately.
    Restore([Vec<u8>; 2]),
}

#[derive(Serialize, Deserialize)]
struct Job {
    earlier_results: Vec<CheckResult>,
    dir: PathBuf,
    work: Work,
}

/// Runs `suite` in the parent, and the job in a child.
pub(super) fn run_suite_or_child_job<A: DiskApplication>(
    open: &dyn Fn(&Path) -> Result<A, ApplyError>,
    suite: impl FnOnce() -> CheckResult,
) -> CheckResult {
    let result = match env::var_os(JOB_VARIABLE) {
        None => suite(),
        Some(path) => run_child_job(open, Path::new(&path)).unwrap_or_else(|error| {
            _ = writeln!(io::stderr(), "{error}");
            std::process::exit(1)
        }),
    };
    RESULTS.with_borrow_mut(|results| results.push(result.clone()));
    result
}

fn run_child_job<A: DiskApplication>(
    open: &dyn Fn(&Path) -> Result<A, ApplyError>,
    job_file: &Path,
) -> Result<CheckResult, ApplyError> {
    let job: Job = postcard::from_bytes(&fs::read(job_file)?).map_err(PostcardError::from)?;
    if let Some(result) = job.earlier_results.get(RESULTS.with_borrow(Vec::len)) {
        return Ok(result.clone());
    }
    let mut application = open(&job.dir)?;
    let steps = match job.work {
        Work::Apply { batch_size, .. } => ENTRIES / batch_size,
        Work::Restore(_) => ENTRIES,
    };
    let start = Instant::now();
    for step in 0..steps {
        if step == TIMED_STEPS.min(steps / 2) {
            let delay = start.elapsed().mul_f64(rand::random());
            thread::spawn(move || {
                thread::sleep(delay);
                kill_process(getpid(), Signal::KILL)
            });
        }
        match &job.work {
            Work::Apply { log, batch_size } => {
                log.apply(&mut application, step * batch_size, (step + 1) * batch_size)?;
            }
            Work::Restore(snapshots) => restore(&mut application, &snapshots[step % 2][..])?,
        }
    }
    kill_process(getpid(), Signal::KILL)?;
    Err("the process survived SIGKILL".into())
}

/// Performs the work on a new database in `dir`, in a process that is killed at a random point.
pub(super) fn kill_during(work: &Work, dir: &Path) -> CheckResult {
    Rule::Setup.require_ok("running the test in a child process", spawn(work, dir))
}

fn spawn(work: &Work, dir: &Path) -> Result<(), ApplyError> {
    const THREAD_ADVICE: &str = "call `check` on the test's own thread or from `main`";
    let job =
        Job { earlier_results: RESULTS.with_borrow(Vec::clone), dir: dir.to_owned(), work: work.clone() };
    let job_file = dir.with_extension("job");
    fs::write(&job_file, postcard::to_vec(&job)?)?;
    let mut child = Command::new(env::current_exe()?);
    // The test harness names each thread after its test.
    match thread::current().name() {
        Some("main") => child.args(env::args_os().skip(1)),
        Some(test) if !test.contains('-') => {
            child.args([test, "--exact", "--include-ignored", "--nocapture"])
        }
        _ => return Err(THREAD_ADVICE.into()),
    };
    let output = child.env(JOB_VARIABLE, &job_file).output()?;
    if output.status.success() {
        return Err(format!("the child process did not reach the call to `check`: {THREAD_ADVICE}").into());
    }
    if output.status.signal() != Some(Signal::KILL.as_raw()) {
        return Err(format!("{}: {}", output.status, String::from_utf8_lossy(&output.stderr)).into());
    }
    Ok(fs::remove_file(job_file)?)
}
