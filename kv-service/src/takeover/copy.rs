//! Writes the *copy* for a takeover (the in-place migration from etcd): the converted data, staged in a temporary
//! directory. All functions block.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::path::Path;

use anyhow::{Result, anyhow};

use super::checks;
use super::plan::Plan;
use super::source::error_cause;
use super::switch::PLAN;
use crate::backup::etcd::directory::Member;
use crate::backup::{Backup, NewNode, RestoreOptions, restore};
use crate::config::TakeoverConfig;
use crate::layout::{self, TAKEOVER_STAGING};
use crate::store::{Loaded, Store};

/// The cluster that the copy belongs to.
pub(super) struct NewCluster {
    /// Each member's name and recorded peer address. The local member comes first.
    members: Vec<(String, String)>,
    token: String,
    /// Whether `etcdutl` has restored the data from a snapshot, and etcd has never served it.
    pub(super) is_restored: bool,
}

impl NewCluster {
    /// `name_of` returns the name that a member will use in the new cluster.
    pub(super) fn new(
        members: &[Member],
        local_id: u64,
        token: String,
        name_of: impl Fn(&Member) -> String,
    ) -> Self {
        let mut members: Vec<_> = members.iter().collect();
        members.sort_by_key(|member| member.id != local_id);
        let describe = |member: &Member| (name_of(member), member.address().expect("the URLs were checked"));
        Self { members: members.into_iter().map(describe).collect(), token, is_restored: false }
    }

    pub(super) fn from_plan(plan: &Plan, local_id: u64) -> Self {
        let name_of =
            |member: &Member| plan.position_of(member.id).expect("each voter has reported").name.clone();
        Self::new(plan.members(), local_id, plan.token(), name_of)
    }
}

/// Checks that this member has the resources to serve the store, then writes the copy. Leaves no files behind on failure.
pub(super) fn write(store: Store, cluster: NewCluster, settings: &TakeoverConfig) -> Result<()> {
    let loaded = Loaded::from(store);
    checks::resources(loaded.summary.footprint, settings)?;
    let NewCluster { mut members, token, is_restored } = cluster;
    let (name, peer_address) = members[0].clone();
    let staging_dir = settings.dir.join(TAKEOVER_STAGING);
    let node = NewNode {
        dir: staging_dir.clone(),
        name,
        peer_address,
        client_address: settings.client_address.clone(),
    };
    let mut options = RestoreOptions {
        token,
        nests: settings.use_member_dir,
        is_takeover: !is_restored,
        ..RestoreOptions::default()
    };
    if members.len() > 1 {
        members.sort();
        options.initial_cluster = members;
    }
    let restored = restore(Backup::from_etcd(&settings.dir, loaded, Vec::new()), &node, &options);
    let marked =
        restored.map_err(error_cause).and_then(|_| layout::write_markers(&staging_dir).map_err(Into::into));
    marked.map_err(|cause| {
        // The partial copy may have filled the disk, so remove it to let etcd run again.
        _ = fs::remove_dir_all(&staging_dir);
        anyhow!(
            "cannot write the converted data to {TAKEOVER_STAGING}: {cause}. Check that this user can write to the \
             directory, and that the disk has space for a copy of the data"
        )
    })
}

/// Saves the plan, which marks the copy as complete.
pub(super) fn record_plan(plan: &Plan, settings: &TakeoverConfig) -> io::Result<()> {
    let staging_dir = settings.dir.join(TAKEOVER_STAGING);
    let mut file = File::create(staging_dir.join(PLAN))?;
    file.write_all(&serde_json::to_vec(plan)?)?;
    file.sync_all()?;
    File::open(staging_dir)?.sync_all()?;
    File::open(&settings.dir)?.sync_all()
}

/// Reads the saved plan, if a previous run left a complete copy.
pub(super) fn recorded_plan(settings: &TakeoverConfig) -> Option<Plan> {
    serde_json::from_slice(&fs::read(settings.dir.join(TAKEOVER_STAGING).join(PLAN)).ok()?).ok()
}

/// Archives the staging directory if an earlier takeover was interrupted and then rolled back. The directory is not
/// deleted, because that takeover had already moved etcd's files into it.
pub(super) fn archive_interrupted_switch(dir: &Path) -> io::Result<()> {
    if layout::staged_etcd_member(dir).is_none() {
        return Ok(());
    }
    let archive_dir = layout::unused_old_path(dir, "takeover");
    fs::rename(dir.join(TAKEOVER_STAGING), &archive_dir)?;
    tracing::info!("takeover: moved the files of an earlier migration to {}", archive_dir.display());
    File::open(dir)?.sync_all()
}

/// Lifts the fence that keeps etcd from starting, and removes the copy.
pub(super) fn abandon(settings: &TakeoverConfig) -> io::Result<()> {
    settings.fence().lift()?;
    let staging_dir = settings.dir.join(TAKEOVER_STAGING);
    // Delete the plan first, so that a partially deleted copy never looks complete.
    match fs::remove_file(staging_dir.join(PLAN)) {
        Ok(()) => File::open(&staging_dir)?.sync_all()?,
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        Err(error) => return Err(error),
    }
    match fs::remove_dir_all(staging_dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}
