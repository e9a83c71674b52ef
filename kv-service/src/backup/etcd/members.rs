//! Corrects the member list in etcd's database, using etcd's Raft snapshot and WAL.
//!
//! Before 3.5.20, etcd did not write learner promotions or peer URL changes to its database, and the stale records
//! survive upgrades. A restore by etcd 3.4 also leaves the old members there. etcd itself instead reads the membership
//! from the v2 store in the newest `*.snap` file and from later WAL entries.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;
use serde_json::Value;

use super::directory::Member;
use super::v2_store::V2Store;
use super::wal::{Log, MemberChange};

// Values of etcd's `ConfChangeType`.
const REMOVE: i32 = 1;
const UPDATE: i32 = 2;

#[derive(Clone, Default, Deserialize)]
#[serde(default)]
struct Attributes {
    #[serde(rename = "peerURLs")]
    peer_urls: Option<Vec<String>>,
    #[serde(rename = "isLearner")]
    is_learner: bool,
    #[serde(rename = "isPromote")]
    is_promotion: bool,
}

/// The membership as of a log index.
#[derive(Clone)]
pub(super) struct Membership {
    index: u64,
    members: BTreeMap<u64, Attributes>,
    removed: BTreeSet<u64>,
}

impl Membership {
    /// Reads the membership from a snapshot. Returns `None` if there is a gap between the snapshot and the WAL.
    pub(super) fn from_snapshot(store: &V2Store, log: &Log) -> Option<Self> {
        if store.index < log.applied && log.contiguous_from > store.index + 1 {
            return None;
        }
        let children = |directory: &str| {
            let found = store.tree.pointer(&format!("/Root/Children/0/Children/{directory}/Children"));
            let named = found.and_then(Value::as_object).into_iter().flatten();
            named.filter_map(|(id, node)| Some((u64::from_str_radix(id, 16).ok()?, node)))
        };
        let attributes = |(id, node): (u64, &Value)| {
            let json = node.pointer("/Children/raftAttributes/Value")?.as_str()?;
            Some((id, serde_json::from_str(json).ok()?))
        };
        Some(Self {
            index: store.index,
            members: children("members").map(attributes).collect::<Option<_>>()?,
            removed: children("removed_members").map(|(id, _)| id).collect(),
        })
    }

    pub(super) fn as_of(&self, log: &Log, through: u64) -> Self {
        let mut later = Self { index: through, ..self.clone() };
        for (_, change) in
            log.member_changes.iter().filter(|(index, _)| (self.index + 1..=through).contains(index))
        {
            later.apply(change);
        }
        later
    }

    /// Updates or removes stale records in `members`. Never adds a member: even if the WAL has an entry that adds one,
    /// etcd may have rejected that entry because of its settings.
    ///
    /// etcd 3.4 applies membership changes without advancing the database's applied index, so promotions and URLs are
    /// taken from the whole WAL. An in-place migration verifies them once it knows which entries to keep.
    pub(super) fn correct(&self, members: &mut Vec<Member>, log: &Log) {
        let applied = self.as_of(log, log.applied);
        members.retain(|member| !applied.removed.contains(&member.id));
        let is_known = |id| {
            self.members.contains_key(&id) || log.member_changes.iter().any(|(_, change)| change.member == id)
        };
        if is_known(log.member_id) {
            members.retain(|member| is_known(member.id));
        }
        let newest = applied.as_of(log, u64::MAX);
        for member in members {
            let attributes = newest.members.get(&member.id).or_else(|| applied.members.get(&member.id));
            if let Some(Attributes { peer_urls: Some(urls), is_learner, .. }) = attributes {
                member.peer_urls.clone_from(urls);
                member.is_learner = *is_learner;
            }
        }
    }

    /// Whether the membership is exactly `voters`, with no learners.
    pub(super) fn has_only_voters(&self, voters: &[Member]) -> bool {
        let votes = |voter: &Member| self.members.get(&voter.id).is_some_and(|member| !member.is_learner);
        self.members.len() == voters.len() && voters.iter().all(votes)
    }

    /// Applies a change unless etcd would have rejected it. Rejected changes appear in the WAL too.
    fn apply(&mut self, change: &MemberChange) {
        let id = change.member;
        if change.kind == REMOVE {
            self.removed.extend(self.members.remove(&id).map(|_| id));
            return;
        }
        let Ok(requested) = serde_json::from_slice::<Attributes>(&change.description) else { return };
        let mut used = self.members.values().flat_map(|member| member.peer_urls.iter().flatten());
        let has_used_url = used.any(|url| requested.peer_urls.iter().flatten().any(|new| new == url));
        match self.members.get_mut(&id) {
            Some(member) if requested.is_promotion => member.is_learner = false,
            Some(member) if change.kind == UPDATE && !has_used_url => member.peer_urls = requested.peer_urls,
            None if change.kind != UPDATE
                && !requested.is_promotion
                && !has_used_url
                && !self.removed.contains(&id) =>
            {
                self.members.insert(id, requested);
            }
            _ => {}
        }
    }
}
