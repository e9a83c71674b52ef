//! Disk faults: failing, slow and hanging fsyncs, full disks, power cuts and flipped bits.

use std::fs::{self, OpenOptions};
use std::io::Write as _;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use rustix::process::{Pid, Signal, kill_process};

use super::{LONG_FAULT_DURATION, Nemesis, Target};
use crate::cluster::Cluster;
use crate::nodes::{name, names};
use crate::sandbox;

/// A restarted node is replaced if it has not caught up within this time.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(15);
/// A node counts as caught up if it lags by fewer than this many committed entries.
const MAX_LAG: u64 = 200;
/// Where `kvd etcd` keeps its data inside a new data directory.
const ETCD_DATA_SUBDIR: &str = "member/kvd";

/// Long enough for `strace` to attach, and for writes that were already durable to be acknowledged.
const HANG_GRACE_PERIOD: Duration = Duration::from_secs(4);

impl Nemesis {
    /// Makes fsync fail on one member, either once or on every call from some point on. Unless the error is
    /// `ENOSPC`, the node must exit, because the kernel may have dropped the unwritten data.
    pub(crate) fn fail_syncs(&mut self) -> Result<()> {
        let (node, name) = self.choose(Target::Any)?;
        let when = format!("{}{}", 1 + self.random_index(60), self.pick(&["", "+"]));
        let error = self.pick(&["EIO", "ENOSPC"]);
        self.cluster.log_event(format!("fsyncs on {name} fail with {error}, when={when}"));
        self.cluster.may_exit = Some(node);
        let starts = |cluster: &Cluster| cluster.shared.starts[node].load(SeqCst);
        let (before, end) = (starts(&self.cluster), Instant::now() + Duration::from_secs(6));
        let strace = self.strace(node, &format!("error={error}:when={when}"))?;
        while starts(&self.cluster) == before && Instant::now() < end {
            self.cluster.wait(Duration::from_millis(20))?;
        }
        detach(strace)
    }

    pub(crate) fn delay_syncs(&mut self) -> Result<()> {
        let ((node, name), delay) = (self.choose(Target::Any)?, self.pick(&[20, 100, 400, 1500]));
        self.cluster.log_event(format!("each fsync on {name} takes {delay} ms longer"));
        let strace = self.strace(node, &format!("delay_enter={delay}000"))?;
        self.wait_between(2000, 7000)?;
        detach(strace)
    }

    /// Makes the fsyncs of all members hang, or of all but one. No write may complete then.
    pub(crate) fn hang_syncs(&mut self) -> Result<()> {
        let mut nodes = self.cluster.members.clone();
        let (spared, _) = self.choose(Target::Any)?;
        if self.rng.below(4) > 0 {
            nodes.retain(|node| *node != spared);
        }
        self.cluster.log_event(format!("fsyncs on {} hang", names(&nodes)));
        // The delay ends early when `strace` detaches.
        let inject = format!("delay_enter={}", (2 * LONG_FAULT_DURATION).as_micros());
        let straces = nodes.iter().map(|node| self.strace(*node, &inject)).collect::<Result<Vec<_>>>()?;
        self.cluster.wait(HANG_GRACE_PERIOD)?;
        let before = self.cluster.shared.changes.load(SeqCst);
        self.cluster.wait(LONG_FAULT_DURATION - HANG_GRACE_PERIOD)?;
        let completed = self.cluster.shared.changes.load(SeqCst) - before;
        straces.into_iter().try_for_each(detach)?;
        if completed > 0 {
            self.cluster.record_violation(&format!(
                "{completed} writes completed while fsyncs hung on a majority of nodes"
            ))?;
        }
        Ok(())
    }

    /// Starts `strace`, which makes the fsyncs of a node fail or take longer. `inject` describes the fault in
    /// the syntax of strace's `-e inject` option.
    fn strace(&self, node: usize, inject: &str) -> Result<Child> {
        let pid = self
            .cluster
            .pid(node)
            .context("the node exited before strace could attach")?
            .as_raw_nonzero()
            .to_string();
        let inject = format!("inject=fdatasync,fsync,msync:{inject}");
        let mut strace = Command::new("strace");
        strace.args([
            "-f",
            "-qq",
            "-o",
            "/dev/null",
            "-p",
            &pid,
            "-e",
            "trace=fdatasync,fsync,msync",
            "-e",
            &inject,
        ]);
        strace.stdin(Stdio::null()).stderr(Stdio::null()).spawn().context("cannot start strace")
    }

    /// Fills the disk of one member, or the disks of all members.
    pub(crate) fn fill_disks(&mut self, all: bool) -> Result<()> {
        let nodes = self.one_or_all(all)?;
        self.cluster.log_event(format!("fill the disk of {}", names(&nodes)));
        let files: Vec<_> = nodes.iter().map(|node| self.cluster.directory(*node).join("ballast")).collect();
        let (end, block) = (Instant::now() + self.random_duration(2000, 8000), vec![7; 1 << 20]);
        // A node can remove files to free space, so the loop fills the disks repeatedly.
        while Instant::now() < end {
            for file in &files {
                let mut file = OpenOptions::new().create(true).append(true).open(file)?;
                for size in [1 << 20, 4096] {
                    while file.write_all(&block[..size]).is_ok() {}
                }
            }
            self.cluster.wait(Duration::from_millis(100))?;
        }
        files.iter().try_for_each(fs::remove_file).context("cannot free space on a disk")
    }

    /// Simulates a power cut of one member, or of all members at once. The members lose the data
    /// that they have written but not synced.
    pub(crate) fn cut_power(&mut self) -> Result<()> {
        let all = self.coin_flip();
        let nodes = self.one_or_all(all)?;
        self.cluster.log_event(format!("cut the power to {}", names(&nodes)));
        self.cluster.kill(&nodes);
        nodes.iter().try_for_each(|node| self.cluster.discard_unsynced_writes(*node))?;
        nodes.iter().try_for_each(|node| self.cluster.start(*node))?;
        self.wait_until_caught_up(&nodes)
    }

    /// Flips one bit in a file of a stopped member. The other members still have the data.
    pub(crate) fn flip_bit(&mut self) -> Result<()> {
        let (node, name) = self.choose(Target::Any)?;
        self.cluster.kill(&[node]);
        // A node refuses to start with some kinds of corruption.
        self.cluster.may_exit = Some(node);
        let mut directory = self.cluster.directory(node).join("data");
        if directory.join(ETCD_DATA_SUBDIR).exists() {
            directory.push(ETCD_DATA_SUBDIR);
        }
        let mut files: Vec<PathBuf> = Vec::new();
        for part in ["log", "snap"] {
            for entry in fs::read_dir(directory.join(part))? {
                files.push(entry?.path());
            }
        }
        files.retain(|path| path.metadata().is_ok_and(|data| data.is_file() && data.len() > 0));
        files.sort();
        let path = &files[self.random_index(files.len())];
        let mut bytes = fs::read(path)?;
        // The bit is flipped in a non-zero byte, because most zero bytes are preallocated log space that
        // holds no data.
        let used: Vec<_> = (0..bytes.len()).filter(|at| bytes[*at] != 0).collect();
        if !used.is_empty() {
            let at = self.pick(&used);
            bytes[at] ^= 1 << self.rng.below(8);
            fs::write(path, bytes)?;
            let file = path.strip_prefix(&directory).unwrap_or(path).display();
            self.cluster.log_event(format!("flip a bit of {name} in {file}, byte {at}"));
        }
        self.cluster.start(node)?;
        self.wait_until_caught_up(&[node])
    }

    /// Waits until `nodes` have the committed entries again. Otherwise, the next fault could affect
    /// a second member while these nodes still lack entries. Replaces each node that has not caught
    /// up after [`CATCH_UP_TIMEOUT`].
    fn wait_until_caught_up(&mut self, nodes: &[usize]) -> Result<()> {
        let (began, mut lagging) = (Instant::now(), nodes.to_vec());
        while !lagging.is_empty() && began.elapsed() < CATCH_UP_TIMEOUT {
            self.cluster.wait(Duration::from_millis(100))?;
            let statuses = self.cluster.statuses();
            let newest = statuses.iter().flatten().map(|status| status.log.commit_index).max().unwrap_or(0);
            lagging.retain(|node| {
                let status = statuses[*node].as_ref().filter(|status| status.leader_id.is_some());
                status.is_none_or(|status| status.log.applied_index + MAX_LAG <= newest)
            });
        }
        let leader = self.cluster.leader()?;
        for node in lagging.into_iter().filter(|node| *node != leader) {
            self.cluster.log_event(format!(
                "{} did not catch up within {CATCH_UP_TIMEOUT:?}; replacing it",
                name(node)
            ));
            self.replace(node)?;
        }
        Ok(())
    }
}

impl Cluster {
    /// Discards the unsynced writes of a killed node, as a power cut does. Unmounting flushes the
    /// page cache, so the method copies the disk image first and restores the copy afterwards. It
    /// copies until two copies in a row are equal, which shows that no write was in progress.
    fn discard_unsynced_writes(&mut self, node: usize) -> Result<()> {
        let directory = self.directory(node);
        let image = sandbox::image(&directory);
        let mut before = fs::read(&image)?;
        loop {
            let now = fs::read(&image)?;
            if now == before {
                break;
            }
            before = now;
        }
        sandbox::run("umount", [&directory])?;
        let after = fs::read(&image)?;
        let lost =
            after.chunks(4096).zip(before.chunks(4096)).filter(|(after, before)| after != before).count();
        fs::write(&image, before)?;
        self.log_event(format!("{} loses {lost} blocks of 4 KiB", name(node)));
        sandbox::mount(&directory)
    }
}

/// Ends `strace` with SIGTERM, so that it detaches from the node.
fn detach(mut strace: Child) -> Result<()> {
    // Sending the signal can fail, because `strace` ends together with the node.
    _ = kill_process(Pid::from_child(&strace), Signal::TERM);
    strace.wait().context("strace").map(drop)
}
