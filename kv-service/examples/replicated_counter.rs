//! Replicates a counter over TCP. For simplicity, all three replicas run in this process.
//! Run it with `cargo run -p kv-service --example replicated_counter`

use kv_service::replica::{Application, Consistency, Options, ReplicaBuilder};
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Counter(i64);

impl Application for Counter {
    type Command = i64;
    type Reply = i64;

    fn apply(&mut self, delta: i64) -> i64 {
        self.0 += delta;
        self.0
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let dir = tempfile::tempdir()?;
    let mut replicas = Vec::new();
    for options in Options::on_loopback(dir.path(), 3)? {
        replicas.push(ReplicaBuilder::new(options).start(Counter::default()).await?);
    }

    let mut sum = 0;
    for number in 1..=100 {
        sum = replicas[number as usize % 3].execute(&number).await?;
    }
    println!("1 + 2 + … + 100 = {sum}");
    for (number, replica) in (1..).zip(&replicas) {
        let sum = replica.read(Consistency::Linearizable, |counter| counter.0).await?;
        println!("replica {number} reads {sum}");
    }
    Ok(())
}
