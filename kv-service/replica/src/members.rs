//! The membership API: lists, adds, removes and replaces members. Any replica accepts a change and forwards it to the
//! leader.

pub(super) mod address;
pub(super) mod removal;

use std::sync::Arc;

use bytes::Bytes;
use kv_service_node::bootstrap::{GREETING_TIMEOUT, Introduction, MAX_GREETING_TIMEOUT};
use kv_service_node::calls::forward::{Forwarded, Repeat};
use kv_service_node::calls::{Message, call_once};
use raft_core::configuration::{Configuration, Member, MemberRole};
use raft_core::error::ReadError;
use raft_core::node::{Consistency, Observation};
use raft_core::state_machine::StateMachine;
use raft_core::types::NodeId;
use raft_net::{Dialer, Local};
use tokio::time::{Instant, timeout_at};

use super::protocol::{Change, NewMember, Request};
use super::versions::Advertised;
use super::{Address, Replica, cluster_version, deadline};

/// Why a membership change did not complete.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum MemberError {
    /// This replica could not read the current membership. Nothing was changed.
    #[error("cannot read the member list: {0}; check that a majority of the replicas is running")]
    Unavailable(#[source] ReadError),
    /// The change was rejected and had no effect. The message gives the cause and the fix.
    #[error("members: nothing has changed: {0}")]
    Refused(String),
    /// The change may still take effect. Retrying is safe; a retry that names an already removed member is refused.
    #[error("members: no leader confirmed the change in time; check the member list, and retry")]
    Unknown,
    /// The named member was added, and becomes a voter automatically once it catches up.
    #[error(
        "members: {0} was added, but has not caught up yet; it will become a voter automatically when it catches \
         up"
    )]
    CatchingUp(String),
}

impl<M: StateMachine> Replica<M> {
    /// Returns the current members. The result reflects every membership change completed before the call. A
    /// replica that restarts at another address keeps its name, and is listed at the new address soon afterwards. The same
    /// holds for its [client address](super::ExtraOptions::client_address).
    ///
    /// # Errors
    /// [`MemberError::Unavailable`]
    pub async fn members(&self) -> Result<Vec<Member>, MemberError> {
        Ok(self.configuration().await?.members().to_vec())
    }

    /// Adds the replica running at `address`, and returns once it is a voter. Start the new replica first, with an empty
    /// directory and a replica list that omits its own address.
    ///
    /// # Errors
    /// [`MemberError`] states whether the members may have changed.
    pub async fn add_member(&self, address: &str) -> Result<(), MemberError> {
        let members = self.configuration().await?;
        self.put_member(&members, None, address, MemberRole::Voter).await
    }

    /// Like [`add_member`](Self::add_member), but adds a non-voting learner and returns without waiting for it to catch
    /// up. A learner serves commands and reads but never delays a commit. Call `add_member` to promote it.
    ///
    /// # Errors
    /// [`MemberError`] states whether the members may have changed.
    pub async fn add_learner(&self, address: &str) -> Result<(), MemberError> {
        let members = self.configuration().await?;
        self.put_member(&members, None, address, MemberRole::Learner).await
    }

    /// Replaces the member `name` with the replica running at `address`. Use this after a member loses its data
    /// directory, because a replica with an empty directory is a new node even if it reuses the name and address. If the
    /// old member was a learner, so is its replacement. `name` works as in [`remove_member`](Self::remove_member).
    ///
    /// # Errors
    /// [`MemberError`] states whether the members may have changed.
    pub async fn replace_member(&self, name: &str, address: &str) -> Result<(), MemberError> {
        let members = self.configuration().await?;
        let old = id_of(&members, name)?;
        let is_learner = members.member(old).is_some_and(|member| member.role == MemberRole::Learner);
        let target_role = if is_learner { MemberRole::Learner } else { MemberRole::Voter };
        self.put_member(&members, Some(old), address, target_role).await
    }

    /// Removes the member with this name or node id. The leader rejects the removal unless it has heard from a majority of
    /// the remaining voters within the election timeout. Stop the removed replica afterwards.
    ///
    /// A member's name defaults to its first address, and stays when it moves. If another member has since taken that
    /// address, the name is refused as ambiguous.
    ///
    /// # Errors
    /// [`MemberError`] states whether the members may have changed.
    pub async fn remove_member(&self, name: &str) -> Result<(), MemberError> {
        let id = id_of(&*self.configuration().await?, name)?;
        self.change(Change { remove: Some(id), add: None }, MemberRole::Voter).await
    }

    async fn configuration(&self) -> Result<Arc<Configuration>, MemberError> {
        self.proposer.read(Consistency::Linearizable, |_, _| ()).await.map_err(MemberError::Unavailable)?;
        let configuration = self.node().observe().borrow().configuration.clone();
        configuration.ok_or(MemberError::Unavailable(ReadError::StateLost))
    }

    async fn put_member(
        &self,
        members: &Configuration,
        old: Option<NodeId>,
        address: &str,
        target_role: MemberRole,
    ) -> Result<(), MemberError> {
        let examined = self.exit.unless_stopped(deadline::limit(self.examine_new_member(address))).await;
        let Some(examined) = examined.map_err(MemberError::Unavailable)? else {
            let reason = format!(
                "timed out while checking the replica at {address}, so nothing has changed: make sure that it runs, and \
                 try again with a longer timeout"
            );
            return Err(MemberError::Refused(reason));
        };
        let (new, current) = examined?;
        let (id, name) = (new.id, new.name.clone());
        if let Some(other) =
            members.member_named(&name).filter(|other| other.id != id && Some(other.id) != old)
        {
            return Err(MemberError::Refused(explain_name_conflict(other, &new)));
        }
        if target_role == MemberRole::Learner && current.quorum().contains(id) {
            return Err(MemberError::Refused(format!(
                "cannot add a learner: {name} is a voter; remove it first"
            )));
        }
        self.change(Change { remove: old.filter(|old| *old != id), add: Some(new) }, target_role).await?;
        if target_role == MemberRole::Learner {
            return Ok(());
        }
        let is_promoted = |observation: &Observation| {
            let member = observation.configuration.as_ref().and_then(|members| members.member(id));
            observation.configuration_committed
                && member.is_some_and(|member| member.role == MemberRole::Voter)
        };
        let mut observed = self.node().observe();
        // Do not wait if this replica replaced itself, because a removed member receives no more updates.
        let is_voter = old == Some(self.local.node_id)
            || matches!(
                timeout_at(self.proposer.deadline(), observed.wait_for(is_promoted)).await,
                Ok(Ok(_))
            );
        is_voter.then_some(()).ok_or(MemberError::CatchingUp(name))
    }

    /// Checks that the replica at `address` can join. Returns it, and the configuration that it was checked against.
    async fn examine_new_member(
        &self,
        address: &str,
    ) -> Result<(NewMember, Arc<Configuration>), MemberError> {
        let mut new = self.identify_new_member(address).await?;
        // Reread the configuration: the version may have been raised while the new replica was starting.
        let current = self.configuration().await?;
        if current.cluster_version() > cluster_version::FIRST {
            self.check_version(address, &current).await?;
            // The peer handshake never reports a cluster version above 3. The check above has shown that the new
            // replica supports the cluster's current version, so record that version instead.
            new.newest_version = current.cluster_version();
        }
        self.check_types(address, &current).await?;
        Ok((new, current))
    }

    /// Sends a request to a replica that is not a member yet.
    async fn call_new_replica(&self, address: &str, request: Message) -> Result<Message, MemberError> {
        let stream =
            Dialer::new(&*self.connector, &self.local, MAX_GREETING_TIMEOUT).open_stream(address).await;
        let stream = stream
            .map_err(|cause| MemberError::Refused(format!("no replica answers at {address} ({cause})")))?;
        Ok(call_once(stream, &request, MAX_GREETING_TIMEOUT).await.unwrap_or_default())
    }

    /// Rejects the replica at `address` if its binary is too old for the cluster.
    async fn check_version(&self, address: &str, members: &Configuration) -> Result<(), MemberError> {
        let response = self.call_new_replica(address, Request::Version.encode(Bytes::new())).await?;
        let refusal = match Advertised::decode(&response.head) {
            Some(advertised) if advertised.cluster.newest < members.cluster_version() => Some(
                "the replica cannot read this cluster's compressed snapshots: build it with kv-service 0.1.11 or later"
                    .to_owned(),
            ),
            Some(advertised) => advertised.now.too_old_for(members),
            None => Some("the replica does not report its application version".to_owned()),
        };
        refusal.map_or(Ok(()), |reason| Err(MemberError::Refused(format!("at {address}, {reason}"))))
    }

    /// Rejects the replica at `address` if its types are incompatible with the cluster's data.
    async fn check_types(&self, address: &str, members: &Configuration) -> Result<(), MemberError> {
        if address == self.local.peer_address {
            return Ok(());
        }
        let request = Request::Shapes(self.local.node_id).encode(self.schemas.offer(Some(members)));
        let refusal =
            self.schemas.join_rejection(&self.call_new_replica(address, request).await?.tail, members);
        refusal.map_or(Ok(()), |reason| Err(MemberError::Refused(format!("at {address}, {reason}"))))
    }

    /// Asks the replica at `address` for its identity. Waits for a replica that is still starting.
    async fn identify_new_member(&self, address: &str) -> Result<NewMember, MemberError> {
        address.parse::<Address>().map_err(|error| MemberError::Refused(error.to_string()))?;
        let cluster_id = self.node().observe().borrow().cluster_id;
        let (local, deadline) = (Local { cluster_id, ..self.local.clone() }, self.proposer.deadline());
        let new = loop {
            let step_timeout = (deadline - Instant::now()).clamp(GREETING_TIMEOUT, MAX_GREETING_TIMEOUT);
            match Dialer::new(&*self.connector, &local, step_timeout).greet(address).await {
                Ok(greeting) => break Introduction::from_hello(&greeting.hello),
                Err(_) if Instant::now() < deadline => self.proposer.wait_to_retry().await,
                Err(cause) => {
                    return Err(MemberError::Refused(format!(
                        "no replica answers at {address} ({cause}); start the new replica first"
                    )));
                }
            }
        };
        if new.cluster_id.is_some_and(|theirs| Some(theirs) != cluster_id) {
            return Err(MemberError::Refused(format!(
                "the replica at {address} belongs to another cluster; start it with an empty directory, and with a list \
                 of replicas that does not contain its own address"
            )));
        }
        Ok(NewMember {
            id: new.id,
            name: new.name,
            address: new.peer_address,
            newest_version: new.newest_version,
            client_address: new.client_address,
        })
    }

    async fn change(&self, change: Change, target_role: MemberRole) -> Result<(), MemberError> {
        let _pass = self.proposer.gate.enter().ok_or(MemberError::Unavailable(ReadError::Stopped))?;
        let (forwarder, deadline) = (&self.proposer.forwarder, self.proposer.deadline());
        let request = match target_role {
            MemberRole::Learner => Request::ChangeLearner(change.clone()),
            _ => Request::ChangeMembers(change.clone()),
        };
        let client_address = change.add.as_ref().map(|new| new.client_address.clone());
        let request = request.encode(client_address.unwrap_or_default().into());
        loop {
            match forwarder.forward(request.clone(), Repeat::Allowed, deadline).await {
                Forwarded::Done(response, _) if response.head.is_empty() => return Ok(()),
                Forwarded::Done(response, _) => {
                    return Err(MemberError::Refused(String::from_utf8_lossy(&response.head).into_owned()));
                }
                Forwarded::BecameLeader => {
                    let performed = self.changer.perform(&change, target_role);
                    if let Ok(Some(result)) = timeout_at(deadline, performed).await {
                        return result.map_err(MemberError::Refused);
                    }
                    self.proposer.wait_to_retry().await;
                }
                Forwarded::NotApplied | Forwarded::Unknown => {
                    return Err(MemberError::Unknown);
                }
            }
        }
    }
}

/// Resolves a member's name or node id.
fn id_of(members: &Configuration, name: &str) -> Result<NodeId, MemberError> {
    let by_id = || members.member(name.parse().ok()?);
    let Some(named) = members.member_named(name).or_else(by_id) else {
        let names: Vec<_> = members.members().iter().map(|member| member.name.as_str()).collect();
        return Err(MemberError::Refused(format!(
            "no member has the name {name} (members: {})",
            names.join(", ")
        )));
    };
    let has_moved = named.peer_address != name;
    match members.members().iter().find(|other| has_moved && other.peer_address == name) {
        None => Ok(named.id),
        Some(other) => Err(MemberError::Refused(format!(
            "{name} is the name of member {}, which is now at {}, but also the address of member {}; pass one of these \
             node ids instead",
            named.id, named.peer_address, other.id
        ))),
    }
}

/// A member that has moved keeps its name, which by default is its old address. Replacing it could evict a healthy member.
fn explain_name_conflict(other: &Member, new: &NewMember) -> String {
    let Member { name, peer_address, .. } = other;
    if *peer_address == new.address {
        format!(
            "{name} is the name of another member; if that member has lost its data directory, use replace_member"
        )
    } else {
        format!(
            "{name} is the name of another member, at {peer_address}; set `Options::name` on the new replica, or use \
             replace_member if that member is gone for good"
        )
    }
}
