//! Tests leases of etcd clients.

use futures_util::future::join_all;
use kv_client::etcd::etcdserverpb::watch_create_request::FilterType;
use kv_client::etcd::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseLeasesRequest,
    LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse, LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse, PutRequest, PutResponse, WatchCreateRequest,
};

use super::client::Stream;
use super::store::{put_request, range, range_request};
use super::watches::{add, create, open};
use super::{Grpc, eventually, grpc_error, start, start_single_node};

pub(super) type KeepAliveStream = Stream<LeaseKeepAliveRequest, LeaseKeepAliveResponse>;

/// The TTL of the leases from [`lease`], in seconds. No test runs this long.
pub(super) const TTL: i64 = 600;

/// Creates a lease, and returns its id.
pub(super) async fn lease(grpc: &Grpc) -> i64 {
    let request = LeaseGrantRequest { id: 0, ttl: TTL };
    let granted: LeaseGrantResponse =
        grpc.call("etcdserverpb.Lease/LeaseGrant", request).await.expect("the node answers");
    granted.id
}

pub(super) async fn keep_alive(grpc: &Grpc) -> KeepAliveStream {
    grpc.stream("etcdserverpb.Lease/LeaseKeepAlive", &[]).await
}

/// Renews a lease, and returns its TTL.
pub(super) async fn renew(stream: &mut KeepAliveStream, id: i64) -> i64 {
    stream.send(&LeaseKeepAliveRequest { id });
    let renewed = stream.expect().await;
    assert_eq!(renewed.id, id);
    renewed.ttl
}

#[tokio::test]
#[ignore = "timed: must run alone"]
async fn timed_a_lease_lives_as_long_as_it_is_renewed() {
    let (_cluster, grpc) = start().await;
    let grant = async |id, ttl| {
        grpc.call::<_, LeaseGrantResponse>("etcdserverpb.Lease/LeaseGrant", LeaseGrantRequest { id, ttl })
            .await
    };
    let id = grant(0, 60).await.unwrap().id;
    // In the etcd API, lease ids are signed numbers.
    assert_eq!(grant(-5, 60).await.unwrap().id, -5);
    assert_eq!(grant(-5, 60).await.unwrap_err(), grpc_error(9, "etcdserver: lease already exists"));
    assert_eq!(grant(6, 9_000_000_001).await.unwrap_err(), grpc_error(11, "etcdserver: too large lease TTL"));
    for key in ["a", "b"] {
        let request = PutRequest { lease: id, ..put_request(key, "1") };
        grpc.call::<_, PutResponse>("etcdserverpb.KV/Put", request).await.unwrap();
    }

    let mut renewals = grpc
        .stream::<LeaseKeepAliveRequest, LeaseKeepAliveResponse>("etcdserverpb.Lease/LeaseKeepAlive", &[])
        .await;
    for (id, ttl) in [(id, 60), (-5, 60), (9, 0)] {
        renewals.send(&LeaseKeepAliveRequest { id });
        let renewed = renewals.expect().await;
        assert_eq!((renewed.id, renewed.ttl), (id, ttl));
        assert!(renewed.header.unwrap().revision > 0);
    }

    let time_to_live = async |id| -> LeaseTimeToLiveResponse {
        let request = LeaseTimeToLiveRequest { id, keys: true };
        grpc.call("etcdserverpb.Lease/LeaseTimeToLive", request).await.unwrap()
    };
    let response = time_to_live(id).await;
    assert_eq!((response.granted_ttl, &response.keys[..]), (60, &["a".into(), "b".into()][..]));
    assert!((50..=60).contains(&response.ttl), "{response:?}");
    assert_eq!(time_to_live(9).await.ttl, -1);
    let all: LeaseLeasesResponse =
        grpc.call("etcdserverpb.Lease/LeaseLeases", LeaseLeasesRequest {}).await.unwrap();
    assert_eq!(all.leases.iter().map(|lease| lease.id).collect::<Vec<_>>(), [id, -5]);

    let revoke = async || {
        grpc.call::<_, LeaseRevokeResponse>("etcdserverpb.Lease/LeaseRevoke", LeaseRevokeRequest { id }).await
    };
    revoke().await.unwrap();
    assert_eq!(range(&grpc, range_request("a", "\0")).await.unwrap().count, 0);
    assert_eq!(revoke().await.unwrap_err(), grpc_error(5, "etcdserver: requested lease not found"));

    let short = grant(0, 3).await.unwrap().id;
    let request = PutRequest { lease: short, ..put_request("c", "1") };
    grpc.call::<_, PutResponse>("etcdserverpb.KV/Put", request).await.unwrap();
    eventually("the lease to expire", async || {
        (range(&grpc, range_request("c", "")).await.unwrap().count == 0).then_some(())
    })
    .await;
}

#[tokio::test]
async fn leases_that_expire_together_get_one_revision_each() {
    const LEASES: i64 = 50;
    let (_cluster, grpc) = start_single_node(&[]).await;
    let mut watch = open(&grpc).await;
    let deletions = vec![FilterType::Noput.into()];
    add(&mut watch, WatchCreateRequest { filters: deletions, ..create("k", "l") }).await;
    join_all((1..=LEASES).map(async |id| {
        let grant = LeaseGrantRequest { id, ttl: 5 };
        grpc.call::<_, LeaseGrantResponse>("etcdserverpb.Lease/LeaseGrant", grant).await.unwrap();
        for key in ["a", "b"] {
            let put = PutRequest { lease: id, ..put_request(&format!("k/{id}/{key}"), "") };
            grpc.call::<_, PutResponse>("etcdserverpb.KV/Put", put).await.unwrap();
        }
    }))
    .await;
    for _ in 0..LEASES {
        let events = watch.expect().await.events;
        let leases: Vec<_> = events.iter().map(|event| event.prev_kv.as_ref().unwrap().lease).collect();
        assert_eq!(leases, [leases[0]; 2]);
    }
}
