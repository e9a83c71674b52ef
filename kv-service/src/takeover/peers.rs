//! The peer protocol of a takeover: voters exchange progress reports, and one sends etcd's converted data to the rest.

use std::collections::BTreeMap;
use std::io::{self, BufWriter, ErrorKind, Write};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::anyhow;
use parking_lot::Mutex;
use raft_core::state_machine::StateMachine;
use raft_net::connector::{Accepted, BoxStream, Connector, Listener};
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::plan::{PeerStatus, Plan, Position, Report};
use super::source::Source;
use super::wire::{self, MAX_FRAME_BYTES, StateStream};
use super::{checks, on_dedicated_thread};
use crate::backup::etcd::directory::Member;
use crate::config::TakeoverConfig;
use crate::layout::{ETCD_DATABASE, MEMBER};
use crate::membership::token_statement;
use crate::memory::Allowance;
use crate::node::bootstrap::Introduction;
use crate::node::network::anonymous_identity;
use crate::store::{Footprint, Keep, Loaded, Store};

/// Timeout for resolving the address, connecting and exchanging the first messages.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// How long to wait for the source member to convert an empty database. The source sends nothing meanwhile, so only a
/// timeout reveals a connection that has died behind a proxy.
const MIN_CONVERSION_TIMEOUT: Duration = Duration::from_mins(15);

/// The slowest conversion that is expected, which extends the timeout for a large database.
const MIN_CONVERTED_BYTES_PER_SECOND: u64 = 4 << 20;

/// Connections beyond this limit wait in the listen backlog.
const MAX_CONNECTIONS: usize = 64;

const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

#[derive(Serialize, Deserialize)]
enum Request {
    /// The receiver responds with its own report.
    Report(Report),
    /// The receiver responds with an [`Offer`], followed by the state as of log index `through`.
    State { source: Position, through: u64 },
}

/// The size of the state, or the reason why the conversion failed.
type Offer = Result<Footprint, String>;

/// Serves the peer port.
pub(super) struct Server {
    source: Arc<Source>,
    local_report: watch::Receiver<Report>,
    /// The latest report received from each member.
    peer_reports: Mutex<BTreeMap<u64, Report>>,
    pub(super) report_changed: Notify,
}

impl Server {
    pub(super) fn new(source: Arc<Source>, local_report: watch::Receiver<Report>) -> Arc<Self> {
        Arc::new(Self { source, local_report, peer_reports: Mutex::default(), report_changed: Notify::new() })
    }

    pub(super) async fn run(self: Arc<Self>, listener: &mut dyn Listener) -> ! {
        let mut connections = JoinSet::new();
        loop {
            while connections.try_join_next().is_some() {}
            if connections.len() >= MAX_CONNECTIONS {
                connections.join_next().await;
            }
            match listener.accept().await {
                Ok(Accepted { stream, access, remote, .. }) if access.is_granted() => {
                    connections.spawn(Arc::clone(&self).serve(stream, remote));
                }
                Ok(_unauthorized) => {}
                Err(_) => sleep(ACCEPT_BACKOFF).await,
            }
        }
    }

    /// Handles one connection. Connections from etcd, or from members that have finished the takeover, use a different
    /// protocol and are closed.
    async fn serve(self: Arc<Self>, mut stream: BoxStream, remote: String) -> io::Result<()> {
        match timeout(REQUEST_TIMEOUT, wire::receive_first(&mut stream)).await?? {
            Request::Report(report) => {
                self.record_report(report);
                let local = self.local_report.borrow().clone();
                timeout(REQUEST_TIMEOUT, wire::send_first(&mut stream, &local)).await?
            }
            Request::State { source, through } if source == self.source.position => {
                tracing::info!("takeover: sending the data to {remote}");
                self.send_state(stream, through).await
            }
            Request::State { .. } => Ok(()),
        }
    }

    fn record_report(&self, report: Report) {
        let local = &self.source.position;
        let id = report.position.member_id;
        if report.position.cluster_id != local.cluster_id
            || local.members.iter().all(|member| member.id != id)
        {
            return;
        }
        let mut peer_reports = self.peer_reports.lock();
        if peer_reports.insert(id, report.clone()) != Some(report) {
            self.report_changed.notify_one();
        }
    }

    async fn send_state(&self, mut stream: BoxStream, through: u64) -> io::Result<()> {
        let source = Arc::clone(&self.source);
        let converted = on_dedicated_thread(move || source.convert(through).map(Loaded::from)).await;
        let offer: Offer =
            converted.as_ref().map(|loaded| loaded.summary.footprint).map_err(ToString::to_string);
        timeout(REQUEST_TIMEOUT, wire::send_first(&mut stream, &offer)).await??;
        let Ok(Loaded { store, .. }) = converted else { return Ok(()) };
        let stream = StateStream::new(stream);
        let send = move || {
            let mut out = BufWriter::with_capacity(MAX_FRAME_BYTES, stream);
            store.freeze().write_to(&mut out)?;
            out.flush()?;
            out.get_mut().finish()
        };
        on_dedicated_thread(send).await
    }
}

/// Sends this member's report to a voter, and returns the response.
pub(super) async fn exchange_reports(
    connector: &dyn Connector,
    member: &Member,
    local: &Report,
) -> PeerStatus {
    let Some(address) = member.address() else {
        return PeerStatus::Absent("it has no valid peer URL".to_owned());
    };
    let exchange = async {
        let mut stream = connector.connect(&address).await?;
        let exchanged = async {
            wire::send_first(&mut stream, &Request::Report(local.clone())).await?;
            wire::receive_first::<Report>(&mut stream).await
        };
        io::Result::Ok(exchanged.await.ok())
    };
    match timeout(REQUEST_TIMEOUT, exchange).await.unwrap_or_else(|_| Err(ErrorKind::TimedOut.into())) {
        Ok(Some(report)) => {
            let Position { cluster_id, member_id, .. } = report.position;
            if (cluster_id, member_id) == (local.position.cluster_id, member.id) {
                return PeerStatus::Report(report);
            }
            PeerStatus::Absent(format!(
                "member {member_id:x} of cluster {cluster_id:x} is listening at that address"
            ))
        }
        Ok(None) => probe(connector, &address, local).await,
        Err(error) => PeerStatus::Absent(error.to_string()),
    }
}

/// Probes a peer that does not speak the takeover protocol, to find out whether it has already finished the takeover.
/// Such a member includes the token that identifies its takeover plan in the ordinary peer handshake.
async fn probe(connector: &dyn Connector, address: &str, local: &Report) -> PeerStatus {
    let token = token_statement(local.prepared.as_deref());
    let has_token = |introduction: Introduction| {
        token.as_ref().is_some_and(|token| introduction.statements.contains(token))
    };
    match raft_net::greet(connector, address, &anonymous_identity(&local.position.name), REQUEST_TIMEOUT)
        .await
    {
        Ok(greeting) if has_token(Introduction::from_hello(&greeting.hello)) => PeerStatus::Switched,
        Ok(_) => PeerStatus::Absent("kvd is running there with different data".to_owned()),
        Err(_) => PeerStatus::Absent(
            "etcd still runs there, or another process at that address rejects this member's connections"
                .to_owned(),
        ),
    }
}

/// Why this member has not staged the plan's state.
#[derive(Debug, thiserror::Error)]
pub(super) enum PrepareError {
    /// The download failed, and can be retried.
    #[error(transparent)]
    Transfer(anyhow::Error),
    /// The takeover cannot continue.
    #[error(transparent)]
    Fatal(#[from] anyhow::Error),
}

/// Scales the timeout by this member's database, which holds about the same data as the source's.
fn conversion_timeout(dir: &Path) -> Duration {
    let bytes = dir.join(MEMBER).join(ETCD_DATABASE).metadata().map_or(0, |database| database.len());
    MIN_CONVERSION_TIMEOUT + Duration::from_secs(bytes / MIN_CONVERTED_BYTES_PER_SECOND)
}

/// Downloads the plan's state from the source member.
pub(super) async fn fetch_state(
    connector: &dyn Connector,
    plan: &Plan,
    settings: &TakeoverConfig,
) -> Result<Store, PrepareError> {
    let source = plan.source();
    let member = plan.members().iter().find(|member| member.id == source.member_id);
    let address = member.and_then(Member::address).unwrap_or_default();
    let conversion_timeout = conversion_timeout(&settings.dir);
    let request = async {
        let mut stream = timeout(REQUEST_TIMEOUT, connector.connect(&address)).await??;
        wire::send_first(&mut stream, &Request::State { source: source.clone(), through: plan.through })
            .await?;
        let offer: Offer = timeout(conversion_timeout, wire::receive_first(&mut stream)).await??;
        io::Result::Ok((offer.map_err(io::Error::other)?, stream))
    };
    let (footprint, stream) = request.await.map_err(|error| PrepareError::Transfer(error.into()))?;
    checks::resources(footprint, settings)?;
    let stream = StateStream::new(stream);
    let receive = move || {
        let allowance = Allowance::new(footprint.size());
        let loaded = Loaded::read(&mut allowance.meter(stream), Keep::Everything);
        allowance.check().map_err(anyhow::Error::from)?;
        loaded.map(|loaded| loaded.store).map_err(|error| PrepareError::Transfer(anyhow!("{error}")))
    };
    on_dedicated_thread(receive).await
}

#[cfg(test)]
mod tests {
    use std::fs::{self, File};

    use async_trait::async_trait;
    use tokio::io::duplex;

    use super::*;

    /// A source member whose conversion fails after an hour.
    struct SlowSource;

    #[async_trait]
    impl Connector for SlowSource {
        async fn connect(&self, _address: &str) -> io::Result<BoxStream> {
            let (ours, theirs) = duplex(4096);
            tokio::spawn(async move {
                let mut stream: BoxStream = Box::new(theirs);
                sleep(Duration::from_hours(1)).await;
                wire::send_first(&mut stream, &Offer::Err("the source has responded".to_owned())).await
            });
            Ok(Box::new(ours))
        }
    }

    async fn fetch_error(database_bytes: u64) -> String {
        let dir = tempfile::tempdir().unwrap();
        let database = dir.path().join(MEMBER).join(ETCD_DATABASE);
        fs::create_dir_all(database.parent().unwrap()).unwrap();
        File::create(database).unwrap().set_len(database_bytes).unwrap();
        let settings = TakeoverConfig {
            dir: dir.path().to_owned(),
            wal_dir: dir.path().to_owned(),
            name: "n2".to_owned(),
            client_address: String::new(),
            quota: u64::MAX,
            memory_limit: None,
            peer_urls: Vec::new(),
            log_segment_bytes: 0,
            discards_v2_keys: false,
            use_member_dir: false,
            force_new_cluster: false,
        };
        let position = serde_json::json!({
            "cluster_id": 1, "member_id": 1, "name": "n1", "applied": 1,
            "members": [], "tail": [], "is_contiguous": true,
        });
        let plan = Plan::new(vec![serde_json::from_value(position).unwrap()]).unwrap();
        fetch_state(&SlowSource, &plan, &settings).await.err().unwrap().to_string()
    }

    #[tokio::test(start_paused = true)]
    async fn the_wait_for_a_conversion_grows_with_the_database() {
        assert_eq!(fetch_error(20 << 30).await, "the source has responded");
        assert_eq!(fetch_error(1 << 20).await, "timed out");
    }
}
