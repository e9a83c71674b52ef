//! Reads the data folder of a stopped etcd, or the result of `etcdutl snapshot restore`.
//!
//! etcd commits its database every 100 ms, so the database can lack acknowledged writes. A takeover replays them from
//! the log. For the offline commands, the log is only the proof that the database lacks none.
//!
//! Invariant (look only): no file changes. A lock on the database keeps etcd from starting meanwhile.

use std::fs::{File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};

use kv_client::escape::shell_option;
use kv_client::etcd::etcdserverpb::AlarmMember;
use serde::{Deserialize, Serialize};

use super::wal::Log;
use super::{members, read};
use crate::backup::file::read_error;
use crate::backup::{Backup, BackupError};
use crate::config::url::Url;
use crate::layout::{ETCD_DATABASE, ETCD_LOG, MEMBER};
use crate::store::{Keep, Loaded};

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
    /// The first URL, on which the others connect.
    pub(crate) fn url(&self) -> Option<Url> {
        let url: Url = self.peer_urls.first()?.parse().ok()?;
        Some(Url::new(url.address().reachable(), url.is_encrypted()))
    }

    pub(crate) fn address(&self) -> Option<String> {
        Some(self.url()?.address().to_string())
    }
}

/// Why the data of etcd cannot be used. It is the source of a [`BackupError::Read`].
#[derive(Debug, thiserror::Error)]
#[error("contains the data of etcd, which is unchanged: {0}")]
pub(crate) struct Unusable(pub(crate) String);

/// A data directory of etcd.
pub(crate) struct EtcdFolder {
    dir: PathBuf,
    database: File,
    length: u64,
    pub(crate) log: Log,
    pub(crate) members: Vec<Member>,
    pub(crate) alarms: Vec<AlarmMember>,
}

impl EtcdFolder {
    /// Locks the directory of a stopped etcd.
    pub(crate) fn open(dir: &Path, log_dir: Option<&Path>) -> Result<Self, BackupError> {
        Self::open_with(dir, log_dir, File::try_lock_shared)
    }

    /// Takes no lock. If etcd runs, a read can fail, or give a mix of two states.
    pub(crate) fn peek(dir: &Path, log_dir: Option<&Path>) -> Result<Self, BackupError> {
        Self::open_with(dir, log_dir, |_| Ok(()))
    }

    fn open_with(
        dir: &Path,
        log_dir: Option<&Path>,
        lock: fn(&File) -> Result<(), TryLockError>,
    ) -> Result<Self, BackupError> {
        let path = dir.join(MEMBER).join(ETCD_DATABASE);
        let opened = File::open(&path).and_then(|file| Ok((file.metadata()?.len(), file)));
        let (length, database) = opened.map_err(|error| {
            let advice = "check that this user can read it. If it is lost, move the folder member away, and restore a snapshot";
            unusable(dir, format!("cannot open {}: {error}; {advice}", path.display()))
        })?;
        lock(&database).map_err(|error| match error {
            TryLockError::WouldBlock => unusable(dir, "etcd is using it: stop etcd with SIGTERM".to_owned()),
            TryLockError::Error(source) => BackupError::Read { path: path.clone(), source },
        })?;
        let (applied, listed) =
            read::read_position(&database, length).map_err(|error| read_error(&path, length, error))?;
        let alarms =
            read::read_alarms(&database, length).map_err(|error| read_error(&path, length, error))?;
        let log_dir = log_dir.map_or_else(|| dir.join(MEMBER).join(ETCD_LOG), Path::to_owned);
        let log = Log::read(&log_dir, applied).map_err(|error| {
            let problem = format!("cannot read the log of etcd in {}: {error}", log_dir.display());
            let advice = "If the log is elsewhere, start kvd etcd with etcd's --wal-dir. To use the database without it";
            unusable(dir, format!("{problem}. {advice}, {}", unproven(dir, "FLAGS")))
        })?;
        // After a restore by release 3.4, only the log has the members.
        let described = match log.is_restored() {
            true => log.member_changes.iter().map(|(_, founder)| founder.description.clone()).collect(),
            false => listed,
        };
        let members: Result<_, _> = described.iter().map(|json| serde_json::from_slice(json)).collect();
        let snap_dir = path.with_file_name("");
        let mut members =
            members.map_err(|error| BackupError::Damaged { path, reason: format!("a member: {error}") })?;
        if !log.is_restored() {
            members::correct(&mut members, &snap_dir, &log);
        }
        Ok(Self { dir: dir.to_owned(), database, length, log, members, alarms })
    }

    /// Reads the database, if it has each change of the log.
    pub(in crate::backup) fn read(&self, keep: Keep) -> Result<Backup, BackupError> {
        if let Some(doubt) = self.log.doubt() {
            return Err(unusable(&self.dir, self.explain(&doubt)));
        }
        let (loaded, warnings) = self.read_database(keep)?;
        Ok(Backup::of_etcd(&self.dir, loaded, warnings))
    }

    /// Reads the database as it is. Also returns warnings about what the store could not take over.
    pub(crate) fn read_database(&self, keep: Keep) -> Result<(Loaded, Vec<String>), BackupError> {
        let path = self.dir.join(MEMBER).join(ETCD_DATABASE);
        let read = read::read(&self.database, self.length, false, keep);
        read.map_err(|error| read_error(&path, self.length, error))
    }

    pub(crate) const fn database_bytes(&self) -> u64 {
        self.length
    }

    /// Adds the remedies to a doubt about the database.
    pub(crate) fn explain(&self, doubt: &str) -> String {
        // Release 3.4 stores the position of its database only with a write.
        let again = "once more, without clients (with etcd 3.4, write one key), and stop it with SIGTERM";
        let flags = self.restore_flags();
        let Some(position) = self.position_among_others() else {
            return format!(
                "{doubt}. To keep all writes, start etcd on the folder {again}. To give up the last writes instead, {}",
                unproven(&self.dir, &flags)
            );
        };
        format!(
            "{doubt} ({position}). To keep all writes, start the whole cluster of etcd {again}. To give up the last writes \
             instead, copy {MEMBER}/{ETCD_DATABASE} to each member as saved.db, and run there, with its own name and URL: {}",
            restore(&self.dir, "saved.db --skip-hash-check", &flags)
        )
    }

    pub(in crate::backup) fn position_among_others(&self) -> Option<String> {
        (self.members.len() != 1).then(|| {
            format!(
                "the log ends with entry {} of term {}, and other members can have later ones: use the folder of the \
                 member with the highest term, and then the highest entry",
                self.log.last_index, self.log.last_term
            )
        })
    }

    pub(crate) fn own(&self) -> Option<&Member> {
        self.members.iter().find(|member| member.id == self.log.member_id)
    }

    /// The flags of `etcdutl snapshot restore` that create this member again.
    fn restore_flags(&self) -> String {
        let Some(own) = self.own().filter(|own| !own.name.is_empty()) else { return "FLAGS".to_owned() };
        let started = self.members.iter().filter(|member| !member.name.is_empty());
        let entries =
            started.flat_map(|member| member.peer_urls.iter().map(|url| format!("{}={url}", member.name)));
        let flags = [
            shell_option("--name", &own.name),
            shell_option("--initial-advertise-peer-urls", &own.peer_urls.join(",")),
            shell_option("--initial-cluster", &entries.collect::<Vec<_>>().join(",")),
        ];
        flags.join(" ")
    }
}

/// The commands that restore a file in the place of etcd's data. They also work as root, and if the folder is a mount point.
fn restore(dir: &Path, file: &str, flags: &str) -> String {
    let old = shell_word(&unused_path(dir));
    let dir = shell_word(dir);
    format!(
        "mv -T {dir}/member {old} && kvd snapshot restore {file} --data-dir {dir} {flags} && chown -R --reference {old} \
         {dir}/*"
    )
}

/// The advice to restore the database without a proof.
fn unproven(dir: &Path, flags: &str) -> String {
    let file = format!("{} --skip-hash-check", shell_word(&unused_path(dir).join(ETCD_DATABASE)));
    format!("run: {}", restore(dir, &file, flags))
}

/// A path for etcd's folder `member`. An earlier folder at the same path would supply older data.
fn unused_path(dir: &Path) -> PathBuf {
    let mut paths = (1..).map(|number| dir.join(format!("member.old-{number}")));
    paths
        .find(|path| path.symlink_metadata().is_err())
        .expect("a folder has fewer files than there are numbers")
}

fn shell_word(dir: &Path) -> String {
    let path = std::path::absolute(dir).unwrap_or_else(|_| dir.to_owned());
    kv_client::escape::shell_operand(&path.to_string_lossy(), "")
}

fn unusable(dir: &Path, reason: String) -> BackupError {
    BackupError::Read { path: dir.to_owned(), source: io::Error::other(Unusable(reason)) }
}
