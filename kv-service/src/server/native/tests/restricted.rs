//! Tests the operator-only connections that a node accepts while it is low on memory.

use std::sync::atomic::Ordering::Relaxed;

use kv_client::command::{Operation, Transaction};

use super::waiting_reads::request;
use super::*;

#[tokio::test(start_paused = true)]
async fn a_restricted_connection_deletes_keys_but_adds_none() {
    let node = Node::start().await;
    let resources = Client::new(&node.context.service.parts().budget, None);
    resources.memory.mark_restricted();
    let (mut client, _served) = node.dial_as(Capacity::NoMemory, Arc::clone(&resources));
    client_handshake(&mut client).await;
    for (operation, refusal) in
        [(Operation::delete(b"k"), None), (Operation::put(b"k", b"v"), Some(Refusal::Busy))]
    {
        let mut command = Vec::new();
        Command::Transaction(Transaction::of(operation)).encode(&mut command).unwrap();
        client.write_all_buf(&mut request(1, Body::Write { tag: None }, command)).await.unwrap();
        assert_eq!(reply(&mut client).await.result.err(), refusal);
        assert_eq!(resources.was_refused.load(Relaxed), refusal.is_some());
    }
}
