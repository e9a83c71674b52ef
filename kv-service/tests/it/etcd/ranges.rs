//! Tests ranges with many keys, around the sizes at which the node changes how it reads them.

use kv_client::etcd::etcdserverpb::range_request::{SortOrder, SortTarget};
use kv_client::etcd::etcdserverpb::request_op::Request;
use kv_client::etcd::etcdserverpb::{
    RangeRequest, RangeResponse, RangeStreamResponse, RequestOp, TxnRequest, TxnResponse,
};
use kv_client::etcd::mvccpb::KeyValue;
use prost::Message;

use super::gateway::fetch;
use super::store::{put_request, range, range_request};
use super::{Grpc, start};

const KEYS: usize = 5000;
const KEYS_PER_REVISION: usize = 100;

/// Writes the keys in an order that differs from both their key order and their value order.
async fn fill(grpc: &Grpc) -> Vec<KeyValue> {
    let mut all = Vec::new();
    for first in (0..KEYS).step_by(KEYS_PER_REVISION) {
        let puts = (first..first + KEYS_PER_REVISION).map(|number| {
            put_request(&format!("k{:04}", number * 3 % KEYS), format!("{:01000}", number * 7 % KEYS))
        });
        let success = puts.clone().map(|put| RequestOp { request: Some(Request::RequestPut(put)) }).collect();
        let request = TxnRequest { success, ..TxnRequest::default() };
        let response: TxnResponse =
            grpc.call("etcdserverpb.KV/Txn", request).await.expect("the node answers");
        let revision = response.header.expect("the node answers").revision;
        all.extend(puts.map(|put| KeyValue {
            key: put.key,
            value: put.value,
            create_revision: revision,
            mod_revision: revision,
            version: 1,
            lease: 0,
        }));
    }
    all
}

fn expected(all: &[KeyValue], request: &RangeRequest) -> RangeResponse {
    let mut kvs = all.to_vec();
    kvs.retain(|pair| request.revision == 0 || pair.mod_revision <= request.revision);
    let count = kvs.len() as i64;
    kvs.retain(|pair| pair.mod_revision >= request.min_mod_revision);
    kvs.sort_by_key(|pair| {
        if request.sort_target() == SortTarget::Value { pair.value.clone() } else { pair.key.clone() }
    });
    if request.sort_order() == SortOrder::Descend {
        kvs.reverse();
    }
    let limit = if request.limit == 0 { KEYS } else { request.limit as usize };
    let more = kvs.len() > limit;
    kvs.truncate(limit);
    if request.keys_only {
        kvs.iter_mut().for_each(|pair| pair.value.clear());
    }
    RangeResponse { header: None, kvs, more, count }
}

async fn range_stream(grpc: &Grpc, request: RangeRequest) -> RangeResponse {
    let mut stream = grpc.begin("etcdserverpb.KV/RangeStream", request).await;
    let mut merged = RangeResponse::default();
    while let Some(RangeStreamResponse { range_response }) = stream.next().await.expect("the node answers") {
        let part = range_response.expect("each message has a part");
        assert!(merged.header.is_none() && !part.kvs.is_empty(), "the header comes with the last keys");
        merged.merge(&part.encode_to_vec()[..]).expect("the part is valid");
    }
    merged
}

#[tokio::test]
#[ignore = "slow"]
async fn each_way_to_read_a_range_returns_the_same_keys() {
    let (cluster, grpc) = start().await;
    let all = fill(&grpc).await;
    let revision = |share: usize| all[KEYS * share / 100].mod_revision;
    let whole = || range_request("k", "l");
    let shapes = [
        whole(),
        RangeRequest { keys_only: true, ..whole() },
        RangeRequest { sort_order: SortOrder::Descend.into(), ..whole() },
        RangeRequest {
            sort_order: SortOrder::Ascend.into(),
            sort_target: SortTarget::Value.into(),
            ..whole()
        },
        RangeRequest { revision: revision(30), ..whole() },
        // These keys fill more than one page, and follow a gap that is too long for a quick read.
        RangeRequest { min_mod_revision: revision(78), ..whole() },
    ];
    for shape in shapes {
        for limit in [0, 500, 1050, 4999, 5000] {
            let request = RangeRequest { limit, ..shape.clone() };
            let json = serde_json::to_value(&request).unwrap();
            let (_, text) = fetch(&cluster.nodes[0].client, "/v3/kv/range", Some(&json)).await;
            let responses = [
                range(&grpc, request.clone()).await.unwrap(),
                range_stream(&grpc, request.clone()).await,
                serde_json::from_str(&text).unwrap(),
            ];
            let expected = expected(&all, &request);
            for (number, response) in responses.into_iter().enumerate() {
                assert!(response.header.is_some(), "response {number} to {request:?}");
                assert!(
                    RangeResponse { header: None, ..response } == expected,
                    "response {number} to {request:?}"
                );
            }
        }
    }
}
