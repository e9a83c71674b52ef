//! Reads the data directory of a stopped etcd, or the result of `etcdutl snapshot restore`.
//!
//! etcd commits its database only every 100 ms, so acknowledged writes may be missing from it. A takeover (in-place
//! migration) replays them from the WAL. Offline commands read the WAL only to check that the database is complete.
//!
//! Invariant (look only): no file is modified. A lock on the database prevents etcd from starting during the read.

use std::fs::{File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use kv_client::etcd::etcdserverpb::AlarmMember;
use kv_client::internal::escape::shell_option;
use serde::{Deserialize, Serialize};

use super::members::Membership;
use super::read;
use super::v2_store::V2Store;
use super::wal::Log;
use crate::backup::file::read_error;
use crate::backup::format::ReadError;
use crate::backup::{Backup, BackupError};
use crate::config::url::Url;
use crate::layout::{ETCD_DATABASE, ETCD_WAL, MEMBER, unused_old_path};
use crate::store::{Keep, Loaded};

/// How long to retry a read that overlaps an etcd commit. This limits time instead of attempts, because each attempt on
/// a large, busy database is slow and overlaps a commit again.
const RETRY_PERIOD: Duration = Duration::from_secs(2);

/// A member, as etcd describes it in JSON.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Member {
    pub(crate) id: u64,
    #[serde(default)]
    pub(crate) name: String,
    #[serde(rename = "peerURLs")]
    pub(crate) peer_urls: Vec<String>,
    #[serde(default, rename = "isLearner")]
    pub(crate) is_learner: bool,
}

impl Member {
    /// The first peer URL, which other members connect to.
    pub(crate) fn url(&self) -> Option<Url> {
        let url: Url = self.peer_urls.first()?.parse().ok()?;
        Some(Url::new(url.address().reachable(), url.is_encrypted()))
    }

    /// The member's name, or its ID if it has never started.
    pub(crate) fn label(&self) -> String {
        if self.name.is_empty() { format!("member {:x}", self.id) } else { self.name.clone() }
    }

    pub(crate) fn address(&self) -> Option<String> {
        Some(self.url()?.address().to_string())
    }
}

/// Why etcd's data cannot be used. It is the source of a [`BackupError::Read`].
#[derive(Debug, thiserror::Error)]
#[error("contains etcd data, which is unchanged: {0}")]
pub(crate) struct Unusable(pub(crate) String);

/// An etcd data directory.
pub(crate) struct EtcdDirectory {
    dir: PathBuf,
    database: File,
    length: u64,
    pub(crate) log: Log,
    pub(crate) members: Vec<Member>,
    pub(crate) alarms: Vec<AlarmMember>,
    /// The revision of the users and roles. etcd rejects tokens issued at an older revision.
    pub(crate) auth_revision: u64,
    /// The live keys of the v2 API.
    pub(crate) v2_keys: Vec<String>,
    /// The members in the newest Raft snapshot.
    membership: Option<Membership>,
}

impl EtcdDirectory {
    /// Locks the directory of a stopped etcd.
    pub(crate) fn open(dir: &Path, log_dir: Option<&Path>) -> Result<Self, BackupError> {
        let database = open_database(dir)?;
        if !try_lock(dir, &database)? {
            return Err(unusable(dir, "etcd is using it: stop etcd with SIGTERM".to_owned()));
        }
        Self::load(dir, log_dir, database, u64::MAX)
    }

    /// Like [`peek`](Self::peek), but takes the path of etcd's `member` directory itself, which may have been renamed.
    pub(crate) fn peek_member(member: &Path, log_dir: &Path) -> Result<Self, BackupError> {
        let path = member.join(ETCD_DATABASE);
        let database =
            File::open(&path).map_err(|source| BackupError::Read { path: path.clone(), source })?;
        Self::load_from(member.parent().unwrap_or(member), path, Some(log_dir), database, u64::MAX)
    }

    /// Whether etcd is running in the directory.
    pub(crate) fn is_in_use(dir: &Path) -> Result<bool, BackupError> {
        Ok(!try_lock(dir, &open_database(dir)?)?)
    }

    /// Whether the database itself lists the members. After a restore by etcd 3.4, only the WAL does.
    pub(crate) fn database_lists_members(dir: &Path) -> Result<bool, BackupError> {
        let head = read_between_commits(dir, &open_database(dir)?, read::read_head)?;
        Ok(!head.members.is_empty())
    }

    /// Reads the directory without locking it. If etcd is running, this may fail or report a spurious gap in the WAL.
    pub(crate) fn peek(dir: &Path, log_dir: Option<&Path>) -> Result<Self, BackupError> {
        Self::load(dir, log_dir, open_database(dir)?, u64::MAX)
    }

    /// Combines a running etcd's snapshot with its WAL up to index `through`, which must have been applied before the
    /// snapshot was taken.
    pub(crate) fn with_snapshot(
        dir: &Path,
        log_dir: &Path,
        snapshot: File,
        through: u64,
    ) -> Result<Self, BackupError> {
        Self::load(dir, Some(log_dir), snapshot, through)
    }

    fn load(dir: &Path, log_dir: Option<&Path>, database: File, through: u64) -> Result<Self, BackupError> {
        Self::load_from(dir, database_path(dir), log_dir, database, through)
    }

    fn load_from(
        dir: &Path,
        path: PathBuf,
        log_dir: Option<&Path>,
        database: File,
        through: u64,
    ) -> Result<Self, BackupError> {
        let read_head = |file: &File, length| Ok((read::read_head(file, length)?, length));
        let (head, length) = read_between_commits(dir, &database, read_head)?;
        let log_dir = log_dir.map_or_else(|| dir.join(MEMBER).join(ETCD_WAL), Path::to_owned);
        let log = Log::read(&log_dir, head.applied, through.max(head.applied)).map_err(|error| {
            let problem = format!("cannot read etcd's WAL in {}: {error}", log_dir.display());
            let advice = "If the WAL is elsewhere, pass `kvd etcd` the --wal-dir that etcd used. To use the database \
                 without the WAL";
            unusable(dir, format!("{problem}. {advice}, {}", lossy_restore_advice(dir, "FLAGS")))
        })?;
        // After a restore by etcd 3.4, the members are recorded only in the WAL.
        let member_records = match log.is_restored() {
            true => log.member_changes.iter().map(|(_, founder)| founder.description.clone()).collect(),
            false => head.members,
        };
        let members: Result<_, _> = member_records.iter().map(|json| serde_json::from_slice(json)).collect();
        let v2_store = V2Store::read(&path.with_file_name(""), log.applied);
        let membership = v2_store.as_ref().and_then(|store| Membership::from_snapshot(store, &log));
        let mut members = members.map_err(|error| BackupError::Damaged {
            path,
            reason: format!("invalid member record: {error}"),
        })?;
        if let Some(membership) = membership.as_ref().filter(|_| !log.is_restored()) {
            membership.correct(&mut members, &log);
        }
        Ok(Self {
            dir: dir.to_owned(),
            database,
            length,
            v2_keys: v2_store.unwrap_or_default().live_keys(&log.v2_requests, SystemTime::now()),
            log,
            members,
            alarms: head.alarms,
            auth_revision: head.auth_revision,
            membership,
        })
    }

    /// Reads the database. Fails if it may be missing writes that are in the WAL.
    pub(in crate::backup) fn read(&self, keep: Keep) -> Result<Backup, BackupError> {
        if let Some(reason) = self.log.missing_writes_reason() {
            return Err(unusable(&self.dir, self.with_remedies(&reason)));
        }
        let (loaded, warnings) = self.read_database(keep)?;
        Ok(Backup::from_etcd(&self.dir, loaded, warnings))
    }

    /// Reads the database without checking it against the WAL. Also returns warnings about data that could not be
    /// imported.
    pub(crate) fn read_database(&self, keep: Keep) -> Result<(Loaded, Vec<String>), BackupError> {
        read_between_commits(&self.dir, &self.database, |file, length| read::read(file, length, false, keep))
    }

    /// Like [`read_database`](Self::read_database), but fails as soon as the store exceeds `max_memory` bytes.
    pub(crate) fn read_database_within(&self, max_memory: u64) -> Result<(Loaded, Vec<String>), BackupError> {
        read_between_commits(&self.dir, &self.database, |file, length| {
            read::read_within(file, length, max_memory)
        })
    }

    /// Whether the files prove that exactly these voters form the cluster after the entry `through`.
    pub(crate) fn has_voters(&self, through: u64, voters: &[Member]) -> bool {
        self.membership.as_ref().is_some_and(|base| base.as_of(&self.log, through).has_only_voters(voters))
    }

    pub(crate) const fn database_bytes(&self) -> u64 {
        self.length
    }

    /// Appends the possible remedies to an explanation of why the database may lack writes.
    pub(crate) fn with_remedies(&self, reason: &str) -> String {
        // etcd 3.4 persists the database's applied index only along with a write.
        let restart_steps = "once more without clients, then stop it with SIGTERM (on etcd 3.4, write one key before stopping)";
        let flags = self.restore_flags();
        let Some(advice) = self.newest_member_advice() else {
            return format!(
                "{reason}. To keep all writes, start etcd on the directory {restart_steps}. To discard the last writes instead, {}",
                lossy_restore_advice(&self.dir, &flags)
            );
        };
        format!(
            "{reason} ({advice}). To keep all writes, start the whole etcd cluster {restart_steps}. To discard the last \
             writes instead, copy {MEMBER}/{ETCD_DATABASE} to each member as saved.db. Then run this command on \
             each member, substituting that member's name and URL: {}",
            restore_command(&self.dir, "saved.db --skip-hash-check", &flags)
        )
    }

    /// Explains how to pick the member with the newest log. Returns `None` for a single-member cluster.
    pub(in crate::backup) fn newest_member_advice(&self) -> Option<String> {
        (self.members.len() != 1).then(|| {
            format!(
                "the log ends with entry {} of term {}, and other members may have newer entries: use the \
                 directory of the member whose log ends in the highest term, breaking ties by the highest log \
                 index",
                self.log.last_index, self.log.last_term
            )
        })
    }

    pub(crate) fn local_member(&self) -> Option<&Member> {
        self.members.iter().find(|member| member.id == self.log.member_id)
    }

    /// The `etcdutl snapshot restore` flags that recreate this member.
    fn restore_flags(&self) -> String {
        let Some(local) = self.local_member().filter(|local| !local.name.is_empty()) else {
            return "FLAGS".to_owned();
        };
        let started = self.members.iter().filter(|member| !member.name.is_empty());
        let entries =
            started.flat_map(|member| member.peer_urls.iter().map(|url| format!("{}={url}", member.name)));
        let flags = [
            shell_option("--name", &local.name),
            shell_option("--initial-advertise-peer-urls", &local.peer_urls.join(",")),
            shell_option("--initial-cluster", &entries.collect::<Vec<_>>().join(",")),
        ];
        flags.join(" ")
    }
}

fn database_path(dir: &Path) -> PathBuf {
    dir.join(MEMBER).join(ETCD_DATABASE)
}

fn open_database(dir: &Path) -> Result<File, BackupError> {
    let path = database_path(dir);
    File::open(&path).map_err(|error| {
        let advice = "check that this user can read the file. If the file is lost, move the member directory away and \
             restore a snapshot";
        unusable(dir, format!("cannot open {}: {error}; {advice}", path.display()))
    })
}

/// Returns false if etcd holds the lock.
fn try_lock(dir: &Path, database: &File) -> Result<bool, BackupError> {
    match database.try_lock_shared() {
        Ok(()) => Ok(true),
        Err(TryLockError::WouldBlock) => Ok(false),
        Err(TryLockError::Error(source)) => Err(BackupError::Read { path: database_path(dir), source }),
    }
}

/// Runs `read`, and retries if etcd committed in the meantime, because the result could mix two states. Gives up
/// [`RETRY_PERIOD`] after the first attempt has ended.
fn read_between_commits<T>(
    dir: &Path,
    database: &File,
    mut read: impl FnMut(&File, u64) -> Result<T, ReadError>,
) -> Result<T, BackupError> {
    let failed = |source| BackupError::Read { path: database_path(dir), source };
    let mut first_failure = None;
    loop {
        let commit = read::last_commit(database);
        let length = database.metadata().map_err(failed)?.len();
        let outcome = read(database, length);
        if read::last_commit(database) == commit {
            return outcome.map_err(|error| read_error(&database_path(dir), length, error));
        }
        if first_failure.get_or_insert_with(Instant::now).elapsed() > RETRY_PERIOD {
            return Err(failed(io::Error::new(io::ErrorKind::ResourceBusy, "etcd is writing to it")));
        }
    }
}

/// Returns shell commands that replace etcd's data with a restore of `file`. They also work when run as root, or when
/// `dir` is a mount point.
fn restore_command(dir: &Path, file: &str, flags: &str) -> String {
    let old = shell_word(&unused_old_path(dir, MEMBER));
    let dir = shell_word(dir);
    format!(
        "mv -T {dir}/member {old} && kvd snapshot restore {file} --data-dir {dir} {flags} && chown -R --reference {old} \
         {dir}/*"
    )
}

/// Advice on restoring the database even though it may lack writes.
fn lossy_restore_advice(dir: &Path, flags: &str) -> String {
    let file = format!("{} --skip-hash-check", shell_word(&unused_old_path(dir, MEMBER).join(ETCD_DATABASE)));
    format!("run: {}", restore_command(dir, &file, flags))
}

fn shell_word(dir: &Path) -> String {
    let path = std::path::absolute(dir).unwrap_or_else(|_| dir.to_owned());
    kv_client::internal::escape::shell_operand(&path.to_string_lossy(), "")
}

fn unusable(dir: &Path, reason: String) -> BackupError {
    BackupError::Read { path: dir.to_owned(), source: io::Error::other(Unusable(reason)) }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use super::*;
    use crate::backup::etcd::bbolt::{HEADER_BYTES, MAGIC, VERSION, checksum};

    /// Writes a meta page, which is the last step of a commit.
    fn commit(database: &File, transaction: u64) {
        let mut meta = [MAGIC, VERSION, 4096, 0].map(u32::to_le_bytes).concat();
        meta.extend([2, 0, 0, 3, transaction].map(u64::to_le_bytes).concat());
        meta.extend(checksum(&meta).to_le_bytes());
        database.write_all_at(&meta, HEADER_BYTES as u64).unwrap();
    }

    /// Commits during each of the first `commits` attempts. Returns the number of the accepted attempt.
    fn read_during(commits: u64) -> Result<u64, BackupError> {
        let database = tempfile::tempfile().unwrap();
        commit(&database, 0);
        let mut attempt = 0;
        read_between_commits(Path::new("etcd"), &database, |file, _length| {
            attempt += 1;
            if attempt <= commits {
                commit(file, attempt);
                std::thread::sleep(Duration::from_millis(10));
            }
            Ok(attempt)
        })
    }

    #[test]
    fn a_read_that_overlaps_a_commit_is_retried() {
        assert_eq!(read_during(0).unwrap(), 1);
        assert_eq!(read_during(1).unwrap(), 2);
    }

    #[test]
    fn a_database_that_changes_during_every_read_is_busy() {
        let error = read_during(u64::MAX).unwrap_err();
        let BackupError::Read { source, .. } = error else { panic!("{error}") };
        assert_eq!(source.kind(), io::ErrorKind::ResourceBusy);
    }
}
