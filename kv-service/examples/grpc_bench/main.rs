//! Benchmarks that call followers over gRPC, as the clients of etcd do.
//!
//! Each benchmark starts its own clusters of three processes, with their data in the temporary folder.
//! docs/performance.md has the commands and the results.

mod cluster;
mod delay;
mod leases;
mod puts;

use std::path::PathBuf;

use anyhow::{Context, Result};
use clap::{Parser, Subcommand};

#[derive(Debug, Parser)]
#[command(about = "Benchmarks that call followers over gRPC")]
struct Args {
    /// The folder that contains kvd
    #[arg(long, value_name = "DIR")]
    bin_dir: PathBuf,
    #[command(subcommand)]
    benchmark: Benchmark,
}

#[derive(Debug, Subcommand)]
enum Benchmark {
    /// Renew many leases through a follower and kill the leader; exit with 1 if a lease is lost
    Leases(leases::Args),
    /// Measure the latency of one caller's puts at the leader and at a follower, of kvd and of etcd
    Puts(puts::Args),
}

// One thread leaves the other cores to the nodes.
#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let Args { bin_dir, benchmark } = Args::parse();
    let kvd = cluster::Program::Kvd(bin_dir.join("kvd"));
    let folder = tempfile::tempdir().context("cannot create a temporary folder")?;
    let result = match benchmark {
        Benchmark::Leases(args) => leases::run(&args, &kvd, folder.path()).await,
        Benchmark::Puts(args) => puts::run(&args, &kvd, folder.path()).await,
    };
    result.with_context(|| format!("the benchmark has failed; the logs are in {}", folder.keep().display()))
}
