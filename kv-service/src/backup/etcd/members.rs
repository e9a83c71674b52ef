//! Corrects the members in etcd's database from its Raft snapshot and its WAL.
//!
//! Before 3.5.20, etcd stores neither a promotion nor a new peer URL in its database, and an upgrade keeps the outdated
//! record. etcd itself reads the members from the v2 store in the newest `*.snap`, and from the later entries.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use prost::Message;
use serde::Deserialize;
use serde_json::Value;

use super::folder::Member;
use super::wal::{Log, MemberChange};

const REMOVE: i32 = 1;
const UPDATE: i32 = 2;

#[derive(Message)]
struct SnapFile {
    #[prost(uint32, tag = "1")]
    checksum: u32,
    #[prost(bytes = "vec", tag = "2")]
    snapshot: Vec<u8>,
}

#[derive(Message)]
struct RaftSnapshot {
    /// The v2 store, as JSON.
    #[prost(bytes = "vec", tag = "1")]
    store: Vec<u8>,
}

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

#[derive(Default)]
struct Membership {
    members: BTreeMap<u64, Attributes>,
    removed: BTreeSet<u64>,
}

/// Leaves the members as they are if the files do not continue each other. Adds none, because a setting can have made
/// etcd refuse an addition in its WAL.
pub(super) fn correct(members: &mut Vec<Member>, snap_dir: &Path, log: &Log) {
    let Some(known) = replay(snap_dir, log) else { return };
    members.retain(|member| !known.removed.contains(&member.id));
    for member in members {
        if let Some(Attributes { peer_urls: Some(urls), is_learner, .. }) = known.members.get(&member.id) {
            member.peer_urls.clone_from(urls);
            member.is_learner = *is_learner;
        }
    }
}

fn replay(snap_dir: &Path, log: &Log) -> Option<Membership> {
    let mut snapshots = BTreeMap::new();
    for path in snap_dir.read_dir().ok()?.flatten().map(|file| file.path()) {
        let index = path.file_name()?.to_str().and_then(|name| name.strip_suffix(".snap")?.split_once('-'));
        if let Some(index) = index.and_then(|(_term, index)| u64::from_str_radix(index, 16).ok()) {
            snapshots.insert(index, path);
        }
    }
    let (base, mut membership) = match snapshots.range(..=log.applied).next_back() {
        Some((index, path)) => (*index, read_snapshot(&fs::read(path).ok()?)?),
        None => (0, Membership::default()),
    };
    if base < log.applied && log.contiguous_from > base + 1 {
        return None;
    }
    for (_, change) in log.member_changes.iter().filter(|(index, _)| (base + 1..=log.applied).contains(index))
    {
        membership.apply(change);
    }
    Some(membership)
}

fn read_snapshot(bytes: &[u8]) -> Option<Membership> {
    let file = SnapFile::decode(bytes).ok().filter(|file| crc32c::crc32c(&file.snapshot) == file.checksum)?;
    let store: Value = serde_json::from_slice(&RaftSnapshot::decode(&file.snapshot[..]).ok()?.store).ok()?;
    let children = |directory: &str| {
        let found = store.pointer(&format!("/Root/Children/0/Children/{directory}/Children"));
        let named = found.and_then(Value::as_object).into_iter().flatten();
        named.filter_map(|(id, node)| Some((u64::from_str_radix(id, 16).ok()?, node)))
    };
    let attributes = |(id, node): (u64, &Value)| {
        let json = node.pointer("/Children/raftAttributes/Value")?.as_str()?;
        Some((id, serde_json::from_str(json).ok()?))
    };
    Some(Membership {
        members: children("members").map(attributes).collect::<Option<_>>()?,
        removed: children("removed_members").map(|(id, _)| id).collect(),
    })
}

impl Membership {
    /// The WAL also has the changes that etcd has refused when it applied them.
    fn apply(&mut self, change: &MemberChange) {
        let id = change.member;
        if change.kind == REMOVE {
            self.removed.extend(self.members.remove(&id).map(|_| id));
            return;
        }
        let Ok(given) = serde_json::from_slice::<Attributes>(&change.description) else { return };
        let mut used = self.members.values().flat_map(|member| member.peer_urls.iter().flatten());
        let has_used_url = used.any(|url| given.peer_urls.iter().flatten().any(|new| new == url));
        match self.members.get_mut(&id) {
            Some(member) if given.is_promotion => member.is_learner = false,
            Some(member) if change.kind == UPDATE && !has_used_url => member.peer_urls = given.peer_urls,
            None if change.kind != UPDATE
                && !given.is_promotion
                && !has_used_url
                && !self.removed.contains(&id) =>
            {
                self.members.insert(id, given);
            }
            _ => {}
        }
    }
}
