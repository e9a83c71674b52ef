//! Tests reads that are queued because all permits for concurrent reads are taken.

use kv_client::protocol::Reason;

use super::*;
use crate::limits::{MAX_INLINE_LEASE_ITEMS, REQUEST_COST_BYTES};
use crate::service::Work;

const READS: u64 = 100;
const DEADLINE: Duration = Duration::from_secs(1);

pub(super) fn request(id: u64, body: Body, command: Vec<u8>) -> WriteBuffer {
    let head = encode_head(&Request { id, deadline_ms: DEADLINE.as_millis() as u32, user: None, body });
    let mut out = WriteBuffer::new(REQUEST_FRAME_LIMITS);
    out.push(&head, [&Bytes::from(command)]).expect("within the limits");
    out
}

#[tokio::test(start_paused = true)]
async fn a_queued_read_holds_memory_until_its_deadline() {
    let node = Node::start().await;
    let (service, (mut client, _served)) = (&node.context.service, node.connect().await);
    for lease in 1..=MAX_INLINE_LEASE_ITEMS + 1 {
        let mut command = Vec::new();
        Command::GrantLease { lease, ttl_ms: 60_000 }.encode(&mut command).unwrap();
        client.write_all_buf(&mut request(lease, Body::Write { tag: None }, command)).await.unwrap();
        assert!(reply(&mut client).await.result.is_ok());
    }
    let budget = &service.parts().budget;
    let hash = Body::Hash { revision: 1 };
    for (body, work) in
        [(Body::Leases { after: 0 }, Work::LongRead), (Body::Access, Work::Read), (hash, Work::Read)]
    {
        let mut permits = Vec::new();
        while let Ok(permit) = timeout(DEADLINE, service.permit(&Client::new(budget, None), work)).await {
            permits.push(permit);
        }
        for id in 0..READS {
            client.write_all_buf(&mut request(id, body.clone(), Vec::new())).await.unwrap();
        }
        sleep(DEADLINE / 2).await;
        assert!(budget.used() >= READS as usize * REQUEST_COST_BYTES, "{body:?}");
        for _ in 0..READS {
            assert_eq!(reply(&mut client).await.result, Err(Refusal::NotApplied(Reason::DeadlinePassed)));
        }
        sleep(DEADLINE / 2).await;
        assert_eq!(budget.used(), 0, "{body:?}");
    }
}
