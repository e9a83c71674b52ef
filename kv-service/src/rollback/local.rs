//! Reads the local member's log position and membership from its etcd or kvd files, for a rollback. Changes nothing.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use raft_core::fs::StdFs;
use raft_core::types::ClusterId;

use super::directories::Directories;
use super::peer_urls::PeerUrls;
use super::plan::{LocalMember, Wal};
use super::position::{Log, Member, NO_CLUSTER, Position};
use crate::backup::etcd::directory::EtcdDirectory;
use crate::backup::{Backup, BackupError, data_dir};
use crate::config::RollbackConfig;
use crate::layout::{self, Contents, ETCD_DATABASE, ETCD_WAL, ROLLBACK_RECEIPT};
use crate::membership::restored::{self, Seed};
use crate::node::data_dir::{DataDirError, DataDirectory, SmallFile, superseded_file};
use crate::takeover::fence::Fence;

const REPLACE_ADVICE: &str = "roll back the other members, then replace this member once etcd is running. \
    Without other members, run kvd snapshot verify on the data directory, and follow its advice";

pub(super) struct KvdData {
    /// The directory with the log and the snapshots.
    dir: PathBuf,
    pub(super) log: Log,
    pub(super) backup: Backup,
    pub(super) warnings: Vec<String>,
}

/// Returns the local member's state and, if it has migrated, its kvd data.
pub(super) fn examine(
    directories: &Directories,
    settings: &RollbackConfig,
) -> Result<(LocalMember, Option<KvdData>)> {
    let dir = &directories.data;
    match Contents::detect(dir) {
        Contents::Etcd => Ok((examine_etcd(directories).map_err(explain_corruption)?, None)),
        Contents::Flat | Contents::Nested => {
            let (position, data) = examine_kvd(directories, settings).map_err(explain_corruption)?;
            Ok((LocalMember { position, receipt: None, is_unused: false, wal: Wal::Outdated }, Some(data)))
        }
        other => bail!(other.unusable_reason(dir).unwrap_or_else(|| no_data_message(dir))),
    }
}

/// Replaces advice that is meant for a restore or for startup. The wrapped error still decides the exit code.
fn explain_corruption(error: anyhow::Error) -> anyhow::Error {
    let problem = match (error.downcast_ref(), error.downcast_ref::<DataDirError>()) {
        (Some(BackupError::Damaged { path, reason }), _) => format!("{}: damaged: {reason}", path.display()),
        (_, Some(cause)) if cause.is_corruption() => cause.to_string(),
        _ => return error,
    };
    error.context(format!("{}; {REPLACE_ADVICE}", DataDirError::without_advice(problem)))
}

fn no_data_message(dir: &Path) -> String {
    format!(
        "{} contains no member data: check --data-dir. If the data is lost, {REPLACE_ADVICE}",
        dir.display()
    )
}

fn examine_etcd(directories: &Directories) -> Result<LocalMember> {
    let member = directories.member();
    let fence = directories.fence();
    let wal = if fence.is_sealed() || !fence.has_segments() {
        Wal::Outdated
    } else if fence.is_set() {
        Wal::Fenced
    } else {
        Wal::Open
    };
    // If `install` ran without `--wal-dir`, the new WAL is in the default location.
    let default_wal_dir = member.join(ETCD_WAL);
    let wal_dir = if wal == Wal::Outdated && Fence::new(&default_wal_dir).has_segments() {
        default_wal_dir
    } else {
        directories.wal()
    };
    if !Fence::new(&wal_dir).has_segments() {
        bail!("{} has no WAL: pass etcd's --wal-dir", wal_dir.display());
    }
    let directory = EtcdDirectory::peek_member(&member, &wal_dir)?;
    let log = etcd_log(&directory);
    // The receipt is the record that `kvd rollback install` leaves behind. Treating an unreadable receipt as absent is
    // safe, because etcd's data is never replaced unless it has a receipt.
    let receipt =
        fs::read(member.join(ROLLBACK_RECEIPT)).ok().and_then(|json| serde_json::from_slice(&json).ok());
    let position = Position { name: local_member_name(&log), etcd: Some(log), kvd: None };
    Ok(LocalMember { position, receipt, is_unused: directory.log.is_restored(), wal })
}

fn examine_kvd(directories: &Directories, settings: &RollbackConfig) -> Result<(Position, KvdData)> {
    let original_dir = directories.original_member();
    let had_separate_wal =
        original_dir.join(ETCD_DATABASE).exists() && !Fence::new(&original_dir.join(ETCD_WAL)).has_segments();
    if had_separate_wal && settings.wal_dir.is_none() {
        bail!(
            "etcd had a separate WAL directory on this member: pass the same --wal-dir that etcd used. If etcd \
             will now run without that flag, pass --wal-dir {}",
            directories.wal().display()
        );
    }
    // Ignore errors: etcd's original files are obsolete once kvd has served requests, and may have been deleted.
    let original = EtcdDirectory::peek_member(&original_dir, &directories.wal_of(&original_dir))
        .ok()
        .map(|directory| etcd_log(&directory));

    let data = read_kvd(&directories.data, original.as_ref(), settings)?;
    let log = data.log.clone();
    // A term after `restored::TERM` means that kvd may have elected a leader. A sole member is always assumed to have
    // served requests, because it commits on its own and may have been created by `--force-new-cluster`.
    let may_have_served = log.term > restored::TERM.0 || log.members.len() == 1;
    let etcd =
        original.filter(|original| !may_have_served && !is_restored_from_other_cluster(&data.dir, original));
    Ok((Position { name: local_member_name(etcd.as_ref().unwrap_or(&log)), etcd, kvd: Some(log) }, data))
}

fn read_kvd(data_dir: &Path, etcd: Option<&Log>, settings: &RollbackConfig) -> Result<KvdData> {
    let dir = layout::storage_dir(data_dir);
    let (node, cluster) =
        DataDirectory::identify(&StdFs, &dir)?.with_context(|| no_data_message(data_dir))?;
    let (backup, end) = data_dir::read_with_end(&dir)?;
    let mut urls = PeerUrls::new(&dir, etcd, settings);
    let members = match &end.configuration {
        Some(configuration) => urls.members(configuration)?,
        None => Vec::new(),
    };
    let log = Log {
        cluster: cluster.map_or(NO_CLUSTER, |id| id.0),
        member: node.get(),
        term: end.last.term.0,
        index: end.last.index.0,
        members,
    };
    Ok(KvdData { dir, log, backup, warnings: urls.warnings })
}

/// Finds the data that an installation moved to `kvd.old-N`. That data is current until etcd uses its replacement.
pub(super) fn replaced_data(
    directories: &Directories,
    local: &LocalMember,
    settings: &RollbackConfig,
) -> Option<KvdData> {
    let receipt = local.receipt.as_ref().filter(|_| local.is_unused)?;
    let entries = directories.data.read_dir().ok()?.flatten();
    entries
        .filter(|entry| entry.file_name().as_encoded_bytes().starts_with(b"kvd.old-"))
        .filter_map(|entry| read_kvd(&entry.path(), local.position.etcd.as_ref(), settings).ok())
        .find(|data| receipt.has_replaced(&data.log))
}

/// Whether kvd's data was restored from a backup, rather than migrated from the etcd cluster that `original` describes.
/// The etcd files are then left over from an earlier migration.
fn is_restored_from_other_cluster(data: &Path, original: &Log) -> bool {
    let Ok(bytes) = fs::read(data.join(SmallFile::Restored.name())) else { return false };
    let token = Seed::decode(&bytes).and_then(|seed| seed.token);
    !token.is_some_and(|token| token.starts_with(&format!("etcd {:x}", original.cluster)))
}

fn local_member_name(log: &Log) -> String {
    log.find(log.member).map_or_else(|| format!("{:x}", log.member), Member::etcd_name)
}

fn etcd_log(directory: &EtcdDirectory) -> Log {
    let members = directory.members.iter().map(|member| Member {
        id: member.id,
        name: member.name.clone(),
        peer_urls: member.peer_urls.clone(),
        moved_to: None,
        is_voter: !member.is_learner,
        was_voter: !member.is_learner,
    });
    Log {
        cluster: directory.log.cluster_id.into(),
        member: directory.log.member_id,
        term: directory.log.last_term,
        index: directory.log.last_index,
        members: members.collect(),
    }
}

/// Fails if the node itself would refuse to serve this data.
pub(super) fn check_exportable(data: &KvdData, name: &str) -> Result<()> {
    let cluster = ClusterId(data.log.cluster);
    for (file, problem) in [
        (
            SmallFile::Diverged.name().to_owned(),
            "its data differs from the majority's: use the other members' exports",
        ),
        (
            superseded_file(cluster),
            "the cluster was recovered without this member: roll back the recovered cluster instead",
        ),
        (
            format!("{}{cluster}", SmallFile::Recovered.name()),
            "its recovery is incomplete: start the node once to finish the recovery",
        ),
    ] {
        if data.dir.join(file).exists() {
            bail!("cannot export {name}, because {problem}");
        }
    }
    Ok(())
}
