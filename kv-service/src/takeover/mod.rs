//! The *takeover*: an in-place migration that converts etcd's data on every member when `kvd etcd` first starts. Each
//! member stores a converted *copy*, *fences* etcd so that it cannot start, and *switches* the copy into place.
//!
//! ```text
//!  check ─► all voters arrive ─► compare, store copy ─► all can serve ─► fence ─► all are fenced ─► switch
//!  ├───────────── etcd starts here as before ───────────────────────┤ rmdir lifts the fence ┤ etcd fails here
//! ```
//! [`plan`] decides each step, and [`agreement`] carries it out. A single-member cluster goes through the same steps.
//!
//! Invariant (never both): a member switches only if etcd has not run on it since the voters agreed on the *plan*
//! (whose data to use, and up to which log index). The cluster forms only after all members have switched to the same
//! plan (see `membership::restored`). So kvd holds every write that etcd acknowledged, and serves only once etcd can no
//! longer start on any member.
//!
//! Invariant (no timeout): a fence never expires. It is lifted only when a member reports that etcd has run there again.

mod agreement;
mod checks;
mod comparison;
mod copy;
pub(crate) mod fence;
mod peers;
mod plan;
pub(crate) mod preflight;
mod replay;
mod source;
pub(crate) mod switch;
mod wire;

use std::fmt::Display;
use std::fs::File;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Result, anyhow};
use kv_client::internal::escape::shell_operand;
use raft_net::connector::{Connector, Listener};
use tokio::sync::oneshot;

use crate::backup::etcd::directory::{EtcdDirectory, Member};
use crate::config::TakeoverConfig;
use crate::config::url::Url;
use crate::layout::{MEMBER, ROLLBACK_RECEIPT, TAKEOVER_STAGING};
use crate::node::bootstrap::WaitReasonSender;
use copy::NewCluster;
use fence::Fence;
use preflight::PreflightError;
use source::{Source, error_cause};

impl TakeoverConfig {
    fn fence(&self) -> Fence {
        Fence::new(&self.wal_dir)
    }

    fn set_fence(&self) -> Result<()> {
        self.fence().set().map_err(|error| anyhow!("cannot write to {}: {error}", self.wal_dir.display()))
    }

    /// Whether the WAL is outside the `member` directory, and so is not moved aside with etcd's other files.
    fn has_separate_wal(&self) -> bool {
        let real = |path: &Path| path.canonicalize().unwrap_or_else(|_| path.to_owned());
        !real(&self.wal_dir).starts_with(real(&self.dir.join(MEMBER)))
    }

    /// Rollback instructions for the operator, valid until the switch.
    fn rollback_hint(&self) -> String {
        let fence = self.fence();
        if fence.is_sealed() {
            return format!(
                "etcd's files are unchanged, but {} keeps etcd from starting",
                fence.path().display()
            );
        }
        if !fence.is_set() {
            return "etcd's files are unchanged, so you can simply switch back to the etcd image or binary"
                .to_owned();
        }
        format!(
            "etcd's files are unchanged, but fenced so that etcd cannot start. To roll back, see \"Go back to \
             etcd\" in the manual. That procedure lifts the fence {}",
            shell_operand(&fence.path().to_string_lossy(), "")
        )
    }

    fn refusal_message(&self, reason: impl Display) -> String {
        format!(
            "{}: kvd cannot take over the etcd data ({}): {reason}",
            self.dir.display(),
            self.rollback_hint()
        )
    }
}

/// Takes over the data directory, waiting indefinitely for the other members. Like etcd, it uses the peer URLs recorded
/// in etcd's data, not the configured ones. Dropping the future is equivalent to a crash.
pub(crate) async fn run(
    settings: &TakeoverConfig,
    peers: (&dyn Connector, &mut dyn Listener),
    wait_reason: &WaitReasonSender,
) -> Result<()> {
    let dir = &settings.dir;
    let _lock = lock(dir).map_err(|error| {
        anyhow!("{}: cannot lock the data directory: {error}; stop the other node", dir.display())
    })?;
    if !switch::is_committed(dir) {
        let source = prepare(&Arc::new(settings.clone()), peers, wait_reason).await;
        let source = source.map_err(|reason| anyhow!(settings.refusal_message(reason)))?;
        let committed = switch::commit(dir);
        committed.map_err(|error| {
            anyhow!(settings.refusal_message(format!("cannot move the {MEMBER} directory: {error}")))
        })?;
        // Free the converted store before the node loads it again from disk.
        drop(source);
        mimalloc::collect(true);
    }
    let etcd_archive = switch::complete(dir).map_err(|error| {
        anyhow!(
            "{}: cannot move the files of {} into the data directory: {error}. No data is lost: fix the \
             cause and start the node again",
            dir.display(),
            TAKEOVER_STAGING
        )
    })?;
    tracing::info!(
        "took over etcd's data in {}. etcd's original files are unchanged in {}, and will not be updated: remove \
         them once the node is healthy",
        dir.display(),
        etcd_archive.display()
    );
    Ok(())
}

/// Writes the copy and fences etcd. The returned `Source` holds the lock on etcd's database.
async fn prepare(
    settings: &Arc<TakeoverConfig>,
    peers: (&dyn Connector, &mut dyn Listener),
    wait_reason: &WaitReasonSender,
) -> Result<Arc<Source>> {
    wait_reason.send_replace(Some("it is checking etcd's data".to_owned()));
    let job_settings = Arc::clone(settings);
    let (source, prepared) = on_dedicated_thread(move || open_source(&job_settings)).await?;
    let source = Arc::new(source);
    // After a rollback, the other members are likely to run etcd, and this start is likely to be a mistake.
    let is_rolled_back = settings.dir.join(MEMBER).join(ROLLBACK_RECEIPT).exists();
    if is_rolled_back || !source.directory.log.is_restored() {
        agreement::reach(settings, &source, prepared, peers, wait_reason).await?;
        return Ok(source);
    }
    // No agreement is needed: `etcdutl snapshot restore` gave all members the same state, and etcd has not served it
    // since.
    let job_settings = Arc::clone(settings);
    on_dedicated_thread(move || {
        let position = &source.position;
        let token = format!("etcd {:x}", position.cluster_id);
        let is_alone = position.members.len() == 1;
        let mut cluster = NewCluster::new(&position.members, position.member_id, token, |member| {
            if is_alone { job_settings.name.clone() } else { member.name.clone() }
        });
        cluster.is_restored = true;
        copy::write(source.convert(position.applied)?, cluster, &job_settings)?;
        job_settings.set_fence()?;
        Ok(source)
    })
    .await
}

/// Locks and checks etcd's data. If a previous run left a copy that is still valid, also returns its plan.
fn open_source(settings: &TakeoverConfig) -> Result<(Source, Option<plan::Plan>)> {
    let directory = EtcdDirectory::open(&settings.dir, Some(&settings.wal_dir)).map_err(error_cause)?;
    let mut source = Source::new(directory, settings)?;
    let cleanup_error = |error| anyhow!("cannot remove the files of an earlier attempt: {error}");
    copy::archive_interrupted_switch(&settings.dir).map_err(cleanup_error)?;
    // A fenced member is committed to its plan. An unfenced member repeats the checks with the current settings.
    if let Some(plan) = copy::recorded_plan(settings).filter(|_| settings.fence().is_set())
        && let Some(planned) = plan.position_of(source.position.member_id)
        && planned.has_same_files(&source.position)
    {
        source.position = planned.clone();
        return Ok((source, Some(plan)));
    }
    copy::abandon(settings).map_err(cleanup_error)?;
    checks::flags(&source.directory, settings)?;
    let (footprint, warnings) = source.measure_and_keep(settings.memory_limit).map_err(error_cause)?;
    for warning in warnings {
        tracing::warn!("{warning}");
    }
    checks::resources(footprint, settings)?;
    Ok((source, None))
}

/// Runs the checks that need neither a lock nor credentials. Safe while etcd is running.
pub(crate) fn preview(settings: &TakeoverConfig) -> Result<(), PreflightError> {
    let refuse = |reason: anyhow::Error| PreflightError::NotReady(settings.refusal_message(reason));
    let unreadable = |error| PreflightError::not_checked(error_cause(error));
    let directory = EtcdDirectory::peek(&settings.dir, Some(&settings.wal_dir)).map_err(unreadable)?;
    if directory.log.gap().is_some() {
        return Err(PreflightError::NotChecked(
            "etcd's WAL and database do not match, which can happen while etcd is writing".to_owned(),
        ));
    }
    let source = Source::new(directory, settings).map_err(refuse)?;
    checks::flags(&source.directory, settings).map_err(refuse)?;
    let (footprint, _warnings) =
        source.measure().map_err(|error| match PreflightError::from_read_error(error) {
            PreflightError::NotReady(reason) => refuse(anyhow!(reason)),
            not_checked => not_checked,
        })?;
    checks::resources(footprint, settings).map_err(refuse)
}

/// After a takeover, prevents etcd from replaying a separate WAL directory. Also covers takeovers done by release 0.1.4.
pub(crate) fn seal_old_wal(settings: &TakeoverConfig) {
    let fence = settings.fence();
    if !settings.has_separate_wal() || !fence.has_segments() || fence.is_sealed() {
        return;
    }
    let wal_dir = settings.wal_dir.display();
    if fence.is_in_use() {
        tracing::warn!(
            "a running etcd is using the WAL directory {wal_dir}: remove --wal-dir from this node"
        );
        return;
    }
    match fence.seal() {
        Ok(()) => tracing::warn!(
            "created {}, so that etcd cannot replay the outdated WAL next to it. If that WAL belongs to a \
             different etcd data directory, delete the newly created directory",
            fence.path().display()
        ),
        Err(error) => tracing::warn!(
            %error,
            "cannot write to {wal_dir}, so etcd could replay that outdated WAL after a rollback: empty the directory"
        ),
    }
}

/// The peer URLs that etcd has recorded, if its data is readable.
pub(crate) fn recorded_urls(settings: &TakeoverConfig) -> Option<Vec<Url>> {
    let directory = EtcdDirectory::peek(&settings.dir, Some(&settings.wal_dir)).ok()?;
    directory.members.iter().map(Member::url).collect()
}

/// Prevents two processes from taking over the same directory.
fn lock(dir: &Path) -> std::io::Result<File> {
    let directory = File::open(dir)?;
    directory.try_lock()?;
    Ok(directory)
}

/// Runs a memory-heavy job on a dedicated thread. The thread then exits, which lets the allocator reuse its memory.
async fn on_dedicated_thread<T: Send + 'static>(job: impl FnOnce() -> T + Send + 'static) -> T {
    let (sender, result) = oneshot::channel();
    std::thread::spawn(move || _ = sender.send(job()));
    result.await.expect("a job of the takeover does not panic")
}
