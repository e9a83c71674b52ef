//! The clients that poll the probes, the metrics and the status of one node.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use super::Shared;
use crate::record::{HealthEndpoint, Probe, Reading, Record};

const PROBE_INTERVAL: Duration = Duration::from_millis(300);
const READING_INTERVAL: Duration = Duration::from_secs(1);
/// Long enough for several lost packets in a row.
const PROBE_TIMEOUT: Duration = Duration::from_secs(8);

/// Polls one health endpoint of a node until the run is stopped.
pub(super) async fn probe(node: usize, page: HealthEndpoint, shared: Arc<Shared>) -> Record {
    let mut probes = Vec::new();
    let polling = async {
        loop {
            let began = shared.now();
            let (status, text) = match get(&shared, node, page.path()).await {
                Ok((status, body)) => (Some(status), body),
                Err(error) => (None, error.to_string()),
            };
            probes.push(Probe { node, page, time: began..shared.now(), status, text });
            sleep(PROBE_INTERVAL).await;
        }
    };
    until_stopped(&shared, polling).await;
    Record { probes, ..Record::default() }
}

/// Reads the metrics and the status of a node until the run is stopped.
pub(super) async fn poll_status(node: usize, shared: Arc<Shared>) -> Record {
    let client = shared.client(node, PROBE_TIMEOUT);
    let address = &shared.addresses[node];
    let mut readings = Vec::new();
    let polling = async {
        loop {
            let diverged = metric(&shared, node, "kv_state_diverged").await;
            let note = client.status(address).await.ok().and_then(|status| status.note);
            readings.push(Reading { node, time: shared.now(), diverged, note });
            sleep(READING_INTERVAL).await;
        }
    };
    until_stopped(&shared, polling).await;
    Record { readings, ..Record::default() }
}

/// Returns the value of a metric without labels, or `None` if the node does not report it.
pub(crate) async fn metric(shared: &Shared, node: usize, name: &str) -> Option<u64> {
    let (_, page) = get(shared, node, "/metrics").await.ok()?;
    let value = page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '))?;
    value.parse::<f64>().ok().map(|value| value as u64)
}

async fn until_stopped(shared: &Shared, polling: impl Future<Output = ()>) {
    let stopped = async {
        while !shared.is_stopped() {
            sleep(PROBE_INTERVAL).await;
        }
    };
    tokio::select! {
        () = polling => {}
        () = stopped => {}
    }
}

/// Requests a page on a new connection, as a load balancer does. Returns the status and the body.
async fn get(shared: &Shared, node: usize, path: &str) -> io::Result<(u16, String)> {
    let address = &shared.probe_addresses[node];
    let exchange = async {
        let mut stream = TcpStream::connect(address).await?;
        // With HTTP/1.0, the body has no chunks, and ends with the connection.
        stream.write_all(format!("GET {path} HTTP/1.0\r\nhost: {address}\r\n\r\n").as_bytes()).await?;
        let mut response = String::new();
        stream.read_to_string(&mut response).await?;
        parse(&response)
            .ok_or_else(|| io::Error::other(format!("expected an HTTP answer, found {response:?}")))
    };
    timeout(PROBE_TIMEOUT, exchange).await?
}

fn parse(response: &str) -> Option<(u16, String)> {
    let (head, body) = response.split_once("\r\n\r\n")?;
    Some((head.split(' ').nth(1)?.parse().ok()?, body.trim().to_owned()))
}
