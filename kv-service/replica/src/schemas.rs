//! Detects incompatible changes to the application's command and state types. It compares their *shapes* (serialized
//! layouts, see `shape`) with those recorded in the data directory and those of the other members.
//!
//! The directory records the shapes that its data was written with. It also records each member's last known shapes, so
//! that commands can be checked against members that are down. The check never affects how the log is applied, so it is
//! not gated on a cluster version.

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use kv_service_node::calls::forward::Forwarder;
use kv_service_node::data_dir::{SideFiles, SmallFile};
use parking_lot::Mutex;
use raft_core::configuration::Configuration;
use raft_core::error::ProposeError;
use raft_core::node::NodeHandle;
use raft_core::state_machine::StateMachine;
use raft_core::types::NodeId;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout, timeout_at};

use super::comparison::sample::Sample;
use super::protocol::Request;
use super::records::RecordFile;
use super::shape::Shapes;
use super::versions;

/// Base timeout for exchanging shapes with a member. The first command after startup waits for this exchange.
const EXCHANGE_TIMEOUT: Duration = Duration::from_millis(500);

/// The delay before asking an unresponsive member again.
const RETRY_DELAY: Duration = Duration::from_secs(1);

const UPGRADE_ADVICE: &str = "raise `VERSION`, and convert the earlier types in `old_version`";

/// What this crate's own state machines reveal about the application inside them.
#[derive(Clone, Copy)]
pub(super) struct Reflection {
    /// Returns the shapes of an application version, or `None` if the binary does not support that version.
    pub(super) shapes: fn(u32) -> Option<Shapes>,
    /// Clones the given state machine's application, for a digest of the given version.
    pub(super) sample: fn(&dyn Any, u32) -> Option<Box<dyn Sample>>,
}

impl Reflection {
    pub(super) fn of(state_machine: &impl StateMachine) -> Option<Self> {
        state_machine.reflection()?.downcast_ref().copied()
    }

    pub(super) fn from_state_machine(state_machine: &impl StateMachine, check_types: bool) -> Option<Self> {
        let reflection = Self::of(state_machine)?;
        if check_types {
            return Some(reflection);
        }
        tracing::info!("type changes will not be detected, because `ExtraOptions::check_types` is off");
        // The replica still sends an empty set, so that the members forget the shapes of its previous binary.
        Some(Self { shapes: |_| None, ..reflection })
    }
}

pub(super) type ByVersion = BTreeMap<u32, Shapes>;

/// Field order is part of the file format.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Recorded {
    /// The shapes of each binary that has run in this directory, by its version.
    own: ByVersion,
    members: BTreeMap<NodeId, ByVersion>,
}

/// Records the shapes of the data in a restored directory.
pub(super) fn record_restored(files: &SideFiles, own: ByVersion) {
    files.store(SmallFile::Types, &Recorded { own, members: BTreeMap::new() });
}

/// A member whose shapes for some version differ from this binary's.
struct DifferingMember {
    id: NodeId,
    name: String,
    version: u32,
    shapes: Shapes,
    /// How the member would misread this binary's data. `None` if the shapes differ but are compatible.
    misread: Option<String>,
}

#[derive(Default)]
struct State {
    recorded: Recorded,
    /// This binary's shapes by version, traced on demand.
    traced: BTreeMap<u32, Option<Arc<Shapes>>>,
    differing: Vec<DifferingMember>,
    /// The cluster's application version.
    current: u32,
    /// Whether too few members have types compatible with this binary's to form a quorum.
    is_outvoted: bool,
    /// Members for which the unsupported-command warning has already been logged.
    reported: BTreeSet<NodeId>,
}

pub(super) struct Schemas {
    reflection: Option<Reflection>,
    binary_version: u32,
    file: RecordFile,
    state: Mutex<State>,
    /// Whether every member has been asked for its shapes at least once.
    is_exchanged: watch::Sender<bool>,
    /// Whether `differing` is empty.
    is_uniform: AtomicBool,
}

impl Schemas {
    pub(super) fn load(files: SideFiles, reflection: Option<Reflection>, binary_version: u32) -> Self {
        let file = RecordFile::new(files, SmallFile::Types);
        let state = Mutex::new(State { recorded: file.load().unwrap_or_default(), ..State::default() });
        Self {
            reflection,
            binary_version,
            file,
            state,
            is_exchanged: watch::Sender::new(reflection.is_none()),
            is_uniform: AtomicBool::new(true),
        }
    }

    fn local_shapes(&self, state: &mut State, version: u32) -> Option<Arc<Shapes>> {
        let trace = self.reflection?.shapes;
        state.traced.entry(version).or_insert_with(|| trace(version).map(Arc::new)).clone()
    }

    pub(super) fn local_shapes_for(&self, versions: impl IntoIterator<Item = u32>) -> ByVersion {
        let state = &mut self.state.lock();
        let shapes = |version| Some((version, Shapes::clone(&*self.local_shapes(state, version)?)));
        versions.into_iter().filter_map(shapes).collect()
    }

    /// Fails if the binary would misread the data in the directory. `snapshot` is the configuration in the latest
    /// snapshot, and `members` is the configuration at the end of the log.
    pub(super) async fn check_directory(
        &self,
        snapshot: Option<&Configuration>,
        members: Option<&Configuration>,
    ) -> Result<(), String> {
        for field in self.local_shapes_for([self.binary_version]).values().flat_map(Shapes::unknown_fields) {
            tracing::warn!(
                "the type check cannot inspect `{field}`, so it cannot detect new variants or other changes in or after \
                 that field: raise `VERSION` with each change"
            );
        }
        let mut has_current_data = false;
        if let Some(members) = members {
            let recorded = self.state.lock().recorded.own.clone();
            let highest = recorded.keys().next_back().copied().unwrap_or(self.binary_version);
            let first = snapshot.map_or(Some(1), versions::application_version).unwrap_or(highest);
            let last = versions::application_version(members).unwrap_or(highest);
            for (version, written) in recorded.iter().filter(|(version, _)| (first..=last).contains(version))
            {
                self.check_version(*version, written, members)?;
            }
            has_current_data = last >= self.binary_version;
        }
        // If data of this version exists, `run` records the shapes later, once the log has applied successfully.
        if !has_current_data {
            self.record_local_shapes().await;
        }
        Ok(())
    }

    /// Whether a state field changed between `String` and a byte string since the previous run.
    pub(super) fn has_retyped_text(&self) -> bool {
        let written = self.state.lock().recorded.own.get(&self.binary_version).cloned();
        let local = self.local_shapes_for([self.binary_version]).remove(&self.binary_version);
        written.zip(local).is_some_and(|(written, local)| written.state_changes(&local).has_retyped_text)
    }

    fn check_version(&self, version: u32, written: &Shapes, members: &Configuration) -> Result<(), String> {
        let state = &mut self.state.lock();
        let Some(local) = self.local_shapes(state, version) else { return Ok(()) };
        let changes = written.changes(&local);
        if let Some(misread) = changes.misread() {
            let remedy = if version == self.binary_version {
                UPGRADE_ADVICE
            } else {
                "use that version's original types in `old_version`"
            };
            return Err(format!(
                "this binary would misread the data of version {version}: {misread}. Roll back to the previous \
                 binary, or {remedy}. After a restore, check that the backup belongs to this application. If no stored \
                 data uses these types, remove {}",
                self.file.path().display()
            ));
        }
        if let Some(warnings) = changes.warnings() {
            tracing::warn!("the types of version {version} have changed since the last start: {warnings}");
        }
        if *written == *local {
            return Ok(());
        }
        // Assume that members whose shapes are unknown still run this replica's previous binary.
        for member in members.members() {
            state
                .recorded
                .members
                .entry(member.id)
                .or_default()
                .entry(version)
                .or_insert_with(|| written.clone());
        }
        Ok(())
    }

    async fn record_local_shapes(&self) {
        let Some(local) = self.local_shapes_for([self.binary_version]).remove(&self.binary_version) else {
            return;
        };
        let before = self.state.lock().recorded.own.insert(self.binary_version, local.clone());
        if before != Some(local) {
            self.file.store(|| self.state.lock().recorded.clone()).await;
        }
    }

    /// Encodes the shapes to send to peers (the *offer*), for the cluster's version and this binary's.
    pub(super) fn offer(&self, members: Option<&Configuration>) -> Bytes {
        let current = members.and_then(versions::application_version).unwrap_or(self.binary_version);
        encode(&self.local_shapes_for([current, self.binary_version]))
    }

    /// Responds to a peer's offer with the local shapes. `from` is the peer's id, if it is a member.
    pub(super) async fn handle_offer(
        &self,
        from: Option<NodeId>,
        offer: &[u8],
        forwarder: &Forwarder,
    ) -> Bytes {
        let theirs: ByVersion = postcard::from_bytes(offer).unwrap_or_default();
        let response = encode(&self.local_shapes_for(theirs.keys().copied()));
        if let Some(from) = from {
            self.record_member(from, theirs, forwarder).await;
        }
        response
    }

    /// Checks the shapes that a joining replica returned, and gives the reason to reject it, if any.
    pub(super) fn join_rejection(&self, response: &[u8], members: &Configuration) -> Option<String> {
        let version = versions::application_version(members).unwrap_or(self.binary_version);
        let theirs = postcard::from_bytes::<ByVersion>(response).ok()?.remove(&version)?;
        let state = &mut self.state.lock();
        let changes = self.local_shapes(state, version)?.changes(&theirs);
        let misread = changes
            .misread()
            .map(|misread| format!("would misread the data of version {version}: {misread}"));
        // The log may contain enum variants that the joining replica lacks, so reject it. The exception is when an
        // existing member has the same shapes, and so lacks those variants too.
        let removed =
            changes.removed().filter(|_| state.differing.iter().all(|other| other.shapes != theirs));
        let removed = removed.map(|removed| format!("is older than the binary on every member: {removed}"));
        misread.or(removed).map(|reason| format!("the binary {reason}"))
    }

    async fn record_member(&self, from: NodeId, theirs: ByVersion, forwarder: &Forwarder) {
        let before = self.state.lock().recorded.members.insert(from, theirs.clone());
        self.recompute_differences(forwarder);
        if before != Some(theirs) {
            self.file.store(|| self.state.lock().recorded.clone()).await;
        }
    }

    fn recompute_differences(&self, forwarder: &Forwarder) {
        let state = &mut *self.state.lock();
        let Some(members) = forwarder.observed.borrow().configuration.clone() else { return };
        let current = versions::application_version(&members).unwrap_or(self.binary_version);
        state.recorded.members.retain(|id, _| *id != forwarder.id && members.member(*id).is_some());
        let had_conflict = conflict(state, current).is_some();
        state.differing.clear();
        state.current = current;
        for (id, by_version) in state.recorded.members.clone() {
            for (version, shapes) in by_version.into_iter().filter(|(version, _)| *version >= current) {
                if let Some(local) = self.local_shapes(state, version).filter(|local| **local != shapes) {
                    let name = members.member(id).map(|member| member.name.clone()).unwrap_or_default();
                    let misread = local.changes(&shapes).misread();
                    state.differing.push(DifferingMember { id, name, version, shapes, misread });
                }
            }
        }
        let misreads = |id| {
            state
                .differing
                .iter()
                .any(|other| other.id == id && other.version == current && other.misread.is_some())
        };
        state.is_outvoted = !members.quorum().agrees(|id| !misreads(id));
        if let Some(conflict) = conflict(state, current).filter(|_| !had_conflict) {
            tracing::error!("{conflict}");
        }
        self.is_uniform.store(state.differing.is_empty(), Ordering::Relaxed);
    }

    /// Exchanges shapes with a member, and returns its id if it responds. If the response has no
    /// shapes, those already recorded for it are kept.
    async fn exchange(self: Arc<Self>, forwarder: Forwarder, id: NodeId) -> Option<NodeId> {
        let members = forwarder.observed.borrow().configuration.clone();
        let offer = self.offer(members.as_deref());
        let response =
            Request::Shapes(forwarder.id).send(offer, forwarder.clone(), id, EXCHANGE_TIMEOUT).await?;
        if let Ok(theirs) = postcard::from_bytes(&response.message.tail) {
            self.record_member(id, theirs, &forwarder).await;
        }
        Some(id)
    }

    /// Exchanges shapes with every member, and again whenever the cluster's version changes, until the node stops.
    pub(super) async fn run<M: StateMachine>(self: Arc<Self>, node: NodeHandle<M>, forwarder: Forwarder) {
        if self.reflection.is_some() {
            let record = async {
                let mut observed = node.observe();
                while node.read_index().await.is_err() {
                    timeout(RETRY_DELAY, observed.changed()).await.unwrap_or(Ok(())).ok()?;
                }
                // Record this binary's shapes only if they are compatible with the other members'. Passing
                // `check_directory` is not enough, because the directory may have had no shapes to compare with.
                self.wait_exchanged().await;
                if self.problem().is_none() {
                    self.record_local_shapes().await;
                }
                Some(())
            };
            tokio::join!(record, self.exchange_with_all(&forwarder));
        }
    }

    async fn exchange_with_all(self: &Arc<Self>, forwarder: &Forwarder) {
        let mut observed = forwarder.observed.clone();
        let mut responded = BTreeSet::new();
        loop {
            let members = observed
                .wait_for(|observation| observation.leader.is_some() && observation.configuration.is_some())
                .await;
            let Some(members) = members.ok().and_then(|observation| observation.configuration.clone()) else {
                break;
            };
            let version = versions::application_version(&members);
            let ids = members.members().iter().map(|member| member.id).filter(|id| *id != forwarder.id);
            let pending = ids.filter(|id| !responded.contains(&(*id, version)));
            let mut exchanges: JoinSet<_> =
                pending.map(|id| Arc::clone(self).exchange(forwarder.clone(), id)).collect();
            let mut is_complete = true;
            while let Some(id) = exchanges.join_next().await {
                match id {
                    Ok(Some(id)) => _ = responded.insert((id, version)),
                    _ => is_complete = false,
                }
            }
            self.recompute_differences(forwarder);
            self.is_exchanged.send_replace(true);
            let delay = if is_complete { Duration::from_hours(1) } else { RETRY_DELAY };
            if let Ok(Err(_stopped)) = timeout(delay, observed.changed()).await {
                break;
            }
        }
        self.is_exchanged.send_replace(true);
    }

    pub(super) async fn wait_exchanged(&self) {
        drop(self.is_exchanged.subscribe().wait_for(|is_exchanged| *is_exchanged).await);
    }

    /// Refuses an encoded command that a member cannot decode, or that the majority would misread.
    pub(super) async fn admit(
        self: &Arc<Self>,
        command: &[u8],
        version: u32,
        forwarder: &Forwarder,
        deadline: Instant,
    ) -> Result<(), ProposeError> {
        if !*self.is_exchanged.borrow() {
            _ = timeout_at(deadline, self.wait_exchanged()).await;
        }
        if self.is_uniform.load(Ordering::Relaxed) {
            return Ok(());
        }
        // Refresh a member's shapes once before rejecting the command, in case it was just upgraded.
        let mut refreshed = BTreeSet::new();
        while let Some((id, refusal)) = self.refusal(command, version) {
            if !refreshed.insert(id) {
                self.warn_unsupported(id);
                return Err(refusal);
            }
            _ = timeout_at(deadline, Arc::clone(self).exchange(forwarder.clone(), id)).await;
        }
        Ok(())
    }

    fn refusal(&self, command: &[u8], version: u32) -> Option<(NodeId, ProposeError)> {
        let state = &mut *self.state.lock();
        let local = self.local_shapes(state, version)?;
        state.differing.iter().filter(|other| other.version == version).find_map(|other| {
            match other.misread {
                Some(_) => state.is_outvoted.then_some((other.id, ProposeError::Misread)),
                // If the local shape rejects the command too, ignore the mismatch: a hand-written `Deserialize` can make
                // shapes inexact.
                None => (other.shapes.command.rejects(command) && !local.command.rejects(command))
                    .then_some((other.id, ProposeError::TooNew { version })),
            }
        })
    }

    fn warn_unsupported(&self, id: NodeId) {
        let state = &mut *self.state.lock();
        let other = state.differing.iter().find(|other| other.id == id && other.misread.is_none());
        if let Some(DifferingMember { name, .. }) = other.filter(|_| state.reported.insert(id)) {
            tracing::warn!(
                "refused a command that the binary on {name} does not support: upgrade or remove that member"
            );
        }
    }

    pub(super) fn problem(&self) -> Option<String> {
        let state = self.state.lock();
        conflict(&state, state.current)
    }

    /// Describes any type conflict at `version`. A conflict is harmless until the cluster moves to that version.
    pub(super) fn conflict(&self, version: u32) -> Option<String> {
        conflict(&self.state.lock(), version)
    }

    /// Prevents further writes, and wakes the calls that still wait for the first exchange.
    pub(super) async fn close(&self) {
        self.file.close().await;
        self.is_exchanged.send_replace(true);
    }
}

fn conflict(state: &State, version: u32) -> Option<String> {
    let DifferingMember { name, misread, .. } =
        state.differing.iter().find(|other| other.version == version && other.misread.is_some())?;
    Some(format!(
        "the binary on {name} uses different types for version {version} than this replica, so the two replicas \
         misread each other's data (on that member, {}). Run the same binary on both. If data was written with \
         the earlier types, {UPGRADE_ADVICE}",
        misread.as_ref()?
    ))
}

fn encode(shapes: &ByVersion) -> Bytes {
    postcard::to_vec(shapes).expect("serializing to memory cannot fail").into()
}
