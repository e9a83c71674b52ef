//! Several processes elect a leader, which does the work. If the leader's process ends, another
//! process becomes the leader.
//!
//! Start `cargo run -p kv-client --example elect_leader` in two terminals, and then stop the
//! leader.

use std::time::Duration;

use kv_client::command::{Operation, Transaction};
use kv_client::{Client, Error, Options};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let endpoints = std::env::var("KV_ENDPOINTS").unwrap_or_else(|_| "127.0.0.1:7101".to_owned());
    let client = Client::new(endpoints.split(','), Options::default())?;
    let name = format!("process {}", std::process::id());
    loop {
        println!("{name} waits");
        let leading = match client.campaign("example/leader", &name, Duration::from_secs(5)).await {
            Err(error) if error.is_retryable() || matches!(error, Error::Unknown(_)) => {
                eprintln!("{name} cannot campaign: {error}");
                tokio::time::sleep(Duration::from_secs(1)).await;
                continue;
            }
            won => won?,
        };
        println!("{name} leads");
        while !leading.is_lost() {
            // If this process was suspended, another leader may have taken over meanwhile. The
            // comparison from `fence()` then fails, which prevents the write.
            let work = Operation::Increment { key: b"example/work", delta: 1 };
            match client.transaction(Transaction::of(work).when(leading.fence())).await {
                Ok(done) if done.value.succeeded => {}
                Ok(_) => break,
                Err(error) => eprintln!("{name} cannot work: {error}"),
            }
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        println!("{name} no longer leads");
    }
}
