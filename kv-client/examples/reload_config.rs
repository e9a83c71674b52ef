//! Loads a configuration from the store, and loads it again after each change.
//!
//! Start `cargo run -p kv-client --example reload_config`. Then run `kvctl put app/color green` in
//! another terminal.

use std::collections::BTreeMap;

use kv_client::{Client, Error, Options, Record};

const PREFIX: &str = "app/";

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let endpoints = std::env::var("KV_ENDPOINTS").unwrap_or_else(|_| "127.0.0.1:7101".to_owned());
    let client = Client::new(endpoints.split(','), Options::default())?;
    loop {
        let (mut settings, revision) = load(&client).await?;
        println!("loaded {settings:?}");
        let mut watch = client.watch_prefix(PREFIX).since(revision + 1);
        // The watch fails only if the cluster has compacted the revision that the watch needs next.
        // The program then loads all settings again.
        while let Ok(update) = watch.next().await {
            for change in update.changes {
                match change.new {
                    Some(new) => drop(settings.insert(change.key, new.bytes)),
                    None => drop(settings.remove(&change.key)),
                }
            }
            println!("changed to {settings:?}");
        }
    }
}

/// Returns all settings, and the revision at which they were read.
async fn load(client: &Client) -> Result<(BTreeMap<bytes::Bytes, bytes::Bytes>, u64), Error> {
    let revision = client.get(PREFIX).await?.revision;
    let reads = kv_client::ReadOptions { revision, ..Default::default() };
    let mut scan = client.clone().with_reads(reads).prefix(PREFIX);
    let mut settings = BTreeMap::new();
    while let Some(Record { key, value, .. }) = scan.next().await? {
        settings.insert(key, value);
    }
    Ok((settings, revision))
}
