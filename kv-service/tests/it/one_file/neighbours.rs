//! Three teams misbehave through etcd's API while the leader changes, and a fourth must not notice.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use kv_client::TcpConnector;
use kv_client::etcd::etcdserverpb::watch_request::RequestUnion;
use kv_client::etcd::etcdserverpb::{
    AuthenticateRequest, AuthenticateResponse, LeaseGrantResponse, PutResponse, RangeResponse,
    WatchCreateRequest, WatchRequest, WatchResponse,
};
use kv_client::etcd::v3lockpb::{LockRequest, LockResponse};
use kv_client::grpc::{Call, Grpc, GrpcError};
use kv_client::tls::{Tls, TlsConnector, TlsFiles};
use tokio::time::{sleep, timeout};

use super::*;
use crate::testkit::requests::{self, GRANT, LONG_LEASE, PUT, RANGE, WATCH};

const FAILED_PRECONDITION: u16 = 9;

type Watch = Call<WatchRequest, WatchResponse>;

impl Site {
    pub(super) async fn grpc(&self, team: &str, at: usize) -> Grpc {
        let tls = Tls::load(TlsFiles { authority: self.path("prod/ca.pem"), identity: None }).unwrap();
        let connector = TlsConnector::new(TcpConnector, Arc::new(tls));
        let grpc = Grpc::connect(&connector, &self.nodes[at].client).await.unwrap();
        let password = Context::read(self.path(&format!("{team}.context"))).unwrap().password.0;
        let login = AuthenticateRequest { name: team.to_owned(), password };
        let answer: AuthenticateResponse = grpc.call("etcdserverpb.Auth/Authenticate", &login).await.unwrap();
        grpc.with_header("token", answer.token)
    }
}

/// Returns `None` if the node refuses a watch.
async fn watch(grpc: &Grpc, key: &str, count: usize) -> Option<Watch> {
    let mut stream: Watch = grpc.open(WATCH).ok()?;
    let create = WatchCreateRequest { key: key.to_owned().into(), ..WatchCreateRequest::default() };
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    (0..count).for_each(|_| stream.send(&request));
    for _ in 0..count {
        timeout(Duration::from_secs(5), stream.next()).await.ok()?.ok()?.filter(|answer| !answer.canceled)?;
    }
    Some(stream)
}

/// Repeats `call` until the test is done, and counts the refusals. Any other error fails the test.
async fn misbehave<T>(
    team: &str,
    refusals: &Cell<u64>,
    is_done: &Cell<bool>,
    call: impl AsyncFn() -> Result<T, GrpcError>,
) {
    while !is_done.get() {
        match call().await {
            Ok(_) => {}
            Err(GrpcError::Status { code: FAILED_PRECONDITION, text })
                if text.contains(&format!("role {team:?}")) =>
            {
                refusals.update(|count| count + 1);
                sleep(Duration::from_millis(20)).await;
            }
            Err(error) => panic!("{team}: {error}"),
        }
    }
}

/// Writes through each node in turn, and expects each write on the watches of all nodes.
async fn work_quietly(nodes: &[Grpc], watches: &mut [Watch], rounds: &Cell<u64>, is_done: &Cell<bool>) {
    for node in nodes.iter().cycle().take_while(|_| !is_done.get()) {
        let written: PutResponse = node.call(PUT, &requests::put("quiet/key", "value")).await.unwrap();
        for watch in &mut *watches {
            let seen = timeout(WAIT_TIMEOUT, watch.next()).await.unwrap().unwrap().unwrap();
            assert_eq!(seen.events[0].kv.as_ref().unwrap().mod_revision, written.header.unwrap().revision);
        }
        rounds.update(|count| count + 1);
        sleep(Duration::from_millis(20)).await;
    }
}

async fn start_with_teams() -> Site {
    let mut site = Site::init(3).await;
    let config = site.read("prod/kvd.toml").replace("bcrypt-cost = 10", "bcrypt-cost = 4");
    let config = config.replace("quota = \"1GiB\"", "quota = \"16MiB\"\nrequest-memory = \"8MiB\"");
    fs::write(site.path("small.toml"), config).unwrap();
    site.start_all("small.toml");
    for team in ["flood", "fill", "leak", "quiet"] {
        site.as_root(&format!("user add {team} --prefix {team}/ --save {team}.context")).await.succeeds();
    }
    for limit in ["flood --write-rate 64KiB", "fill --bytes 1MiB", "leak --bytes 16KiB"] {
        site.as_root(&format!("role limit {limit}")).await.succeeds();
    }
    site
}

#[tokio::test]
#[ignore = "slow"]
async fn a_quiet_team_keeps_its_watches_and_its_lock() {
    let site = start_with_teams().await;
    let connect = async |team| join_all((0..3).map(|at| site.grpc(team, at))).await;
    let (quiet, flood, fill, leak) =
        tokio::join!(connect("quiet"), connect("flood"), connect("fill"), connect("leak"));
    let mut watches = Vec::from_iter(
        join_all(quiet.iter().map(|node| watch(node, "quiet/key", 1))).await.into_iter().flatten(),
    );
    // The quiet team has the largest single connection.
    let mut idle = watch(&quiet[0], "quiet/idle", 2000).await.unwrap();
    let request = LockRequest { name: "quiet/lock".into(), lease: requests::grant(&quiet[0]).await.unwrap() };
    let lock: LockResponse = quiet[0].call("v3lockpb.Lock/Lock", &request).await.unwrap();

    let (is_done, keys) = (&Cell::new(false), &Cell::new(0));
    let counts @ [rounds, floods, fills, leases] = &[0; 4].map(Cell::new);
    let put =
        async |node: &Grpc, key| node.call::<_, PutResponse>(PUT, &requests::put(key, vec![0; 20_000])).await;
    let misbehave_at = async |at: usize| {
        tokio::join!(
            misbehave("flood", floods, is_done, async || put(&flood[at], "flood/key".into()).await),
            misbehave("fill", fills, is_done, async || put(
                &fill[at],
                requests::key("fill/", keys.replace(keys.get() + 1))
            )
            .await),
            misbehave("leak", leases, is_done, async || leak[at]
                .call::<_, LeaseGrantResponse>(GRANT, &LONG_LEASE)
                .await),
        )
    };
    let disturb = async {
        let mut leaked = Vec::new();
        while let Some(stream) = watch(&site.grpc("leak", 0).await, "leak/key", 500).await {
            leaked.push(stream);
        }
        for _ in 0..3 {
            site.as_root("leader move").await.succeeds();
            let before = counts.each_ref().map(Cell::get);
            let have_risen = || counts.iter().zip(before).all(|(count, before)| count.get() > before + 10);
            eventually("each team's calls under the new leader", async || have_risen().then_some(())).await;
            leaked.extend(watch(&site.grpc("leak", 0).await, "leak/key", 500).await);
        }
        is_done.set(true);
    };
    tokio::join!(
        work_quietly(&quiet, &mut watches, rounds, is_done),
        join_all((0..3).map(misbehave_at)),
        disturb
    );

    let held: RangeResponse = quiet[1].call(RANGE, &requests::get(lock.key)).await.unwrap();
    assert_eq!((held.count, watches.len()), (1, 3));
    quiet[0].call::<_, PutResponse>(PUT, &requests::put("quiet/idle", "")).await.unwrap();
    for _ in 0..2000 {
        assert_eq!(timeout(WAIT_TIMEOUT, idle.next()).await.unwrap().unwrap().unwrap().events.len(), 1);
    }
    let usage = site.client("fill.context").role_usage().await.unwrap();
    assert!(usage[0].bytes < (1 << 20) + 4 * 21_000, "{usage:?}");
}
