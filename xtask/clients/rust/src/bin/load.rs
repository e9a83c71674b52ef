//! Sends calls to one server of the etcd API, and prints their number and their median latency as JSON.
//!
//! Usage: `load ADDRESS put|get|empty|watched CALLERS CONNECTIONS SECONDS`
//!
//! `empty` calls Defragment, which does nothing in kvd. `watched` sends 10,000 puts per second while each
//! key has a watch, and checks that each watch receives each change once.

use std::error::Error;
use std::time::Duration;

use etcd_client::{Client, WatchStream};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};

type Result<T> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

const KEYS: usize = 5000;
const VALUE: [u8; 256] = [b'v'; 256];
const WATCHED_PER_SECOND: u32 = 10_000;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let arguments: Vec<_> = std::env::args().skip(1).collect();
    let [address, operation, callers, connections, seconds] = &arguments[..] else {
        return Err("usage: load ADDRESS put|get|empty|watched CALLERS CONNECTIONS SECONDS".into());
    };
    let (callers, connections): (usize, usize) = (callers.parse()?, connections.parse()?);
    let (mut clients, mut streams) = (Vec::new(), Vec::new());
    for first in 0..connections {
        let mut client = Client::connect([address], None).await?;
        client.get(key(0), None).await?;
        if operation == "watched" {
            streams.push(watch(&mut client, first, connections).await?);
        }
        clients.push(client);
    }
    let watching: JoinSet<_> = streams.into_iter().map(events).collect();
    let end = Instant::now() + Duration::from_secs(seconds.parse()?);
    let caller =
        |number: usize| call(clients[number % connections].clone(), operation.clone(), number, callers, end);
    let done = (0..callers).map(caller).collect::<JoinSet<_>>().join_all().await;
    let mut latencies = done.into_iter().collect::<Result<Vec<_>>>()?.concat();
    latencies.sort_unstable();
    let (calls, median) = (latencies.len(), latencies[latencies.len() / 2].as_micros());
    let events = watching.join_all().await.into_iter().sum::<Result<usize>>()?;
    println!(r#"{{"calls": {calls}, "p50_us": {median}, "events": {events}}}"#);
    if operation == "watched" && events != calls { Err("changes are missing".into()) } else { Ok(()) }
}

fn key(number: usize) -> String {
    format!("load/{:011}", number % KEYS)
}

/// Sends calls one after the other until `end`. Returns the latency of each call.
async fn call(
    mut client: Client,
    operation: String,
    first: usize,
    callers: usize,
    end: Instant,
) -> Result<Vec<Duration>> {
    let (start, mut latencies) = (Instant::now(), Vec::new());
    for number in (first..).step_by(callers).take_while(|_| Instant::now() < end) {
        if operation == "watched" {
            sleep_until(start + Duration::from_secs(number as u64) / WATCHED_PER_SECOND).await;
        }
        let began = Instant::now();
        match &*operation {
            "put" | "watched" => drop(client.put(key(number), VALUE, None).await?),
            "get" => drop(client.get(key(number), None).await?),
            "empty" => drop(client.defragment().await?),
            other => return Err(format!("there is no operation {other}").into()),
        }
        latencies.push(began.elapsed());
    }
    Ok(latencies)
}

/// Creates the watches of one connection.
async fn watch(client: &mut Client, first: usize, connections: usize) -> Result<WatchStream> {
    let mut stream = client.watch(key(first), None).await?;
    stream.message().await?;
    for number in (first..KEYS).step_by(connections).skip(1) {
        stream.watch(key(number), None).await?;
        stream.message().await?;
    }
    Ok(stream)
}

/// Counts changes until none arrives for two seconds. The versions of each key must be consecutive.
async fn events(mut stream: WatchStream) -> Result<usize> {
    let (mut count, mut versions) = (0, std::collections::HashMap::new());
    while let Ok(response) = timeout(Duration::from_secs(2), stream.message()).await {
        let response = response?.ok_or("the server has ended the watches")?;
        for pair in response.events().iter().filter_map(|event| event.kv()) {
            if versions
                .insert(response.watch_id(), pair.version())
                .is_some_and(|last| last + 1 != pair.version())
            {
                return Err(format!("a change before {pair:?} is missing or repeated").into());
            }
            count += 1;
        }
    }
    Ok(count)
}
