//! Measures the latency of one caller's puts at the leader and at a follower, of kvd and of etcd.
//!
//! The four nodes take short turns, so a change of the machine's speed affects all of them alike.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use clap::value_parser;
use kv_client::etcd::etcdserverpb::{PutRequest, PutResponse};
use kv_client::grpc::Grpc;

use crate::cluster::{Cluster, Program, connect};

const VALUE: Bytes = Bytes::from_static(&[b'v'; 256]);

/// The number of puts in one turn of a node.
const TURN: usize = 100;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The program etcd
    #[arg(long, value_name = "FILE", default_value = "etcd")]
    etcd: PathBuf,
    /// Number of rounds; each node gets 100 puts in a round
    #[arg(long, default_value_t = 50, value_parser = value_parser!(u32).range(1..))]
    rounds: u32,
}

/// A node, and the latencies of its puts.
struct Target {
    name: &'static str,
    node: Grpc,
    latencies: Vec<Duration>,
}

pub(crate) async fn run(args: &Args, kvd: &Program, folder: &Path) -> Result<()> {
    let kvd = Cluster::start(kvd, folder, Duration::ZERO).await?;
    let ours = kvd.roles().await?;
    let etcd = Cluster::start(&Program::Etcd(args.etcd.clone()), folder, Duration::ZERO).await?;
    let theirs = etcd.roles().await?;
    let mut targets = [
        Target::warm_up("kvd follower", &ours.follower).await?,
        Target::warm_up("kvd leader", &ours.leader).await?,
        Target::warm_up("etcd follower", &theirs.follower).await?,
        Target::warm_up("etcd leader", &theirs.leader).await?,
    ];
    for _ in 0..args.rounds {
        for target in &mut targets {
            target.take_turn().await?;
        }
    }
    ensure!(
        kvd.roles().await? == ours && etcd.roles().await? == theirs,
        "a leader has changed during the measurement: run it again on an idle machine"
    );
    println!("NODE             PUTS  P50 US  P99 US");
    for target in &mut targets {
        target.latencies.sort_unstable();
        let (name, puts) = (target.name, target.latencies.len());
        println!("{name:13} {puts:7} {:7.0} {:7.0}", target.micros(50), target.micros(99));
    }
    println!("\nratios of the medians:");
    let [follower, leader, etcd_follower, etcd_leader] = &targets;
    for (first, second) in [(follower, etcd_follower), (follower, leader), (etcd_follower, etcd_leader)] {
        println!("{} / {}: {:.2}", first.name, second.name, first.micros(50) / second.micros(50));
    }
    Ok(())
}

impl Target {
    /// Connects, and takes one turn that does not count.
    async fn warm_up(name: &'static str, address: &str) -> Result<Self> {
        let mut target = Self { name, node: connect(address).await?, latencies: Vec::new() };
        target.take_turn().await?;
        target.latencies.clear();
        Ok(target)
    }

    async fn take_turn(&mut self) -> Result<()> {
        for key in 0..TURN {
            let put = PutRequest { key: format!("key-{key}").into(), value: VALUE, ..PutRequest::default() };
            let began = Instant::now();
            let answer = self.node.call::<_, PutResponse>("etcdserverpb.KV/Put", &put).await;
            self.latencies.push(began.elapsed());
            answer.with_context(|| format!("a put at the {} has failed", self.name))?;
        }
        Ok(())
    }

    /// Returns a percentile of the latencies, which must be sorted.
    fn micros(&self, percentile: usize) -> f64 {
        self.latencies[self.latencies.len() * percentile / 100].as_secs_f64() * 1e6
    }
}
