//! Tests application states that are slow to copy, or whose snapshots cannot be decoded.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use futures_util::future::join_all;
use kv_service_replica::{Application, Consistency, Event, Simple};
use serde::{Deserialize, Serialize};

use super::TestSite;
use super::digests::start;
use super::failures::start_alone;
use crate::waiting::eventually;

static IS_BLOCKED: AtomicBool = AtomicBool::new(false);
static CLONES_IN_PROGRESS: AtomicU64 = AtomicU64::new(0);

/// Simulates a large state: `clone` blocks while `IS_BLOCKED` is set.
#[derive(Serialize, Deserialize)]
struct Large(u8);

impl Clone for Large {
    fn clone(&self) -> Self {
        CLONES_IN_PROGRESS.fetch_add(1, SeqCst);
        while IS_BLOCKED.load(SeqCst) {
            std::thread::sleep(Duration::from_millis(1));
        }
        CLONES_IN_PROGRESS.fetch_sub(1, SeqCst);
        Self(self.0)
    }
}

impl Application for Large {
    type Command = ();
    type Reply = ();
    const CLONES_ARE_INDEPENDENT: bool = true;

    fn apply(&mut self, (): ()) {
        self.0 += 1;
    }
}

/// The runtime has one thread, so this test hangs if the node's own task clones the state.
#[tokio::test]
async fn heartbeats_continue_during_each_copy_of_the_state() {
    let site = TestSite::new(1);
    let replica = start_alone(&site, Simple(Large(0))).await;
    for variant in 1..=3 {
        replica.execute(&()).await.unwrap();
        IS_BLOCKED.store(true, SeqCst);
        let copy = async {
            match variant {
                1 => assert!(matches!(replica.events().next().await, Some(Event::State(_, Large(1))))),
                2 => assert_eq!(
                    replica
                        .read_state_in_background(Consistency::Linearizable, Simple::clone)
                        .await
                        .unwrap()
                        .0
                        .0,
                    2
                ),
                _ => replica.node().trigger_snapshot().await,
            }
        };
        let meanwhile = async {
            eventually("a copy", async || (CLONES_IN_PROGRESS.load(SeqCst) > 0).then_some(())).await;
            assert!(replica.node().status().await.is_some());
            IS_BLOCKED.store(false, SeqCst);
        };
        tokio::join!(copy, meanwhile);
    }
    eventually("a snapshot", async || {
        replica.node().status().await.filter(|status| status.snapshot_bytes > 0)
    })
    .await;

    let site = TestSite::new(3);
    IS_BLOCKED.store(true, SeqCst);
    let replicas = join_all((0..3).map(|at| start(&site, at, Large(0)))).await;
    eventually("the copies for a digest", async || (CLONES_IN_PROGRESS.load(SeqCst) > 0).then_some(())).await;
    assert!(
        join_all(replicas.iter().map(|replica| replica.node().status())).await.iter().all(Option::is_some)
    );
    IS_BLOCKED.store(false, SeqCst);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_that_does_not_decode_is_not_published() {
    #[derive(Clone, Serialize, Deserialize)]
    struct Lossy {
        #[serde(skip_serializing_if = "Option::is_none")]
        last: Option<u8>,
    }
    impl Application for Lossy {
        type Command = Option<u8>;
        type Reply = ();

        fn apply(&mut self, last: Option<u8>) {
            self.last = last;
        }
    }
    let site = TestSite::new(1);
    let replica = start_alone(&site, Simple(Lossy { last: None })).await;
    for (last, is_published) in [(None, false), (Some(1), true)] {
        replica.execute(&last).await.unwrap();
        replica.node().trigger_snapshot().await;
        let expected = (u64::from(!is_published), is_published);
        eventually("the result", async || {
            replica
                .node()
                .status()
                .await
                .filter(|status| (status.failed_snapshots, status.snapshot_bytes > 0) == expected)
        })
        .await;
    }
}
