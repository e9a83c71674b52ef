//! Generates put load with the `etcd-client` crate for `cargo xtask bench --etcd`, and prints the result as JSON.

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

/// Timeout for each put.
const LIMIT: Duration = Duration::from_secs(15);
const PAUSE_AFTER_FAILURE: Duration = Duration::from_millis(50);

#[derive(Default)]
struct Tally {
    latencies: Vec<Duration>,
    failures: usize,
}

// Use a single thread, to leave the other cores for the nodes.
#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    let Err(error) = run().await else { return ExitCode::SUCCESS };
    eprintln!("{error}");
    ExitCode::FAILURE
}

async fn run() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<_> = std::env::args().skip(1).collect();
    let [url, callers, seconds, ca, certificate, key] = &arguments[..] else {
        return Err("usage: etcd-load URL CALLERS SECONDS CA_FILE CERT_FILE KEY_FILE".into());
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
    let tasks: JoinSet<_> = clients.map(|(caller, client)| put(client, caller, began + duration)).collect();
    let tallies = tasks.join_all().await;
    let seconds = began.elapsed().as_secs_f64();
    let failures: usize = tallies.iter().map(|tally| tally.failures).sum();
    let mut latencies: Vec<_> = tallies.into_iter().flat_map(|tally| tally.latencies).collect();
    latencies.sort_unstable();
    let puts = latencies.len();
    let median = latencies.get(puts / 2).map_or(0.0, Duration::as_secs_f64);
    println!(r#"{{"puts": {puts}, "failures": {failures}, "seconds": {seconds}, "median": {median}}}"#);
    Ok(())
}

/// Sends puts one at a time until `end`. Prints only the first error.
async fn put(mut client: KvClient, caller: usize, end: Instant) -> Tally {
    let mut tally = Tally::default();
    for number in (0..CALLER_KEYS).cycle().take_while(|_| Instant::now() < end) {
        let key = format!("/library/{:08}", caller * CALLER_KEYS + number);
        let began = Instant::now();
        let error = match timeout(LIMIT, client.put(key, VALUE, None)).await {
            Ok(Ok(_)) => {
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
