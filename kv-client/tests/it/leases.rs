//! Tests the guard that renews a lease.

use std::time::Duration;

use kv_client::Options;
use kv_client::command::{Command, Outcome};
use kv_client::protocol::{Answer, Body};
use tokio::time::Instant;

use crate::fake::{Action, Fake};

/// The first request to grant the lease gets no answer, so the client retries. The store may have applied the
/// first attempt, so `Lease` must measure the TTL from the start of that first attempt.
#[tokio::test(start_paused = true)]
async fn lease_loss_is_reported_before_the_store_expires_the_lease() {
    let fake = Fake::three();
    let mut grants = 0;
    fake.script(move |seen| match (&seen.request.body, Command::validate(&seen.command)) {
        (Body::RenewLease { .. }, _) => Action::Ignore,
        (_, Ok(Command::GrantLease { .. })) => {
            grants += 1;
            match grants {
                1 => Action::Ignore,
                _ => Action::Respond(Answer::Applied(Outcome::LeaseGranted { lease: 5 })),
            }
        }
        _ => Action::Serve,
    });
    let options = Options { attempt_timeout: Duration::from_millis(500), ..Options::default() };
    let client = fake.client_with(&["n0"], options);
    let (began, ttl) = (Instant::now(), Duration::from_millis(600));
    let lease = client.lease(ttl).await.unwrap();
    assert!(began.elapsed() >= Duration::from_millis(500), "the first answer was lost");
    lease.lost().await;
    assert!(began.elapsed() <= ttl + Duration::from_millis(1), "{:?}", began.elapsed());
}
