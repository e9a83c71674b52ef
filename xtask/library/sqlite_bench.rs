//! Compares three replicas of the guide's SQLite service with one database that fsyncs each command.
//! `cargo xtask test library` builds this file as the service's `main.rs`.

mod notes;
mod rules;

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kv_service::replica::{ApplyError, DiskReplica, Options, ReplicaBuilder, TlsFiles};
use notes::Notes;
use rules::Command;
use tokio::task::JoinSet;

const CALLERS: usize = 256;
const ROUNDS: usize = 5;
const ROUND_TIME: Duration = Duration::from_secs(2);

/// Inserts a row of 100 bytes.
fn command(round: usize, caller: usize, number: u32) -> Command {
    Command::Append { name: format!("{round}/{caller}/{number}"), text: "x".repeat(100) }
}

/// SQLite has a single writer, so one caller without contention is its best case.
fn unreplicated(notes: &Notes, round: usize) -> Result<f64, ApplyError> {
    let began = Instant::now();
    let mut count = 0;
    while began.elapsed() < ROUND_TIME {
        rules::run(&notes.0, command(round, count as usize % CALLERS, count))?;
        count += 1;
    }
    Ok(f64::from(count) / began.elapsed().as_secs_f64())
}

async fn replicated(replicas: &[Arc<DiskReplica<Notes>>], round: usize) -> f64 {
    let began = Instant::now();
    let mut callers = JoinSet::new();
    for caller in 0..CALLERS {
        let replica = Arc::clone(&replicas[caller % replicas.len()]);
        callers.spawn(async move {
            let mut count = 0;
            while began.elapsed() < ROUND_TIME {
                assert_eq!(replica.execute(&command(round, caller, count)).await, Ok(100));
                count += 1;
            }
            count
        });
    }
    f64::from(callers.join_all().await.iter().sum::<u32>()) / began.elapsed().as_secs_f64()
}

#[tokio::main]
async fn main() -> Result<(), ApplyError> {
    let identity = Some(("certs/notes.pem".into(), "certs/notes-key.pem".into()));
    let tls = TlsFiles { authority: "certs/ca.pem".into(), identity };
    let mut replicas = Vec::new();
    for mut options in Options::on_loopback("bench", 3)? {
        std::fs::create_dir_all(&options.dir)?;
        let notes = Notes::open(&options.dir)?;
        options.dir.push("raft");
        replicas.push(Arc::new(ReplicaBuilder::new(options).tls(tls.clone()).start_on_disk(notes).await?));
    }
    replicas[0].is_leader().await?;
    let alone = Notes::open(Path::new("bench"))?;
    alone.0.execute_batch("PRAGMA synchronous = FULL")?;
    let mut ratios = Vec::new();
    for round in 0..ROUNDS {
        let one = unreplicated(&alone, round)?;
        let three = replicated(&replicas, round).await;
        println!("commands/s: {one:.0} unreplicated, {three:.0} on three replicas");
        ratios.push(three / one);
    }
    ratios.sort_by(f64::total_cmp);
    println!("median ratio: {:.1}", ratios[ROUNDS / 2]);
    Ok(())
}
