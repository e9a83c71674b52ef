//! Clients that write during the whole upgrade, and remember which writes the cluster has acknowledged.
//!
//! Each writer cycles through the nodes, so most writes are forwarded by a follower. Every put is followed by a
//! linearizable read on the next node, which exercises each combination of follower and leader versions.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::{self, JoinHandle};

use anyhow::{Context, Result, bail, ensure};

use super::data::{LEASE, Pairs};
use super::{BinDirs, gateway, retry_until};
use crate::cluster::Kvctl;
use crate::process::POLL_INTERVAL;

/// The exit codes of `kvctl` for a write that was not applied, and for an unknown outcome.
const EXIT_UNAVAILABLE: i32 = 5;
const EXIT_UNKNOWN_OUTCOME: i32 = 6;

/// The running writers. Dropping them stops their threads.
pub(super) struct Writers {
    stopped: Arc<AtomicBool>,
    writes: Vec<Arc<Mutex<Writes>>>,
    threads: Vec<JoinHandle<()>>,
}

enum Client {
    /// Puts keys and increments a counter, using the `kvctl` binary at this path.
    Kvctl(PathBuf),
    /// Puts keys and renews a lease.
    Gateway,
}

/// The results of one writer.
#[derive(Clone, Debug, Default)]
pub(super) struct Writes {
    /// The key of the counter, and the prefix of the other keys.
    name: String,
    /// The keys of the acknowledged puts. Each put uses its key as the value.
    keys: Vec<String>,
    increments: u64,
    unknown_increments: u64,
    /// The number of successful rounds on each node. A round writes to that node and reads the key back from the next.
    rounds: Vec<u64>,
    last_error: String,
    /// An error that cannot be explained by a restart or an election.
    unexpected: Option<String>,
}

impl Writers {
    /// Starts the writers. They use keys under `prefix`, which must not exist yet.
    pub(super) fn start(prefix: &str, BinDirs { old, new }: BinDirs<'_>, addresses: &[String]) -> Self {
        let mut writers = Self { stopped: Arc::default(), writes: Vec::new(), threads: Vec::new() };
        let kvctl = |bin_dir: &Path| Client::Kvctl(bin_dir.join("kvctl"));
        for (name, client) in
            [("old-kvctl", kvctl(old)), ("new-kvctl", kvctl(new)), ("gateway", Client::Gateway)]
        {
            let name = format!("{prefix}/{name}");
            let writes = Writes { name: name.clone(), rounds: vec![0; addresses.len()], ..Writes::default() };
            let writes = Arc::new(Mutex::new(writes));
            writers.writes.push(Arc::clone(&writes));
            let (stopped, addresses) = (Arc::clone(&writers.stopped), addresses.to_vec());
            writers.threads.push(thread::spawn(move || {
                for round in (0..).take_while(|_| !stopped.load(Ordering::Relaxed)) {
                    let node = round % addresses.len();
                    let next = &addresses[(node + 1) % addresses.len()];
                    match client.round(&addresses[node], next, &format!("{name}/{round}"), &writes) {
                        Ok(()) => lock(&writes).rounds[node] += 1,
                        Err(error) => lock(&writes).last_error = format!("{}: {error:#}", addresses[node]),
                    }
                    thread::sleep(POLL_INTERVAL);
                }
            }));
        }
        writers
    }

    /// Waits until every writer has started and completed a new round on every node.
    pub(super) fn wait_for_progress(&self) -> Result<()> {
        let before: Vec<_> = self.writes.iter().map(|writes| lock(writes).rounds.clone()).collect();
        for (writes, before) in self.writes.iter().zip(before) {
            retry_until("a writer succeeds at all nodes", || {
                let writes = lock(writes);
                // Require two rounds, because the first may have started before this call.
                let is_done = writes.rounds.iter().zip(&before).all(|(now, before)| *now >= before + 2);
                ensure!(is_done, "last error of {}: {}", writes.name, writes.last_error);
                Ok(())
            })?;
        }
        Ok(())
    }

    pub(super) fn writes_so_far(&self) -> Vec<Writes> {
        self.writes.iter().map(|writes| lock(writes).clone()).collect()
    }

    pub(super) fn stop(self) -> Result<Vec<Writes>> {
        let all = self.writes.clone();
        drop(self);
        let all: Vec<_> = all.iter().map(|writes| lock(writes).clone()).collect();
        if let Some(error) = all.iter().find_map(|writes| writes.unexpected.as_ref()) {
            bail!("a writer got an unexpected error: {error}");
        }
        Ok(all)
    }
}

impl Drop for Writers {
    fn drop(&mut self) {
        self.stopped.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            thread.join().expect("a writer does not panic");
        }
    }
}

impl Client {
    /// Writes at `address`, and then reads the new key at `read_address`.
    fn round(&self, address: &str, read_address: &str, key: &str, writes: &Mutex<Writes>) -> Result<()> {
        let value = match self {
            Self::Gateway => {
                gateway::keep_alive(address, LEASE)?;
                gateway::put(address, key, key)?;
                lock(writes).keys.push(key.to_owned());
                gateway::read_key(read_address, key)?
            }
            Self::Kvctl(binary) => {
                let counter = lock(writes).name.clone();
                run_kvctl(binary, address, &["incr", &counter], writes)?;
                lock(writes).increments += 1;
                run_kvctl(binary, address, &["put", key, key], writes)?;
                lock(writes).keys.push(key.to_owned());
                run_kvctl(binary, read_address, &["get", key], writes)?
            }
        };
        let value = String::from_utf8_lossy(&value);
        if value.trim_end() != key {
            let error =
                format!("stale read at {read_address}: found {value:?} after the acknowledged put of {key}");
            lock(writes).unexpected = Some(error.clone());
            bail!(error);
        }
        Ok(())
    }
}

/// Runs `kvctl` against one node and returns its output. Records unexpected errors, and increments with an unknown
/// outcome.
fn run_kvctl(binary: &Path, address: &str, arguments: &[&str], writes: &Mutex<Writes>) -> Result<Vec<u8>> {
    let mut command = Kvctl::new(binary.to_owned(), address.to_owned()).command();
    let output = command.arg("--endpoints-only").args(arguments).output()?;
    let error = format!("{command:?}: {}", String::from_utf8_lossy(&output.stderr).trim());
    match output.status.code() {
        Some(0) => return Ok(output.stdout),
        Some(EXIT_UNAVAILABLE) => {}
        Some(EXIT_UNKNOWN_OUTCOME) => lock(writes).unknown_increments += u64::from(arguments[0] == "incr"),
        _ => lock(writes).unexpected = Some(error.clone()),
    }
    bail!(error)
}

impl Writes {
    pub(super) fn check_puts(&self, pairs: &Pairs) -> Result<()> {
        match self.keys.iter().find(|&key| pairs.get(key) != Some(key)) {
            Some(key) => bail!("the acknowledged put of {key} was lost: found {:?}", pairs.get(key)),
            None => Ok(()),
        }
    }

    /// Checks that the cluster has every acknowledged put, and has applied each increment once.
    pub(super) fn check(&self, pairs: &Pairs) -> Result<()> {
        let Self { name, keys, increments, unknown_increments, .. } = self;
        self.check_puts(pairs)?;
        let counter = pairs.get(name).map_or(Ok(0), |value| value.parse()).context("counter")?;
        let expected = *increments..=increments + unknown_increments;
        ensure!(expected.contains(&counter), "the counter {name} is {counter}, expected {expected:?}");
        eprintln!(
            "{name}: {} puts and {increments} increments were acknowledged, and none was lost",
            keys.len()
        );
        Ok(())
    }
}

fn lock(writes: &Mutex<Writes>) -> MutexGuard<'_, Writes> {
    writes.lock().expect("a writer does not panic")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn check_detects_lost_and_duplicate_writes() {
        let keys = vec!["w/0".to_owned()];
        let writes =
            Writes { name: "w".into(), keys, increments: 2, unknown_increments: 1, ..Writes::default() };
        let passes = |value: &str, counter: &str| {
            let pairs =
                [("w/0", value), ("w", counter)].map(|(key, value)| (key.to_owned(), value.to_owned()));
            writes.check(&pairs.into()).is_ok()
        };
        assert_eq!(["1", "2", "3", "4"].map(|counter| passes("w/0", counter)), [false, true, true, false]);
        assert!(!passes("other", "2"));
    }
}
