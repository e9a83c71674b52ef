//! Runs a command from the command line or from `kvctl shell`.

use anyhow::{Context, Result};
use kv_client::Client;

use crate::cli::{Command, OnSignal, Properties};
use crate::commands::{
    access, apply, bench, cert, context, doctor, export, health, history, import, leader, lease, lock, ls,
    member, read, snapshot, status, top, txn, undo, upgrade, watch, write,
};
use crate::options::Global;
use crate::signals::Signals;
use crate::{clients, diagnosis, exit, progress};

/// Runs a command until it finishes or a signal arrives. Prints any error and returns the exit code.
pub(crate) async fn run(client: &Client, global: &Global, command: Command) -> u8 {
    // Collects the extra clients that `bench` creates, so that their sessions are closed even if a signal
    // interrupts the command.
    let mut extra_clients = Vec::new();
    let Properties { key, is_bulk, is_paced, on_signal, .. } = command.properties();
    let key = key.map(<[u8]>::to_vec);
    let client = if is_bulk { client.clone().for_bulk_transfer() } else { client.clone() };
    let client = &if is_paced { client.paced(progress::note_rate_wait) } else { client };
    let result = until_signal(on_signal, dispatch(client, &mut extra_clients, global, command)).await;
    let code = match result {
        Ok(code) => code,
        Err(error) if exit::is_timeout(&error) => {
            exit::report(&error, Some(&diagnosis::diagnose(client, global, &error).await))
        }
        Err(error) if exit::is_denied(&error) => {
            let (error, hint) = access::explain_denial(client, key.as_deref(), error).await;
            exit::report(&error, hint.as_deref())
        }
        Err(error) => exit::report(&error, access::suggest_fix(global, &error).as_deref()),
    };
    clients::close(global, extra_clients).await;
    code
}

/// Runs `work` until it finishes, or until a signal arrives that `work` does not handle itself.
async fn until_signal(on_signal: OnSignal, work: impl Future<Output = Result<u8>>) -> Result<u8> {
    let expects_signal = match on_signal {
        OnSignal::Delegate => return work.await,
        OnSignal::End => true,
        OnSignal::Fail => false,
    };
    let mut signals = Signals::new().context("cannot install signal handlers")?;
    tokio::select! {
        result = work => result,
        signal = signals.next() => match expects_signal {
            true => Ok(exit::Kind::from(signal).into()),
            false => Err(signal.into()),
        },
    }
}

/// Runs a command and returns its exit code. Adds the clients that it opens to `extra_clients`.
async fn dispatch(
    client: &Client,
    extra_clients: &mut Vec<Client>,
    global: &Global,
    command: Command,
) -> Result<u8> {
    match command {
        Command::Get(args) => read::get(client, global, args).await?,
        Command::Ls(args) => ls::ls(client, global, args).await?,
        Command::History(args) => history::history(client, global, args).await?,
        Command::Put(args) => write::put(client, global, args).await?,
        Command::Del(args) => write::del(client, global, args).await?,
        Command::Append(args) => write::append(client, global, args).await?,
        Command::Incr(args) => write::incr(client, global.output, args).await?,
        Command::Cas(args) => write::cas(client, global, args).await?,
        Command::Txn(args) => txn::txn(client, global, args).await?,
        Command::Watch(args) => watch::watch(client, global.output, args).await?,
        Command::Lease(command) => lease::lease(client, global.output, command).await?,
        Command::Lock(args) => return lock::lock(client, args).await,
        Command::Elect(args) => lock::elect(client, global, args).await?,
        Command::Undo(args) => undo::undo(client, global, *args).await?,
        Command::Compact { revision } => write::compact(client, global.output, revision).await?,
        Command::Status => return status::status(client, global).await,
        Command::Health(args) => return health::health(global, &args).await,
        Command::Doctor(args) => return doctor::doctor(client, global, args).await,
        Command::Top(args) => top::top(client, global, args).await?,
        Command::Member(command) => return member::member(client, global, command).await,
        Command::Leader(command) => leader::leader(client, global, command).await?,
        Command::Upgrade(command) => upgrade::upgrade(client, global, command).await?,
        Command::Import(args) if args.etcd.is_enabled() => {
            return import::follow(client, global, args.etcd).await;
        }
        Command::Import(args) => import::import(client, global, args).await?,
        Command::Export(args) => export::export(client, global, args).await?,
        Command::Apply(args) => return apply::apply(client, global, args).await,
        Command::User(command) => access::user(client, global, command).await?,
        Command::Role(command) => access::role(client, global, command).await?,
        Command::Auth(command) => access::auth(client, command).await?,
        Command::Env => context::print_env(global)?,
        Command::Cert(command) => cert::cert(command)?,
        Command::Snapshot(command) => snapshot::snapshot(global, command).await?,
        Command::Bench(args) => bench::bench(extra_clients, global, args).await?,
    }
    Ok(0)
}
