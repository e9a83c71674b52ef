//! Measures kvd and etcd with mutual TLS under the same loads, alone and beside a noisy client.
//!
//! The servers take turns, so a change of the machine's speed affects both alike.

mod callers;
mod chart;
mod loads;
mod noise;
mod report;
mod results;
mod tally;
mod watchers;

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use clap::{ValueEnum, value_parser};
use tokio::runtime::Handle;
use tokio::time::{sleep_until, timeout};

use self::loads::Load;
use self::noise::Noise;
use self::results::{Cpu, Results, Round, Server};
use self::tally::{PATIENCE, Tally};
use crate::cluster::{Cluster, Network, Program};
use crate::cpu;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The etcd binary [default: measure only kvd]
    #[arg(long, value_name = "FILE")]
    etcd: Option<PathBuf>,
    /// The loads to measure [default: all]
    #[arg(long, value_name = "NAME,…", value_delimiter = ',')]
    loads: Vec<Load>,
    /// Number of measurements of each load
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u32).range(1..))]
    rounds: u32,
    /// Duration of each measurement, in seconds
    #[arg(long, default_value_t = 10, value_parser = value_parser!(u32).range(1..))]
    seconds: u32,
    /// Skip the measurements beside the noisy client
    #[arg(long)]
    no_noise: bool,
    /// Write the chart to this file as SVG
    #[arg(long, value_name = "FILE")]
    svg: Option<PathBuf>,
    /// Print JSON lines instead of tables
    #[arg(long)]
    json: bool,
}

/// Runs the benchmark. The noisy client runs on `second`.
pub(crate) async fn run(args: &Args, kvd: &Program, directory: &Path, second: &Handle) -> Result<()> {
    let mut loads = Load::value_variants().to_vec();
    loads.retain(|load| args.loads.is_empty() || args.loads.contains(load));
    let mut clusters = vec![(Server::Kvd, start(kvd, directory, &[]).await?)];
    let mut versus = String::new();
    if let Some(path) = &args.etcd {
        // This is kvd's default quota. Long runs exceed etcd's.
        let etcd =
            start(&Program::Etcd(path.clone()), directory, &["--quota-backend-bytes=8589934592"]).await?;
        let leader = etcd.endpoint(&etcd.roles().await?.leader);
        versus = format!(" Version of etcd: {}.", leader.status().await?.version);
        clusters.push((Server::Etcd, etcd));
    }
    let duration = Duration::from_secs(args.seconds.into());
    let noises: &[bool] = if args.no_noise { &[false] } else { &[false, true] };
    let mut results = Results::default();
    for number in 1..=args.rounds {
        for (load, noisy) in loads.iter().flat_map(|&load| noises.iter().map(move |&noisy| (load, noisy))) {
            for (server, cluster) in &clusters {
                let name = format!("round {number}, {server}, {}", load.title(noisy));
                let round = measure(cluster, load, duration, noisy.then_some(second)).await;
                let round = round.with_context(|| name.clone())?;
                eprintln!("{name}: {round}");
                results.add(load, noisy, *server, round);
            }
        }
        clusters.reverse();
    }
    if args.json {
        report::print_json(&results);
    } else {
        eprintln!("\n{}\n\nRounds: {} of {} s.{versus}", chart::text(&results), args.rounds, args.seconds);
        report::print(&results);
    }
    if let Some(path) = &args.svg {
        fs::write(path, chart::svg(&results)).with_context(|| format!("cannot write {}", path.display()))?;
        eprintln!("the chart is in {}", path.display());
    }
    Ok(())
}

/// Starts a cluster with the keys of all loads, so that the choice of loads does not change the store.
async fn start(program: &Program, directory: &Path, flags: &[&str]) -> Result<Cluster> {
    let cluster = Cluster::start(program, directory, Network::MutualTls, flags).await?;
    let address = cluster.roles().await?.leader;
    eprintln!("the leader of {program} is the process {} at {address}", cluster.pid(&address)?);
    let leader = cluster.endpoint(&address).connect().await?;
    callers::prepare(&leader).await?;
    noise::prepare(&leader).await?;
    cluster.settle().await?;
    Ok(cluster)
}

async fn measure(cluster: &Cluster, load: Load, duration: Duration, noise: Option<&Handle>) -> Result<Round> {
    let roles = cluster.roles().await?;
    let leader = cluster.pid(&roles.leader)?;
    let read_cpu = || -> Result<Cpu> {
        Ok(Cpu {
            nodes: cluster.cpu()?,
            leader: cpu::of_process(leader)?,
            main_thread: cpu::of_main_thread(leader)?,
        })
    };
    let nodes: Vec<_> = load.nodes(cluster, &roles).iter().map(|address| cluster.endpoint(address)).collect();
    let started = timeout(PATIENCE, load.start(&nodes, duration)).await;
    let (window, clients) =
        started.with_context(|| format!("the load generator did not start within {PATIENCE:?}"))??;
    let noise = noise.map(|runtime| Noise::start(runtime, &nodes[0], window));
    sleep_until(window.from).await;
    let before = read_cpu()?;
    sleep_until(window.end).await;
    let cpu = read_cpu()?.since(before);
    let tally = clients.join_all().await.into_iter().sum();
    let noise = match noise {
        Some(noise) => noise.finish().await,
        None => Tally::default(),
    };
    cluster.settle().await?;
    let new_terms = cluster.roles().await?.term - roles.term;
    Ok(Round { duration, tally, noise, cpu, new_terms })
}
