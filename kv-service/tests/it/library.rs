//! Tests the library where it meets `kvctl`. Its other tests are in its own crate.

use kv_service::replica::{Application, Options, ReplicaBuilder, TlsFiles};
use serde::{Deserialize, Serialize};

use crate::encryption::Certificates;

#[derive(Clone, Default, Serialize, Deserialize)]
struct Counter(i64);

impl Application for Counter {
    type Command = i64;
    type Reply = i64;

    fn apply(&mut self, delta: i64) -> i64 {
        self.0 += delta;
        self.0
    }
}

#[tokio::test]
async fn replicas_accept_the_certificates_of_kvctl() {
    let dir = tempfile::tempdir().unwrap();
    let directory = dir.path().join("certificates");
    Certificates::new(directory.clone());
    let identity = Some((directory.join("node1.pem"), directory.join("node1-key.pem")));
    let files = TlsFiles { authority: directory.join("ca.pem"), identity };
    let addresses = crate::cluster::free_addresses(3);
    let mut replicas = Vec::new();
    for address in &addresses {
        let options = Options::new(dir.path().join(address), address.parse().unwrap(), &addresses);
        let mut builder = ReplicaBuilder::new(options);
        builder.extra.tls = Some(files.clone());
        builder.extra.timeout = crate::cluster::WAIT_TIMEOUT;
        builder.extra.log.segment_bytes = 1 << 20;
        replicas.push(builder.start(Counter::default()).await.unwrap());
    }
    for (replica, expected) in replicas.iter().zip(1..) {
        assert_eq!(replica.execute(&1).await, Ok(expected));
    }
}
