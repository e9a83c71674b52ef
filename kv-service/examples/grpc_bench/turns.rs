//! Measures how long an expensive operation, such as a large delete, blocks a node. Reports the longest *turn* (one
//! iteration of the node's event loop) and the worst latency that other clients saw.

mod events;
mod metrics;
mod probes;

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use clap::builder::RangedU64ValueParser;
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep, timeout};

use self::events::Event;
use self::metrics::Turns;
use self::probes::Probes;
use crate::cluster::{Cluster, Network, Program};
use crate::markdown::{cell, count, print_table, time};

/// The measurement continues for at least this time after an event, because a node can defer work.
const AFTERMATH: Duration = Duration::from_secs(2);

/// The time limit for one row of the table, including the filling of the store.
const LIMIT: Duration = Duration::from_mins(5);

const HEADER: [&str; 9] = [
    "event",
    "N",
    "duration",
    "longest turn",
    "longest turn since the start",
    "new terms",
    "longest put",
    "longest serializable get",
    "longest renewal",
];

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Numbers of keys, leases or watches
    #[arg(long, value_name = "N,…", value_delimiter = ',', default_values_t = [100_000, 1_000_000])]
    #[arg(value_parser = RangedU64ValueParser::<usize>::new().range(1..100_000_000))]
    sizes: Vec<usize>,
    /// The events to measure [default: all]
    #[arg(long, value_name = "NAME,…", value_delimiter = ',')]
    events: Vec<Event>,
}

/// Runs the benchmark. The probes run on `second`.
pub(crate) async fn run(args: &Args, kvd: &Program, directory: &Path, second: &Handle) -> Result<()> {
    let events = if args.events.is_empty() { Event::value_variants() } else { &args.events };
    let (mut rows, mut failures) = (Vec::new(), Vec::new());
    for &event in events {
        for &size in &args.sizes {
            let directory = directory.join(format!("row-{}", rows.len() + 1));
            fs::create_dir(&directory).with_context(|| format!("cannot create {}", directory.display()))?;
            let mut row = vec![event.title().to_owned(), count(size as f64)];
            let name = row.join(", N = ");
            eprintln!("{name}");
            let figures = timeout(LIMIT, measure(event, size, kvd, &directory, second)).await;
            match figures.with_context(|| format!("no result after {LIMIT:?}")).flatten() {
                Ok(figures) => row.extend(figures),
                Err(error) => failures.push(format!("{name}: {error:#}")),
            }
            row.resize(HEADER.len(), "failed".to_owned());
            rows.push(row);
        }
    }
    print_table(&HEADER, rows);
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}

/// Measures an event on a new cluster. Returns the figures of its row.
async fn measure(
    event: Event,
    size: usize,
    kvd: &Program,
    directory: &Path,
    second: &Handle,
) -> Result<Vec<String>> {
    let memory = event.memory_flag(size);
    let flags: Vec<_> = memory.as_deref().into_iter().chain(["--request-timeout=60s"]).collect();
    let cluster = Cluster::start(kvd, directory, Network::Plaintext, &flags).await?;
    let began = Instant::now();
    let mut prepared = event.prepare(&cluster.roles().await?.leader, size).await?;
    cluster.settle().await?;
    eprintln!("  prepared in {:.1?}", began.elapsed());

    let roles = cluster.roles().await?;
    let probes = Probes::start(second, event.next_leader(&roles)).await?;
    let before = Turns::read(&cluster).await?;
    let began = Instant::now();
    prepared.perform(&roles).await?;
    let duration = began.elapsed();
    sleep(AFTERMATH).await;
    cluster.settle().await?;
    let waits = probes.finish().await?;
    let after = Turns::read(&cluster).await?;
    let mut figures = vec![
        time(duration.as_secs_f64()),
        after.longest_since(&before),
        cell(after.longest, time),
        (cluster.roles().await?.term - roles.term).to_string(),
    ];
    figures.extend(waits.iter().map(|wait| time(wait.as_secs_f64())));
    drop(cluster);
    fs::remove_dir_all(directory).with_context(|| format!("cannot remove {}", directory.display()))?;
    Ok(figures)
}
