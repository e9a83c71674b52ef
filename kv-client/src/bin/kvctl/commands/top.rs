//! `kvctl top`: shows the largest prefixes and the busiest clients.

use std::io::{self, Write};

use anyhow::{Context, Result};
use clap::{Args, ValueEnum};
use futures_util::FutureExt;
use futures_util::future::select_ok;
use indicatif::HumanBytes;
use kv_client::internal::escape::{printable, printable_json};
use kv_client::{Cause, Client, Error};
use serde_json::Value;

use crate::clients::connector;
use crate::format::{self, Format};
use crate::options::Global;
use crate::pages;

#[derive(Debug, Args)]
pub(crate) struct TopArgs {
    /// Show the top COUNT rows by each numeric column, up to 100. A table with several such columns can be
    /// longer
    #[arg(long, value_name = "COUNT", default_value_t = 5, value_parser = clap::value_parser!(u8).range(1..=100))]
    limit: u8,
    /// Column to sort by, in the tables that have it [default: each table's first numeric column]
    #[arg(long, value_enum, value_name = "MEASURE")]
    sort: Option<Measure>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Measure {
    Keys,
    Bytes,
    Writes,
    Reads,
    Calls,
    Watches,
}

/// JSON pointers to the tables in the report.
const TABLES: [&str; 5] = ["/store/prefixes", "/roles", "/prefixes", "/clients", "/connections"];

pub(crate) async fn top(client: &Client, global: &Global, args: TopArgs) -> Result<()> {
    let mut report = fetch_report(client, global, args.limit).await?;
    if let Some(measure) = args.sort.and_then(|measure| measure.to_possible_value()) {
        sort(&mut report, measure.get_name());
    }
    let mut out = io::stdout().lock();
    match global.output {
        Some(Format::Json) => writeln!(out, "{}", printable_json(&report.to_string()))?,
        _ => print(&mut out, &report)?,
    }
    for node in rows(&report["nodes"]).filter(|node| node["problem"].is_string()) {
        say!("warning: {} {}", text(&node["name"]), text(&node["problem"]));
    }
    Ok(())
}

/// Fetches the report from the first endpoint that can serve it. Any node reports on the whole cluster.
async fn fetch_report(client: &Client, global: &Global, limit: u8) -> Result<Value> {
    let (connector, path) = (connector(&global.tls)?, format!("/top?limit={limit}"));
    // First find a responsive node with a quick status request. The report can take long to build, so waiting for it
    // would not distinguish a busy node from a hung one.
    let statuses = global
        .endpoints
        .iter()
        .map(|endpoint| client.status(endpoint).map(move |status| status.map(|_| endpoint)).boxed());
    let (first, _) =
        select_ok(statuses).await.map_err(|last| Error::NotApplied(Cause::Refused(Box::new(last))))?;
    let mut first_error = None;
    for endpoint in [first].into_iter().chain(global.endpoints.iter().filter(|endpoint| *endpoint != first)) {
        let report = async {
            let response = pages::request(&*connector, global, endpoint, &path, "its usage report").await?;
            serde_json::from_slice(&pages::read_body(response).await?)
                .context("the node's report is not valid JSON")
        };
        match report.await {
            Ok(report) => return Ok(report),
            Err(error) => _ = first_error.get_or_insert(error.context(endpoint.clone())),
        }
    }
    Err(first_error.context("no endpoint was given")?)
}

fn sort(report: &mut Value, measure: &str) {
    for table in TABLES {
        if let Some(Value::Array(rows)) = report.pointer_mut(table) {
            rows.sort_by(|left, right| number(&right[measure]).total_cmp(&number(&left[measure])));
        }
    }
}

fn rows(table: &Value) -> impl Iterator<Item = &Value> {
    table.as_array().into_iter().flatten()
}

/// Reads a numeric cell, which is either a plain number or an object with a `per_second` rate.
fn number(measure: &Value) -> f64 {
    measure.get("per_second").unwrap_or(measure).as_f64().unwrap_or(0.0)
}

fn rate(measure: &Value) -> String {
    let rate = number(measure);
    format!("{rate:.*}", usize::from(rate < 100.0))
}

fn size(measure: &Value) -> String {
    HumanBytes(number(measure) as u64).to_string()
}

fn text(value: &Value) -> String {
    printable(value.as_str().unwrap_or("-")).into_owned()
}

fn print(out: &mut impl Write, report: &Value) -> io::Result<()> {
    let store = &report["store"];
    if store.is_null() {
        writeln!(out, "Stored: the node cannot read its keys now. kvctl status shows why.")?;
    } else {
        let (keys, revision) = (&store["keys"], &store["revision"]);
        let (bytes, history) = (size(&store["bytes"]), size(&store["history_bytes"]));
        let leases =
            store["leases"].as_u64().filter(|count| *count > 0).map(|count| format!(", {count} leases"));
        let leases = leases.unwrap_or_default();
        writeln!(
            out,
            "Stored at revision {revision}: {keys} keys with {bytes}{leases}, and {history} of history"
        )?;
        let row = |row: &Value| [size(&row["bytes"]), row["keys"].to_string(), text(&row["prefix"])];
        writeln!(out, "{}", format::table(["BYTES", "KEYS", "PREFIX"], rows(&store["prefixes"]).map(row)))?;
    }
    let roles: Vec<_> = serde_json::from_value(report["roles"].clone()).unwrap_or_default();
    if !roles.is_empty() {
        writeln!(out, "\n{}", super::access::usage_table(&roles))?;
    }
    let seconds = rows(&report["nodes"]).map(|node| number(&node["seconds"])).fold(1.0, f64::max);
    writeln!(out, "\nLoad of the last {seconds:.0} s")?;
    let row =
        |row: &Value| [rate(&row["writes"]), size(&row["bytes"]), rate(&row["reads"]), text(&row["prefix"])];
    let header = ["WRITES/S", "WRITTEN/S", "READS/S", "PREFIX"];
    writeln!(out, "{}", format::table(header, rows(&report["prefixes"]).map(row)))?;
    for (title, table) in [("CLIENT", "clients"), ("CONNECTION", "connections")] {
        let header = [title, "USER", "NODES", "CALLS/S", "WRITES/S", "BYTES/S", "WATCHES", "MAIN PREFIX"];
        writeln!(out, "\n{}", format::table(header, rows(&report[table]).map(client_row)))?;
    }
    Ok(())
}

fn client_row(row: &Value) -> [String; 8] {
    [
        text(&row["address"]),
        text(&row["user"]),
        rows(&row["nodes"]).map(text).collect::<Vec<_>>().join(","),
        rate(&row["calls"]),
        rate(&row["writes"]),
        size(&row["bytes"]),
        row["watches"].to_string(),
        text(&row["prefix"]),
    ]
}
