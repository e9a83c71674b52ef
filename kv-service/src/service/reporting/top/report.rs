//! Sums the counters of all nodes into the JSON document served at `/top`.
//!
//! Keys and names are escaped here, so no consumer of the document sees control characters.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::ops::Bound;

use base64::prelude::{BASE64_STANDARD, Engine};
use kv_client::command::RoleUsage;
use kv_client::internal::escape::printable;
use serde_json::{Value, json};

use super::counts::{NodeCounts, Source};
use super::ranking::{keep_largest, supersedes};
use super::sketch::Counts;
use super::stored::ScanResult;
use crate::store::Access;

/// A member's name, and its counts if it responded.
pub(super) type Node = (String, Option<NodeCounts>);

/// A count and a rate, summed over nodes. Each node's count may cover a different time window.
#[derive(Clone, Copy, Debug, Default)]
struct Rate {
    count: u64,
    per_second: f64,
}

/// A row's three rates: requests, writes and bytes for a client, or writes, bytes and reads for a prefix.
#[derive(Clone, Copy, Debug, Default)]
struct Rates([Rate; 3]);

#[derive(Default)]
struct SourceRow<'a> {
    rates: Rates,
    watches: u64,
    nodes: BTreeSet<&'a str>,
    /// The number of reads and writes per prefix.
    uses: BTreeMap<&'a [u8], u64>,
}

impl Rates {
    fn add(&mut self, counts: [u64; 3], millis: u64) {
        for (rate, count) in self.0.iter_mut().zip(counts) {
            rate.count += count;
            // Divide by at least one second, so a single request to a newly started node does not show as a high rate.
            rate.per_second += count as f64 * 1e3 / millis.max(1000) as f64;
        }
    }

    /// The rates scaled to integers, for ranking.
    fn measures(self) -> [u64; 3] {
        self.0.map(|rate| (rate.per_second * 1e3) as u64)
    }

    fn json(self) -> [Value; 3] {
        self.0.map(
            |rate| json!({ "count": rate.count, "per_second": (rate.per_second * 100.0).round() / 100.0 }),
        )
    }
}

pub(super) fn create(nodes: &[Node], stored: Option<&ScanResult>, access: &Access, rows: usize) -> Value {
    let counted: Vec<_> =
        nodes.iter().filter_map(|(name, counts)| Some((&**name, counts.as_ref()?))).collect();
    json!({
        "nodes": nodes.iter().map(node_row).collect::<Vec<_>>(),
        "store": stored.map(|stored| store_section(stored, rows)),
        "prefixes": prefix_rows(&counted, rows),
        "clients": source_rows(&counted, false, access, rows),
        "connections": source_rows(&counted, true, access, rows),
    })
}

/// The roles that store the most, that have the most leases, and that are closest to their limit.
pub(super) fn role_rows(mut roles: Vec<RoleUsage>, rows: usize) -> Vec<Value> {
    keep_largest(&mut roles, rows, |usage| {
        [usage.bytes, usage.leases, (usage.bytes * 1000).checked_div(usage.limits.bytes).unwrap_or(0)]
    });
    let row = |usage: &RoleUsage| json!({ "role": printable(&usage.role), "bytes": usage.bytes, "leases": usage.leases, "limits": usage.limits });
    roles.iter().map(row).collect()
}

fn node_row((name, counts): &Node) -> Value {
    let problem = counts.is_none().then_some("is not responding, so its clients are not shown");
    let seconds = counts.as_ref().map(|counts| counts.millis as f64 / 1e3);
    json!({ "name": printable(name), "seconds": seconds, "problem": problem })
}

/// Adds a prefix to a row, as text and as exact bytes.
fn with_prefix(mut row: Value, prefix: Option<&[u8]>) -> Value {
    row["prefix"] = prefix.map(super::keys::escaped).into();
    row["prefix_base64"] = prefix.map(|prefix| BASE64_STANDARD.encode(prefix)).into();
    row
}

fn store_section(stored: &ScanResult, rows: usize) -> Value {
    let mut largest = stored.prefixes.clone();
    keep_largest(&mut largest, rows, |(_, [keys, bytes])| [*bytes, *keys]);
    let largest = largest.iter().map(|(prefix, [keys, bytes])| {
        with_prefix(json!({ "keys": keys, "bytes": bytes }), Some(prefix.bytes()))
    });
    json!({
        "revision": stored.stats.revision,
        "age_seconds": stored.finished_at.elapsed().as_secs(),
        "keys": stored.stats.keys,
        "bytes": stored.stats.bytes,
        "leases": stored.stats.leases,
        "history_bytes": stored.stats.history_bytes,
        "prefixes": largest.collect::<Vec<_>>(),
    })
}

fn prefix_rows(nodes: &[(&str, &NodeCounts)], rows: usize) -> Vec<Value> {
    let mut all = BTreeMap::<&[u8], Rates>::new();
    for (_, node) in nodes {
        for (prefix, Counts { calls, writes, bytes }) in &node.prefixes {
            all.entry(prefix).or_default().add([*writes, *bytes, calls.saturating_sub(*writes)], node.millis);
        }
    }
    let is_superseded = |prefix: &[u8], rates: Rates| {
        let after = all.range::<[u8], _>((Bound::Excluded(prefix), Bound::Unbounded));
        let mut longer = after.take_while(|(longer, _)| longer.starts_with(prefix));
        longer.any(|(_, longer)| supersedes(longer.measures(), rates.measures()))
    };
    let mut largest: Vec<_> = all.iter().filter(|(prefix, rates)| !is_superseded(prefix, **rates)).collect();
    keep_largest(&mut largest, rows, |(_, rates)| rates.measures());
    let row = |(prefix, rates): (&&[u8], &Rates)| {
        let [writes, bytes, reads] = rates.json();
        with_prefix(json!({ "writes": writes, "bytes": bytes, "reads": reads }), Some(prefix))
    };
    largest.into_iter().map(row).collect()
}

/// Returns one row per connection if `per_connection` is set, and one row per client otherwise.
fn source_rows(
    nodes: &[(&str, &NodeCounts)],
    per_connection: bool,
    access: &Access,
    rows: usize,
) -> Vec<Value> {
    let mut all = BTreeMap::<_, SourceRow<'_>>::new();
    for (name, node) in nodes {
        // Include the node in the key, because connections to different nodes can share a source port.
        let key = |source: &Source| (*source, per_connection.then_some(*name));
        for (source, counts) in &node.sources {
            let row = all.entry(key(source)).or_default();
            row.rates.add([counts.calls, counts.writes, counts.bytes], node.millis);
            row.nodes.insert(name);
        }
        for (source, watches) in &node.watches {
            let row = all.entry(key(source)).or_default();
            row.watches += watches;
            row.nodes.insert(name);
        }
        for (source, prefix, counts) in &node.uses {
            *all.entry(key(source)).or_default().uses.entry(prefix).or_default() += counts.calls;
        }
    }
    let mut largest: Vec<_> =
        all.into_iter().filter(|((source, _), _)| source.port.is_some() == per_connection).collect();
    keep_largest(&mut largest, rows, |(_, row)| {
        let [calls, writes, bytes] = row.rates.measures();
        [calls, writes, bytes, row.watches]
    });
    largest.iter().map(|((source, _), row)| source_row(*source, row, access)).collect()
}

fn source_row(source: Source, row: &SourceRow<'_>, access: &Access) -> Value {
    let address = match (source.address, source.port) {
        (Some(address), Some(port)) => SocketAddr::new(address, port).to_string(),
        (Some(address), None) => address.to_string(),
        (None, _) => "unix".to_owned(),
    };
    let [calls, writes, bytes] = row.rates.json();
    let fields = json!({
        "address": address,
        "user": access.name(source.user).map(printable),
        "nodes": row.nodes.iter().map(|name| printable(name)).collect::<Vec<_>>(),
        "calls": calls,
        "writes": writes,
        "bytes": bytes,
        "watches": row.watches,
    });
    with_prefix(fields, main_prefix(&row.uses))
}

/// Returns the most used prefix, narrowed to the longest prefix under it that still has more than half as many uses.
/// For example, `/a/b/` with 60 uses is preferred to `/a/` with 100.
fn main_prefix<'a>(uses: &BTreeMap<&'a [u8], u64>) -> Option<&'a [u8]> {
    let (top, top_count) = uses.iter().rev().max_by_key(|(_, count)| **count)?;
    let extensions = uses.iter().filter(|(prefix, count)| prefix.starts_with(top) && **count > top_count / 2);
    extensions.map(|(prefix, _)| *prefix).max_by_key(|prefix| prefix.len())
}

#[cfg(test)]
mod tests {
    use kv_client::command::UserId;

    use super::*;
    use crate::store::SharedAccess;

    #[test]
    fn the_rates_of_all_nodes_add_up_and_missing_nodes_are_named() {
        let source = Source { address: Some([10, 0, 0, 1].into()), port: None, user: UserId::NONE };
        let writes = |writes| Counts { calls: writes, writes, bytes: 0 };
        let prefixes = [(&b"/a/"[..], 100), (b"/a/\xff/", 100), (b"/a/\xff/x/", 40), (b"/b/", 10)];
        let counts = |millis| NodeCounts {
            millis,
            sources: vec![(source, writes(110))],
            watches: vec![(source, 2)],
            prefixes: prefixes.map(|(prefix, count)| (prefix.to_vec(), writes(count))).into(),
            uses: prefixes.map(|(prefix, count)| (source, prefix.to_vec(), writes(count))).into(),
        };
        let nodes = [("a", Some(counts(10_000))), ("b", Some(counts(20_000))), ("c", None)];
        let nodes = nodes.map(|(name, counts)| (name.to_owned(), counts));
        let report = create(&nodes, None, &SharedAccess::default().get(), 2);

        let client = &report["clients"][0];
        assert_eq!(client["calls"], json!({ "count": 220, "per_second": 16.5 }));
        assert_eq!((&client["watches"], &client["nodes"]), (&json!(4), &json!(["a", "b"])));
        assert_eq!((&client["prefix"], &client["prefix_base64"]), (&json!(r"/a/\xff/"), &json!("L2Ev/y8=")));
        let shown: Vec<_> = report["prefixes"].as_array().unwrap().iter().map(|row| &row["prefix"]).collect();
        assert_eq!(shown, [r"/a/\xff/", r"/a/\xff/x/"]);
        assert!(report["nodes"][2]["problem"].as_str().unwrap().contains("not responding"));
    }
}
