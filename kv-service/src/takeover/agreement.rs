//! Coordinates a takeover (the in-place migration of etcd's data) with the other voters. Polls their progress and
//! carries out the steps that [`next_action`] decides, until this member may replace etcd's files.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, anyhow, bail};
use futures_util::future::join_all;
use kv_client::internal::escape::printable;
use raft_net::connector::{Connector, Listener};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use super::comparison::{self, Digest};
use super::copy::{self, NewCluster};
use super::peers::{self, PrepareError, Server};
use super::plan::{Action, PeerStatus, Plan, Position, Report, next_action};
use super::source::Source;
use super::{checks, on_dedicated_thread};
use crate::backup::etcd::directory::Member;
use crate::config::TakeoverConfig;
use crate::node::bootstrap::WaitReasonSender;

/// Members notify each other of progress, so polling matters only if a notification is lost.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How often to log the reason for waiting while it stays the same.
const REMINDER_INTERVAL: Duration = Duration::from_secs(30);

struct Agreement<'a> {
    settings: &'a Arc<TakeoverConfig>,
    source: &'a Arc<Source>,
    connector: &'a dyn Connector,
    wait_reason: &'a WaitReasonSender,
    local_report: watch::Sender<Report>,
    prepared: Option<Plan>,
    /// The log position with the highest applied index that any member has reported. It has the newest member list.
    newest: Position,
    /// A log index and the digest of this member's data at that index, cached across transfer retries.
    digest: Option<(u64, Option<Digest>)>,
    logged_at: Instant,
}

/// Runs until this member may replace etcd's files. If this member had already staged its converted data before a
/// restart, `prepared` is the plan that it followed.
pub(super) async fn reach(
    settings: &Arc<TakeoverConfig>,
    source: &Arc<Source>,
    prepared: Option<Plan>,
    (connector, listener): (&dyn Connector, &mut dyn Listener),
    wait_reason: &WaitReasonSender,
) -> Result<()> {
    let report = Report {
        position: source.position.clone(),
        applied_term: source.directory.log.applied_term,
        prepared: prepared.as_ref().map(Plan::token),
        is_fenced: settings.fence().is_set(),
    };
    let local_report = watch::Sender::new(report);
    let server = Server::new(Arc::clone(source), local_report.subscribe());
    let known = prepared.iter().flat_map(|plan| &plan.positions).chain([&source.position]);
    let newest =
        known.max_by_key(|position| position.progress()).expect("the list includes this member").clone();
    let mut agreement = Agreement {
        settings,
        source,
        connector,
        wait_reason,
        local_report,
        prepared,
        newest,
        digest: None,
        logged_at: Instant::now(),
    };
    tokio::select! {
        biased;
        agreed = agreement.run(&server) => agreed,
        never = Arc::clone(&server).run(listener) => never,
    }
}

impl Agreement<'_> {
    async fn run(&mut self, server: &Server) -> Result<()> {
        loop {
            let local = self.local_report.borrow().clone();
            let (voters, responses) = self.poll_voters(&local).await?;
            let reason = match next_action(&local, self.prepared.as_ref(), &responses)? {
                Action::Switch => return Ok(()),
                Action::Wait => Some(self.describe_awaited(&local, &voters, &responses)),
                Action::Prepare(plan) => match self.prepare(plan.clone(), &responses).await {
                    Ok(()) => None,
                    Err(PrepareError::Transfer(error)) => {
                        Some(printable(&format!("the data of {} ({error})", plan.source().name)).into_owned())
                    }
                    Err(PrepareError::Fatal(error)) => return Err(error),
                },
                Action::Fence => self.fence().map(|()| None)?,
                Action::Abandon => self.abandon().map(|()| None)?,
            };
            if let Some(reason) = reason {
                self.report_waiting(reason);
                _ = timeout(POLL_INTERVAL, server.report_changed.notified()).await;
            }
        }
    }

    /// Polls the other voters and returns them with their responses. Starts over if a voter reports a newer member list.
    async fn poll_voters(&mut self, local: &Report) -> Result<(Vec<Member>, Vec<PeerStatus>)> {
        loop {
            let members = self.newest.members.clone();
            checks::check_voters(&members)?;
            let mut voters = members.clone();
            voters.retain(|member| member.id != local.position.member_id);
            if voters.len() == members.len() {
                bail!("{} reports that this member was removed from the cluster", self.newest.name);
            }
            let responses =
                join_all(voters.iter().map(|voter| peers::exchange_reports(self.connector, voter, local)))
                    .await;
            for response in &responses {
                if let PeerStatus::Report(Report { position, .. }) = response
                    && position.progress() > self.newest.progress()
                {
                    self.newest = position.clone();
                }
            }
            if self.newest.members == members {
                return Ok((voters, responses));
            }
        }
    }

    /// Converts or fetches the agreed state and stages it on disk.
    async fn prepare(&mut self, plan: Plan, responses: &[PeerStatus]) -> Result<(), PrepareError> {
        let local_id = self.source.position.member_id;
        let origin = printable(&plan.source().name).into_owned();
        tracing::info!(
            "takeover: all voters are running kvd and will start from the data at log index {} on member \
             {origin}",
            plan.through
        );
        self.wait_reason.send_replace(Some("it is converting etcd's data".to_owned()));
        let store = if plan.source().member_id == local_id {
            self.source.check_members(plan.through, plan.members())?;
            let source = Arc::clone(self.source);
            let through = plan.through;
            on_dedicated_thread(move || source.convert(through)).await?
        } else {
            let local_digest = self.local_digest(&plan, responses).await;
            let source = Arc::clone(self.source);
            // Release this member's own data now, because the incoming state needs just as much memory.
            on_dedicated_thread(move || {
                drop(source.take_kept());
                mimalloc::collect(true);
            })
            .await;
            let store = peers::fetch_state(self.connector, &plan, self.settings).await?;
            let received = Digest::from_store(&store);
            match local_digest {
                Some(own) if own != received => {
                    return Err(PrepareError::Fatal(anyhow!(
                        "etcd's members have diverged. After entry {}, this member has {own}, but {origin} has \
                         {received}. {}",
                        plan.through,
                        comparison::REMEDY
                    )));
                }
                Some(_) => tracing::info!("takeover: this member has the same keys as {origin}"),
                None => tracing::info!(
                    "takeover: this member cannot replay its WAL to the agreed log index, so its keys are not \
                     compared with the data it received"
                ),
            }
            store
        };
        let settings = Arc::clone(self.settings);
        let store_copy = move || {
            copy::write(store, NewCluster::from_plan(&plan, local_id), &settings)?;
            copy::record_plan(&plan, &settings)
                .map_err(|error| anyhow!("cannot save the takeover plan: {error}"))?;
            anyhow::Ok(plan)
        };
        let plan = on_dedicated_thread(store_copy).await?;
        tracing::info!("takeover: this member has converted the data and is ready to serve");
        self.local_report.send_modify(|report| report.prepared = Some(plan.token()));
        self.prepared = Some(plan);
        Ok(())
    }

    /// Computes the digest of this member's data at the plan's log index, or `None` if its WAL cannot be replayed to that
    /// index.
    async fn local_digest(&mut self, plan: &Plan, responses: &[PeerStatus]) -> Option<Digest> {
        let through = plan.through;
        if !plan.is_reachable_from(&self.source.position, responses) {
            return None;
        }
        if let Some((_, digest)) = self.digest.filter(|(entry, _)| *entry == through) {
            return digest;
        }
        let source = Arc::clone(self.source);
        let replayed =
            on_dedicated_thread(move || source.replay(through).map(|store| Digest::from_store(&store)));
        let digest = replayed.await.inspect_err(|reason| tracing::debug!("takeover: {reason}")).ok();
        self.digest = Some((through, digest));
        digest
    }

    fn fence(&self) -> Result<()> {
        self.settings.set_fence()?;
        tracing::info!(
            "takeover: all voters can serve, so etcd is now fenced on this member (blocked from starting)"
        );
        self.local_report.send_modify(|report| report.is_fenced = true);
        Ok(())
    }

    fn abandon(&mut self) -> Result<()> {
        self.local_report.send_modify(|report| {
            report.prepared = None;
            report.is_fenced = false;
        });
        self.prepared = None;
        copy::abandon(self.settings)
            .map_err(|error| anyhow!("cannot remove an outdated copy of etcd's data: {error}"))?;
        tracing::info!(
            "takeover: etcd was restarted on another member, so the converted data is outdated; unfencing etcd \
             on this member and starting over"
        );
        Ok(())
    }

    /// Lists the voters that this member is waiting for, and why.
    fn describe_awaited(&self, local: &Report, voters: &[Member], responses: &[PeerStatus]) -> String {
        let mut awaited = Vec::new();
        for (voter, response) in voters.iter().zip(responses) {
            let why = match response {
                PeerStatus::Absent(why) => why,
                PeerStatus::Report(report)
                    if local.prepared.is_some() && report.prepared != local.prepared =>
                {
                    "still storing the data"
                }
                PeerStatus::Report(report) if local.is_fenced && !report.is_fenced => "still fencing etcd",
                PeerStatus::Report(_) | PeerStatus::Switched => continue,
            };
            let name = voter.label();
            awaited.push(format!("{name} at {} ({why})", voter.address().unwrap_or_default()));
        }
        printable(&awaited.join(", ")).into_owned()
    }

    fn report_waiting(&mut self, awaited: String) {
        let text = format!(
            "the takeover of etcd's data is waiting for {awaited}. {}",
            self.settings.rollback_hint()
        );
        let earlier = self.wait_reason.send_replace(Some(text.clone()));
        if earlier.as_ref() != Some(&text) || self.logged_at.elapsed() >= REMINDER_INTERVAL {
            tracing::info!("{text}");
            self.logged_at = Instant::now();
        }
    }
}
