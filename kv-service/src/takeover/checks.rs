//! Checks that this member can take over and serve etcd's data, before anything irreversible happens.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use anyhow::{Context, Result, bail};
use kv_client::etcd::etcdserverpb::AlarmType;
use raft_core::fs::{Fs, StdFs};

use super::fence::Fence;
use crate::backup::etcd::directory::{EtcdDirectory, Member};
use crate::config::TakeoverConfig;
use crate::config::url::Url;
use crate::layout::{ETCD_WAL, MEMBER, OLD_ETCD_DIR};
use crate::memory;
use crate::store::Footprint;

const MIB: u64 = 1 << 20;

/// Disk space allowance for the log's small initial segments and the metadata files.
const SMALL_FILES_BYTES: u64 = 4 * MIB;

/// Validates etcd's files and membership, and returns the members that must take part. Resources are checked separately.
pub(super) fn members(directory: &EtcdDirectory, settings: &TakeoverConfig) -> Result<Vec<Member>> {
    check_files(directory, settings)?;
    let local = directory.local_member().context(
        "etcd's database does not list this member. If etcd was killed during its first start, run etcd once \
         more. If the member was removed, or was restored by etcd 3.4, restore a snapshot with kvd snapshot \
         restore",
    )?;
    let members = if settings.force_new_cluster { vec![local.clone()] } else { directory.members.clone() };
    check_voters(&members)?;
    if members.len() > 1 && directory.alarms.iter().any(|alarm| alarm.alarm() == AlarmType::Corrupt) {
        bail!(
            "etcd has an active CORRUPT alarm, so its members may have diverged: replace the corrupt member \
             first"
        );
    }
    match directory.log.gap() {
        Some(gap) if members.len() == 1 => bail!(directory.with_remedies(&gap)),
        _ => Ok(members),
    }
}

pub(super) fn check_voters(members: &[Member]) -> Result<()> {
    for member in members {
        let id = member.id;
        if member.is_learner {
            bail!("member {id:x} is a learner: promote or remove it with etcdctl first");
        }
        if member.address().is_none() {
            bail!("member {id:x} has no valid peer URL: correct it with etcdctl member update");
        }
    }
    Ok(())
}

fn check_files(directory: &EtcdDirectory, settings: &TakeoverConfig) -> Result<()> {
    let dir = &settings.dir;
    let device = |path: &Path| path.metadata().map(|metadata| metadata.dev()).ok();
    if device(dir) != device(&dir.join(MEMBER)) {
        bail!(
            "the directory {MEMBER} is a mount point and cannot be moved: mount its parent directory instead"
        );
    }
    if !settings.use_member_dir && dir.join(OLD_ETCD_DIR).exists() {
        bail!(
            "{OLD_ETCD_DIR} already exists, and kvd needs that path for etcd's files: move {OLD_ETCD_DIR} out of the data \
             directory"
        );
    }
    let fence = settings.fence();
    let default_wal = dir.join(MEMBER).join(ETCD_WAL);
    let is_same_wal = default_wal.canonicalize().ok() == settings.wal_dir.canonicalize().ok();
    let has_two_logs = settings.has_separate_wal() && !is_same_wal && Fence::new(&default_wal).has_segments();
    if fence.is_sealed() || (has_two_logs && directory.log.missing_writes_reason().is_some()) {
        bail!(
            "the WAL in {} may belong to earlier data. If you have just restored a snapshot, empty that \
             directory and restore again with --wal-dir. Otherwise, move {MEMBER}/{ETCD_WAL} out of the data \
             directory",
            settings.wal_dir.display()
        );
    }
    Ok(())
}

pub(super) fn unique_names<'a>(mut names: impl Iterator<Item = &'a str>) -> Result<()> {
    let mut seen = BTreeSet::new();
    match names.find(|name| !seen.insert(*name)) {
        Some(name) => bail!("two members have the name {name:?}: give each its own --name"),
        None => Ok(()),
    }
}

/// Checks for problems that a flag can fix. Skipped once this member has fenced etcd (blocked it from starting) and is
/// therefore committed to the takeover.
pub(super) fn flags(directory: &EtcdDirectory, settings: &TakeoverConfig) -> Result<()> {
    check_peer_scheme(directory, settings)?;
    check_v2_keys(directory, settings)
}

/// Checks that an advertised peer URL shares either its scheme or its address with the URL that etcd recorded. The node
/// combines the recorded address with the advertised scheme. If the advertised URL differed in both, its scheme would
/// be wrong for the recorded port.
fn check_peer_scheme(directory: &EtcdDirectory, settings: &TakeoverConfig) -> Result<()> {
    let has_peers = directory.members.len() > 1 && !settings.force_new_cluster;
    let Some(recorded) = directory.local_member().and_then(Member::url).filter(|_| has_peers) else {
        return Ok(());
    };
    let is_compatible =
        |url: &Url| url.is_encrypted() == recorded.is_encrypted() || url.address() == recorded.address();
    if settings.peer_urls.iter().any(is_compatible) {
        return Ok(());
    }
    bail!(
        "etcd has recorded a different peer URL for this member: set --initial-advertise-peer-urls={recorded}"
    )
}

fn check_v2_keys(directory: &EtcdDirectory, settings: &TakeoverConfig) -> Result<()> {
    match directory.v2_keys.first() {
        Some(key) if !settings.discards_v2_keys => bail!(
            "etcd has {} v2 keys, such as {key:?}, which neither kvd nor a rollback preserves: delete them in etcd, or \
             accept their loss with --discard-v2-keys on every member",
            directory.v2_keys.len()
        ),
        _ => Ok(()),
    }
}

pub(super) fn resources(store: Footprint, settings: &TakeoverConfig) -> Result<()> {
    capacity(store, settings)?;
    disk_space(store, settings)
}

fn history_share(store: Footprint) -> String {
    format!("{} of the store's {} MiB are history", store.history / MIB, store.size() / MIB)
}

/// Checks the quota and the memory limit.
pub(super) fn capacity(store: Footprint, settings: &TakeoverConfig) -> Result<()> {
    if store.live >= settings.quota {
        bail!(
            "the keys take up {} MiB in kvd, but the quota is {} MiB: raise --quota-backend-bytes",
            store.live.div_ceil(MIB),
            settings.quota / MIB
        );
    }
    let history = history_share(store);
    if let Some(limit) = settings.memory_limit.filter(|limit| !memory::can_serve(*limit, store)) {
        bail!(
            "the data needs about {} MiB of memory, but the limit is {} MiB: raise the limit, or run etcdctl compact \
             ({history})",
            memory::needed_limit(store).div_ceil(MIB),
            limit / MIB
        );
    }
    Ok(())
}

pub(super) fn disk_space(store: Footprint, settings: &TakeoverConfig) -> Result<()> {
    // Space for the converted data, the next snapshot plus headroom, and the current and preallocated log segments.
    let needed = store.size() / 2 * 5 + 2 * settings.log_segment_bytes + SMALL_FILES_BYTES;
    let history = history_share(store);
    match StdFs.available(&settings.dir) {
        Ok(free) if free < needed => bail!(
            "the data needs about {} MiB of free disk space, but only {} MiB are free: add space, lower \
             --log-segment, or run etcdctl compact and defrag ({history})",
            needed.div_ceil(MIB),
            free / MIB
        ),
        _ => Ok(()),
    }
}
