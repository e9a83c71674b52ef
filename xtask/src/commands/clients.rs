//! `test clients`: installs real etcd clients, and runs them in parallel, each against its own three-node cluster.
//!
//! `xtask/clients` contains a script for each client. Installed tools, script output and cluster data go to `clients/`
//! under the target directory.

use std::collections::BTreeMap;
use std::env;
use std::ffi::OsString;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use clap::ValueEnum;

use crate::cluster::Cluster;
use crate::skips::{self, Skips};
use crate::{command, parallel, workspace};

/// Timeout for the whole suite, excluding the time spent comparing kvd with etcd (`--seconds`).
const SUITE_TIMEOUT: Duration = Duration::from_mins(7);
/// The number of clients that run at once.
const WORKERS: usize = 3;
/// The client port of the first node of the first worker.
const BASE_PORT: usize = 24101;
/// Number of lines to show from the output of a failed client.
const TAIL_LINES: usize = 30;
/// Exit code of a script that cannot run on this machine. Its last output line gives the reason.
const EXIT_SKIPPED: i32 = 77;

#[derive(Clone, Debug, Default, PartialEq, Eq, clap::Args)]
pub(crate) struct ClientArgs {
    /// clients: run only these clients
    #[arg(long, value_name = "NAME,…", value_delimiter = ',')]
    pub(super) only: Vec<String>,
    /// clients: how long to compare kvd with etcd over JSON; gRPC gets half as long [default: 30]
    #[arg(long)]
    seconds: Option<u64>,
    /// clients: the first seed of the comparisons [default: random]
    #[arg(long)]
    seed: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum VmPart {
    Production,
    Migration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum FailoverEvent {
    Leader,
    Restart,
    EarlyMember,
    NoQuorum,
    NoRejoin,
    CatchUp,
    FullDisk,
    Removal,
    Migration,
}

/// An etcd client under test.
struct Client {
    name: &'static str,
    /// The program that tests this client: a script in `xtask/clients`, or an installed program.
    program: &'static str,
    /// The directories that `install.sh` must have created.
    needs: &'static [&'static str],
}

const CLIENTS: [Client; 29] = [
    Client { name: "etcdctl-3.4", program: "etcdctl.py", needs: &["etcd-3.4", "etcd-3.5"] },
    Client { name: "etcdctl-3.5", program: "etcdctl.py", needs: &["etcd-3.5"] },
    Client { name: "python-etcd3", program: "python_etcd3.py", needs: &["python"] },
    Client { name: "python-etcd3gw", program: "python_etcd3gw.py", needs: &["python"] },
    Client {
        name: "websockets",
        program: "compatibility/websocket_test.py",
        needs: &["python", "etcd-3.4.9", "etcd-3.5"],
    },
    Client { name: "rust-etcd-client", program: "rust-etcd-client", needs: &["rust"] },
    Client {
        name: "watch-streams",
        program: "compatibility/watch_streams_test.py",
        needs: &["etcd-newest", "grpc"],
    },
    Client {
        name: "proxy",
        program: "compatibility/grpc_proxy_test.py",
        needs: &["etcd-newest", "grpc", "proxies"],
    },
    Client { name: "patroni", program: "patroni.py", needs: &["python", "postgresql"] },
    Client { name: "kubernetes", program: "kubernetes.py", needs: &["kubernetes"] },
    Client { name: "kubernetes-undo", program: "undo/configmaps_test.py", needs: &["kubernetes"] },
    Client { name: "kubeadm", program: "deployments/kubeadm_test.py", needs: &["etcd-3.5", "kubernetes"] },
    Client {
        name: "debian",
        program: "deployments/debian_unit_test.py",
        needs: &["etcd-3.5", "etcd-3.4-server"],
    },
    Client {
        name: "certificates",
        program: "compatibility/certificate_chains_test.py",
        needs: &["etcd-3.5"],
    },
    Client { name: "variables", program: "deployments/environment_variables_test.py", needs: &["etcd-3.5"] },
    Client { name: "restore", program: "migration/snapshot_restore_test.py", needs: &["etcd-3.5"] },
    Client {
        name: "restore-3.4",
        program: "migration/snapshot_restore_test.py",
        needs: &["etcd-3.4-server"],
    },
    Client { name: "way-back", program: "rollback/round_trip_test.py", needs: &["etcd-newest", "etcd-3.5"] },
    Client {
        name: "takeover",
        program: "migration/takeover_test.py",
        needs: &["etcd-3.5", "etcd-3.4-server"],
    },
    Client { name: "saved-directories", program: "migration/saved_directories_test.py", needs: &[] },
    Client {
        name: "migration",
        program: "migration/binary_swap_test.py",
        needs: &["etcd-newest", "etcd-3.5"],
    },
    Client { name: "migration-faults", program: "migration/interruption_test.py", needs: &["etcd-3.5"] },
    Client { name: "runbooks", program: "deployments/runbooks_test.py", needs: &["etcd-3.5"] },
    Client { name: "runbooks-etcd", program: "deployments/runbooks_test.py", needs: &["etcd-3.5"] },
    Client { name: "switch", program: "migration/documented_commands_test.py", needs: &["etcd-3.5"] },
    Client {
        name: "kubernetes-switch",
        program: "migration/api_server_test.py",
        needs: &["etcd-3.5", "kubernetes"],
    },
    // Needs a recent etcd: before 3.5.28, any client could raise alarms and transfer leadership.
    Client {
        name: "administration",
        program: "administration/comparison_test.py",
        needs: &["etcd-newest", "grpc"],
    },
    Client { name: "comparison", program: "comparison.py", needs: &["etcd-3.5"] },
    Client { name: "comparison-grpc", program: "comparison.py", needs: &["etcd-3.5", "grpc"] },
];

impl ClientArgs {
    fn selected(&self) -> Result<Vec<&'static Client>> {
        let names = &self.only;
        if names.is_empty() {
            return Ok(CLIENTS.iter().collect());
        }
        let client = |name: &String| {
            CLIENTS.iter().find(|client| client.name == name).with_context(|| {
                let names: Vec<_> = CLIENTS.iter().map(|client| client.name).collect();
                format!("unknown client {name}: choose from {}", names.join(", "))
            })
        };
        names.iter().map(client).collect()
    }

    /// Command-line arguments for the client's test script.
    fn options(&self, client: &Client) -> Vec<String> {
        let options = match client.name {
            "comparison" => vec![format!("--seconds={}", self.json_seconds())],
            "comparison-grpc" => vec![format!("--seconds={}", self.grpc_seconds()), "--grpc".to_owned()],
            "administration" | "restore" | "restore-3.4" | "way-back" | "migration" | "migration-faults" => {
                Vec::new()
            }
            "runbooks-etcd" => return vec!["--control".to_owned()],
            _ => return Vec::new(),
        };
        let seed = self.seed.iter().map(|seed| format!("--seed={seed}"));
        seed.chain(options).collect()
    }

    fn json_seconds(&self) -> u64 {
        self.seconds.unwrap_or(30)
    }

    fn grpc_seconds(&self) -> u64 {
        self.json_seconds() / 2
    }
}

enum Outcome {
    Passed,
    Failed,
    Skipped(String),
}

/// The environment that one client test runs in. `number` determines its ports.
struct Worker<'a> {
    number: usize,
    /// The directory with the installed programs.
    dir: &'a Path,
    /// The directory with `kvd`, `kvctl` and `xtask`.
    bin_dir: &'a Path,
    cluster: PathBuf,
}

/// Runs the selected clients, and prints a line with the result of each. `bin_dir` contains `kvd` and
/// `kvctl`.
///
/// A client that cannot be installed is reported as skipped rather than failed, because the machine may have no access to
/// the package registries.
pub(crate) fn run(args: &ClientArgs, bin_dir: &Path) -> Result<ExitCode> {
    let selected = args.selected()?;
    let dir = workspace::target()?.join("clients");
    fs::create_dir_all(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
    command::run(Command::new(scripts_dir().join("install.sh")).current_dir(&dir))?;

    // Stop any nodes left over from an interrupted run, since they would still hold the workers' ports.
    for cluster in fs::read_dir(dir.join("clusters")).into_iter().flatten() {
        xtask(bin_dir, &cluster?.path(), &["cluster-down", "--wipe"])?;
    }
    let deadline =
        Instant::now() + SUITE_TIMEOUT + Duration::from_secs(args.json_seconds() + args.grpc_seconds());
    let outcomes = parallel::map(&selected, WORKERS, |number, client| {
        let cluster = dir.join("clusters").join(client.name);
        Worker { number, dir: &dir, bin_dir, cluster }.test(client, &args.options(client), deadline)
    });
    let mut failed = Vec::new();
    let mut skips = Skips::default();
    for (client, outcome) in selected.iter().zip(outcomes) {
        match outcome? {
            Outcome::Passed => {}
            Outcome::Failed => failed.push(client.name),
            Outcome::Skipped(reason) => skips.add(client.name, &reason),
        }
    }
    let passed = selected.len() - failed.len() - skips.count();
    println!("{skips}{passed} clients passed, {} failed, {} skipped", failed.len(), skips.count());
    if !failed.is_empty() {
        bail!("these clients do not work with kvd: {}", failed.join(", "));
    }
    Ok(ExitCode::SUCCESS)
}

/// Tests the container images. If `compiles` is set, the binaries are compiled in the Dockerfile's build stage.
pub(crate) fn run_images(bin_dir: &Path, compiles: bool) -> Result<ExitCode> {
    let mut test = script_command(Command::new("python3"), "installation/container_images_test.py");
    test.arg(bin_dir).args([install("etcd-3.5")?, install("kubernetes")?]);
    command::status(test.args(compiles.then_some("--compile")))
}

/// Undoes each Kubernetes accident in the manual, and then the deletion of a namespace of 2,000 objects, in a
/// store holding 100,000 objects.
pub(crate) fn run_undo(bin_dir: &Path) -> Result<ExitCode> {
    let bin_dirs = [bin_dir.to_owned(), install("etcd-3.5")?, install("kubernetes")?];
    let test = |script: &str| script_command(Command::new("python3"), script);
    command::run(test("undo/accidents_test.py").args(&bin_dirs))?;
    command::status(test("undo/namespace_test.py").args(&bin_dirs).arg("--fill=100000"))
}

/// Follows the manual with a real API server and Patroni as limited teams, through a CA rotation and with full roles.
pub(crate) fn run_teams(bin_dir: &Path) -> Result<ExitCode> {
    let bin_dirs = [bin_dir.to_owned(), install("kubernetes")?, install("postgresql")?, install("python")?];
    let inherited = env::var_os("PATH").unwrap_or_default();
    let path = env::join_paths(bin_dirs.into_iter().chain(env::split_paths(&inherited)))?;
    let mut test = script_command(Command::new("python3"), "deployments/teams_test.py");
    command::status(test.env("PATH", path).arg("--logs").arg(workspace::target()?.join("teams")))
}

/// Runs real clients through the events in `only`, or through all events. Leader failures and migrations repeat
/// `rounds` times.
pub(crate) fn run_failover(bin_dir: &Path, rounds: u32, only: &[FailoverEvent]) -> Result<ExitCode> {
    let events = if only.is_empty() { FailoverEvent::value_variants() } else { only };
    let mut scripts: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for event in events {
        let name = event.to_possible_value().expect("no event is hidden");
        let (script, option) = match event {
            FailoverEvent::Leader => ("failover/leader_failure_test.py", format!("--rounds={rounds}")),
            FailoverEvent::Migration => ("failover/surviving_watches_test.py", format!("--rounds={rounds}")),
            _ => ("failover/member_events_test.py", format!("--event={}", name.get_name())),
        };
        scripts.entry(script).or_default().push(option);
    }
    let mut bin_dirs = vec![bin_dir.to_owned()];
    for package in ["etcd-newest", "etcd-3.5", "kubernetes", "postgresql", "proxies", "python"] {
        bin_dirs.push(install(package)?);
    }
    let inherited = env::var_os("PATH").unwrap_or_default();
    let path = env::join_paths(bin_dirs.into_iter().chain(env::split_paths(&inherited)))?;
    let (python, logs) = (install("grpc")?.join("python3"), workspace::target()?.join("failover"));
    let mut result = ExitCode::SUCCESS;
    for (script, options) in scripts {
        let mut test = script_command(Command::new(&python), script);
        test.env("PATH", &path).env("PYTHONUNBUFFERED", "1").args(options).arg("--logs").arg(&logs);
        let status = command::status(&mut test)?;
        if status != ExitCode::SUCCESS {
            result = status;
        }
    }
    Ok(result)
}

/// Runs the preflight, migration and rollback tests that are too slow for CI.
pub(crate) fn run_migration(bin_dir: &Path) -> Result<ExitCode> {
    let bin_dirs = [bin_dir.to_owned(), install("etcd-3.5")?, install("etcd-3.4-server")?];
    let inherited = env::var_os("PATH").unwrap_or_default();
    let path = env::join_paths(bin_dirs.into_iter().chain(env::split_paths(&inherited)))?;
    for (script, options) in [
        ("migration/preflight_test.py", &[][..]),
        ("rollback/command_test.py", &["--all"]),
        ("rollback/operator_errors_test.py", &[]),
        ("migration/aged_cluster_test.py", &["--runs=40"]),
    ] {
        command::run(script_command(Command::new("python3"), script).args(options).env("PATH", &path))?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Follows the manual in a Debian VM: the production setup, and the migration from etcd with its rollback.
pub(crate) fn run_vm(bin_dir: &Path, only: Option<VmPart>) -> Result<ExitCode> {
    install("vm")?;
    let installed = workspace::target()?.join("clients");
    let run_script = |script: &str, subject: &Path| {
        command::run(script_command(Command::new("python3"), script).arg(subject).arg(&installed))
    };
    if only.is_none_or(|part| part == VmPart::Production) {
        run_script("deployments/production_test.py", &super::package::build_for_tests(bin_dir)?)?;
    }
    if only.is_none_or(|part| part == VmPart::Migration) {
        run_script("migration/systemd_kubelet_test.py", bin_dir)?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Builds the release artifacts and tests them outside the repository.
pub(crate) fn run_installation() -> Result<ExitCode> {
    let mut test = script_command(workspace::command("python3"), "installation/release_artifacts_test.py");
    command::status(test.args([workspace::target()?, install("etcd-3.5")?]))
}

/// Installs a package with `install.sh` and returns its `bin` directory.
fn install(package: &str) -> Result<PathBuf> {
    let dir = workspace::target()?.join("clients");
    fs::create_dir_all(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
    command::run(Command::new(scripts_dir().join("install.sh")).arg(package).current_dir(&dir))?;
    Ok(dir.join(package).join("bin"))
}

/// Runs clusters in memory-limited containers.
pub(crate) fn run_memory(bin_dir: &Path) -> Result<ExitCode> {
    command::status(script_command(Command::new("python3"), "deployments/memory_limit_test.py").arg(bin_dir))
}

impl Worker<'_> {
    /// Starts the cluster, runs the client, and stops the cluster.
    fn test(&self, client: &Client, options: &[String], deadline: Instant) -> Result<Outcome> {
        if let Some(directory) = client.needs.iter().find(|directory| !self.dir.join(directory).exists()) {
            return Ok(Outcome::Skipped(format!("missing program: {directory}")));
        }
        let (port, bin_dir) = ((BASE_PORT + 10 * self.number).to_string(), self.bin_dir.to_string_lossy());
        xtask(self.bin_dir, &self.cluster, &["cluster-up", "--base-port", &port, "--bin-dir", &bin_dir])?;
        let outcome = self.run(client, options, deadline);
        // Keep the node logs after a failure.
        let wipe: &[&str] = if matches!(outcome, Ok(Outcome::Failed)) { &[] } else { &["--wipe"] };
        xtask(self.bin_dir, &self.cluster, &[&["cluster-down"], wipe].concat())?;
        outcome
    }

    /// Runs a client, killing it at `deadline`, and prints its result.
    fn run(&self, client: &Client, options: &[String], deadline: Instant) -> Result<Outcome> {
        let name = client.name;
        let log = self.dir.join(format!("{name}.log"));
        let output = File::create(&log).with_context(|| format!("cannot write {}", log.display()))?;
        let errors = output.try_clone().context("cannot duplicate the log file's descriptor")?;
        let begin = Instant::now();
        let seconds = deadline.saturating_duration_since(begin).as_secs().max(1);
        let mut command = Command::new("timeout");
        command.args(["--kill-after=10", &seconds.to_string()]);
        if client.program.ends_with(".py") {
            command.arg("python3");
            command = script_command(command, client.program);
        } else {
            command.arg(client.program);
        }
        command.args(options).envs(self.env_vars(client)?).stdout(output).stderr(errors);
        let status = command.status().context("cannot start the `timeout` command")?;
        let text = fs::read(&log).with_context(|| format!("cannot read {}", log.display()))?;
        let text = String::from_utf8_lossy(&text);
        if status.code() == Some(EXIT_SKIPPED) {
            let last = text.lines().last().unwrap_or_default();
            return Ok(Outcome::Skipped(skips::reason(last).unwrap_or(last).to_owned()));
        }
        let result = if status.success() { "passed" } else { "FAILED" };
        println!("{name}: {result} in {:.0} s", begin.elapsed().as_secs_f64());
        if !status.success() {
            let lines: Vec<_> = text.lines().collect();
            let tail = &lines[lines.len().saturating_sub(TAIL_LINES)..];
            println!("{status}; the last lines of {}:\n{}", command::display_path(&log), tail.join("\n"));
        }
        Ok(if status.success() { Outcome::Passed } else { Outcome::Failed })
    }

    /// The environment variables that tell a client where to find its programs and the cluster.
    fn env_vars(&self, client: &Client) -> Result<[(&'static str, OsString); 6]> {
        let bin_dirs = client.needs.iter().map(|directory| self.dir.join(directory).join("bin"));
        let bin_dirs = bin_dirs.chain([self.bin_dir.to_owned()]);
        let inherited = env::var_os("PATH").unwrap_or_default();
        let path = env::join_paths(bin_dirs.chain(env::split_paths(&inherited))).context("PATH")?;
        // The generated code in the Python `etcd3` library works only with the slow pure-Python Protobuf runtime.
        let protobuf = if client.needs.contains(&"python") { "python" } else { "upb" };
        let endpoints = Cluster::load(&self.cluster)?.context("the cluster has no state file")?.endpoints();
        Ok([
            ("PATH", path),
            ("KV_ENDPOINTS", endpoints.into()),
            ("KV_CLUSTER", self.cluster.clone().into()),
            ("XTASK", self.bin_dir.join("xtask").into()),
            ("PYTHONDONTWRITEBYTECODE", "1".into()),
            ("PROTOCOL_BUFFERS_PYTHON_IMPLEMENTATION", protobuf.into()),
        ])
    }
}

/// Makes `python`, a command line that ends with the interpreter, run `script`, a path in `xtask/clients`.
pub(crate) fn script_command(mut python: Command, script: &str) -> Command {
    python.arg("-B");
    if script.contains('/') {
        let module = script.trim_end_matches(".py").replace('/', ".");
        python.env("PYTHONPATH", scripts_dir()).arg("-m").arg(module);
    } else {
        // Patroni would inherit `PYTHONPATH`, and import our `patroni.py` instead of its own package.
        python.arg(scripts_dir().join(script));
    }
    python
}

fn scripts_dir() -> PathBuf {
    workspace::root().join("xtask/clients")
}

/// Runs an xtask subcommand on the cluster directory `cluster`, showing its output only on failure. Uses the xtask in
/// `bin_dir`, because a rebuild may have replaced the running executable.
fn xtask(bin_dir: &Path, cluster: &Path, arguments: &[&str]) -> Result<()> {
    command::run_captured(Command::new(bin_dir.join("xtask")).args(arguments).arg("--dir").arg(cluster))
        .map(drop)
}
