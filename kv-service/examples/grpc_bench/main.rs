//! Benchmarks that call the nodes over gRPC, as etcd clients do.
//!
//! Each benchmark starts its own clusters of three processes, with their data in the temporary directory.
//! docs/performance.md has the commands and the results.

mod certificates;
mod cluster;
mod compare;
mod cpu;
mod delay;
mod endpoint;
mod leases;
mod markdown;
#[path = "../../testkit/mod.rs"]
mod testkit;
mod turns;
mod watches;

use std::path::PathBuf;
use std::thread;

use anyhow::{Context, Result};
use clap::{Parser, Subcommand};
use tokio::runtime::{Builder, Runtime};

#[derive(Debug, Parser)]
#[command(about = "Benchmarks that call the nodes over gRPC")]
struct Args {
    /// The directory that contains kvd
    #[arg(long, value_name = "DIR")]
    bin_dir: PathBuf,
    #[command(subcommand)]
    benchmark: Benchmark,
}

#[derive(Debug, Subcommand)]
enum Benchmark {
    /// Measure kvd and etcd alternately, alone and beside a noisy client
    Compare(compare::Args),
    /// Renew many leases through a follower and kill the leader; exit with 1 if a lease is lost
    Leases(leases::Args),
    /// Measure the longest iteration of the node's event loop with many keys, leases or watches
    Turns(turns::Args),
}

fn main() -> Result<()> {
    let Args { bin_dir, benchmark } = Args::parse();
    let kvd = cluster::Program::Kvd(bin_dir.join("kvd"));
    let directory = tempfile::tempdir().context("cannot create a temporary directory")?;
    // The load leaves most cores to the nodes. The client libraries batch their writes best on one thread.
    let threads = thread::available_parallelism().map_or(1, |cores| cores.get().div_ceil(4));
    let load = match benchmark {
        Benchmark::Compare(_) => runtime("load", threads)?,
        Benchmark::Leases(_) | Benchmark::Turns(_) => Builder::new_current_thread().enable_all().build()?,
    };
    // A second client has its own thread, so that only the nodes can make one client wait for the other.
    let second = runtime("second-client", 1)?;
    let result = load.block_on(async {
        match benchmark {
            Benchmark::Compare(args) => compare::run(&args, &kvd, directory.path(), second.handle()).await,
            Benchmark::Leases(args) => leases::run(&args, &kvd, directory.path()).await,
            Benchmark::Turns(args) => turns::run(&args, &kvd, directory.path(), second.handle()).await,
        }
    });
    result.with_context(|| format!("the benchmark failed; the logs are in {}", directory.keep().display()))
}

fn runtime(name: &str, threads: usize) -> Result<Runtime> {
    let runtime = Builder::new_multi_thread().worker_threads(threads).thread_name(name).enable_all().build();
    runtime.context("cannot start the client threads")
}
