//! Plans an undo from the cluster's MVCC history, by reading the keys at earlier revisions.

use std::cmp::Ordering;
use std::collections::{HashMap, HashSet};

use futures_util::stream::{self, LocalBoxStream, StreamExt, TryStreamExt, try_unfold};
use kv_client::command::RangeQuery;
use kv_client::internal::undo::kubernetes::{Namespace, Timeline, step_between};
use kv_client::internal::undo::{KeyHistory, LaterWrites, Lifetime, Plan, Step};
use kv_client::protocol::Refusal;
use kv_client::{Cause, Change, Client, Error, Problem, Record, Rejection, Scan};

use super::conflicts::LeaseCache;
use super::newest_revision;
use super::request::{Request, Selection};
use super::source::Steps;

/// Extracts the oldest available revision from a compaction error.
pub(super) fn compacted_before(error: &Error) -> Option<u64> {
    match error {
        Error::Rejected(Rejection::Compacted { oldest }) => Some(*oldest),
        Error::NotApplied(Cause::Refused(refused)) => match refused.problem {
            Problem::Refused(Refusal::Compacted { oldest, .. }) => Some(oldest),
            _ => None,
        },
        _ => None,
    }
}

/// Plans an undo by diffing the selected keys between `revision` and `as_of` (by default, the latest revision).
pub(super) async fn plan_range(
    client: &Client,
    request: &Request,
    revision: u64,
    as_of: Option<u64>,
) -> Result<(Plan, Steps), Error> {
    let earlier = RangeQuery { revision, ..request.selection.range() };
    // This read also fails if the earlier revision does not exist.
    let newest = newest_revision(client, &earlier).await?;
    let mut plan = Plan::default();
    plan.revision = revision;
    plan.as_of = as_of.unwrap_or(newest);
    plan.checked_through = plan.as_of;
    let old = Cursor::open(client, earlier.clone()).await?;
    let new = Cursor::open(client, RangeQuery { revision: plan.as_of, ..earlier }).await?;
    plan.selects_nothing = old.record.is_none() && new.record.is_none();
    let mut histories = (!request.reverts_puts()).then(Histories::new);
    let mut writes =
        later_writes(client, &request.selection, revision, plan.as_of, histories.as_mut()).await?;
    if let Some(histories) = &histories {
        writes.retain(|key, _| !histories[key].is_restored());
    }
    warn_of_later_writes(client, writes, &mut plan).await?;
    let steps = try_unfold((old, new), async |(mut old, mut new)| {
        let step = next_difference(&mut old, &mut new).await?;
        anyhow::Ok(step.map(|step| (step, (old, new))))
    });
    let steps = steps.map_ok(move |mut step| {
        if let Some(histories) = &mut histories {
            histories.remove(&step.key[..]).unwrap_or_default().limit(&mut step);
        }
        step
    });
    Ok((plan, steps.boxed_local()))
}

type Histories = HashMap<Vec<u8>, KeyHistory>;

/// Reads the changes to the selected keys after `revision`, up to and including `through`. Also records them in
/// `histories`, if given.
async fn later_writes(
    client: &Client,
    selection: &Selection,
    revision: u64,
    through: u64,
    mut histories: Option<&mut Histories>,
) -> Result<LaterWrites, Error> {
    let mut writes = LaterWrites::default();
    // A write and its deletion take two revisions, unless the deletion is a namespace's, which follows `through`.
    if through <= revision + u64::from(selection.namespace().is_none() && histories.is_none()) {
        return Ok(writes);
    }
    let range = selection.range();
    let needs_lowest_key = histories.is_some() && range.start[..] <= [0][..];
    let mut watch = client.watch_range(&range.start, &range.end).since(revision + 1);
    while let Some(update) =
        watch.next_through(through, needs_lowest_key).await?.filter(|update| update.revision <= through)
    {
        for Change { key, new, .. } in &update.changes {
            if selection.namespace().is_none_or(|namespace| namespace.resource_of(key).is_some()) {
                writes.record(key, update.revision, new.as_ref().map(|new| (&new.bytes[..], new.meta.lease)));
            }
            if let Some(histories) = &mut histories {
                let version = new.as_ref().map_or(0, |new| new.meta.version);
                let history = histories.entry(key.to_vec()).or_insert_with(|| KeyHistory::new(version));
                history.record(key, new.as_ref().map(|new| (new.bytes.clone(), new.meta.lease)));
            }
        }
    }
    Ok(writes)
}

/// Leaves out the values whose lease has ended, because no undo can restore them.
async fn warn_of_later_writes(
    client: &Client,
    mut writes: LaterWrites,
    plan: &mut Plan,
) -> Result<(), Error> {
    let mut cache = LeaseCache::default();
    let mut ended = HashSet::new();
    for lease in writes.leases() {
        if cache.has_ended(client, lease).await? {
            ended.insert(lease);
        }
    }
    writes.retain(|_, lease| !ended.contains(&lease));
    writes.warn(plan);
    Ok(())
}

/// A peekable scan.
pub(super) struct Cursor {
    scan: Scan,
    pub(super) record: Option<Record>,
}

impl Cursor {
    pub(super) async fn open(client: &Client, range: RangeQuery) -> Result<Self, Error> {
        let mut scan = client.scan(range);
        Ok(Self { record: scan.next().await?, scan })
    }

    /// Returns the current record and advances to the next.
    pub(super) async fn advance(&mut self) -> Result<Option<Record>, Error> {
        Ok(std::mem::replace(&mut self.record, self.scan.next().await?))
    }
}

async fn next_difference(old_cursor: &mut Cursor, new_cursor: &mut Cursor) -> Result<Option<Step>, Error> {
    loop {
        let order = match (&old_cursor.record, &new_cursor.record) {
            (None, None) => return Ok(None),
            (Some(old), Some(new)) => old.key.cmp(&new.key),
            (Some(_), None) => Ordering::Less,
            (None, Some(_)) => Ordering::Greater,
        };
        let old = if order.is_le() { old_cursor.advance().await? } else { None };
        let new = if order.is_ge() { new_cursor.advance().await? } else { None };
        if let Some(step) = difference(old.as_ref(), new.as_ref()) {
            return Ok(Some(step));
        }
    }
}

fn difference(old: Option<&Record>, new: Option<&Record>) -> Option<Step> {
    let version = |record: &Record| (record.value.clone(), record.meta.lease);
    let mod_revision = new.map_or(0, |new| new.meta.mod_revision);
    step_between(&old.or(new)?.key, old.map(version), new.map(version), mod_revision)
}

/// Plans to restore every key that a Kubernetes namespace had at `revision`.
pub(super) async fn plan_namespace(
    client: &Client,
    namespace: &Namespace,
    revision: u64,
    lifetimes: Vec<Lifetime>,
) -> Result<(Plan, Steps), Error> {
    let mut plan = Plan::default();
    plan.revision = revision;
    plan.checked_through = revision;
    if let Some(lifetime) = lifetimes.iter().find(|lifetime| lifetime.contains(revision)) {
        let selection = Selection::Namespace(namespace.clone());
        let newest = newest_revision(client, &selection.range()).await?;
        let mut writes =
            later_writes(client, &selection, revision, lifetime.through.unwrap_or(newest), None).await?;
        if let Some(through) = lifetime.through {
            writes.delete_all_after(through);
        }
        warn_of_later_writes(client, writes, &mut plan).await?;
    }
    plan.lifetimes = lifetimes;
    let objects = objects(client, namespace, revision).await?;
    let steps = objects.map_ok(|record| Step::restore(&record.key, record.value, record.meta));
    Ok((plan, steps.err_into().boxed_local()))
}

/// Streams a namespace's objects at `revision` (0 for the latest), without fetching other namespaces' values.
pub(super) async fn objects(
    client: &Client,
    namespace: &Namespace,
    revision: u64,
) -> Result<LocalBoxStream<'static, Result<Record, Error>>, Error> {
    let all = Selection::Prefix(namespace.prefix.clone()).range();
    let mut keys = client.scan(RangeQuery { revision, keys_only: true, ..all });
    let mut ranges: Vec<RangeQuery> = Vec::new();
    let mut previous_selected = false;
    while let Some(Record { key, .. }) = keys.next().await? {
        let is_selected = namespace.resource_of(&key).is_some();
        if is_selected {
            let only_key = RangeQuery { revision, ..Selection::Key(key.to_vec()).range() };
            match ranges.last_mut().filter(|_| previous_selected) {
                Some(range) => range.end = only_key.end,
                None => ranges.push(only_key),
            }
        }
        previous_selected = is_selected;
    }
    let scans: Vec<_> = ranges.into_iter().map(|range| client.scan(range).into_stream()).collect();
    Ok(stream::iter(scans).flatten().boxed_local())
}

/// Returns the periods in which the namespace was active, as far back as the history reaches.
pub(super) async fn lifetimes(client: &Client, namespace: &Namespace) -> Result<Vec<Lifetime>, Error> {
    let mut start = 1;
    loop {
        match timeline(client, namespace, start).await {
            Ok(timeline) => return Ok(timeline.lifetimes()),
            Err(error) => start = compacted_before(&error).filter(|oldest| *oldest > start).ok_or(error)?,
        }
    }
}

async fn timeline(client: &Client, namespace: &Namespace, start: u64) -> Result<Timeline, Error> {
    let mut timeline = Timeline::new(namespace);
    for key in namespace.timeline_keys() {
        let initial =
            client.range(RangeQuery { revision: start, ..Selection::Key(key.clone()).range() }).await?;
        for Record { value, meta, .. } in &initial.value.records {
            timeline.record(&key, meta.mod_revision, Some((value, meta.version)));
        }
        let mut watch = client.watch(&key).since(start + 1);
        while let Some(update) = watch.next_through(initial.revision, false).await? {
            for change in &update.changes {
                let state = change.new.as_ref().map(|new| (&new.bytes[..], new.meta.version));
                timeline.record(&key, update.revision, state);
            }
        }
    }
    Ok(timeline)
}
