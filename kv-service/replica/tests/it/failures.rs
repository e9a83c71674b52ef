//! Tests what an application sees when its replica fails or stops, on multi-threaded runtimes.

mod moves;

use std::assert_matches;
use std::sync::Arc;

use kv_service_replica::{
    Application, ApplyError, Block, Consistency, EntryKind, ExtraOptions, Halt, Options, Replica, Simple,
    SnapshotView, StateMachine,
};
use serde::{Deserialize, Serialize};

use super::{Counter, TestSite};
use crate::builder;

/// Starts the only replica of a cluster.
pub(super) async fn start_alone<M: StateMachine>(site: &TestSite, machine: M) -> Replica<M> {
    let options =
        Options::new(site.dir.path(), site.addresses[0].parse().expect("an address"), &site.addresses[..1]);
    let mut extra = ExtraOptions::default();
    (extra.create_at_once, extra.log.segment_bytes) = (true, 1 << 20);
    builder(options, extra).start_state_machine(machine).await.expect("the replica starts")
}

#[derive(Clone, Serialize, Deserialize)]
struct Fragile;

impl Application for Fragile {
    type Command = u8;
    type Reply = ();

    fn apply(&mut self, job: u8) {
        assert!(job == 0, "no job {job}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_panic_in_apply_is_reported_with_its_entry() {
    let site = TestSite::new(1);
    let replica = start_alone(&site, Simple(Fragile)).await;
    let index = replica.propose(vec![0]).await.unwrap().id.index.next();
    assert!(replica.execute(&7).await.is_err());
    let stopped = replica.stopped().await;
    assert!(
        stopped.reason.contains(&format!("the command in entry {index} causes a panic: no job 7")),
        "{stopped}"
    );
    assert_eq!(replica.problem(), Some(stopped.to_string()));
    assert_matches!(replica.stop().await, Err(Halt::StateMachineFailed { .. }));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_panic_in_a_raw_state_machine_is_reported() {
    struct Machine;
    impl StateMachine for Machine {
        type Reply = ();

        fn apply(&mut self, batch: &[Block], replies: &mut Vec<()>) -> Result<(), ApplyError> {
            let check = |kind| assert!(kind != EntryKind::Normal, "no commands");
            replies.extend(batch.iter().flat_map(Block::entries).map(|entry| check(entry.kind)));
            Ok(())
        }

        fn freeze(&self) -> Box<dyn SnapshotView> {
            Simple(Fragile).freeze()
        }

        fn restore(&mut self, _: &mut dyn std::io::Read) -> Result<(), ApplyError> {
            Ok(())
        }
    }
    let site = TestSite::new(1);
    let replica = start_alone(&site, Machine).await;
    replica.is_leader().await.unwrap();
    let applied = replica.node().read_index().await.unwrap();
    assert!(replica.propose(vec![1]).await.is_err());
    assert_eq!(replica.stopped().await.reason, format!("a panic after entry {applied}: no commands"));
    assert!(tokio::spawn(replica.stop()).await.unwrap_err().is_panic());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_panic_in_a_read_reaches_only_its_caller() {
    let site = TestSite::new(1);
    let replica = Arc::new(start_alone(&site, Simple(Counter::default())).await);
    assert_eq!(replica.execute(&1).await, Ok(1));
    for variant in 0..3 {
        let reader = Arc::clone(&replica);
        let read = tokio::spawn(async move {
            match variant {
                0 => reader.read(Consistency::Linearizable, |_| panic!("wrong")).await,
                1 => reader.node().read(Consistency::Serializable, |_| panic!("wrong")).await,
                _ => reader.node().read_ahead::<()>(|_, _| panic!("wrong")).await,
            }
        });
        assert_eq!(read.await.unwrap_err().into_panic().downcast_ref(), Some(&"wrong"));
    }
    assert_eq!(replica.execute(&1).await, Ok(2));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_replica_can_restart_immediately_after_stopping() {
    let site = TestSite::new(1);
    for round in 1..=40 {
        let replica = start_alone(&site, Simple(Counter::default())).await;
        assert_eq!(replica.execute(&1).await, Ok(round));
        // Occupy the workers to delay the task that owns the port. `stop` must still wait for the port to close.
        (0..8).for_each(|_| {
            drop(tokio::spawn(async { std::thread::sleep(std::time::Duration::from_millis(2)) }))
        });
        replica.stop().await.unwrap();
    }
}
