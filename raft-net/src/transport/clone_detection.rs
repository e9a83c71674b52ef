//! Clone detection: decides which of two processes with the same node id is the real member, for example after a VM was
//! cloned. This module does no I/O; the `clone_probe` module sends the probes.
//!
//! A member's *recorded* address is the one in the cluster configuration. Its *place* is the address where it last
//! responded, initially the recorded address. When a new process uses the member's id from another address, this node
//! probes the place. If a different process with that id (the *original*) responds, the new process is a *copy* and is
//! refused; otherwise the member has moved. A copy that keeps connecting is *caught*: its address is blocked.
//!
//! Invariant (caught stays caught): a caught copy's address stays blocked until an operator assigns it to the member, or
//! the member's current data directory moves there (see `lineage`). Otherwise the copy would take over when the original
//! restarts.
//!
//! Invariant (fenced): a node that has been caught as a copy is *fenced*: it talks only to the members that caught it,
//! until one of them accepts it. Otherwise it could form a second quorum with members that were down when it was
//! caught.

use std::collections::BTreeMap;
use std::time::Duration;

use raft_core::configuration::Configuration;
use raft_core::types::NodeId;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::transport::handshake::Refusal;
use crate::transport::handshake::exchange::Incarnation;
use crate::transport::lineage::{Descent, Lineage};

/// How long a refused process must keep connecting before it is considered caught. A single hello proves nothing, because
/// it may be a delayed message from a process that just exited.
const CAUGHT_AFTER: Duration = Duration::from_millis(500);

/// The maximum number of copy addresses remembered per member. The oldest is evicted first.
const MAX_COPIES: usize = 16;

/// Clone detection state: which members have moved, and where clones were detected. Persist this value across restarts;
/// see [`ExtraOptions::places`](crate::ExtraOptions::places).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct KnownAddresses(BTreeMap<NodeId, Place>);

impl KnownAddresses {
    /// The address at which a member last responded, if that is not its address in the configuration.
    #[must_use]
    pub fn moved_address(&self, id: NodeId) -> Option<&str> {
        let place = self.0.get(&id)?;
        (place.current != place.recorded).then_some(&place.current)
    }

    /// Whether the configuration gives a member a new address, at which it has not responded yet.
    #[must_use]
    pub fn expects_move(&self, id: NodeId) -> bool {
        self.0.get(&id).is_some_and(|place| place.expects_move && place.current != place.recorded)
    }
}

/// What is persisted about one member. Field order is part of the on-disk format.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Place {
    /// The address in the configuration.
    recorded: String,
    /// The address at which the member last responded. Initially the recorded address.
    current: String,
    /// Whether `recorded` was set more recently than `current`, so the member may still be about to move there.
    expects_move: bool,
    /// The blocked addresses of this member's caught copies.
    copies: Vec<String>,
    /// Set if this member identified the local node as a copy. Holds the original's address, as the member reported it.
    own_original: Option<String>,
}

impl Place {
    /// Whether this value can be derived from the configuration alone.
    fn is_derivable(&self) -> bool {
        self.current == self.recorded && self.copies.is_empty() && self.own_original.is_none()
    }
}

/// A refused clone: a process that uses the id of a member that is, or was, running at another address.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RefusedCopy {
    /// The member.
    pub member: NodeId,
    /// The address of the copy.
    pub address: String,
    /// The address of the member.
    pub original: String,
    /// The time of the last refusal.
    pub at: Instant,
}

/// A process that claims a member's id.
#[derive(Clone, Debug)]
pub(super) struct Claim {
    pub(super) member: NodeId,
    /// A random number that identifies the process.
    pub(super) incarnation: Incarnation,
    /// The ancestry of the process's data directory.
    pub(super) descent: Option<Descent>,
    /// The announced address for an incoming connection, or the dialed address for an outgoing one.
    pub(super) address: String,
}

/// The process that responded to a probe of a member's last known address.
#[derive(Clone, Debug)]
pub(super) struct ProbeResponse {
    pub(super) incarnation: Option<Incarnation>,
    pub(super) descent: Option<Descent>,
    /// The address that it announces.
    pub(super) address: String,
}

/// Where to check whether the original process is still running.
pub(super) struct Probe {
    pub(super) address: String,
    /// The cached DNS result for `address`. A new lookup could be slow, or could already point to the suspected copy.
    pub(super) resolved: Option<String>,
}

/// A refused process, with the times of its first and latest refusal.
#[derive(Debug)]
struct Suspect {
    claim: Claim,
    since: Instant,
    at: Instant,
}

#[derive(Debug, Default)]
struct Member {
    place: Place,
    /// The process that last responded at `place.current`, and its resolved address.
    serving: Option<(Incarnation, String)>,
    /// The last refused process at each address.
    suspects: Vec<Suspect>,
}

/// Clone detection state for all members.
#[derive(Debug)]
pub(crate) struct PlaceRegistry {
    members: BTreeMap<NodeId, Member>,
    lineage: Lineage,
}

impl PlaceRegistry {
    pub(super) fn new(KnownAddresses(places): KnownAddresses, lineage: Lineage) -> Self {
        let members = places.into_iter().map(|(id, place)| (id, Member { place, ..Member::default() }));
        Self { members: members.collect(), lineage }
    }

    pub(super) fn lineage(&self) -> Lineage {
        self.lineage.clone()
    }

    pub(super) const fn local_descent(&self) -> Descent {
        self.lineage.descent()
    }

    /// The state to persist. Omits entries that can be derived from the configuration, so it is usually empty.
    pub(super) fn places(&self) -> KnownAddresses {
        let all = self.members.iter().map(|(id, member)| (*id, member.place.clone()));
        KnownAddresses(all.filter(|(_, place)| !place.is_derivable()).collect())
    }

    pub(super) fn set_configuration(&mut self, configuration: &Configuration) {
        self.members.retain(|id, _| configuration.member(*id).is_some());
        self.lineage.retain_originals(|id| configuration.member(id).is_some());
        for listed in configuration.members() {
            let place = &mut self.members.entry(listed.id).or_default().place;
            if place.current.is_empty() {
                place.current.clone_from(&listed.peer_address);
                place.recorded.clone_from(&listed.peer_address);
            } else if place.recorded != listed.peer_address {
                place.recorded.clone_from(&listed.peer_address);
                self.admit_recorded(listed.id);
            }
        }
    }

    /// Accepts the member's recorded address again, because an operator set or confirmed it.
    pub(super) fn admit_recorded(&mut self, id: NodeId) {
        let Some(Member { place, suspects, .. }) = self.members.get_mut(&id) else { return };
        place.expects_move = true;
        place.copies.retain(|address| *address != place.recorded);
        suspects.retain(|suspect| suspect.claim.address != place.recorded);
    }

    /// The member's last known address, if it differs from the recorded address.
    pub(super) fn moved_address(&self, id: NodeId) -> Option<&String> {
        let place = &self.members.get(&id)?.place;
        (place.current != place.recorded).then_some(&place.current)
    }

    /// The recorded addresses that members have moved away from, where an old machine could still restart.
    pub(super) fn vacated_addresses(&self) -> Vec<(NodeId, String)> {
        let places = self.members.iter().map(|(id, member)| (*id, &member.place));
        let vacated = places.filter(|(_, place)| place.current != place.recorded && !place.expects_move);
        vacated.map(|(id, place)| (id, place.recorded.clone())).collect()
    }

    /// Records that a process responded at `address` and passed the clone check.
    pub(super) fn record_reached(
        &mut self,
        id: NodeId,
        address: &str,
        serving: Option<(Incarnation, String)>,
    ) {
        let Some(member) = self.members.get_mut(&id) else { return };
        if member.place.current != address {
            address.clone_into(&mut member.place.current);
            member.place.expects_move = false;
        }
        member.place.copies.retain(|copy| copy != address);
        member.suspects.retain(|suspect| Some(suspect.claim.incarnation) != serving.as_ref().map(|it| it.0));
        member.serving = serving;
    }

    /// Records the member's current run (each start of a node is a numbered *run*), so that its data directory can
    /// later be told apart from a stale copy. The run is kept only while the member has caught copies.
    pub(super) fn record_run(&mut self, id: NodeId, descent: Option<Descent>) {
        let has_copies = self.members.get(&id).is_some_and(|member| !member.place.copies.is_empty());
        self.lineage.record_original(id, if has_copies { descent.map(|stated| stated.run) } else { None });
    }

    /// Records that member `by` identified this node as a copy, and returns `true` the first time. The report is
    /// trusted only if it comes from that member's last known address. A reporter at another address may be a copy
    /// itself, and would then mistake the real members for copies.
    pub(super) fn fence(&mut self, by: NodeId, address: &str, original: &str) -> bool {
        match self.members.get_mut(&by) {
            Some(Member { place, .. }) if place.current == address => {
                place.own_original.replace(original.to_owned()).is_none()
            }
            _ => false,
        }
    }

    /// Records that a member accepted this node. Returns whether that lifted the fence.
    pub(super) fn unfence(&mut self, by: NodeId) -> bool {
        let lifts_fence = self.has_caught_this_node(by);
        if lifts_fence {
            for member in self.members.values_mut() {
                member.place.own_original = None;
            }
            // Update the lineage, so that members that were offline also accept this node at their next handshake.
            self.lineage.replace_parent();
        }
        lifts_fence
    }

    /// The address of the original, if members have caught this node as a copy.
    pub(super) fn original_address(&self) -> Option<&String> {
        self.members.values().find_map(|member| member.place.own_original.as_ref())
    }

    /// Whether this node may communicate with `peer`. Enforces invariant `fenced`.
    pub(super) fn may_talk_to(&self, peer: NodeId) -> bool {
        self.original_address().is_none() || self.has_caught_this_node(peer)
    }

    /// If this node is fenced, returns the members that have not caught it yet, with their last known addresses.
    pub(super) fn unaware_members(&self) -> Vec<(NodeId, String)> {
        let unaware = self.members.iter().filter(|(id, _)| !self.may_talk_to(**id));
        unaware.map(|(id, member)| (*id, member.place.current.clone())).collect()
    }

    fn has_caught_this_node(&self, peer: NodeId) -> bool {
        self.members.get(&peer).is_some_and(|member| member.place.own_original.is_some())
    }

    /// Returns where to probe, or `None` if the claim needs no check. `connected` is the member's currently connected
    /// process.
    pub(super) fn probe(&self, claim: &Claim, connected: Option<Incarnation>) -> Option<Probe> {
        let Member { place, serving, .. } = self.members.get(&claim.member)?;
        let is_serving = serving.as_ref().is_some_and(|(incarnation, _)| *incarnation == claim.incarnation);
        if is_serving || connected == Some(claim.incarnation) {
            return None;
        }
        let has_restarted = claim.address == place.current && connected.is_none();
        if has_restarted || place.current.is_empty() {
            return None;
        }
        let resolved = serving.as_ref().map(|(_, resolved)| resolved.clone());
        Some(Probe { address: place.current.clone(), resolved })
    }

    /// Accepts or refuses a claim. `holder` is the process that responded to the [`probe`](Self::probe), if any.
    pub(super) fn check_claim(
        &mut self,
        claim: Claim,
        holder: Option<ProbeResponse>,
        now: Instant,
    ) -> Result<(), Refusal> {
        let Some(member) = self.members.get_mut(&claim.member) else { return Ok(()) };
        let is_copy = match &holder {
            Some(holder) => holder.incarnation != Some(claim.incarnation),
            // Enforces invariant `caught stays caught`.
            None => {
                member.place.copies.contains(&claim.address)
                    && !self.lineage.continues_original(claim.member, claim.descent)
            }
        };
        if !is_copy {
            return Ok(());
        }
        let address = claim.address.clone();
        let id = claim.member;
        let is_caught = member.record_refusal(claim, now) >= CAUGHT_AFTER;
        let place = &mut member.place;
        let is_expected = place.expects_move && address == place.recorded;
        // Never block the original's own address, which a copy may also announce.
        let is_shared =
            address == place.current || holder.as_ref().is_some_and(|holder| holder.address == address);
        if is_caught && !is_expected && !is_shared && !place.copies.contains(&address) {
            push_bounded(&mut place.copies, address.clone());
        }
        let is_lasting = place.copies.contains(&address);
        let original = place.current.clone();
        if let Some(holder) = holder {
            self.record_run(id, holder.descent);
        }
        Err(Refusal::Copy { address, original, is_lasting })
    }

    pub(super) fn refused_copies(&self) -> Vec<RefusedCopy> {
        let mut copies = Vec::new();
        for Member { place, suspects, .. } in self.members.values() {
            for Suspect { claim, since, at } in suspects {
                if *at - *since >= CAUGHT_AFTER || place.copies.contains(&claim.address) {
                    let address = claim.address.clone();
                    copies.push(RefusedCopy {
                        member: claim.member,
                        address,
                        original: place.current.clone(),
                        at: *at,
                    });
                }
            }
        }
        copies
    }
}

impl Member {
    /// Records a refusal. Returns the time since the first refusal of the same process.
    fn record_refusal(&mut self, claim: Claim, now: Instant) -> Duration {
        let known = self.suspects.iter().position(|suspect| suspect.claim.address == claim.address);
        let since = match known.map(|at| self.suspects.remove(at)) {
            Some(suspect) if suspect.claim.incarnation == claim.incarnation => suspect.since,
            _ => now,
        };
        push_bounded(&mut self.suspects, Suspect { claim, since, at: now });
        now - since
    }
}

fn push_bounded<T>(list: &mut Vec<T>, item: T) {
    if list.len() >= MAX_COPIES {
        list.remove(0);
    }
    list.push(item);
}

#[cfg(test)]
mod tests {
    use raft_core::configuration::{self, MemberRole};

    use super::*;

    const ID: NodeId = NodeId::new(1).unwrap();

    fn set_address(registry: &mut PlaceRegistry, address: &str) {
        let member = configuration::Member {
            id: ID,
            role: MemberRole::Voter,
            newest_version: 1,
            name: "n1".to_owned(),
            peer_address: address.to_owned(),
            client_address: address.to_owned(),
        };
        registry.set_configuration(&Configuration::new(1, vec![member]).unwrap());
    }

    fn member_at(address: &str) -> PlaceRegistry {
        let mut registry = PlaceRegistry::new(KnownAddresses::default(), Lineage::default());
        set_address(&mut registry, address);
        registry
    }

    /// Whether a process that connects twice from `address` is accepted. `holder` is the address announced by the
    /// process that responds to the probe, if any.
    fn admits(registry: &mut PlaceRegistry, address: &str, holder: Option<&str>) -> bool {
        let claim =
            Claim { member: ID, incarnation: Incarnation(2), descent: None, address: address.to_owned() };
        let holder = holder.map(|address| ProbeResponse {
            incarnation: Some(Incarnation(1)),
            descent: None,
            address: address.to_owned(),
        });
        let now = Instant::now();
        let first = registry.check_claim(claim.clone(), holder.clone(), now).is_ok();
        assert_eq!(registry.check_claim(claim, holder, now + CAUGHT_AFTER).is_ok(), first);
        first
    }

    #[test]
    fn a_caught_address_stays_refused_across_restarts_until_it_is_recorded() {
        let mut registry = member_at("a:1");
        assert_eq!(registry.places(), KnownAddresses::default());
        assert!(admits(&mut registry, "b:1", None), "a member can move");
        assert!(!admits(&mut registry, "b:1", Some("a:1")));
        let stored = postcard::to_vec(&registry.places()).unwrap();
        assert_eq!(stored, b"\x01\x01\x03a:1\x03a:1\x00\x01\x03b:1\x00", "the stored form must not change");

        let mut registry = PlaceRegistry::new(postcard::from_bytes(&stored).unwrap(), registry.lineage());
        set_address(&mut registry, "a:1");
        assert!(!admits(&mut registry, "b:1", None));
        assert!(admits(&mut registry, "c:1", None));
        set_address(&mut registry, "b:1");
        assert!(!admits(&mut registry, "b:1", Some("a:1")), "the original keeps its place while it runs");
        assert!(admits(&mut registry, "b:1", None));
    }

    #[test]
    fn the_old_machine_of_a_moved_member_is_a_copy_at_the_recorded_address() {
        let mut registry = member_at("a:1");
        registry.record_reached(ID, "b:1", None);
        assert_eq!(registry.vacated_addresses(), [(ID, "a:1".to_owned())]);
        assert!(!admits(&mut registry, "a:1", Some("b:1")));
        assert!(!admits(&mut registry, "a:1", None));
        registry.admit_recorded(ID);
        assert!(admits(&mut registry, "a:1", None));
    }

    #[test]
    fn the_current_directory_of_a_member_may_run_at_the_address_of_its_copy() {
        let mut original = Lineage::default();
        original.start_at("a:1");
        let descent_at_b = |mut directory: Lineage| {
            directory.start_at("b:1");
            Some(directory.descent())
        };
        let mut registry = member_at("a:1");
        assert!(!admits(&mut registry, "b:1", Some("a:1")));
        registry.record_run(ID, Some(original.descent()));
        let image = descent_at_b(original.clone());
        original.record_stop();
        let moved = descent_at_b(original);
        let mut admits = |descent, holder| {
            let claim = Claim { member: ID, incarnation: Incarnation(3), descent, address: "b:1".to_owned() };
            registry.check_claim(claim, holder, Instant::now()).is_ok()
        };
        assert!(!admits(image, None));
        assert!(admits(moved, None));
        let older_release = ProbeResponse { incarnation: None, descent: None, address: "a:1".to_owned() };
        assert!(!admits(moved, Some(older_release)));
        assert!(!admits(moved, None), "the original has run again");
    }

    #[test]
    fn a_caught_node_talks_only_to_the_members_that_have_caught_it() {
        let other = NodeId::new(2).unwrap();
        let mut registry = member_at("a:1");
        assert!(
            !registry.fence(ID, "b:1", "c:1"),
            "a report from a copy of the member must not fence this node"
        );
        assert!(registry.may_talk_to(other));
        assert!(registry.fence(ID, "a:1", "c:1"));

        let mut registry = PlaceRegistry::new(registry.places(), registry.lineage());
        assert!(registry.may_talk_to(ID));
        assert!(!registry.unfence(other));
        assert!(!registry.may_talk_to(other));
        assert_eq!(registry.local_descent(), Descent::default());
        assert!(registry.unfence(ID));
        assert_ne!(registry.local_descent(), Descent::default());
        assert!(registry.may_talk_to(other));
        assert_eq!(registry.places(), KnownAddresses::default());
    }

    #[test]
    fn an_address_is_not_blocked_after_one_hello_or_if_the_original_shares_it() {
        let mut registry = member_at("a:1");
        let claim =
            Claim { member: ID, incarnation: Incarnation(3), descent: None, address: "b:1".to_owned() };
        let holder = ProbeResponse { incarnation: None, descent: None, address: "a:1".to_owned() };
        assert!(registry.check_claim(claim, Some(holder), Instant::now()).is_err());
        assert_eq!(registry.refused_copies(), []);
        assert!(!admits(&mut registry, "a:1", Some("a:1")));
        assert!(!admits(&mut registry, "localhost:1", Some("localhost:1")));
        assert_eq!(registry.places(), KnownAddresses::default());
    }
}
