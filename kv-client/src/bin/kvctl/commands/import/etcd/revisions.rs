//! `--keep-revisions`: replays etcd's revisions one by one into a cluster restored from an etcd snapshot.
//!
//! The import compares all keys once at startup, then checks that each change is assigned the same revision as in etcd.
//! The cutover therefore needs no full comparison, and an interrupted import can resume.
//!
//! Invariant (no own revision): the import creates no revision that etcd does not have. Revoking a lease with keys
//! creates a revision, so the import does that only when replaying etcd's deletion of those keys.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures_util::FutureExt;
use kv_client::etcd::mvccpb::Event;
use kv_client::etcd::mvccpb::event::EventType;
use kv_client::{Client, Error, Rejection};
use prost::Message;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};

use super::leases::{Leases, run_batched};
use super::replay::{self, Change, check_revision};
use super::source::{AuthStatus, Source};
use super::{EtcdArgs, LEASE_CHECK_INTERVAL, MAX_BATCH_BYTES, RESTORE_REMEDY, check_protection, compare};
use crate::exit::Kind;
use crate::options::Global;
use crate::output;
use crate::signals::Signals;

/// The TTL for a lease that ended in etcd before the import could copy it.
const FALLBACK_TTL: Duration = Duration::from_secs(60);

const RESUME_REMEDY: &str = "run the same command again to continue";

/// Mirrors etcd until a signal arrives, then catches up and exits. A second signal aborts.
pub(super) async fn follow(
    client: &Client,
    global: &Global,
    args: EtcdArgs,
    mut signals: Signals,
) -> Result<u8> {
    let cutover = Notify::new();
    let second_signal = async {
        signals.next().await;
        cutover.notify_one();
        say!("copying the last changes; a second Ctrl-C aborts");
        signals.next().await
    };
    let import = async {
        let mut replayer = Replayer::start(client, global, args).await?;
        let newest = replayer.source.revision().await?;
        replayer.follow(newest, &Notify::new()).await?;
        say!(
            "reached etcd revision {}; following the changes\nStop the etcd clients, then press Ctrl-C",
            replayer.revision
        );
        replayer.follow(i64::MAX, &cutover).await?;
        replayer.finish().await
    };
    tokio::select! {
        done = import => done.map(|()| 0),
        signal = second_signal => Err(signal).context(format!("the import is incomplete ({RESUME_REMEDY})")),
    }
}

struct Replayer<'a> {
    source: Source,
    client: &'a Client,
    leases: Leases,
    /// The revision of the new cluster.
    revision: i64,
}

impl<'a> Replayer<'a> {
    async fn start(client: &'a Client, global: &Global, args: EtcdArgs) -> Result<Self> {
        let mut source = Source::connect(args, global.timeout).await?;
        // Check that etcd is readable before renewing any lease. A lease restored with `--hold-leases` goes back to its
        // normal TTL once it is renewed, and would then expire if the import failed here.
        source.revision().await?;
        check_protection(&mut source, client, global).await?;
        check_same_access(&mut source, client).await?;
        let leases = Leases::new(client);
        for lease in client.leases().await? {
            leases.add_due(lease.lease.cast_signed(), Duration::from_millis(lease.ttl_ms));
        }
        let revision = client.count("").await?.revision.cast_signed();
        compare(&mut source, client, revision, true).await.with_context(|| {
            format!(
                "cannot confirm that the new cluster matches etcd at revision {revision} ({RESTORE_REMEDY})"
            )
        })?;
        Ok(Self { source, client, leases, revision })
    }

    /// Copies the revisions through `until`. When `cutover` is notified, etcd's current revision replaces `until`.
    async fn follow(&mut self, mut until: i64, cutover: &Notify) -> Result<()> {
        let mut check_at = Instant::now() + LEASE_CHECK_INTERVAL;
        while self.revision < until {
            tokio::select! {
                events = next_batch(&mut self.source, self.revision) => self.apply(events?).await?,
                () = sleep_until(check_at) => {
                    self.sync_leases().await?;
                    check_at = Instant::now() + LEASE_CHECK_INTERVAL;
                }
                () = cutover.notified() => until = self.source.revision().await?,
            }
        }
        Ok(())
    }

    async fn apply(&mut self, events: Vec<Event>) -> Result<()> {
        let change =
            |event: Event| Some(Change { is_put: event.r#type() == EventType::Put, pair: event.kv? });
        let changes: Vec<_> = events.into_iter().filter_map(change).collect();
        let revisions: Vec<_> =
            changes.chunk_by(|left, right| left.pair.mod_revision == right.pair.mod_revision).collect();
        for (revision, expected) in revisions.iter().zip(self.revision + 1..) {
            let found = revision[0].pair.mod_revision;
            ensure!(found == expected, "etcd sent revision {found} (expected {expected}): {RESTORE_REMEDY}");
        }
        // A large revision may revoke a lease, so apply it before creating the leases that later revisions need.
        for mut rest in revisions.split_inclusive(|revision| replay::is_large(revision)) {
            self.copy_leases(rest.iter().copied().flatten().map(|change| change.pair.lease).collect())
                .await?;
            while !rest.is_empty() {
                let applied = self.apply_first(rest).await;
                let count = applied
                    .with_context(|| format!("cannot copy the changes after revision {}", self.revision))?;
                self.revision += count as i64;
                rest = &rest[count..];
            }
        }
        Ok(())
    }

    /// Applies at least the first revision. Returns the number of applied revisions.
    async fn apply_first(&self, revisions: &[&[Change]]) -> Result<usize> {
        if !replay::is_large(revisions[0]) {
            return replay::apply_pipelined(self.client, revisions).await;
        }
        match replay::find_revoked_lease(self.client, revisions[0]).await? {
            Some(lease) => {
                self.leases.forget(lease.cast_signed());
                check_revision(self.client.revoke_lease(lease).await?.revision, self.revision + 1)?;
            }
            None => replay::apply_large(self.client, revisions[0]).await?,
        }
        Ok(1)
    }

    /// Creates any of these leases that are missing from the new cluster.
    async fn copy_leases(&mut self, mut ids: Vec<i64>) -> Result<()> {
        ids.retain(|id| *id != 0 && !self.leases.contains(*id));
        ids.sort_unstable();
        ids.dedup();
        let ttls = self.source.granted_ttls(&ids).await?;
        let (client, leases) = (self.client, &self.leases);
        let grants = ids.into_iter().zip(ttls).map(|(id, ttl)| async move {
            let ttl = ttl.unwrap_or(FALLBACK_TTL);
            client.grant_lease(id.cast_unsigned(), ttl).await.map(|_| leases.add(id, ttl))
        });
        Ok(run_batched(grants).await?)
    }

    /// Makes the new cluster's leases match etcd's, and checks that only the import has advanced the new cluster's
    /// revision.
    async fn sync_leases(&mut self) -> Result<()> {
        let theirs = self.source.leases().await?;
        // Forget expired leases so that they are recreated. If any had keys, the revision check below fails.
        self.leases.expired().into_iter().for_each(|id| self.leases.forget(id));
        let ended = self.leases.all().into_iter().filter(|(id, _)| !theirs.contains(id));
        run_batched(ended.map(|(id, _)| self.revoke_if_unused(id))).await?;
        self.copy_leases(theirs.into_iter().collect()).await?;
        check_revision(self.client.count("").await?.revision, self.revision)
    }

    async fn revoke_if_unused(&self, id: i64) -> Result<(), Error> {
        let revoked = match self.client.show_lease(id.cast_unsigned()).await {
            Ok((_, keys)) if !keys.is_empty() => return Ok(()),
            Ok(_) => self.client.revoke_lease(id.cast_unsigned()).await.map(drop),
            Err(error) => Err(error),
        };
        self.leases.forget(id);
        if matches!(revoked, Err(Error::Rejected(Rejection::LeaseUnknown { .. }))) { Ok(()) } else { revoked }
    }

    /// Handles leases that etcd granted again with a different TTL: revokes the stale copy, or warns if it has keys.
    async fn sync_ttls(&mut self) -> Result<()> {
        let (ids, ours): (Vec<_>, Vec<_>) = self.leases.all().into_iter().unzip();
        let theirs = self.source.granted_ttls(&ids).await?;
        for ((id, ours), theirs) in ids.into_iter().zip(ours).zip(theirs) {
            let Some(theirs) = theirs.filter(|theirs| *theirs != ours) else { continue };
            self.revoke_if_unused(id).await?;
            if self.leases.contains(id) {
                say!(
                    "warning: lease {id} keeps its TTL of {ours:?} in the new cluster, although etcd granted the \
                     lease again with a TTL of {theirs:?}"
                );
            }
        }
        Ok(())
    }

    async fn finish(&mut self) -> Result<()> {
        self.sync_ttls().await?;
        self.sync_leases().await?;
        // Reset every TTL, because a client that just renewed its lease in etcd expects the full duration.
        self.leases.renew_all().await?;
        check_same_access(&mut self.source, self.client).await?;
        let (revision, ours, (newest, keys)) =
            (self.revision, self.client.count("").await?, self.source.count().await?);
        check_revision(ours.revision, revision)?;
        ensure!(
            newest == revision,
            "the new cluster is at revision {revision}, but etcd has reached revision {newest} since then: either a \
             client is still writing to etcd, or leases have expired; {RESUME_REMEDY}"
        );
        ensure!(
            ours.value == keys,
            "the new cluster has {} keys, but etcd has {keys}: {RESTORE_REMEDY}",
            ours.value
        );
        output::message(format_args!(
            "both clusters have the same {keys} keys at revision {revision}; point the clients at the new cluster and \
             start them"
        ))
    }
}

/// Fails if etcd's users or roles have changed since the snapshot, because a watch does not report such changes. The
/// new cluster would still admit a deleted user.
async fn check_same_access(source: &mut Source, client: &Client) -> Result<()> {
    const NEEDS_ROOT: &str =
        "cannot check whether etcd's users or roles have changed: give --from-user a user with the root role";
    let ours = client.access().await?;
    let is_same = match source.auth_status().await? {
        AuthStatus::Known(theirs) => {
            ours.enabled == theirs.enabled && ours.revision + 1 == theirs.auth_revision
        }
        AuthStatus::Denied => return Err(Kind::NotPermitted.error(NEEDS_ROOT)),
        AuthStatus::Unsupported => {
            let theirs = source.users().await.context(NEEDS_ROOT)?;
            if ours.enabled {
                say!(
                    "warning: etcd 3.4 does not report changed passwords or permissions: repeat any in the new cluster"
                );
            }
            ours.users == theirs
        }
    };
    ensure!(
        is_same,
        "users or roles have changed since the snapshot: repeat these changes in the new cluster and \
         {RESUME_REMEDY}, or {RESTORE_REMEDY}"
    );
    Ok(())
}

/// Waits for changes after revision `last`, batching any others that are already available. Cancel-safe.
async fn next_batch(source: &mut Source, mut last: i64) -> Result<Vec<Event>> {
    let (mut events, mut bytes) = (source.next(&mut last).await?, 0);
    while bytes < MAX_BATCH_BYTES
        && let Some(more) = source.next(&mut last).now_or_never().transpose()?
    {
        bytes += more.iter().map(Event::encoded_len).sum::<usize>();
        events.extend(more);
    }
    Ok(events)
}
