//! Opens the data directory of a library replica, which `tests/fixtures/replicas/make.rs` wrote with a release.

use std::assert_matches;
use std::collections::BTreeMap;

use kv_service::replica::{
    Application, Consistency, ExtraOptions, Options, Replica, ReplicaBuilder, Simple, StartError,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::Fixture;
use crate::cluster::WAIT_TIMEOUT;

/// The address in the fixture's configuration. No other test uses this host.
const ADDRESS: &str = "127.0.61.9:7201";

/// The fixture was written with `u64` balances.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Bank<T> {
    balances: BTreeMap<String, T>,
}

#[derive(Serialize, Deserialize)]
enum Command<T> {
    Set { account: String, balance: T },
    Close(String),
}

impl<T: Clone + Serialize + DeserializeOwned + Send + Sync + 'static> Application for Bank<T> {
    type Command = Command<T>;
    type Reply = Option<T>;

    fn apply(&mut self, command: Command<T>) -> Option<T> {
        match command {
            Command::Set { account, balance } => self.balances.insert(account, balance),
            Command::Close(account) => self.balances.remove(&account),
        }
    }
}

async fn start<A: Application + Default>(fixture: &Fixture) -> Result<Replica<Simple<A>>, StartError> {
    let options = Options::new(fixture.dir.path(), ADDRESS.parse().expect("an address"), [ADDRESS]);
    let mut extra = ExtraOptions::default();
    extra.timeout = WAIT_TIMEOUT;
    extra.log.segment_bytes = 1 << 20;
    let mut builder = ReplicaBuilder::new(options);
    builder.extra = extra;
    builder.start(A::default()).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_directory_of_a_release_opens_only_with_its_recorded_types() {
    let fixture = Fixture::unpack("replicas/f00a2b5b.tar.gz");
    let refusal = start::<Bank<i64>>(&fixture).await.err().unwrap();
    assert_matches!(refusal, StartError::ChangedTypes { .. });

    let replica = start::<Bank<u64>>(&fixture).await.unwrap();
    let balances = replica.read(Consistency::Linearizable, |bank| bank.balances.clone()).await.unwrap();
    assert_eq!(balances, BTreeMap::from([("ann".to_owned(), 100), ("eve".to_owned(), 300)]));
    assert_eq!(replica.execute(&Command::Close("ann".to_owned())).await, Ok(Some(100)));
    replica.compared().await.unwrap();
    assert_eq!(replica.problem(), None);
    replica.stop().await.unwrap();
}
