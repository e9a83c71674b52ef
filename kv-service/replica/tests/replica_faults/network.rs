//! Relays the replicas' TCP connections, and holds their data back during a partition.
//!
//! As with TCP, held data arrives late if the partition ends soon, and the connection fails otherwise.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use kv_service_replica::{BoxStream, Connector};
use raft_net::connector::PeerConnector;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, duplex, split};
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};

use crate::addresses::free_addresses;
use crate::schedule::{Cut, REPLICAS};
use crate::tally::Tally;

/// The `TCP_USER_TIMEOUT` of the library's own connector.
const PEER_TIMEOUT: Duration = Duration::from_secs(3);

const BUFFER_BYTES: usize = 16 << 10;

#[derive(Clone, Copy, PartialEq)]
struct Link {
    from: usize,
    to: usize,
}

impl Link {
    const fn reversed(self) -> Self {
        Self { from: self.to, to: self.from }
    }
}

pub(crate) struct Network {
    /// The replica that has or had each address.
    owners: Mutex<BTreeMap<String, usize>>,
    /// Lists a link once for each partition that cuts it.
    cut_links: watch::Sender<Vec<Link>>,
    reset: Notify,
    tally: Arc<Tally>,
}

impl Network {
    pub(crate) fn new(tally: Arc<Tally>) -> Arc<Self> {
        let cut_links = watch::Sender::default();
        Arc::new(Self { owners: Mutex::default(), cut_links, reset: Notify::new(), tally })
    }

    pub(crate) fn new_address(&self, replica: usize) -> String {
        let address = free_addresses(1).remove(0);
        self.owners.lock().expect("no panic holds the lock").insert(address.clone(), replica);
        address
    }

    pub(crate) fn connector(self: &Arc<Self>, replica: usize) -> impl Connector {
        Relay { network: Arc::clone(self), replica }
    }

    pub(crate) async fn partition(&self, replica: usize, cut: Cut, lasts: Duration) {
        let outgoing = (1..REPLICAS).map(|step| Link { from: replica, to: (replica + step) % REPLICAS });
        let links: Vec<_> = match cut {
            Cut::All => outgoing.flat_map(|link| [link, link.reversed()]).collect(),
            Cut::Incoming => outgoing.map(Link::reversed).collect(),
            Cut::Outgoing => outgoing.collect(),
            Cut::Neighbours => outgoing.take(2).flat_map(|link| [link, link.reversed()]).collect(),
        };
        self.cut_links.send_modify(|all| all.extend(&links));
        sleep(lasts).await;
        self.cut_links.send_modify(|all| {
            for link in links {
                all.remove(all.iter().position(|other| *other == link).expect("the link is cut"));
            }
        });
    }

    pub(crate) fn reset_connections(&self) {
        self.reset.notify_waiters();
    }

    async fn wait_until_open(&self, link: Link) -> io::Result<()> {
        let mut cut_links = self.cut_links.subscribe();
        if !cut_links.borrow().contains(&link) {
            return Ok(());
        }
        if cut_links.borrow().contains(&link.reversed()) {
            self.tally.count("transmissions held by a partition");
        } else {
            self.tally.count("transmissions held by a one-way partition");
        }
        drop(timeout(PEER_TIMEOUT, cut_links.wait_for(|links| !links.contains(&link))).await?);
        Ok(())
    }

    async fn copy(
        &self,
        link: Link,
        mut reader: impl AsyncRead + Unpin,
        mut writer: impl AsyncWrite + Unpin,
    ) -> io::Result<()> {
        let mut buffer = vec![0; BUFFER_BYTES];
        loop {
            let length = reader.read(&mut buffer).await?;
            self.wait_until_open(link).await?;
            if length == 0 {
                return writer.shutdown().await;
            }
            writer.write_all(&buffer[..length]).await?;
        }
    }
}

struct Relay {
    network: Arc<Network>,
    replica: usize,
}

#[async_trait]
impl Connector for Relay {
    async fn connect(&self, address: &str) -> io::Result<BoxStream> {
        let network = Arc::clone(&self.network);
        let owner = network.owners.lock().expect("no panic holds the lock").get(address).copied();
        let link = Link { from: self.replica, to: owner.expect("replicas dial only each other") };
        network.wait_until_open(link).await?;
        network.wait_until_open(link.reversed()).await?;
        let (from_peer, to_peer) = split(PeerConnector.connect(address).await?);
        let (stream, relayed) = duplex(BUFFER_BYTES);
        let (from_caller, to_caller) = split(relayed);
        tokio::spawn(async move {
            let up = network.copy(link, from_caller, to_peer);
            let down = network.copy(link.reversed(), from_peer, to_caller);
            tokio::select! {
                _ = async { tokio::try_join!(up, down) } => {}
                () = network.reset.notified() => network.tally.count("connections reset"),
            }
        });
        Ok(Box::new(stream))
    }
}
