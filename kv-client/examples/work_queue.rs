//! A queue of jobs for several workers. One worker does each job. If that worker's process ends
//! early, another worker does the job.
//!
//! `kvctl put jobs/1 'buy milk'` adds a job. Each process of `cargo run -p kv-client --example
//! work_queue` is one worker.

use std::time::Duration;

use kv_client::command::{Comparison, Operation, Put, Relation, Target, Transaction};
use kv_client::{Client, Error, Options};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let endpoints = std::env::var("KV_ENDPOINTS").unwrap_or_else(|_| "127.0.0.1:7101".to_owned());
    let client = Client::new(endpoints.split(','), Options::default())?;
    // A claim is a key that marks a job as taken. When this worker's lease ends, the store deletes
    // the worker's claims, and other workers can take those jobs.
    let lease = client.lease(Duration::from_secs(5)).await?;
    loop {
        let revision = client.get("jobs/").await?.revision;
        let mut jobs = client.prefix("jobs/");
        while let Some(job) = jobs.next().await? {
            let claim = [b"claims/", &job.key[..]].concat();
            if take(&client, &claim, &job.key, lease.id()).await? {
                println!("working on {}", job.value.escape_ascii());
                tokio::time::sleep(Duration::from_secs(1)).await;
                // Deletes the job only if this worker still holds the claim. If the lease has
                // ended, another worker may have claimed the job.
                let is_own = Comparison::equal(&claim, Target::Lease(lease.id()));
                let done = Transaction::of(Operation::delete(&job.key)).then(Operation::delete(&claim));
                client.transaction(done.when(is_own)).await?;
            }
        }
        // Waits until a job is added, or until the store deletes the claim of a worker that has
        // ended.
        client.watch_range("claims/", "jobs0").since(revision + 1).next().await?;
    }
}

/// Claims a job, unless another worker has claimed or finished it.
async fn take(client: &Client, claim: &[u8], job: &[u8], lease: u64) -> Result<bool, Error> {
    let put = Put { key: claim, value: Some(b""), lease: Some(lease), previous: false };
    let exists = Comparison { relation: Relation::NotEqual, ..Comparison::absent(job) };
    let taken = Transaction::of(Operation::Put(put)).when(Comparison::absent(claim)).when(exists);
    Ok(client.transaction(taken).await?.value.succeeded)
}
