//! `kvd rollback`: converts the data directories of a stopped cluster back to etcd.
//!
//! The operator runs `export` on each member: [`local`] reads the log position, which is written to an export
//! [`file`](mod@file). `install` then reads the exports from a majority of the members: [`plan`] picks the newest state,
//! and [`swap`] installs it.

mod directories;
mod etcdutl;
mod file;
mod local;
mod peer_urls;
mod plan;
mod position;
mod swap;

use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Result, bail};
use kv_client::command::Secret;

use crate::INITIAL_CLUSTER_VERSION;
use crate::backup::etcd::directory::EtcdDirectory;
use crate::backup::{Backup, convert};
use crate::config::RollbackConfig;
use directories::Directories;
use file::{Export, Header, SnapshotInfo};
use plan::{Action, Target};
use position::Receipt;

/// Writes this member's export to `path`, and returns the lines of a report.
pub(crate) fn export(
    settings: &RollbackConfig,
    path: &Path,
    prompt_root_password: impl FnOnce() -> io::Result<Secret>,
) -> Result<Vec<String>> {
    let directories = Directories::lock(settings)?;
    let (local_member, data) = local::examine(&directories, settings)?;
    let data = data.or_else(|| local::replaced_data(&directories, &local_member, settings));
    let output = convert::Output::check(&directories.data, path)?;
    if let Some(receipt) = &local_member.receipt
        && !convert::Output::is_stdout(path)
        && let Ok(earlier) = Export::open(path)
        && earlier.header.position.kvd.is_some_and(|log| receipt.has_replaced(&log))
    {
        bail!(
            "this member has already been rolled back, and other members may still need its export {}. Keep \
             using that file, or export again in an empty directory",
            path.display()
        );
    }
    let mut header = Header { position: local_member.position, snapshot: None };
    let mut contents = None;
    if let Some(data) = &data {
        local::check_exportable(data, &header.position.name)?;
        header.position.kvd = Some(data.log.clone());
        let backup = &data.backup;
        let password = backup.needs_root_password().then(prompt_root_password).transpose()?;
        let converted = convert::etcd_contents(backup, password.as_ref(), path)?;
        output.reserve(converted.length())?;
        header.snapshot = Some(SnapshotInfo {
            bytes: converted.length(),
            revision: backup.store().stats().revision,
            digest: digest(backup),
            lost_passwords: convert::lost_passwords(backup, password.is_some()),
        });
        contents = Some(converted);
    }
    output.write(|out| file::write(&header, contents.as_ref(), out))?;
    let mut lines = vec![
        format!("{}: exported {}", path.display(), header.position),
        "Keep the member stopped. Copy the exports to every member, and run kvd rollback install there."
            .to_owned(),
    ];
    let lost_limits = data.as_ref().and_then(|data| convert::lost_limits(&data.backup));
    lines.extend(lost_limits.map(|limits| format!("etcd has no limits, so the rollback loses {limits}.")));
    if data.as_ref().is_some_and(|data| data.backup.store().has_stamps()) {
        lines.push(format!("The rollback loses {}, which etcd does not record.", convert::LOST_STAMPS));
    }
    lines.extend(data.as_ref().and_then(|data| convert::certificate_warning(&data.backup)));
    lines.extend(data.into_iter().flat_map(|data| data.warnings));
    Ok(lines)
}

/// Hashes a backup. Backups with equal digests convert to the same etcd data.
fn digest(backup: &Backup) -> String {
    if backup.needs_root_password() {
        // Each export may set a different root password, so return a random digest that matches no other.
        return format!("{:032x}", rand::random::<u128>());
    }
    // `continue_in_new_cluster` removes the token secret, which is random in each copy and must not affect the hash.
    let mut store = backup.store().clone();
    store.continue_in_new_cluster(INITIAL_CLUSTER_VERSION, 0);
    format!("{:032x}", store.checkpoint().hash)
}

/// Prepares this member's directories for etcd, and returns the lines of a report.
pub(crate) fn install(settings: &RollbackConfig, paths: &[PathBuf]) -> Result<Vec<String>> {
    let directories = Directories::lock(settings)?;
    let exports = paths.iter().map(|path| Export::open(path)).collect::<Result<Vec<_>>>()?;
    let headers: Vec<_> = exports.iter().map(|export| export.header.clone()).collect();
    let (mut local_member, data) = local::examine(&directories, settings)?;
    // Free the memory for etcdutl.
    drop(data);
    mimalloc::collect(true);

    if let Some(receipt) = &mut local_member.receipt
        && local_member.is_unused
        && !EtcdDirectory::database_lists_members(&directories.data)?
        && etcdutl::has_etcdutl()
    {
        // No state has an empty token, so the newer tool restores even the same state again.
        receipt.token.clear();
    }
    let target = plan::choose(&headers)?;
    let summary = match plan::action(&target, &headers, &local_member)? {
        Action::Nothing => "this state is already installed",
        Action::LiftFence => {
            swap::lift_fence(&directories)?;
            "etcd's files are in place, and etcd can start"
        }
        Action::MoveBack => {
            swap::move_back(&directories)?;
            "moved etcd's files back"
        }
        Action::Restore { state, member, replaced } => {
            let receipt = Receipt { token: state.token.clone(), replaced: replaced.clone() };
            let restore = |scratch: &Path| etcdutl::restore(&exports[state.source], state, member, scratch);
            swap::replace(&directories, &receipt, restore)?;
            "installed the newest state"
        }
    };
    let mut lines = vec![format!("{}: {summary}", directories.data.display())];
    lines.extend(describe(&target));
    if matches!(target, Target::Converted(_)) && !EtcdDirectory::database_lists_members(&directories.data)? {
        lines.push(etcdutl::OLD_TOOL_WARNING.to_owned());
    }
    Ok(lines)
}

fn describe(target: &Target<'_>) -> Vec<String> {
    let state = match target {
        Target::Original(log) => {
            return vec![
                format!("  state     etcd cluster {:x}, whose latest files kvd never served", log.cluster),
                "Install the same exports on the other members, and start etcd.".to_owned(),
            ];
        }
        Target::Converted(state) => state,
    };
    let mut lines = vec![
        format!("  state     {}", state.token),
        format!("  revision  {}", state.snapshot.revision),
        format!("  members   {}", state.initial_cluster()),
        format!(
            "Install the same exports on the other members, and start etcd with \
             --quota-backend-bytes={} or more.",
            convert::etcd_quota(state.snapshot.bytes)
        ),
        "Then restart the clients that log in with a password: etcd can hang on a token from before the migration."
            .to_owned(),
    ];
    for member in state.members.iter().filter(|member| !member.is_voter) {
        lines.push(format!(
            "{} is not a voter, so it is left out of the etcd cluster: add it with etcdctl member add.",
            member.name
        ));
    }
    if !state.snapshot.lost_passwords.is_empty() {
        let users = state.snapshot.lost_passwords.join(", ");
        lines.push(format!(
            "etcd cannot check the passwords of {users}: set new ones with etcdctl user passwd."
        ));
    }
    lines
}
