//! Runs point-in-time restores from the chaos test's continuous backup, using `kvd snapshot convert`.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, Result, ensure};
use kv_service::backup::Backup;
use raft_core::rng::Rng;

use crate::record::{Pairs, Restore, RestorePoint};

/// How many revisions, and how many times, to restore. Half are drawn from ranges that the target lists as restorable.
const COUNT: usize = 8;

/// How long the last revision may take to reach the backup target.
const BACKUP_TIMEOUT: Duration = Duration::from_secs(40);

pub(crate) struct Restorer {
    pub(crate) kvd: PathBuf,
    pub(crate) target: PathBuf,
    /// When the run started.
    pub(crate) began: SystemTime,
}

/// A revision, and the time since the start of the run.
type ListedPoint = (u64, Duration);

impl Restorer {
    /// Waits until revision `last_revision` is backed up, verifies the backup, and restores random points in time before
    /// `run_duration`.
    pub(crate) fn run(
        &self,
        last_revision: u64,
        run_duration: Duration,
        rng: &mut Rng,
    ) -> Result<Vec<Restore>> {
        let wait_start = Instant::now();
        while !self
            .restorable_ranges("list")
            .is_ok_and(|ranges| ranges.last().is_some_and(|(_, end)| end.0 >= last_revision))
        {
            ensure!(
                wait_start.elapsed() < BACKUP_TIMEOUT,
                "revision {last_revision} was not backed up in time: {:?}",
                self.restorable_ranges("list")
            );
            sleep(Duration::from_millis(200));
        }
        let ranges = self.restorable_ranges("verify")?;
        let full_range = ((1, Duration::ZERO), (last_revision, run_duration));
        let mut restores = Vec::new();
        for number in 0..COUNT {
            let (first, end) =
                if number % 2 == 0 { ranges[rng.below(ranges.len() as u64) as usize] } else { full_range };
            let revision = first.0 + rng.below(end.0.min(last_revision).saturating_sub(first.0) + 1);
            let is_listed = ranges.iter().any(|(first, end)| (first.0..=end.0).contains(&revision));
            restores.push(self.restore(RestorePoint::Revision(revision), is_listed)?);
            let time = first.1
                + Duration::from_millis(rng.below(end.1.saturating_sub(first.1).as_millis() as u64 + 1));
            let is_listed = ranges.iter().any(|(first, end)| (first.1..end.1).contains(&time));
            restores.push(self.restore(RestorePoint::Time(time), is_listed)?);
        }
        Ok(restores)
    }

    /// Runs `kvd snapshot`. The inner result holds its output, as `Err` if the command failed.
    fn snapshot(&self, subcommand: &str, arguments: &[&str]) -> Result<Result<String, String>> {
        let output =
            Command::new(&self.kvd).args(["snapshot", subcommand]).arg(&self.target).args(arguments).output();
        let output = output.context("cannot start kvd")?;
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        Ok(if output.status.success() { Ok(text) } else { Err(text) })
    }

    fn restorable_ranges(&self, subcommand: &str) -> Result<Vec<(ListedPoint, ListedPoint)>> {
        let text = self.snapshot(subcommand, &[])?.or_else(|text| {
            // A leader that was killed before its first full backup leaves log entries with no full backup to apply
            // them to.
            let is_harmless =
                |line: &str| !line.contains(" is missing") || line.contains("or is not finished");
            ensure!(
                text.contains("is incomplete")
                    && !text.contains("damaged")
                    && !text.contains("corrupt")
                    && text.lines().all(is_harmless),
                text
            );
            Ok(text)
        })?;
        let range = |line: &str| {
            let words: Vec<_> = line.trim().strip_prefix("can be restored from ")?.split(' ').collect();
            let since = |time: SystemTime| time.duration_since(self.began).unwrap_or_default();
            let parse_point = |at: usize| {
                Some((words[at].parse().ok()?, since(humantime::parse_rfc3339(words[at + 2]).ok()?)))
            };
            parse_point(1).zip(parse_point(6))
        };
        Ok(text.lines().filter_map(range).collect())
    }

    fn restore(&self, moment: RestorePoint, is_listed: bool) -> Result<Restore> {
        let option = match moment {
            RestorePoint::Revision(revision) => format!("--to-revision={revision}"),
            RestorePoint::Time(time) => {
                format!("--to-time={}", humantime::format_rfc3339_millis(self.began + time))
            }
        };
        let file = self.target.with_extension("restored");
        let result = match self.snapshot("convert", &[&file.to_string_lossy(), "--to=kvd", &option])? {
            Ok(_) => Ok(read_backup(&file)?),
            Err(text) => Err(text),
        };
        Ok(Restore { point: moment, is_listed, result })
    }
}

fn read_backup(file: &Path) -> Result<(u64, Pairs)> {
    let backup = Backup::read(file)?;
    let pairs = backup.store().keys().map(|pair| (pair.key.to_vec(), (pair.meta, pair.value.to_vec())));
    Ok((backup.store().stats().revision, pairs.collect()))
}
