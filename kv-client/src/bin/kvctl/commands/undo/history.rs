//! Plans an undo from the history of the cluster.

use std::cmp::Ordering;

use bytes::Bytes;
use kv_client::command::RangeQuery;
use kv_client::undo::{Plan, Step};
use kv_client::{Client, Error, Record};

use super::newest_revision;

/// Compares the keys of `earlier` with those at `as_of`. The steps contain their values, so they outlast a compaction.
pub(super) async fn plan(
    client: &Client,
    earlier: RangeQuery,
    as_of: Option<u64>,
) -> Result<(Plan, Vec<Step>), Error> {
    // This read also fails if the earlier revision does not exist yet.
    let newest = newest_revision(client, &earlier).await?;
    let mut plan = Plan::default();
    plan.revision = earlier.revision;
    plan.as_of = as_of.unwrap_or(newest);
    plan.checked_through = plan.as_of;
    let mut olds = client.scan(earlier.clone());
    let mut news = client.scan(RangeQuery { revision: plan.as_of, ..earlier });
    let mut old = olds.next().await?;
    let mut new = news.next().await?;
    let mut steps = Vec::new();
    loop {
        let order = match (&old, &new) {
            (None, None) => return Ok((plan, steps)),
            (Some(old), Some(new)) => old.key.cmp(&new.key),
            (Some(_), None) => Ordering::Less,
            (None, Some(_)) => Ordering::Greater,
        };
        steps.extend(step(old.as_ref().filter(|_| order.is_le()), new.as_ref().filter(|_| order.is_ge())));
        if order.is_le() {
            old = olds.next().await?;
        }
        if order.is_ge() {
            new = news.next().await?;
        }
    }
}

fn step(old: Option<&Record>, new: Option<&Record>) -> Option<Step> {
    let version = |record: &Record| (record.value.clone(), record.meta.lease);
    let mod_revision = new.map_or(0, |new| new.meta.mod_revision);
    let mut step = Step::between(&old.or(new)?.key, old.map(version), new.map(version), mod_revision)?;
    // A copy does not keep the whole page in memory.
    step.value = Bytes::copy_from_slice(&step.value);
    Some(step)
}
