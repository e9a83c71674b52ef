//! Kills nodes during a cluster's first start, while clients without a login try every protocol.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use kv_client::protocol::Consistency;
use kv_client::tls::{Tls, TlsConnector, TlsFiles};
use kv_client::{Connector, ReadOptions, TcpConnector};
use tokio::time::sleep;

use super::*;
use crate::cluster::env_number;
use crate::http::{exchange, request};

const ATTEMPT_TIME: Duration = Duration::from_millis(300);

/// Panics if a request succeeds. Counts the refusals in `refused`.
async fn intrude(connector: Arc<dyn Connector>, address: &str, refused: &std::cell::Cell<u64>) {
    let options =
        Options { deadline: ATTEMPT_TIME, exactly_once: false, endpoints_only: true, ..Options::default() };
    let client = Client::with_connector([address], options, Arc::clone(&connector)).unwrap();
    let local = client
        .clone()
        .with_reads(ReadOptions { consistency: Consistency::Serializable, ..ReadOptions::default() });
    let native = async {
        loop {
            assert!(client.status(address).await.is_err() && client.members().await.is_err());
            assert!(client.put("intruder", "1").await.is_err() && local.get("intruder").await.is_err());
            sleep(Duration::from_millis(5)).await;
        }
    };
    let put = br#"{"key":"aW50cnVkZXI="}"#;
    let requests = [
        request("POST", "/v3/kv/put", b"", put),
        request("POST", "/v3/auth/user/add", b"", br#"{"name":"root","password":"x"}"#),
        request("GET", "/metrics", b"", b""),
        request("GET", "/ui/cluster", b"", b""),
        request("GET", "/snapshot?allow_stale=true", b"", b""),
    ];
    let http = requests.iter().map(async |request| {
        loop {
            let response = exchange(&*connector, address, request, ATTEMPT_TIME).await;
            assert!(!response.starts_with("HTTP/1.1 2"), "{response}");
            refused.set(refused.get() + u64::from(!response.is_empty()));
            sleep(Duration::from_millis(30)).await;
        }
    });
    tokio::join!(native, join_all(http));
}

/// `KV_FIRST_STARTS` sets the number of clusters.
#[tokio::test]
#[ignore = "slow"]
async fn no_request_without_a_login_succeeds_during_a_first_start_with_kills() {
    for _ in 0..env_number("KV_FIRST_STARTS", 2) {
        let mut site = Site::init(3).await;
        let tls = Tls::load(TlsFiles { authority: site.path("prod/ca.pem"), identity: None }).unwrap();
        let connector: Arc<dyn Connector> = Arc::new(TlsConnector::new(TcpConnector, Arc::new(tls)));
        let addresses = Vec::from_iter(site.nodes.iter().map(|node| node.client.clone()));
        let refused = std::cell::Cell::new(0);
        let intruders =
            join_all(addresses.iter().map(|address| intrude(Arc::clone(&connector), address, &refused)));
        let operate = async {
            site.start_all("prod/kvd.toml");
            for _ in 0..4 {
                sleep(Duration::from_millis(rand::random_range(0..400))).await;
                let victims = Vec::from_iter((0..3).filter(|_| rand::random()));
                victims.iter().for_each(|at| site.nodes[*at].kill());
                victims.iter().for_each(|at| site.start_node(*at, "prod/kvd.toml"));
            }
            assert_eq!(site.client("prod/root.context").get("intruder").await.unwrap().value, None);
        };
        tokio::select! {
            () = operate => assert!(refused.get() > 0),
            _ = intruders => unreachable!(),
        }
    }
}
