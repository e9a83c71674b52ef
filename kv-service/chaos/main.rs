//! The chaos test: runs a real cluster under faults and checks the responses that its clients receive. `cargo xtask
//! chaos` builds and starts this program.
//!
//! `nemesis` injects the faults listed in `fault` into the `cluster`. Meanwhile, the `clients` record all responses,
//! and `history` reads every revision of the store. Afterwards, `restores` runs point-in-time restores from the
//! continuous backup. `judge` checks all of these records, and `report` shows the result.
//!
//! Before the faults, `isolation` checks on a separate cluster that a misbehaving (*noisy*) client cannot harm others.
//!
//! With `--silent`, no faults are injected: `nemesis::routine` performs routine maintenance, and `false_alarms` checks that
//! it raises no alarm.

mod clients;
mod cluster;
mod export;
mod false_alarms;
mod fault;
mod history;
mod isolation;
mod judge;
mod launch;
mod nemesis;
mod nodes;
mod output;
mod phase;
mod proxy;
mod record;
mod report;
mod restores;
mod sandbox;
#[path = "../testkit/mod.rs"]
mod testkit;

use std::fs;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result};
use clap::Parser;
use raft_core::rng::Rng;
use tokio::runtime::Runtime;

use clients::Clients;
use cluster::Cluster;
use history::HistoryReader;
use isolation::{Kind, Plan};
use judge::{GrpcCounts, ProbeCounts};
use launch::Commands;
use nemesis::{Fault, Nemesis, routine};
use nodes::{NODES, name};
use report::Report;
use restores::Restorer;
use testkit::production::Production;

/// Runs a cluster of real processes under faults, while clients read, write, watch, renew leases
/// and take a lock, over the native protocol and over etcd's gRPC API. Checks that the cluster serves
/// again after each fault, that all answers to clients are correct, and that /readyz, /health and /livez
/// agree with the writes of the clients.
///
/// The cluster has the production configuration: mutual TLS on both ports, authentication with a restricted user,
/// continuous backup and a memory limit.
///
/// Before the faults, a noisy client loads a plaintext cluster without faults. It must cause no election and no
/// lost lease, and each node must stay within its memory budget.
///
/// Exit status: 0 no violation, 1 a violation, 2 wrong usage, or the run itself failed.
#[derive(Clone, Debug, Parser)]
#[command(name = "chaos", bin_name = "cargo xtask chaos", after_help = fault::help())]
struct Args {
    /// Faults to inject, separated by commas; see the list below [default: all faults that this
    /// machine supports]
    #[arg(long, value_name = "FAULT,..", value_delimiter = ',', value_parser = Fault::parse)]
    kinds: Vec<&'static Fault>,
    /// How long to inject faults, in seconds. With 0, only the noisy client runs
    #[arg(long, default_value_t = 60)]
    seconds: u64,
    /// Inject no faults, and only do what the manual says: clean shutdowns, moves, member replacement, trial
    /// upgrades, restores, a slow bucket and idle time. After each step, there must be no problem and no alert,
    /// and kvctl doctor and kvd snapshot verify must pass. Needs no root
    #[arg(long, conflicts_with_all = ["kinds", "noise", "noise_rounds", "noise_size"])]
    silent: bool,
    /// Run without TLS, authentication and a memory limit
    #[arg(long)]
    plaintext: bool,
    /// Whether the nodes run as kvd run or as kvd etcd during the faults. In a mixed cluster, the seed chooses the
    /// nodes of each kind
    #[arg(long, value_name = "KIND", default_value = "mixed")]
    nodes: Commands,
    /// Kinds of noise, separated by commas [default: all]
    #[arg(long, value_name = "KIND,..", value_delimiter = ',')]
    noise: Vec<Kind>,
    /// Rounds per kind of noise [default: --seconds divided by 300, at least 1; 0 with --kinds but without --noise]
    #[arg(long, value_name = "COUNT")]
    noise_rounds: Option<u64>,
    /// Size of the noise, in percent of its full size [default: a twelfth of --seconds, from 5 to 100]
    #[arg(long, value_name = "PERCENT", value_parser = clap::value_parser!(u64).range(1..=100))]
    noise_size: Option<u64>,
    /// Seed for the order of the faults. Their exact timing still varies between runs
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Size of each node's file system in MiB, for disk faults
    #[arg(long, value_name = "MIB", default_value_t = 128)]
    disk: u64,
    /// Number of native clients that read and write
    #[arg(long, value_name = "COUNT", default_value_t = 15)]
    callers: usize,
    /// Directory for the report, and for the data and logs of the nodes. The next run replaces all
    /// these files
    #[arg(long, default_value = "target/chaos")]
    dir: PathBuf,
    /// Write each key's operations to this file, for the linearizability checker in xtask/porcupine
    #[arg(long, value_name = "FILE", conflicts_with = "silent")]
    history: Option<PathBuf>,
    /// The program already runs in its own namespaces
    #[arg(long, hide = true)]
    isolated: bool,
}

fn main() -> ExitCode {
    match run(Args::parse()) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::from(2)
        }
    }
}

/// Runs the program. Returns `true` if there was no violation.
fn run(mut args: Args) -> Result<bool> {
    let plan = args.noise_plan();
    args.kinds = if args.seconds == 0 || args.silent { Vec::new() } else { fault::choose(&args.kinds)? };
    let has_network = args.kinds.iter().any(|fault| fault.needs("ip"));
    if !args.isolated && args.kinds.iter().any(|fault| fault.needs_root()) {
        return Err(sandbox::enter(has_network)).context("cannot start unshare");
    }
    // The programs that create and mount the disks of the nodes need absolute paths.
    let dir = std::path::absolute(&args.dir)?;
    let nodes = dir.join("nodes");
    if nodes.exists() {
        fs::remove_dir_all(&nodes).with_context(|| nodes.display().to_string())?;
    }
    fs::create_dir_all(&nodes).with_context(|| nodes.display().to_string())?;
    let has_disks = args.kinds.iter().any(|fault| fault.needs("mkfs.ext4"));
    if has_disks {
        (0..NODES).try_for_each(|node| sandbox::create_disk(&nodes.join(name(node)), args.disk))?;
    }
    let network = if has_network {
        sandbox::create_network()?;
        sandbox::NETWORK.to_owned()
    } else {
        testkit::addresses::reserve_network()
    };
    let runtime = Runtime::new()?;
    if args.silent {
        let cluster =
            args.prepare_cluster(nodes, &network, false_alarms::FLAGS, false_alarms::TARGET, &runtime)?;
        return routine::run(cluster, args.seed, Duration::from_secs(args.seconds));
    }
    let (noise, violations) = plan.run(&nodes, &network, runtime.handle())?;
    let mut report = Report { command: args.command(&plan), noise, violations, ..Report::default() };
    if args.seconds > 0 {
        let target = nodes.join("backup");
        let flags: Vec<_> = cluster::SMALL_FILES.split(' ').collect();
        let backup_target = target.to_str().context("--dir is not UTF-8")?;
        let cluster = args.prepare_cluster(nodes, &network, &flags, backup_target, &runtime)?.bootstrap()?;
        let began = SystemTime::now() - cluster.shared.now();
        let restorer = Restorer { kvd: cluster.kvd(), target, began };
        report = run_faults(&args, &runtime, cluster, &restorer, report)?;
    }
    report.write(&dir)?;
    if let Some(path) = &args.history {
        export::write(&report.record, path).with_context(|| format!("cannot write {}", path.display()))?;
    }
    Ok(report.violations.is_empty())
}

/// Injects faults while the clients run. Then checks the responses that the clients have received, and
/// completes `report`.
fn run_faults(
    args: &Args,
    runtime: &Runtime,
    cluster: Cluster,
    restorer: &Restorer,
    mut report: Report,
) -> Result<Report> {
    let shared = Arc::clone(&cluster.shared);
    let mut clients = Clients::start(runtime.handle(), args.callers, args.seed, &shared);
    let history_reader = runtime.spawn(HistoryReader::new(Arc::clone(&shared)).run());

    let mut nemesis = Nemesis::new(cluster, args.seed);
    let waited = nemesis.cluster.wait(Duration::from_secs(1));
    let faults = waited.and_then(|()| nemesis.run(&args.kinds, Duration::from_secs(args.seconds)));
    let length = shared.now();
    // The runtime waits for the threads of the clients, so they must stop after an error too.
    shared.stop();
    let faults = faults?;
    let mut record = runtime.block_on(clients.join())?;
    record.calm_periods = nemesis.calm_periods;
    record.calls.extend(nemesis.calls);
    let history_reader = runtime.block_on(history_reader)?;

    // The next steps check that the cluster keeps its state after a crash of all nodes.
    let mut cluster = nemesis.cluster;
    cluster.settle()?;
    let members = cluster.members.clone();
    cluster.kill(&members);
    members.iter().try_for_each(|node| cluster.start(*node))?;
    cluster.wait_for_lease_expiry()?;
    cluster.check_write_denied()?;
    runtime.block_on(clients.finish(&mut record))?;
    cluster.settle()?;
    match runtime.block_on(history_reader.finish(&mut record)) {
        Ok(()) => {
            match restorer.run(record.history.len() as u64, length, &mut Rng::new(args.seed)) {
                Ok(restores) => record.restores = restores,
                Err(error) => {
                    cluster.record_violation(&format!("the continuous backup is unusable: {error:#}"))?
                }
            }
            cluster.log_event(format!(
                "checking {} calls and {} revisions",
                record.calls.len(),
                record.history.len()
            ));
            cluster.violations.extend(judge::judge(&record));
        }
        Err(error) => cluster.record_violation(&format!("cannot read the history after the run: {error}"))?,
    }
    cluster.violations.extend(shared.violations());
    cluster.violations.extend(GrpcCounts::from_record(&record).violations());
    cluster.violations.extend(ProbeCounts::from_record(&record).violations());
    cluster.finish()?;
    report.violations.extend(cluster.violations);
    Ok(Report { length, record, faults, events: cluster.events, ..report })
}

impl Args {
    /// `tuning` holds `kvd run` flags, each with a value.
    fn prepare_cluster(
        &self,
        dir: PathBuf,
        network: &str,
        tuning: &[&str],
        backup_target: &str,
        runtime: &Runtime,
    ) -> Result<Cluster> {
        let runtime = runtime.handle().clone();
        if self.plaintext {
            let flags = [tuning, &["--backup-to", backup_target]].concat();
            return Cluster::prepare(dir, network, &flags, None, self.nodes, self.seed, runtime);
        }
        let mut production = Production::create(&cluster::bin_dir()?.join("kvctl"), &dir, backup_target)?;
        if network == sandbox::NETWORK {
            // The proxy runs on the host of the clients.
            production.source_host = format!("{network}.{}", sandbox::CLIENT_HOST);
        }
        Cluster::prepare(dir, network, tuning, Some(production), self.nodes, self.seed, runtime)
    }

    fn noise_plan(&self) -> Plan {
        let has_noise = self.kinds.is_empty() || !self.noise.is_empty();
        let rounds = if has_noise { (self.seconds / 300).max(1) } else { 0 };
        Plan {
            kinds: self.noise.clone(),
            rounds: self.noise_rounds.unwrap_or(rounds),
            percent: self.noise_size.unwrap_or((self.seconds / 12).clamp(5, 100)),
            seed: self.seed,
        }
    }

    /// Returns the command that repeats the run.
    fn command(&self, plan: &Plan) -> String {
        let Self { kinds, seconds, seed, disk, callers, noise, .. } = self;
        let list = |flag: &str, names: Vec<String>| {
            if names.is_empty() { String::new() } else { format!(" {flag} {}", names.join(",")) }
        };
        let kinds = list("--kinds", kinds.iter().map(|fault| fault.name.to_owned()).collect());
        let noise = list("--noise", noise.iter().map(|kind| kind.name()).collect());
        let plaintext = if self.plaintext { " --plaintext" } else { "" };
        format!(
            "cargo xtask chaos --seconds {seconds} --seed {seed} --nodes {} --disk {disk} --callers {callers}{kinds} \
             --noise-rounds {} --noise-size {}{noise}{plaintext}",
            self.nodes.name(),
            plan.rounds,
            plan.percent
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn xtask_has_the_current_help() {
        let help = Args::try_parse_from(["chaos", "--help"]).unwrap_err().to_string();
        let copy =
            fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../xtask/help/chaos.txt")).unwrap();
        assert_eq!(copy, help, "run target/debug/examples/chaos --help > xtask/help/chaos.txt");
    }
}
