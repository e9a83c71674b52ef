//! One simulated node: its disk, and its process while it runs.

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::io::{self, Read};
use std::mem;
use std::path::Path;
use std::rc::Rc;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::FutureExt;
use parking_lot::{Mutex, MutexGuard};
use raft_core::block::Block;
use raft_core::fs::Fs;
use raft_core::node::{Clock, NodeHandle};
use raft_core::snapshot::{ChunkSink, ChunkSource, SnapshotInfo, SnapshotMeta, SnapshotOffer, SnapshotView};
use raft_core::storage::{LogStore, ReadRequest, SnapshotStore, Write};
use raft_core::testing::SimFs;
use raft_core::testing::dice::Dice;
use raft_core::testing::sim_fs::PowerLoss;
use raft_core::types::{ClusterId, LogIndex, NodeId};
use raft_log::SegmentedLog;
use raft_snapshot::SnapshotFiles;
use tokio::sync::Notify;
use tokio::task::JoinHandle;

use super::ledger::{Ledger, require};
use super::machine::{Machine, TICK};
use super::network::Network;
use super::target::{SimClock, SimTarget};
use crate::backup::continuous::{BackupHost, OpenTarget};
use crate::config::{BackupConfig, Config};
use crate::daemon::{Daemon, Ports, RunError, StartError};
use crate::node::Host;
use crate::node::data_dir::{DataDirError, DataDirectory, LOG};
use crate::service::Service;
use crate::store::Store;
use crate::store::wall_clock::SystemClock;

pub(super) struct Node {
    number: usize,
    /// The configuration to use at the next startup.
    pub(super) config: Config,
    /// Whether the node is managed by the simulated operator. Such a node may belong to another cluster, so its entries
    /// are not passed to the ledger (the simulation's record of committed entries).
    pub(super) is_operated: bool,
    /// Whether the operator has powered the machine off.
    pub(super) is_off: bool,
    /// The error that the process exited with. Recorded only if `is_operated` is set.
    pub(super) failure: Option<RunError>,
    pub(super) fs: SimFs,
    /// The node id that the log was created with. Identifies the disk.
    disk_id: NodeId,
    /// The id that the node runs under. Tracked only with `etcd_membership`.
    pub(super) id: Option<NodeId>,
    /// Whether the node tried to rejoin after its disk was wiped, and the cluster refused to give it a member id.
    pub(super) is_refused: bool,
    process: Option<Process>,
    pub(super) is_paused: bool,
    pub(super) disk_hangs: bool,
    pub(super) stalls_jobs: bool,
    /// The mean duration of a blocking job, such as a bucket request.
    pub(super) job_time: Duration,
    pub(super) clock: SimClock,
    pub(super) target: SimTarget,
    started_at: Duration,
}

struct Process {
    machine: Machine,
    stores: Stores,
    handle: Rc<OnceCell<NodeHandle<Store>>>,
    service: Rc<OnceCell<Weak<Service>>>,
    stop: Rc<Notify>,
    main: JoinHandle<Result<(), RunError>>,
}

/// The log and snapshot stores, driven by the simulation instead of by background threads.
#[derive(Clone, Default)]
struct Stores(Arc<Mutex<Disk>>);

#[derive(Default)]
struct Disk {
    open: Option<(SegmentedLog<SimFs>, SnapshotFiles<SimFs>)>,
    /// The latest entry that the node wrote at each index. Kept until the ledger has applied that index.
    entries: BTreeMap<LogIndex, Block>,
    /// The blocks written since they were last taken. `None` until the first call that takes them.
    logged: Option<Vec<Block>>,
    has_work: bool,
    /// The number of snapshots that the node has begun to load since the last step.
    snapshot_loads: u64,
}

struct SimHost {
    fs: SimFs,
    stores: Stores,
    seed: u64,
    clock: SimClock,
    target: SimTarget,
}

/// Creates a disk with an initialized data directory, because the node would otherwise pick a random id.
fn new_disk(config: &Config, seed: u64, id: NodeId) -> SimFs {
    let fs = SimFs::new(seed);
    fs.create_dir_all(&config.dir).unwrap();
    raft_log::create(&config.dir.join(LOG), fs.clone(), &config.log, id).unwrap();
    fs.settle();
    fs
}

impl Node {
    pub(super) fn new(number: usize, mut config: Config, etcd_membership: bool, seed: u64) -> Self {
        let disk_id = NodeId::new(number as u64 + 1).unwrap();
        let (fs, (id, process, is_refused, is_paused, disk_hangs, stalls_jobs)) =
            (new_disk(&config, seed, disk_id), Default::default());
        config.membership.follows_etcd_rules = etcd_membership;
        Self {
            number,
            config,
            is_operated: false,
            is_off: false,
            failure: None,
            fs,
            disk_id,
            id,
            is_refused,
            process,
            is_paused,
            disk_hangs,
            stalls_jobs,
            job_time: Duration::ZERO,
            clock: SimClock::default(),
            target: SimTarget::default(),
            started_at: Duration::ZERO,
        }
    }

    /// Returns a node with the same name and advertised addresses, but different listen addresses.
    pub(super) fn duplicate(&self) -> Self {
        let mut config = Config { membership: Default::default(), backup: None, ..self.config.clone() };
        config.network.client_listen = "rival:1".parse().unwrap();
        config.network.peer_listen = "rival:2".parse().unwrap();
        Self::new(self.number, config, true, 0)
    }

    /// Returns a node that forms a separate single-node cluster, with the same settings but different addresses.
    pub(super) fn second_cluster(&self, seed: u64) -> Self {
        let mut config = self.config.clone();
        config.network.client_listen = "staging:1".parse().unwrap();
        config.network.peer_listen = "staging:2".parse().unwrap();
        config.network.client_address = config.network.client_listen.clone();
        config.network.peer_address = config.network.peer_listen.clone();
        config.network.join = vec![config.network.peer_listen.clone()];
        let mut node = Self::new(self.number, config, self.config.membership.follows_etcd_rules, seed);
        node.is_operated = true;
        node.clock = self.clock.fork();
        node.target = self.target.for_second_cluster();
        node
    }

    pub(super) fn uptime(&self, now: Duration) -> Duration {
        now - self.started_at
    }

    /// Replaces the disk with an empty one. The node then joins the existing cluster.
    pub(super) fn wipe(&mut self, seed: u64) {
        self.kill();
        (self.disk_id, self.id, self.is_refused) = (NodeId::new(seed).unwrap(), None, false);
        self.fs = new_disk(&self.config, seed, self.disk_id);
        self.config.network.join.retain(|address| *address != self.config.network.peer_address);
    }

    /// Returns a copy of the disk, for [`insert_disk`](Self::insert_disk). The copy is what a kill would leave behind,
    /// but the node keeps running.
    pub(super) fn copy_disk(&self) -> (SimFs, NodeId) {
        (self.fs.kill(), self.disk_id)
    }

    pub(super) fn insert_disk(&mut self, disk: (SimFs, NodeId)) {
        self.kill();
        (self.fs, self.disk_id) = disk;
    }

    /// The node id and cluster id stored in the data directory.
    pub(super) fn identity(&self) -> (NodeId, Option<ClusterId>) {
        DataDirectory::identify(&self.fs, &self.config.dir).unwrap().unwrap()
    }

    pub(super) const fn is_running(&self) -> bool {
        self.process.is_some()
    }

    /// Checks that this node's id was never used with a different disk.
    fn check_id(&mut self, ledger: &mut Ledger) {
        if !self.config.membership.follows_etcd_rules || self.id.is_some() || self.handle().is_none() {
            return;
        }
        let (id, _) = self.identity();
        let first = *ledger.replacement.disks.entry(id).or_insert(self.disk_id);
        require!(
            ledger,
            first == self.disk_id,
            "OneDiskPerId",
            "disks {first} and {} both ran as node {id}",
            self.disk_id
        );
        if id != self.disk_id {
            ledger.count("adopted ids");
        }
        self.id = Some(id);
    }

    pub(super) fn handle(&self) -> Option<&NodeHandle<Store>> {
        self.process.as_ref()?.handle.get()
    }

    /// The blocks that the node has written to its log since the last call.
    pub(super) fn take_logged(&self) -> Vec<Block> {
        let logged =
            self.process.as_ref().and_then(|process| process.stores.disk().logged.replace(Vec::new()));
        logged.unwrap_or_default()
    }

    fn service(&self) -> Option<Arc<Service>> {
        self.process.as_ref()?.service.get()?.upgrade()
    }

    /// Whether any request holds a permit or memory.
    pub(super) fn holds_resources(&self) -> bool {
        self.service().is_some_and(|service| service.holds_resources())
    }

    pub(super) fn has_caught_up(&self) -> bool {
        self.service().is_some_and(|service| service.health().current().has_caught_up)
    }

    /// Starts a new process, killing the previous one if it is still running.
    pub(super) fn start(&mut self, network: &Network, seed: u64, now: Duration) {
        self.kill();
        self.id = None;
        if self.is_off {
            return;
        }
        let config = self.config.clone();
        let stores = Stores::default();
        let log = raft_log::inspect(&config.dir.join(LOG), self.fs.clone()).unwrap();
        log.entries().flatten().flatten().for_each(|block| stores.disk().record(&block));
        let ports = Ports {
            client: network.listen(self.number, config.network.client_listen.to_string()),
            peer: network.listen(self.number, config.network.peer_listen.to_string()),
            network: crate::node::network::Network::from_connector(network.connector(self.number)),
            health: crate::service::Health::default(),
        };
        self.started_at = now;
        let machine = Machine::new(seed, now);
        let host = SimHost {
            fs: self.fs.clone(),
            stores: stores.clone(),
            seed,
            clock: self.clock.clone(),
            target: self.target.clone(),
        };
        let (handle, stop) = (Rc::<OnceCell<_>>::default(), Rc::<Notify>::default());
        let (started, stops) = (Rc::clone(&handle), Rc::clone(&stop));
        let service = Rc::<OnceCell<_>>::default();
        let started_service = Rc::clone(&service);
        let main = machine.spawn(async move {
            let daemon = Daemon::start(&host, config, ports, None, Default::default()).await?;
            started.get_or_init(|| daemon.node.clone());
            started_service.get_or_init(|| Arc::downgrade(&daemon.service));
            daemon.serve(stops.notified()).await
        });
        self.process = Some(Process { machine, stores, handle, service, stop, main });
    }

    /// Requests a clean shutdown, like SIGTERM.
    pub(super) fn stop(&self) {
        self.process.iter().for_each(|process| process.stop.notify_one());
    }

    pub(super) fn kill(&mut self) {
        self.fs = self.fs.kill();
        self.target.kill();
        self.process = None;
    }

    /// Simulates a power failure, interrupting any pending disk I/O.
    pub(super) fn lose_power(&mut self, dice: &mut Dice) {
        if let Some(process) = &self.process {
            self.fs.crash_during(self.fs.operations() + dice.below(4));
            process.stores.disk().run_io(true);
        }
        self.fs = self.fs.power_loss(PowerLoss::Torn(dice.next_u64()));
        self.target.kill();
        self.process = None;
    }

    /// Runs an admin request on the node.
    pub(super) fn spawn_admin(&self, request: impl AsyncFnOnce(NodeHandle<Store>) + 'static) {
        if let Some((process, handle)) = self.process.as_ref().zip(self.handle().cloned()) {
            process.machine.spawn(async move { request(handle).await });
        }
    }

    /// Runs the node until `now`, and passes the entries that it has applied to the ledger.
    pub(super) fn step(&mut self, now: Duration, dice: &mut Dice, ledger: &mut Ledger) {
        self.check_id(ledger);
        let Some(Process { machine, stores, handle, main, .. }) =
            self.process.as_mut().filter(|_| !self.is_paused)
        else {
            return;
        };
        let _span = tracing::info_span!("node", number = self.number, ?now).entered();
        if !self.disk_hangs && dice.chance(800) {
            stores.disk().run_io(dice.chance(100));
        }
        let job_ticks = (self.job_time.as_millis() / TICK.as_millis()) as u64;
        machine.has_slow_jobs = job_ticks > 0;
        machine.stalls_jobs = self.stalls_jobs || (machine.has_slow_jobs && dice.below(job_ticks) > 0);
        machine.run(now);
        let mut disk = stores.disk();
        while let Some(Ok(())) = handle
            .get()
            .filter(|_| !self.is_operated)
            .and_then(|handle| handle.wait_applied(ledger.next_index()).now_or_never())
        {
            ledger.commit(&disk.entries[&ledger.next_index()]);
        }
        while disk.entries.first_key_value().is_some_and(|(index, _)| *index < ledger.next_index()) {
            disk.entries.pop_first();
        }
        for _ in 0..mem::take(&mut disk.snapshot_loads) {
            ledger.snapshot_loads[self.number] += 1;
            disk.check_snapshot_format(ledger);
            if handle.get().is_some_and(|handle| handle.observe().borrow().leader.is_some()) {
                ledger.count("installed snapshots");
            }
        }
        drop(disk);
        if main.is_finished() {
            let exit = main.now_or_never().unwrap().unwrap();
            if self.is_operated {
                self.failure = exit.err();
                return self.kill();
            }
            let was_wiped = !self.config.network.join.contains(&self.config.network.peer_address);
            self.is_refused = was_wiped
                && matches!(&exit, Err(RunError::Start(error)) if matches!(**error, StartError::Join { .. }));
            if self.is_refused {
                ledger.count("refused claims");
            }
            require!(
                ledger,
                exit.is_ok() || self.is_refused,
                "NodeRuns",
                "node {} has failed: {exit:?}",
                self.number
            );
            self.kill();
        }
    }
}

impl Disk {
    fn record(&mut self, block: &Block) {
        let indexes = (block.first_index().0..=block.last_index().0).map(LogIndex);
        self.entries.extend(indexes.map(|index| (index, block.slice(index, index))));
    }

    /// Release 0.1.10 must be able to read a snapshot until the cluster version rises.
    fn check_snapshot_format(&self, ledger: &Ledger) {
        let Some((_, snapshots)) = &self.open else { return };
        let Some(SnapshotInfo { meta, length, .. }) = snapshots.latest() else { return };
        let version = meta.configuration.map_or(0, |members| members.cluster_version());
        require!(
            ledger,
            version >= crate::store::VERSION_8 || length > snapshots.uncompressed_bytes(),
            "FormatFollowsVersion",
            "a snapshot of cluster version {version} is compressed"
        );
    }

    /// Runs the queued disk I/O. If `run_background` is set, also runs non-urgent background work.
    fn run_io(&mut self, run_background: bool) {
        let Some((log, snapshots)) = &mut self.open else { return };
        if mem::take(&mut self.has_work) || run_background {
            self.has_work = log.step() | snapshots.step();
        }
        if run_background {
            log.prepare();
        }
    }
}

impl Stores {
    fn disk(&self) -> MutexGuard<'_, Disk> {
        self.0.lock()
    }

    fn with<R>(&self, call: impl FnOnce(&mut SegmentedLog<SimFs>, &mut SnapshotFiles<SimFs>) -> R) -> R {
        let mut disk = self.disk();
        disk.has_work = true;
        let (log, snapshots) = disk.open.as_mut().unwrap();
        call(log, snapshots)
    }
}

impl Host for SimHost {
    type Fs = SimFs;
    type Log = Stores;
    type Snapshots = Stores;

    fn lock(&self, dir: &Path) -> Result<DataDirectory<SimFs>, DataDirError> {
        DataDirectory::lock_on(self.fs.clone(), dir).map(DataDirectory::without_compression)
    }

    fn spawn_stores(
        &self,
        log: SegmentedLog<SimFs>,
        snapshots: SnapshotFiles<SimFs>,
    ) -> io::Result<(Stores, Stores)> {
        self.stores.disk().open = Some((log, snapshots));
        Ok((self.stores.clone(), self.stores.clone()))
    }

    fn clock(&self) -> Clock {
        Clock::of_runtime()
    }

    fn seed(&self) -> u64 {
        self.seed
    }
}

impl BackupHost for SimHost {
    fn system_clock(&self) -> SystemClock {
        let clock = self.clock.clone();
        Arc::new(move || clock.read())
    }

    fn target(&self, _settings: &BackupConfig) -> OpenTarget {
        let target = Arc::new(self.target.clone());
        Box::new(move || Ok(target.clone()))
    }
}

impl LogStore for Stores {
    fn submit(&mut self, write: Write) {
        write.append.iter().for_each(|block| self.disk().record(block));
        if let Some(logged) = &mut self.disk().logged {
            logged.extend(write.append.iter().cloned());
        }
        self.with(|log, _| log.submit(write));
    }

    fn read(&mut self, request: ReadRequest) {
        self.with(|log, _| log.read(request));
    }

    fn compact(&mut self, through: LogIndex) {
        self.with(|log, _| log.compact(through));
    }

    fn written_bytes(&self) -> u64 {
        self.with(|log, _| log.written_bytes())
    }
}

impl SnapshotStore for Stores {
    fn latest(&self) -> Option<SnapshotInfo> {
        self.with(|_, snapshots| snapshots.latest())
    }

    fn uncompressed_bytes(&self) -> u64 {
        self.with(|_, snapshots| snapshots.uncompressed_bytes())
    }

    fn create(&mut self, meta: SnapshotMeta, view: Box<dyn SnapshotView>) {
        self.with(|_, snapshots| snapshots.create(meta, view));
    }

    fn source(&self) -> Option<(SnapshotInfo, Box<dyn ChunkSource>)> {
        self.with(|_, snapshots| snapshots.source())
    }

    fn sink(&mut self, offer: &SnapshotOffer) -> Box<dyn ChunkSink> {
        self.with(|_, snapshots| snapshots.sink(offer))
    }

    fn publish(&mut self, info: SnapshotInfo) {
        self.with(|_, snapshots| snapshots.publish(info));
    }

    fn reader(&self) -> Option<(SnapshotMeta, Box<dyn Read + Send>)> {
        self.disk().snapshot_loads += 1;
        self.with(|_, snapshots| snapshots.reader())
    }

    fn fatal_error(&self) -> Option<raft_core::storage::StoreError> {
        self.with(|_, snapshots| snapshots.fatal_error())
    }
}
