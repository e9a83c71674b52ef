//! `kvctl import --from-etcd`: copies a running etcd, and mirrors its changes until the operator switches clients to
//! the new cluster.
//!
//! Leases keep their ids, so clients can renew them on the new cluster after the cutover. Until then, the `leases` module
//! renews each copied lease for as long as the original exists in etcd.
//!
//! The new cluster starts at a much higher revision than etcd's. If a client resumes a watch from an etcd revision after
//! the cutover, that revision is reported as compacted, so the client rereads the keys instead of silently missing
//! changes. With `--keep-revisions`, etcd's revisions are preserved; see the `revisions` module.

mod leases;
mod metered;
mod replay;
mod revisions;
mod source;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use futures_util::future::join_all;
use kv_client::command::{Delete, Keys, Operation, Put, RangeQuery, Transaction};
use kv_client::etcd::mvccpb::event::EventType;
use kv_client::etcd::mvccpb::{Event, KeyValue};
use kv_client::internal::undo::is_lock;
use kv_client::{Client, Error, Rejection};
use tokio::sync::Notify;
use tokio::time::{MissedTickBehavior, interval};

use crate::commands::undo::needs_own_revision;
use crate::options::Global;
use crate::output;
use crate::progress;
use crate::signals::Signals;
use leases::Leases;
use source::Source;

/// The maximum number of changes per transaction. Transactions are also limited to [`MAX_BATCH_BYTES`].
const MAX_BATCH_CHANGES: usize = 100;
const MAX_BATCH_BYTES: usize = 1 << 20;

/// The largest value that a lock or election key with an unknown kind of name is assumed to have; see [`is_candidate`].
const MAX_CANDIDATE_BYTES: usize = 4 << 10;

/// How often to check for leases that no longer exist in etcd.
const LEASE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// How far ahead of etcd's current revision the new cluster starts. The revision numbers of the two clusters cannot
/// overlap unless etcd makes this many changes during the import.
const REVISION_GAP: u64 = 1_000_000_000;

/// The maximum number of attempts for a transaction that fails because a copied lease has expired.
const MAX_ATTEMPTS: usize = 3;

/// The remedy for an import that cannot continue.
const RESTART_REMEDY: &str = "delete all keys in the new cluster, and start again";
/// The equivalent remedy for an import with `--keep-revisions`.
const RESTORE_REMEDY: &str = "restore a new etcd snapshot with --hold-leases, and start again";

#[derive(Debug, Args)]
pub(crate) struct EtcdArgs {
    /// Migrate from a running etcd: copy all keys, then mirror changes until you press Ctrl-C
    ///
    /// The new cluster must be empty. Once the initial copy is complete, stop your etcd clients, press
    /// Ctrl-C, and restart the clients against the new cluster. Values and leases are preserved. Revisions
    /// and versions are renumbered unless you add --keep-revisions.
    #[arg(long, value_name = "HOST:PORT,..", value_delimiter = ',', conflicts_with = "file")]
    from_etcd: Vec<String>,
    /// Preserve etcd's revision numbers, so that watches and saved revisions stay valid
    ///
    /// Instead of starting empty, the new cluster must be restored from a recent etcd snapshot with kvd
    /// snapshot restore --hold-leases. Nothing else may write to it during the import.
    #[arg(long, requires = "from_etcd", conflicts_with = "file")]
    keep_revisions: bool,
    /// CA certificate (PEM) for verifying etcd, if etcd uses TLS
    #[arg(long, value_name = "FILE", requires = "from_etcd")]
    from_ca: Option<PathBuf>,
    /// Client certificate (PEM) to present to etcd
    #[arg(long, value_name = "FILE", requires = "from_ca")]
    from_cert: Option<PathBuf>,
    /// Private key (PEM) for --from-cert
    #[arg(long, value_name = "FILE", requires = "from_cert")]
    from_key: Option<PathBuf>,
    /// etcd user name, which needs the root role for --keep-revisions. Put the password in the KV_ETCD_PASSWORD environment variable
    #[arg(long, value_name = "NAME", requires = "from_etcd")]
    from_user: Option<String>,
}

impl EtcdArgs {
    pub(crate) const fn is_enabled(&self) -> bool {
        !self.from_etcd.is_empty()
    }
}

/// Copies all keys from etcd, and keeps copying new changes until a signal tells the import to finish. A
/// signal during the initial copy, or a second signal, aborts the import. Returns the exit code.
pub(crate) async fn follow(client: &Client, global: &Global, args: EtcdArgs) -> Result<u8> {
    let mut signals = Signals::new().context("cannot install signal handlers")?;
    if args.keep_revisions {
        return revisions::follow(client, global, args, signals).await;
    }
    let aborted = || format!("the import is incomplete ({RESTART_REMEDY})");
    let (mut mirror, revision) = tokio::select! {
        started = start(client, global, args) => started?,
        signal = signals.next() => return Err(signal).with_context(aborted),
    };
    let cutover = Notify::new();
    let second_signal = async {
        signals.next().await;
        cutover.notify_one();
        signals.next().await
    };
    let mirror_changes = async {
        let copied = mirror.follow(revision, &cutover).await?;
        finish(&mut mirror, copied).await
    };
    tokio::select! {
        result = mirror_changes => result,
        signal = second_signal => Err(signal).with_context(aborted),
    }
}

/// Connects to etcd, and copies all keys. Also returns the revision of the copy.
async fn start<'a>(client: &'a Client, global: &Global, args: EtcdArgs) -> Result<(Mirror<'a>, i64)> {
    let first = client.scan(RangeQuery { keys_only: true, ..RangeQuery::default() }).next_page().await?;
    let is_empty = first.is_none_or(|page| page.records.is_empty());
    ensure!(
        is_empty,
        "cannot import: the cluster already contains keys. If it was restored from an etcd snapshot, add \
         --keep-revisions. Otherwise, delete the keys first with {}",
        global.subcommand("del --all")
    );
    let mut source = Source::connect(args, global.timeout).await?;
    check_protection(&mut source, client, global).await?;
    let mut mirror = Mirror {
        source,
        client,
        leases: Leases::new(client),
        keys: 0,
        kubernetes_directories: BTreeSet::new(),
    };
    let revision = mirror.copy().await?;
    say!(
        "copied {} keys at revision {revision}; following the changes\nStop the etcd clients, then press \
         Ctrl-C",
        mirror.keys
    );
    Ok((mirror, revision))
}

/// Refuses to copy keys that etcd protects into a cluster where anyone could read them.
async fn check_protection(source: &mut Source, client: &Client, global: &Global) -> Result<()> {
    let has_auth = source.has_auth().await?;
    let loses_mutual_tls = source.uses_certificate() && global.tls.tls_cert.is_none();
    if !(has_auth || loses_mutual_tls) || client.access().await?.enabled {
        return Ok(());
    }
    ensure!(
        !has_auth,
        "cannot import: etcd requires a login, but the new cluster would let anyone read the keys. First create the \
         users there, and run {}",
        global.subcommand("auth enable")
    );
    bail!(
        "cannot import: etcd requires a client certificate, but the new cluster would let anyone read the keys. First \
         make it require one too, and pass --tls-cert"
    )
}

/// Checks that the new cluster has the same data as etcd. `copied` is the last etcd revision that the import
/// has copied.
async fn finish(mirror: &mut Mirror<'_>, copied: i64) -> Result<u8> {
    // So far only leases with keys have been copied. Copy the rest, because a client may attach keys to them after the
    // cutover.
    for lease in mirror.source.leases().await? {
        mirror.copy_lease(lease).await?;
    }
    let compared = compare(&mut mirror.source, mirror.client, copied, false).await;
    // Report an expired lease first: expiry deletes keys, which would explain a mismatch in `compared`.
    mirror.check_leases().await?;
    let (keys, newest) = (compared?, mirror.source.revision().await?);
    ensure!(
        newest == copied,
        "the import copied {keys} keys as of revision {copied}, but etcd has reached revision {newest} since \
         then. Either a client is still writing to etcd, or leases have expired. See the missing changes with \
         etcdctl watch --prefix '' --rev {}",
        copied + 1
    );
    output::message(format_args!(
        "both clusters have the same {keys} keys; point the clients at the new cluster and start them"
    ))?;
    Ok(0)
}

struct Mirror<'a> {
    source: Source,
    client: &'a Client,
    leases: Leases,
    /// The number of copied keys.
    keys: u64,
    /// Where Kubernetes objects were seen. A delete event has no value by which to recognise them.
    kubernetes_directories: BTreeSet<Vec<u8>>,
}

impl Mirror<'_> {
    /// Copies all keys at one revision, and returns this revision.
    async fn copy(&mut self) -> Result<i64> {
        let (bar, mut after, mut revision) = (progress::keys(None), Vec::new(), 0);
        let put = |pair| Event { r#type: EventType::Put.into(), kv: Some(pair), prev_kv: None };
        let mut candidates = Vec::new();
        loop {
            let mut page = self.source.page(&after, revision).await?;
            let header = page.header.context("etcd's response has no revision")?;
            if revision == 0 {
                revision = header.revision;
                self.client.skip_revisions(revision.cast_unsigned() + REVISION_GAP).await?;
                bar.set_length(page.count.cast_unsigned());
            }
            let Some(last) = page.kvs.last() else { break };
            after = last.key.to_vec();
            let count = page.kvs.len() as u64;
            candidates.extend(page.kvs.extract_if(.., |pair| is_candidate(pair)));
            self.apply(page.kvs.into_iter().map(put).collect()).await?;
            self.check_leases().await?;
            self.keys += count;
            bar.inc(count);
            if !page.more {
                break;
            }
        }
        candidates.sort_by_key(|pair| pair.create_revision);
        self.apply(candidates.into_iter().map(put).collect()).await?;
        bar.finish_and_clear();
        Ok(revision)
    }

    /// Keeps copying etcd's changes after the revision `last`. When `cutover` is notified, reads etcd's
    /// current revision, and stops once that revision is copied. Returns the last copied revision.
    async fn follow(&mut self, mut last: i64, cutover: &Notify) -> Result<i64> {
        let mut lease_timer = interval(LEASE_CHECK_INTERVAL);
        lease_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut until = i64::MAX;
        while last < until {
            tokio::select! {
                changes = self.source.next(&mut last) => self.apply(changes?).await?,
                _ = lease_timer.tick() => {
                    self.leases.revoke_all_except(&self.source.leases().await?).await;
                    self.check_leases().await?;
                }
                () = cutover.notified() => until = self.source.revision().await?,
            }
        }
        Ok(last)
    }

    /// Fails if a lease has expired in the new cluster but still exists in etcd.
    async fn check_leases(&mut self) -> Result<()> {
        for id in self.leases.expired() {
            self.forget_expired(id).await?;
        }
        Ok(())
    }

    /// Stops tracking a lease that has expired in the new cluster. Fails if etcd still has the lease, because
    /// the new cluster has then deleted keys that still exist in etcd.
    async fn forget_expired(&mut self, id: i64) -> Result<()> {
        ensure!(
            self.source.granted_ttl(id).await?.is_none(),
            "the import did not renew lease {id} in time, so the new cluster deleted the keys attached to that \
             lease: {RESTART_REMEDY}"
        );
        self.leases.forget(id);
        Ok(())
    }

    /// Writes etcd's changes to the new cluster in order, batched into transactions. A second change of the
    /// same key starts a new batch, because a transaction may change each key only once.
    async fn apply(&mut self, events: Vec<Event>) -> Result<()> {
        let pairs =
            events.iter().filter_map(|event| Some((event.r#type() == EventType::Put, event.kv.as_ref()?)));
        let (mut changes, mut keys, mut bytes) = (Vec::<(bool, &KeyValue)>::new(), BTreeSet::new(), 0);
        for (is_put, pair) in pairs {
            let length = pair.key.len() + pair.value.len();
            let is_full = changes.len() == MAX_BATCH_CHANGES || bytes + length > MAX_BATCH_BYTES;
            if is_full || changes.iter().any(|(_, other)| may_compete(pair, other)) || !keys.insert(&pair.key)
            {
                self.commit(std::mem::take(&mut changes)).await?;
                keys = BTreeSet::from([&pair.key]);
                bytes = 0;
            }
            if is_put && pair.lease != 0 {
                self.copy_lease(pair.lease).await?;
            }
            bytes += length;
            changes.push((is_put, pair));
        }
        self.commit(changes).await
    }

    /// Writes each Kubernetes object in its own transaction, and all other changes in one. The transactions
    /// are pipelined, so that they share fsyncs.
    async fn commit(&mut self, changes: Vec<(bool, &KeyValue)>) -> Result<()> {
        let (objects, others): (Vec<_>, Vec<_>) =
            changes.into_iter().partition(|(is_put, pair)| self.track_object(*is_put, pair));
        let groups = objects.chunks(1).chain(others.chunks(MAX_BATCH_CHANGES));
        let results = join_all(groups.clone().map(|group| write(self.client, group))).await;
        for (group, result) in groups.zip(results) {
            match result {
                Err(Error::Rejected(Rejection::LeaseUnknown { .. })) => self.write_with_leases(group).await?,
                result => result?,
            }
        }
        Ok(())
    }

    /// Returns whether a change affects a Kubernetes object, and remembers that object's directory.
    fn track_object(&mut self, is_put: bool, pair: &KeyValue) -> bool {
        if needs_own_revision(&pair.key, &pair.value) {
            self.kubernetes_directories.insert(directory(pair).to_vec());
            return true;
        }
        !is_put && self.kubernetes_directories.contains(directory(pair))
    }

    async fn write_with_leases(&mut self, changes: &[(bool, &KeyValue)]) -> Result<()> {
        let mut attempts = 0;
        loop {
            attempts += 1;
            match write(self.client, changes).await {
                // A put refers to a lease that has already ended in the new cluster. If the lease has also
                // ended in etcd, the import recreates it so that the retry succeeds. A later event from etcd
                // deletes the lease's keys.
                Err(Error::Rejected(Rejection::LeaseUnknown { lease })) if attempts < MAX_ATTEMPTS => {
                    self.forget_expired(lease.cast_signed()).await?;
                    self.copy_lease(lease.cast_signed()).await?;
                }
                result => return Ok(result?),
            }
        }
    }

    /// Creates a lease with the id that it has in etcd, unless it was already copied.
    async fn copy_lease(&mut self, id: i64) -> Result<()> {
        if self.leases.contains(id) {
            return Ok(());
        }
        // If the lease is already gone from etcd, use a short TTL. The delete events for its keys will follow.
        let ttl = self.source.granted_ttl(id).await?.unwrap_or(LEASE_CHECK_INTERVAL);
        match self.client.grant_lease(id.cast_unsigned(), ttl).await {
            // `LeaseExists` is harmless: an earlier attempt to import has already created the lease.
            Ok(_) | Err(Error::Rejected(Rejection::LeaseExists { .. })) => {}
            Err(error) => return Err(error.into()),
        }
        self.leases.add(id, ttl);
        Ok(())
    }
}

/// Compares all keys and values of both clusters. Returns the number of keys.
async fn compare(source: &mut Source, client: &Client, revision: i64, with_revisions: bool) -> Result<u64> {
    let query = RangeQuery { keys_only: true, ..RangeQuery::default() };
    let (mut scan, mut after, mut count) = (client.scan(query), Vec::new(), 0);
    let mut records = Vec::new().into_iter();
    loop {
        let page = source.page(&after, revision).await?;
        for pair in &page.kvs {
            let mut record = records.next();
            if record.is_none() {
                records = scan.next_page().await?.map(|page| page.records).unwrap_or_default().into_iter();
                record = records.next();
            }
            let is_equal = record.is_some_and(|record| {
                let (our_lease, lease) = (record.meta.lease.cast_signed(), pair.lease);
                let ours = [record.meta.create_revision, record.meta.mod_revision, record.meta.version];
                let theirs = [pair.create_revision, pair.mod_revision, pair.version].map(i64::cast_unsigned);
                (&record.key, our_lease) == (&pair.key, lease) && (!with_revisions || ours == theirs)
            });
            ensure!(is_equal, "the clusters differ starting at key \"{}\"", pair.key.escape_ascii());
            count += 1;
        }
        replay::check_values(client, &page.kvs).await?;
        match page.kvs.last() {
            Some(last) if page.more => after = last.key.to_vec(),
            _ => break,
        }
    }
    let is_exhausted =
        records.next().is_none() && scan.next_page().await?.is_none_or(|page| page.records.is_empty());
    ensure!(
        is_exhausted,
        "the new cluster has keys that etcd does not have: check whether another client is writing to the new \
         cluster"
    );
    Ok(count)
}

/// Whether a key may be a *candidate*: a key with which a client competes for a lock or an election. The
/// candidate with the lowest create revision wins. To preserve that order, the import writes competing
/// candidates in separate transactions. Client libraries name these keys differently, so any key with a lease
/// and a short value counts as a candidate too.
fn is_candidate(pair: &KeyValue) -> bool {
    is_lock(&pair.key, pair.lease.cast_unsigned())
        || (pair.lease != 0 && pair.value.len() <= MAX_CANDIDATE_BYTES)
}

/// Whether two keys may be candidates for the same lock or election.
fn may_compete(one: &KeyValue, other: &KeyValue) -> bool {
    is_candidate(one) && is_candidate(other) && one.lease != other.lease && directory(one) == directory(other)
}

fn directory(pair: &KeyValue) -> &[u8] {
    &pair.key[..pair.key.iter().rposition(|byte| *byte == b'/').unwrap_or(0)]
}

async fn write(client: &Client, changes: &[(bool, &KeyValue)]) -> Result<(), Error> {
    let then = changes.iter().map(|(is_put, pair)| operation(*is_put, pair)).collect();
    client.wide_transaction(Transaction { then, ..Transaction::default() }).await.map(drop)
}

/// Returns the operation that makes the same change in the new cluster.
fn operation(is_put: bool, pair: &KeyValue) -> Operation<'_> {
    if !is_put {
        return Operation::Delete(Delete { keys: Keys::One(&pair.key), previous: false });
    }
    let (value, lease) = (Some(&*pair.value), Some(pair.lease.cast_unsigned()));
    Operation::Put(Put { key: &pair.key, value, lease, previous: false })
}
