//! Generates put load with the `etcd-client` crate for `cargo xtask bench --etcd`, and prints the result as JSON.
//!
//! With `--mixed`, every second caller sends linearizable gets instead. No request is retried.

use std::error::Error;
use std::fs;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use etcd_client::{Certificate, Client, ConnectOptions, Identity, KvClient, TlsOptions};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

const CONNECTIONS: usize = 32;
const CALLER_KEYS: usize = 16;
const VALUE: [u8; 256] = [b'v'; 256];

/// Timeout for each request.
const LIMIT: Duration = Duration::from_secs(15);
const PAUSE_AFTER_FAILURE: Duration = Duration::from_millis(50);

#[derive(Default)]
struct Tally {
    /// The latencies of the successful puts.
    latencies: Vec<Duration>,
    failures: usize,
    /// The longest request, whether it succeeded or failed.
    longest: Duration,
}

// Use a single thread, to leave the other cores for the nodes.
#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    let Err(error) = run().await else { return ExitCode::SUCCESS };
    eprintln!("{error}");
    ExitCode::FAILURE
}

async fn run() -> Result<(), Box<dyn Error>> {
    let mut arguments: Vec<_> = std::env::args().skip(1).collect();
    let is_mixed = arguments.pop_if(|last| last == "--mixed").is_some();
    let [url, callers, seconds, ca, certificate, key] = &arguments[..] else {
        return Err("usage: etcd-load URL CALLERS SECONDS CA_FILE CERT_FILE KEY_FILE [--mixed]".into());
    };
    let (callers, duration): (usize, _) = (callers.parse()?, Duration::try_from_secs_f64(seconds.parse()?)?);
    let read = |path: &str| fs::read(path).map_err(|error| format!("cannot read {path}: {error}"));
    let tls = TlsOptions::new()
        .ca_certificate(Certificate::from_pem(read(ca)?))
        .identity(Identity::from_pem(read(certificate)?, read(key)?));
    let options = ConnectOptions::new().with_tls(tls);
    let mut connections = Vec::new();
    for _ in 0..callers.min(CONNECTIONS) {
        connections.push(Client::connect([url], Some(options.clone())).await?.kv_client());
    }
    let began = Instant::now();
    let clients = connections.into_iter().cycle().take(callers).enumerate();
    let tasks: JoinSet<_> =
        clients.map(|(caller, client)| send(client, caller, is_mixed, began + duration)).collect();
    let tallies = tasks.join_all().await;
    let seconds = began.elapsed().as_secs_f64();
    let failures: usize = tallies.iter().map(|tally| tally.failures).sum();
    let longest = tallies.iter().map(|tally| tally.longest).max().unwrap_or_default().as_secs_f64();
    let mut latencies: Vec<_> = tallies.into_iter().flat_map(|tally| tally.latencies).collect();
    latencies.sort_unstable();
    let puts = latencies.len();
    let median = latencies.get(puts / 2).map_or(0.0, Duration::as_secs_f64);
    println!(
        r#"{{"puts": {puts}, "failures": {failures}, "seconds": {seconds}, "median": {median}, "longest": {longest}}}"#
    );
    Ok(())
}

/// Sends requests one at a time until `end`. Prints only the first error.
async fn send(mut client: KvClient, caller: usize, is_mixed: bool, end: Instant) -> Tally {
    let is_reader = is_mixed && caller % 2 == 1;
    let mut tally = Tally::default();
    for number in (0..CALLER_KEYS).cycle().take_while(|_| Instant::now() < end) {
        let key = format!("/library/{:08}", caller * CALLER_KEYS + number);
        let began = Instant::now();
        let request = async {
            if is_reader {
                client.get(key, None).await.map(drop)
            } else {
                client.put(key, VALUE, None).await.map(drop)
            }
        };
        let response = timeout(LIMIT, request).await;
        tally.longest = tally.longest.max(began.elapsed());
        let error = match response {
            Ok(Ok(())) if is_reader => continue,
            Ok(Ok(())) => {
                tally.latencies.push(began.elapsed());
                continue;
            }
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("no response after {LIMIT:?}"),
        };
        if tally.failures == 0 {
            eprintln!("{error}");
        }
        tally.failures += 1;
        sleep(PAUSE_AFTER_FAILURE).await;
    }
    tally
}
