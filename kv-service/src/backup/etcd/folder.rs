//! Reads the data folder of a stopped etcd, or the result of `etcdutl snapshot restore`.
//!
//! etcd commits its database every 100 ms, so the database can lack acknowledged writes. The log serves only as the
//! proof that it lacks none. A replay would have to repeat each refusal of etcd exactly.
//!
//! Invariant (look only): no file changes. A lock on the database keeps etcd from starting meanwhile.

use std::fs::{File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};

use kv_client::escape::shell_option;
use serde::Deserialize;

use super::read;
use super::wal::Log;
use crate::backup::file::read_error;
use crate::backup::{Backup, BackupError};
use crate::layout::{ETCD_DATABASE, ETCD_LOG, MEMBER};
use crate::membership::url::Url;
use crate::store::Keep;

/// A member, as etcd describes it in JSON.
#[derive(Clone, Debug, Deserialize)]
pub(in crate::backup) struct Member {
    id: u64,
    #[serde(default)]
    pub(in crate::backup) name: String,
    #[serde(rename = "peerURLs")]
    peer_urls: Vec<String>,
}

impl Member {
    /// The address of the first URL.
    pub(in crate::backup) fn address(&self) -> Option<String> {
        Some(self.peer_urls.first()?.parse::<Url>().ok()?.address().reachable().to_string())
    }
}

/// A locked folder of etcd.
pub(in crate::backup) struct EtcdFolder {
    dir: PathBuf,
    database: File,
    length: u64,
    log: Log,
    pub(in crate::backup) members: Vec<Member>,
}

impl EtcdFolder {
    pub(in crate::backup) fn open(dir: &Path, log_dir: Option<&Path>) -> Result<Self, BackupError> {
        let path = dir.join(MEMBER).join(ETCD_DATABASE);
        let opened = File::open(&path).and_then(|file| Ok((file.metadata()?.len(), file)));
        let (length, database) = opened.map_err(|error| {
            let advice = "check that this user can read it. If it is lost, move the folder member away, and restore a snapshot";
            unusable(dir, format!("cannot open {}: {error}; {advice}", path.display()))
        })?;
        database.try_lock_shared().map_err(|error| match error {
            TryLockError::WouldBlock => unusable(dir, "etcd is using it: stop etcd with SIGTERM".to_owned()),
            TryLockError::Error(source) => BackupError::Read { path: path.clone(), source },
        })?;
        let (applied, listed) =
            read::read_position(&database, length).map_err(|error| read_error(&path, length, error))?;
        let log_dir = log_dir.map_or_else(|| dir.join(MEMBER).join(ETCD_LOG), Path::to_owned);
        let log = Log::read(&log_dir, applied).map_err(|error| {
            let problem = format!("cannot read the log of etcd in {}: {error}", log_dir.display());
            let advice = "If the log is elsewhere, start kvd etcd with etcd's --wal-dir. To use the database without it";
            unusable(dir, format!("{problem}. {advice}, {}", unproven(dir, "FLAGS")))
        })?;
        // After a restore by release 3.4, only the log has the members.
        let described = if log.is_restored() { &log.founders } else { &listed };
        let members: Result<_, _> = described.iter().map(|json| serde_json::from_slice(json)).collect();
        let members =
            members.map_err(|error| BackupError::Damaged { path, reason: format!("a member: {error}") })?;
        Ok(Self { dir: dir.to_owned(), database, length, log, members })
    }

    /// Reads the database, if it has each change of the log.
    pub(in crate::backup) fn read(&self, keep: Keep) -> Result<Backup, BackupError> {
        if let Some(doubt) = self.log.doubt() {
            return Err(self.refusal(&self.explain(&doubt)));
        }
        let path = self.dir.join(MEMBER).join(ETCD_DATABASE);
        let read = read::read(&self.database, self.length, false, keep);
        let (loaded, warnings) = read.map_err(|error| read_error(&path, self.length, error))?;
        let mut backup = Backup::new(&self.dir, loaded, warnings);
        backup.is_of_etcd = true;
        Ok(backup)
    }

    /// Adds the remedies to a doubt about the database.
    fn explain(&self, doubt: &str) -> String {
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

    /// Fails unless each member certainly starts from the same state. Returns this member.
    pub(in crate::backup) fn check_members(&self) -> Result<&Member, BackupError> {
        if let Some(own) = self.own().filter(|_| self.members.len() == 1 || self.log.is_restored()) {
            return Ok(own);
        }
        let dir = shell_word(&self.dir);
        Err(self.refusal(&format!(
            "it belongs to a cluster of {} members, whose folders can differ. Stop all of them, and run kvd snapshot verify \
             {dir} on each. On the member with the highest term, and then the highest entry, run kvd snapshot convert \
             {dir} saved.db --to etcd. Copy saved.db to each member, and run there, with its own name and URL: {}",
            self.members.len(),
            restore(&self.dir, "saved.db", &self.restore_flags())
        )))
    }

    /// The token of the members that were restored with the same options.
    pub(in crate::backup) fn token(&self) -> String {
        format!("etcd {:x}", self.log.cluster_id)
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

    pub(in crate::backup) fn refusal(&self, reason: &str) -> BackupError {
        unusable(&self.dir, reason.to_owned())
    }

    fn own(&self) -> Option<&Member> {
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
    let source = io::Error::other(format!("contains the data of etcd, which is unchanged: {reason}"));
    BackupError::Read { path: dir.to_owned(), source }
}
