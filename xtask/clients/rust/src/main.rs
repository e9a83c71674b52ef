//! Tests each node through the Rust library etcd-client, which uses gRPC. KV_ENDPOINTS contains the client
//! addresses of the nodes.

use etcd_client::{
    Client, Compare, CompareOp, ConnectOptions, DeleteOptions, Error, EventType, GetOptions, PutOptions, Txn,
    TxnOp, TxnOpResponse, WatchOptions,
};

#[tokio::main]
async fn main() -> Result<(), Error> {
    let endpoints = std::env::var("KV_ENDPOINTS").expect("xtask sets this variable");
    let addresses: Vec<&str> = endpoints.split(',').collect();
    for address in &addresses {
        let options = ConnectOptions::new().with_require_leader(true);
        let mut client = Client::connect([address], Some(options)).await?;
        keys(&mut client).await?;
        watches(&mut client).await?;
        leases(&mut client).await?;
        election(&mut client).await?;
        assert_eq!(client.member_list().await?.members().len(), addresses.len());
        assert_ne!(client.status().await?.leader(), 0);
    }
    locks(&addresses).await
}

async fn keys(client: &mut Client) -> Result<(), Error> {
    client.delete("rs/", Some(DeleteOptions::new().with_prefix())).await?;
    client.put("rs/a", "1", None).await?;
    let success = vec![TxnOp::put("rs/b", "2", None), TxnOp::get("rs/a", None)];
    let txn = Txn::new().when([Compare::value("rs/a", CompareOp::Equal, "1")]).and_then(success);
    let done = client.txn(txn).await?;
    let [_, TxnOpResponse::Get(found)] = &done.op_responses()[..] else { panic!("{done:?}") };
    assert!(done.succeeded());
    assert_eq!(found.kvs()[0].value(), b"1");
    let all = client.get("rs/", Some(GetOptions::new().with_prefix().with_limit(1))).await?;
    assert_eq!((all.kvs().len(), all.count(), all.more()), (1, 2, true));
    Ok(())
}

async fn watches(client: &mut Client) -> Result<(), Error> {
    let created = client.put("rs/watched", "1", None).await?;
    let start = created.header().expect("a response has a header").revision();
    let options = WatchOptions::new().with_start_revision(start).with_prev_key();
    let mut watch = client.watch("rs/watched", Some(options)).await?;
    client.delete("rs/watched", None).await?;
    let mut events = Vec::new();
    while events.len() < 2 {
        let response = watch.message().await?.expect("the watch continues");
        assert!(!response.canceled(), "{response:?}");
        events.extend(response.events().to_vec());
    }
    assert_eq!(events[1].event_type(), EventType::Delete);
    assert_eq!(events[1].prev_kv().expect("the watch returns previous values").value(), b"1");
    watch.request_progress().await?;
    let progress = watch.message().await?.expect("the watch continues");
    assert!(
        progress.events().is_empty() && progress.header().is_some_and(|header| header.revision() > start)
    );
    Ok(())
}

async fn leases(client: &mut Client) -> Result<(), Error> {
    let lease = client.lease_grant(60, None).await?.id();
    client.put("rs/leased", "1", Some(PutOptions::new().with_lease(lease))).await?;
    let (mut keeper, mut answers) = client.lease_keep_alive(lease).await?;
    keeper.keep_alive().await?;
    assert_eq!(answers.message().await?.expect("the stream continues").ttl(), 60);
    client.lease_revoke(lease).await?;
    assert_eq!(client.get("rs/leased", None).await?.count(), 0);
    Ok(())
}

async fn election(client: &mut Client) -> Result<(), Error> {
    let lease = client.lease_grant(60, None).await?.id();
    let elected = client.campaign("rs-election", "me", lease).await?;
    assert!(elected.leader().is_some());
    let leader = client.leader("rs-election").await?;
    assert_eq!(leader.kv().expect("the election has a leader").value(), b"me");
    client.lease_revoke(lease).await?;
    Ok(())
}

/// Increments a counter from several tasks under a distributed lock.
async fn locks(addresses: &[&str]) -> Result<(), Error> {
    const TASKS: usize = 10;
    let mut client = Client::connect(addresses, None).await?;
    client.put("rs/number", "0", None).await?;
    let mut tasks = Vec::new();
    for address in addresses.iter().cycle().take(TASKS) {
        let mut client = Client::connect([address], None).await?;
        tasks.push(tokio::spawn(async move {
            let lock = client.lock("rs-lock", None).await?;
            let found = client.get("rs/number", None).await?;
            let number: usize = found.kvs()[0].value_str()?.parse().expect("the value is a number");
            client.put("rs/number", (number + 1).to_string(), None).await?;
            client.unlock(lock.key()).await?;
            Ok::<(), Error>(())
        }));
    }
    for task in tasks {
        task.await.expect("the task does not panic")?;
    }
    let found = client.get("rs/number", None).await?;
    assert_eq!(found.kvs()[0].value_str()?, TASKS.to_string());
    Ok(())
}
