use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use raft_net::connector::{BoxStream, Connector, MemoryNetwork};
use tokio::io::{copy_bidirectional, duplex};
use tokio::sync::watch;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum LinkState {
    #[default]
    Up,
    Frozen,
    Cut,
}

/// An in-memory network. A test can cut or freeze all connections to an address.
#[derive(Clone, Default)]
pub(crate) struct Wires {
    pub network: MemoryNetwork,
    addresses: Arc<Mutex<BTreeMap<String, watch::Sender<LinkState>>>>,
}

impl Wires {
    /// Breaks the connections to `address` and refuses new ones.
    pub(crate) fn cut(&self, address: &str) {
        self.set(address, LinkState::Cut);
    }

    /// Freezes all connections to `address`, including later ones. A frozen connection stays open, but
    /// transfers no more bytes.
    pub(crate) fn freeze(&self, address: &str) {
        self.set(address, LinkState::Frozen);
    }

    /// Allows new connections to `address`.
    pub(crate) fn repair(&self, address: &str) {
        self.set(address, LinkState::Up);
    }

    fn set(&self, address: &str, wire: LinkState) {
        self.addresses.lock().unwrap().entry(address.to_owned()).or_default().send_replace(wire);
    }
}

#[async_trait]
impl Connector for Wires {
    async fn connect(&self, address: &str) -> io::Result<BoxStream> {
        let wire = self.addresses.lock().unwrap().entry(address.to_owned()).or_default().subscribe();
        if *wire.borrow() == LinkState::Cut {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        let mut far = self.network.connect(address).await?;
        let (near, mut middle) = duplex(1024);
        tokio::spawn(async move {
            if *wire.borrow() == LinkState::Up {
                tokio::select! {
                    _ended = copy_bidirectional(&mut middle, &mut far) => return,
                    () = wait_for_state(wire.clone(), LinkState::Cut) => return,
                    () = wait_for_state(wire.clone(), LinkState::Frozen) => {}
                }
            }
            // A frozen connection cannot resume, because freezing drops the bytes in flight. Keep both ends
            // open until the test cuts the connection.
            wait_for_state(wire, LinkState::Cut).await;
            drop((middle, far));
        });
        Ok(Box::new(near))
    }
}

async fn wait_for_state(mut wire: watch::Receiver<LinkState>, state: LinkState) {
    let _network_gone = wire.wait_for(|&current| current == state).await.is_err();
}
