//! Checks the library guide's `seats` module. `cargo xtask test library` builds both as one program.

mod seats;

use std::sync::Arc;
use std::time::{Duration, Instant};

use kv_service::replica::{Consistency, Options, Replica, ReplicaBuilder, Simple};
use seats::{Command, Reply, Seats};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

const SHORT: Duration = Duration::from_secs(2);
const LONG: Duration = Duration::from_secs(3600);
const MAX_WAIT: Duration = Duration::from_secs(60);

async fn tickets(replica: &Replica<Simple<Seats>>) -> Result<Vec<u64>> {
    Ok(replica.read(Consistency::Linearizable, |seats| seats.reserved.keys().copied().collect()).await?)
}

#[tokio::main]
async fn main() -> Result<()> {
    let mut replicas = Vec::new();
    let mut tasks = Vec::new();
    for options in Options::on_loopback("seats", 3)? {
        let replica = Arc::new(ReplicaBuilder::new(options).start(Seats::default()).await?);
        replicas.push(Arc::clone(&replica));
        tasks.push(tokio::spawn(async move { seats::expire(&replica).await }));
    }
    // Moves the leader to the end.
    while !replicas[2].is_leader().await? {
        replicas.rotate_left(1);
    }
    let mut client = seats::connect(&replicas[0]).await?;
    let session = client.id();
    let reserve = |request, timeout| Command::Reserve { session, request, timeout };
    assert_eq!(seats::reserve(&replicas[2], &mut client, LONG).await?, Reply::Ticket(Ok(1)));
    let began = Instant::now();
    assert_eq!(seats::reserve(&replicas[2], &mut client, SHORT).await?, Reply::Ticket(Ok(2)));

    // The next leader repeats the reply, and its task expires the reservation.
    replicas[2].stop_shared().await?;
    assert_eq!(replicas[1].execute(&reserve(2, SHORT)).await?, Reply::Ticket(Ok(2)));
    while tickets(&replicas[0]).await? != [1] {
        assert!(began.elapsed() < MAX_WAIT, "the reservation does not expire");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert!(began.elapsed() >= SHORT, "the reservation has expired early");

    for replica in replicas {
        replica.stop_shared().await?;
    }
    for task in tasks {
        assert!(task.await?.is_orderly);
    }
    Ok(())
}
