//! `kvd`: a node of the replicated key-value store.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::error::Error;
use std::fmt::Display;
use std::io::{self, BufWriter, ErrorKind, Write};
use std::num::NonZero;
use std::process::ExitCode;
use std::{env, fs};

use clap::CommandFactory;
use kv_client::command::ROOT;
use kv_client::escape::printable;
use kv_client::input::password;
use kv_client::input::text::first_line;
use kv_client::manual;
use kv_service::backup::{
    self, Backup, BackupError, ContinuousBackup, Conversion, Listing, NewNode, RestoreOptions,
};
use kv_service::config::{
    BackupFormat, Cli, Command, ConvertArgs, InspectCommand, Invocation, ListingArgs, LogFormat, RecoverArgs,
    Settings, SnapshotCommand,
};
use kv_service::daemon::CertificateFindings;
use kv_service::inspect::{self, InspectError};
use kv_service::recover::{Outlook, Prospect, Survivor};
use kv_service::{daemon, logging};
use rustix::fs::Mode;
use rustix::process::umask;
use tracing::Level;

/// The program uses mimalloc because each put allocates and frees several small blocks, often on
/// different threads. If the kernel allows it, mimalloc also keeps the heap in huge pages.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The exit code after a panic. The state in memory may be wrong, so the process must not continue.
const EXIT_BUG: i32 = 101;
/// The exit code if the operator does not confirm the recovery.
const EXIT_NOT_CONFIRMED: u8 = 4;
/// The exit code of an inspection that finds damaged files. `kvctl` uses the same exit code for
/// damaged data.
const EXIT_DAMAGED: u8 = 8;
/// The exit code if the newest moment of a continuous backup is older than `--max-age`.
const EXIT_TOO_OLD: u8 = 9;
/// The exit code if the target does not show whether a continuous backup is healthy.
const EXIT_INCONCLUSIVE: u8 = 10;

fn main() -> ExitCode {
    end_on_panic();
    // By default, mimalloc returns only whole huge pages, so each small block that stays would keep 2 MiB. The unit is KiB.
    if mimalloc::option_get(mimalloc::sys::mi_option_arena_purge_min_size) == 0 {
        mimalloc::option_set(mimalloc::sys::mi_option_arena_purge_min_size, 64);
    }
    let mut invocation = Invocation::parse(env::args_os()).unwrap_or_else(|error| error.exit());
    if !matches!(invocation.command, Command::Manual { .. }) {
        // The node's files contain all values and the key that signs tokens, so only their owner
        // may read them. As in etcd, the inherited mask decides who may connect to a Unix socket.
        let inherited = umask(Mode::RWXG | Mode::RWXO);
        let permitted = (Mode::RWXU | Mode::RWXG | Mode::RWXO).difference(inherited);
        invocation.extra.socket_mode = Some(permitted.bits() as _);
    }
    if matches!(invocation.command, Command::Inspect(_) | Command::Snapshot(_)) {
        // If the memory runs out after all, the kernel must kill this command, and not a node beside it.
        _ = fs::write("/proc/self/oom_score_adj", "1000");
    }
    let done = match &invocation.command {
        Command::Run(args) => return run(&invocation, args.settings.clone()),
        Command::Config(args) => config(&invocation, args.settings.clone()),
        Command::Inspect(command) => inspect(command),
        Command::Snapshot(command) => snapshot(&invocation, command),
        Command::Recover(args) => recover(&invocation, args),
        Command::Manual { dir } => {
            manual::write(&Cli::command(), dir).map(|()| ExitCode::SUCCESS).map_err(Into::into)
        }
    };
    done.unwrap_or_else(|error| {
        report(&daemon::explain(&*error, &invocation.extra));
        ExitCode::FAILURE
    })
}

fn run(invocation: &Invocation, settings: Settings) -> ExitCode {
    let unusable_outputs = logging::write_to(&invocation.extra.log_to);
    let start_log = if invocation.is_etcd() { logging::start_as_etcd } else { logging::start };
    if let Err(error) = start_log(&settings.log, settings.log_format) {
        usage(&format!("--log: {error}"));
    }
    for warning in invocation.warnings().into_iter().chain(unusable_outputs) {
        match tracing::enabled!(Level::WARN) || settings.log_format == LogFormat::Json {
            true => tracing::warn!("{warning}"),
            false => logging::write_line(&format!("warning: {}", printable(&warning))),
        }
    }
    let config = invocation.check(settings).unwrap_or_else(|error| usage(&error));
    match daemon::run_with(config, &invocation.extra) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            let error = daemon::explain(&error, &invocation.extra);
            match tracing::enabled!(Level::ERROR) {
                true => tracing::error!(name: logging::FATAL, "{error}"),
                false => report(&error),
            }
            ExitCode::FAILURE
        }
    }
}

fn warn(invocation: &Invocation) {
    for warning in invocation.warnings() {
        logging::write_line(&format!("warning: {}", printable(&warning)));
    }
}

fn report(error: &impl Display) {
    logging::write_line(&format!("kvd: {}", printable(&error.to_string())));
}

/// Prints the settings even if they are invalid, so that the operator can see where a bad value comes from.
fn config(invocation: &Invocation, settings: Settings) -> Result<ExitCode, Box<dyn Error>> {
    warn(invocation);
    let config = invocation.check(settings);
    io::stdout().write_all(invocation.effective(config.as_ref().ok()).as_bytes())?;
    let config = config.unwrap_or_else(|error| usage(&error));
    let findings = CertificateFindings::of(&config, &invocation.extra);
    for warning in &findings.warnings {
        eprintln!("warning: {}", printable(warning));
    }
    findings.errors.iter().for_each(report);
    if let Some(line) = daemon::check_takeover(&config, &invocation.extra)? {
        progress(&line);
    }
    Ok(if findings.errors.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn inspect(command: &InspectCommand) -> Result<ExitCode, Box<dyn Error>> {
    let (InspectCommand::Log { args, .. }
    | InspectCommand::Meta { args }
    | InspectCommand::Snapshot { args, .. }) = command;
    let (dir, output) = (args.dir.as_path(), args.output);
    if inspect::is_in_use(dir)? {
        eprintln!(
            "note: a node is using {} now. It changes the files, so the newest data may be missing in this output",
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
        Ok(false) => Ok(EXIT_DAMAGED.into()),
        // The reader of the output (`head`, for example) has exited, which is not an error.
        Err(InspectError::Output(error)) if error.kind() == ErrorKind::BrokenPipe => Ok(ExitCode::SUCCESS),
        Err(error) if error.is_damage() => {
            eprintln!("error: {}", printable(&error.to_string()));
            Ok(EXIT_DAMAGED.into())
        }
        Err(error) => Err(error.into()),
    }
}

fn snapshot(invocation: &Invocation, command: &SnapshotCommand) -> Result<ExitCode, Box<dyn Error>> {
    match try_snapshot(invocation, command) {
        Err(error)
            if matches!(
                error.downcast_ref(),
                Some(
                    BackupError::Damaged { .. } | BackupError::Length { .. } | BackupError::Incomplete { .. }
                )
            ) =>
        {
            report(&error);
            Ok(EXIT_DAMAGED.into())
        }
        result => result,
    }
}

fn progress(line: &str) {
    _ = writeln!(io::stderr(), "{}", printable(line));
}

fn try_snapshot(invocation: &Invocation, command: &SnapshotCommand) -> Result<ExitCode, Box<dyn Error>> {
    let (SnapshotCommand::Verify { file } | SnapshotCommand::Restore { file, .. }) = command;
    // The settings are checked first, because reading a large backup takes long.
    let config = match command {
        SnapshotCommand::Verify { .. } => None,
        SnapshotCommand::Restore { args, .. } => {
            warn(invocation);
            Some(invocation.check(args.settings.clone()).unwrap_or_else(|error| usage(&error)))
        }
    };
    let flags = &invocation.restore;
    let listing = &invocation.listing;
    let has_moment = flags.moment.to_revision.is_some() || flags.moment.to_time.is_some();
    if has_moment && listing.max_age.is_some() {
        usage("--max-age concerns the newest moment: remove --to-revision and --to-time");
    }
    let mut options = RestoreOptions::default();
    options.initial_cluster.clone_from(&flags.members);
    options.token.clone_from(&flags.initial_cluster_token);
    options.bump_revision = flags.bump_revision;
    options.hold_leases = flags.hold_leases;
    options.nests = flags.nests;
    options.without_history = flags.without_history;
    let checks_hash = !flags.verify.skip_hash_check;
    ContinuousBackup::warnings(file).iter().for_each(|warning| progress(&format!("warning: {warning}")));
    let needs_target = listing.reads_only_names || listing.max_age.is_some() || listing.undo.is_some();
    let backup = match ContinuousBackup::open(file)? {
        Some(target) if let Some(undo) = &listing.undo => {
            target.plan_undo(&flags.moment, undo, &progress, &mut BufWriter::new(io::stdout().lock()))?;
            return Ok(ExitCode::SUCCESS);
        }
        Some(target) if config.is_none() && invocation.convert.is_none() && !has_moment => {
            return list(&target, listing);
        }
        Some(target) => target.read_for(&flags.moment, &options, &progress)?,
        None if needs_target => {
            return Err(format!(
                "{} has no continuous backup (expected the value of --backup-to)",
                file.display()
            )
            .into());
        }
        None if has_moment && file.exists() => usage(
            "this is no continuous backup, so it has only one moment: remove --to-revision and --to-time",
        ),
        None if config.is_some() => Backup::read_for(file, &options, checks_hash)?,
        None if invocation.convert.is_none() => {
            println!("{}", Backup::verify(file, checks_hash)?);
            return Ok(ExitCode::SUCCESS);
        }
        None if checks_hash => Backup::read(file)?,
        None => Backup::read_without_hash(file)?,
    };
    match config {
        None => {
            println!("{backup}");
            invocation.convert.as_ref().map_or(Ok(()), |args| convert(&backup, args))?;
        }
        Some(config) => {
            let node = NewNode {
                peer_address: config.peer_address.to_string(),
                client_address: config.client_address.to_string(),
                name: config.name,
                dir: config.dir,
            };
            println!("{}", backup::restore_with(backup, &node, &options)?);
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn list(target: &ContinuousBackup, args: &ListingArgs) -> Result<ExitCode, Box<dyn Error>> {
    let listing = if args.reads_only_names { Listing::Names } else { Listing::Contents };
    let findings = target.report(listing, args.max_age, &progress)?;
    println!("{}", findings.text);
    Ok(match (findings.is_intact, findings.is_recent) {
        _ if findings.is_inconclusive => EXIT_INCONCLUSIVE.into(),
        (false, _) => EXIT_DAMAGED.into(),
        (true, false) => EXIT_TOO_OLD.into(),
        (true, true) => ExitCode::SUCCESS,
    })
}

fn convert(backup: &Backup, args: &ConvertArgs) -> Result<(), Box<dyn Error>> {
    let conversion = match args.to {
        BackupFormat::Etcd if backup.needs_root_password() => {
            eprintln!(
                "\netcd cannot check the password of root, so root needs a new one. It applies only in etcd."
            );
            Conversion::ToEtcd { root_password: Some(password::new(ROOT)?) }
        }
        BackupFormat::Etcd => Conversion::ToEtcd { root_password: None },
        _ => Conversion::ToKvd,
    };
    println!("\n{}", backup::convert(backup, &args.output, &conversion)?);
    Ok(())
}

fn recover(invocation: &Invocation, args: &RecoverArgs) -> Result<ExitCode, Box<dyn Error>> {
    let of_etcd = invocation.recover.etcd_settings.clone().map(|settings| invocation.check(settings));
    let of_etcd = of_etcd.transpose().unwrap_or_else(|error| usage(&error));
    let mut survivor = Survivor::examine(&args.folder.dir)?;
    if let Some(count) = invocation.recover.bump_revision.and_then(NonZero::new) {
        survivor.bump_revision(count);
    }
    println!("{}", Prospect(&survivor));
    match &of_etcd {
        _ if args.others_are_lost => {}
        Some(config) => survivor.ask_others_with(config, &invocation.extra)?,
        None => survivor.ask_others(args.tls.encryption()?.as_ref())?,
    }
    if !args.yes && !is_confirmed()? {
        println!("Not confirmed: nothing was changed.");
        return Ok(EXIT_NOT_CONFIRMED.into());
    }
    let report = survivor.go_on()?;
    match of_etcd {
        Some(_) => println!("{}", Outlook(&report).for_etcd()),
        None => println!("{}", Outlook(&report)),
    }
    Ok(ExitCode::SUCCESS)
}

fn is_confirmed() -> io::Result<bool> {
    print!("Type yes to continue: ");
    io::stdout().flush()?;
    Ok(first_line(io::stdin().lock())?.trim() == "yes")
}

/// Prints an error about the command line in the format of clap, and ends the process.
fn usage(message: &str) -> ! {
    Cli::command().error(clap::error::ErrorKind::ValueValidation, printable(message)).exit()
}

/// Ends the process when a task or thread panics. Without this hook, the node would continue
/// without the task or thread that panicked.
fn end_on_panic() {
    std::panic::set_hook(Box::new(|panic| {
        // The usual report would wait for a blocked output, and the process would never end.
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
