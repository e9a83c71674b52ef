//! The `kvd` binary: runs the [`Command`] given on the command line and chooses the exit code.

mod cluster_files;
mod init;
mod preflight;
mod reset_root;
mod rollback;
mod rotate_ca;
mod snapshot;

use std::backtrace::{Backtrace, BacktraceStatus};
use std::ffi::OsString;
use std::fmt::Display;
use std::io::{self, BufWriter, ErrorKind, Write};
use std::num::NonZero;
use std::path::Path;
use std::process::ExitCode;
use std::{env, fs};

use clap::CommandFactory;
use kv_client::internal::escape::printable;
use kv_client::internal::input::text::first_line;
use kv_client::manual;
use raft_log::OpenError;
use rustix::fs::Mode;
use rustix::process::umask;
use tracing::Level;

use crate::backup::{BackupError, salvage};
use crate::config::{
    Cli, Command, CommandLine, InspectCommand, LogFormat, NodeArgs, RecoverArgs, Sources, logging,
    usage_error,
};
use crate::daemon::{self, CertificateFindings};
use crate::node::data_dir::DataDirError;
use crate::remedies;
use crate::tools::inspect::{self, InspectError};
use crate::tools::recover::{Outlook, Prospect, Survivor};

/// This module's log target. Operators refer to it in `--log` filters.
const LOG_TARGET: &str = "kvd";

/// The exit code after a panic. The state in memory may be wrong, so the process must not continue.
const EXIT_BUG: i32 = 101;
/// The exit code if the operator does not confirm the recovery.
const EXIT_NOT_CONFIRMED: u8 = 4;
/// The exit code of an inspection that finds corrupt files. `kvctl` uses the same code for corrupt data.
const EXIT_CORRUPT: u8 = 8;
/// The exit code if the latest restore point of a continuous backup is older than `--max-age`.
const EXIT_TOO_OLD: u8 = 9;
/// The exit code if a check of a continuous backup or a migration is inconclusive.
const EXIT_INCONCLUSIVE: u8 = 10;

type Outcome = anyhow::Result<ExitCode>;

/// The `main` function of `kvd`. It owns the process: it sets the panic hook and the umask, and may exit.
pub fn kvd_main() -> ExitCode {
    exit_on_panic();
    let args: Vec<_> = env::args_os().collect();
    let CommandLine { command, sources } = match CommandLine::parse(args.clone()) {
        Ok(parsed) => parsed,
        Err(error) if error.use_stderr() && CommandLine::is_preflight(&args) => {
            return preflight::report_parse_error(&error);
        }
        Err(error) => error.exit(),
    };
    execute(&command, &sources).unwrap_or_else(|error| {
        let remedies = command.node().map_or(remedies::KVD, NodeArgs::remedy_texts);
        print_error(&daemon::explain(&*error, remedies, command.intact_input()));
        match error.downcast_ref() {
            Some(
                BackupError::Damaged { .. } | BackupError::Length { .. } | BackupError::Incomplete { .. },
            ) => EXIT_CORRUPT.into(),
            _ => ExitCode::FAILURE,
        }
    })
}

/// The command line of `kvd`, from which the tests generate the reference.
#[must_use]
pub fn command_line() -> clap::Command {
    Cli::command()
}

/// What `kvd config` prints for the arguments `args`, which lets the tests fuzz config files without a process each.
///
/// # Errors
/// The settings are invalid.
pub fn effective_config(args: impl IntoIterator<Item = OsString>) -> Result<String, String> {
    let CommandLine { command, sources } = CommandLine::parse(args).map_err(|error| error.to_string())?;
    let node = command.node().ok_or("the subcommand takes no settings")?;
    Ok(node.render_effective(&sources, Some(&node.resolve(&sources)?)))
}

fn execute(command: &Command, sources: &Sources) -> Outcome {
    // The node's files contain all values and the key that signs tokens, so only their owner may read them.
    let inherited_umask = umask(Mode::RWXG | Mode::RWXO);
    if may_load_a_second_store(command) {
        // Make the OOM killer choose this command over a node on the same host. Under Kubernetes, `memory.oom.group`
        // kills both anyway.
        _ = fs::write("/proc/self/oom_score_adj", "1000");
    }
    match command {
        Command::Init(args) => init::init(args).map_err(with_causes),
        Command::RotateCa(args) => rotate_ca::rotate_ca(args).map_err(with_causes),
        Command::ResetRoot(args) => reset_root::reset_root(args).map_err(with_causes),
        Command::Run(node) => Ok(run(node, sources, inherited_umask)),
        Command::Config(node) if node.is_preflight() => Ok(preflight::run(node, sources)),
        Command::Config(node) => show_config(node, sources),
        Command::Inspect(command) => inspect(command),
        Command::Snapshot(command) => snapshot::execute(command, sources),
        Command::Recover(args) => recover(args, sources),
        Command::Rollback(command) => {
            let (step, settings) = command.resolve().unwrap_or_else(|error| error.exit());
            rollback::execute(&step, &settings)
        }
        Command::Manual { dir } => {
            // Man pages should be readable by all users.
            umask(inherited_umask);
            manual::write(&Cli::command(), dir)?;
            Ok(ExitCode::SUCCESS)
        }
    }
}

/// Only an error's own message is printed, so it must include the causes that `anyhow` keeps apart.
fn with_causes(error: anyhow::Error) -> anyhow::Error {
    anyhow::anyhow!("{error:#}")
}

/// Whether the command may load a store into memory while a node is running on the same host.
fn may_load_a_second_store(command: &Command) -> bool {
    match command {
        Command::Config(node) => node.is_preflight(),
        Command::Init(_)
        | Command::RotateCa(_)
        | Command::ResetRoot(_)
        | Command::Run(_)
        | Command::Recover(_)
        | Command::Manual { .. } => false,
        Command::Inspect(_) | Command::Snapshot(_) | Command::Rollback(_) => true,
    }
}

fn run(node: &NodeArgs, sources: &Sources, inherited_umask: Mode) -> ExitCode {
    let settings = &node.settings;
    // A log holds no values, and shippers often run as another user.
    let private_umask = umask(inherited_umask);
    let unusable_outputs = logging::write_to(&settings.log_to, settings.log_rotation);
    umask(private_umask);
    let start_log = if sources.is_etcd() { logging::start_as_etcd } else { logging::start };
    if let Err(error) = start_log(&settings.log, settings.log_format) {
        exit_with_usage(&format!("--log: {error}"));
    }
    for warning in node.warnings(sources).into_iter().chain(unusable_outputs) {
        if tracing::enabled!(target: LOG_TARGET, Level::WARN) || settings.log_format == LogFormat::Json {
            tracing::warn!(target: LOG_TARGET, "{warning}");
        } else {
            warn(&warning);
        }
    }
    let mut config = match node.resolve(sources) {
        Ok(config) => config,
        // A supervisor does not restart after a usage error, but this one may pass.
        Err(error) if node.lacks_route() => {
            print_error(&error);
            return ExitCode::FAILURE;
        }
        Err(error) => exit_with_usage(&error),
    };
    // As in etcd, the inherited umask determines who may connect to a Unix socket.
    let permitted = (Mode::RWXU | Mode::RWXG | Mode::RWXO).difference(inherited_umask);
    config.network.socket_mode = Some(permitted.bits() as _);
    let Err(error) = daemon::run_node(config) else { return ExitCode::SUCCESS };
    let error = daemon::explain(&error, node.remedy_texts(), Some(node.dir()));
    if tracing::enabled!(target: LOG_TARGET, Level::ERROR) {
        tracing::error!(name: logging::FATAL, target: LOG_TARGET, "{error}");
    } else {
        print_error(&error);
    }
    ExitCode::FAILURE
}

/// Prints the settings even if they are invalid, so that the operator can see where a bad value comes from.
fn show_config(node: &NodeArgs, sources: &Sources) -> Outcome {
    for warning in node.warnings(sources) {
        warn(&warning);
    }
    let config = node.resolve(sources);
    io::stdout().write_all(node.render_effective(sources, config.as_ref().ok()).as_bytes())?;
    let config = config.unwrap_or_else(|error| exit_with_usage(&error));
    let findings = CertificateFindings::check(&config.network);
    for warning in &findings.warnings {
        warn(warning);
    }
    findings.errors.iter().for_each(print_error);
    if let Some(line) = daemon::check_takeover(&config)? {
        progress(&line);
    }
    Ok(if findings.errors.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn inspect(command: &InspectCommand) -> Outcome {
    let (InspectCommand::Log { args, .. }
    | InspectCommand::Meta { args }
    | InspectCommand::Snapshot { args, .. }) = command;
    let dir = args.dir.as_path();
    let output = args.output;
    if inspect::is_in_use(dir)? {
        _ = writeln!(
            io::stderr(),
            "note: a running node is using {}, so this output may lack the newest data",
            printable(&dir.to_string_lossy())
        );
    }
    let mut out = BufWriter::new(io::stdout().lock());
    let inspected = match command {
        InspectCommand::Log { entries: true, .. } => inspect::entries(dir, output, &mut out),
        InspectCommand::Log { .. } => inspect::segments(dir, output, &mut out),
        InspectCommand::Meta { .. } => inspect::meta(dir, output, &mut out),
        InspectCommand::Snapshot { keys: true, .. } => inspect::keys(dir, output, &mut out),
        InspectCommand::Snapshot { .. } => inspect::snapshots(dir, output, &mut out),
    };
    match inspected.and_then(|is_intact| Ok(out.flush().map(|()| is_intact)?)) {
        Ok(true) => Ok(ExitCode::SUCCESS),
        Ok(false) => Ok(report_corruption(dir)),
        // The reader of the output (`head`, for example) has exited, which is not an error.
        Err(InspectError::Output(error)) if error.kind() == ErrorKind::BrokenPipe => Ok(ExitCode::SUCCESS),
        Err(error) if error.is_damage() => {
            _ = writeln!(io::stderr(), "error: {}", printable(&DataDirError::without_advice(&error)));
            Ok(report_corruption(dir))
        }
        Err(InspectError::Log(OpenError::NotInitialised { .. })) if salvage::has_snapshot(dir) => {
            anyhow::bail!("{}: the log is missing. {}", dir.display(), salvage::advice(dir))
        }
        Err(error) => Err(error.into()),
    }
}

fn report_corruption(dir: &Path) -> ExitCode {
    progress(&format!(
        "note: a node repairs some corruption itself, so act only if it cannot start. {}",
        salvage::advice(dir)
    ));
    EXIT_CORRUPT.into()
}

fn recover(args: &RecoverArgs, sources: &Sources) -> Outcome {
    let etcd_config = args
        .etcd_node
        .as_ref()
        .map(|node| node.resolve(sources).unwrap_or_else(|error| exit_with_usage(&error)));
    let mut survivor = Survivor::examine(&args.dir)?;
    if let Some(count) = args.bump_revision.and_then(NonZero::new) {
        survivor.bump_revision(count);
    }
    let mut out = io::stdout();
    writeln!(out, "{}", Prospect(&survivor))?;
    if !args.others_are_lost {
        match &etcd_config {
            Some(config) => survivor.query_peers_over(&config.network)?,
            None => survivor.ask_others(&args.tls)?,
        }
    }
    if !args.yes && !confirm(&mut out)? {
        writeln!(out, "Not confirmed: nothing was changed.")?;
        return Ok(EXIT_NOT_CONFIRMED.into());
    }
    let report = survivor.go_on()?;
    match etcd_config {
        Some(_) => writeln!(out, "{}", Outlook(&report).for_etcd())?,
        None => writeln!(out, "{}", Outlook(&report).for_kvd(&sources.setup()))?,
    }
    Ok(ExitCode::SUCCESS)
}

fn confirm(out: &mut impl Write) -> io::Result<bool> {
    write!(out, "Type yes to continue: ")?;
    out.flush()?;
    Ok(first_line(io::stdin().lock())?.trim() == "yes")
}

fn progress(line: &str) {
    _ = writeln!(io::stderr(), "{}", printable(line));
}

fn warn(warning: &str) {
    logging::write_line(&format!("warning: {}", printable(warning)));
}

fn print_error(error: &impl Display) {
    logging::write_line(&format!("kvd: {}", printable(&error.to_string())));
}

/// Prints a clap-style usage error and exits.
fn exit_with_usage(message: &str) -> ! {
    usage_error(message).exit()
}

/// Installs a hook that exits on any panic. Otherwise, the node would keep running without the failed task or thread.
fn exit_on_panic() {
    std::panic::set_hook(Box::new(|panic| {
        // Bypass the default hook, which would hang if stderr is blocked and keep the process from exiting.
        let thread = std::thread::current();
        let mut report = format!("thread '{}' {panic}", thread.name().unwrap_or("<unnamed>"));
        let backtrace = Backtrace::capture();
        if backtrace.status() == BacktraceStatus::Captured {
            report = format!("{report}\nstack backtrace:\n{backtrace}");
        }
        logging::write_line(&report);
        std::process::exit(EXIT_BUG);
    }));
}
