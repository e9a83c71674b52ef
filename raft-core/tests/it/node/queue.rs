//! Tests the bounded queue of requests, and what happens to its callers when the node stops.

use std::task::{Context, Waker};

use raft_core::node::Submitted;

use super::*;

const SLOTS: usize = 4096;

type Results = mpsc::UnboundedReceiver<Result<usize, ProposeError>>;

/// Submits commands without letting the node run, until one has to wait for a slot. Returns that one.
fn fill_queue(node: &NodeHandle<Ledger>) -> (Submitted, Results) {
    let (sender, results) = mpsc::unbounded_channel();
    let mut context = Context::from_waker(Waker::noop());
    for queued in 0..=SLOTS {
        let sender = sender.clone();
        let mut submitted = node.submit(b"x".to_vec().into(), move |result| {
            _ = sender.send(result.map(|applied| applied.reply));
        });
        if std::pin::Pin::new(&mut submitted).poll(&mut context).is_pending() {
            assert_eq!(queued, SLOTS);
            return (submitted, results);
        }
    }
    panic!("the queue is unbounded");
}

#[tokio::test]
async fn a_caller_waits_for_a_slot_and_handled_requests_free_all_slots() {
    let node = start_single_node().await;
    let mut applied = 0;
    for _ in 0..2 {
        let (waiting, mut results) = fill_queue(&node.handle);
        with_timeout(waiting).await;
        for _ in 0..=SLOTS {
            applied += 1;
            assert_eq!(with_timeout(results.recv()).await, Some(Ok(applied)));
        }
    }
}

#[tokio::test]
async fn requests_behind_a_shutdown_fail_as_stopped() {
    let node = start_single_node().await;
    with_timeout(node.handle.shutdown()).await;
    assert_eq!(propose(&node.handle, "late").await, Err(ProposeError::Stopped));
}

#[tokio::test]
async fn an_aborted_node_leaves_no_caller_waiting() {
    let node = start_single_node().await;
    let (waiting, mut results) = fill_queue(&node.handle);
    node.task.abort();
    let (applied, ()) =
        with_timeout(async { tokio::join!(node.handle.wait_applied(LogIndex(99)), waiting) }).await;
    assert_eq!(applied, Err(ReadError::Stopped));
    assert_eq!(with_timeout(results.recv()).await, Some(Err(ProposeError::Stopped)));
    assert_eq!(with_timeout(results.recv()).await, None, "the queued requests are dropped");
}
