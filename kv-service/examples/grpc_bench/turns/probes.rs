//! Lightweight clients (*probes*) that record their worst latency while a node runs an expensive operation.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures_util::future::try_join_all;
use kv_client::etcd::etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse, RangeRequest};
use kv_client::grpc::{Call, Grpc};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use crate::cluster::connect;
use crate::testkit::requests::{KEEP_ALIVE, PUT, RANGE, get, grant, put};

const KEY: &str = "/probe";

/// The time between two calls of a probe.
const PAUSE: Duration = Duration::from_millis(5);

/// The time after which a probe no longer retries a failed call.
const PATIENCE: Duration = Duration::from_mins(1);

pub(super) struct Probes {
    /// Dropping it ends the probes.
    running: watch::Receiver<()>,
    tasks: Vec<JoinHandle<Result<Duration>>>,
}

#[derive(Clone, Copy, Debug)]
enum Kind {
    Put,
    SerializableGet,
    Renewal(i64),
}

struct Probe {
    kind: Kind,
    address: String,
    /// The connection and the stream are `None` after an error.
    node: Option<Grpc>,
    renewals: Option<Call<LeaseKeepAliveRequest, LeaseKeepAliveResponse>>,
}

impl Probes {
    /// Returns when each probe has made one call on its own connection.
    pub(super) async fn start(runtime: &Handle, address: &str) -> Result<Self> {
        let lease = grant(&connect(address).await?).await?;
        let ((owner, running), mut tasks) = (watch::channel(()), Vec::new());
        for kind in [Kind::Put, Kind::SerializableGet, Kind::Renewal(lease)] {
            let mut probe = Probe { kind, address: address.to_owned(), node: None, renewals: None };
            let probe = runtime.spawn(async move { probe.call().await.map(|()| probe) }).await??;
            tasks.push(runtime.spawn(probe.run(owner.clone())));
        }
        Ok(Self { running, tasks })
    }

    /// Returns the longest wait of a put, of a serializable get and of a renewal.
    pub(super) async fn finish(self) -> Result<Vec<Duration>> {
        drop(self.running);
        try_join_all(self.tasks).await?.into_iter().collect()
    }
}

impl Probe {
    /// Returns the longest time from a first attempt to a success.
    async fn run(mut self, owner: watch::Sender<()>) -> Result<Duration> {
        let mut longest = Duration::ZERO;
        while !owner.is_closed() {
            let began = Instant::now();
            while let Err(error) = self.call().await {
                ensure!(
                    began.elapsed() < PATIENCE,
                    "the probe {:?} kept failing for {PATIENCE:?}: {error:#}",
                    self.kind
                );
                sleep(PAUSE).await;
            }
            longest = longest.max(began.elapsed());
            sleep(PAUSE).await;
        }
        Ok(longest)
    }

    async fn call(&mut self) -> Result<()> {
        let node = match self.node.take() {
            Some(node) => node,
            None => connect(&self.address).await?,
        };
        match self.kind {
            Kind::Put => node.call::<_, ()>(PUT, &put(KEY, "v")).await?,
            Kind::SerializableGet => {
                node.call::<_, ()>(RANGE, &RangeRequest { serializable: true, ..get(KEY) }).await?
            }
            Kind::Renewal(id) => {
                let mut stream = self.renewals.take().map_or_else(|| node.open(KEEP_ALIVE), Ok)?;
                stream.send(&LeaseKeepAliveRequest { id });
                let answer = stream.next().await?.context("the node closed the stream")?;
                ensure!(answer.ttl > 0, "the lease {id} expired");
                self.renewals = Some(stream);
            }
        }
        self.node = Some(node);
        Ok(())
    }
}
