//! Tracks Kubernetes objects without keeping their values in memory, and decides the order in which to
//! restore them.

use std::collections::{BTreeMap, HashMap};
use std::hash::{DefaultHasher, Hasher};

use bytes::Bytes;
use kv_client::internal::undo::kubernetes::{Metadata, Owner};
use kv_client::internal::undo::{Action, Step};

pub(super) struct Object {
    pub(super) key: Bytes,
    pub(super) lease: u64,
    /// `None` if the key already has the right value.
    pub(super) action: Option<Action>,
    /// The key's current `mod_revision`, or 0 if it does not exist.
    pub(super) mod_revision: u64,
    /// `None` if the value is encrypted.
    pub(super) metadata: Option<Metadata>,
    /// Whether this is a deleted pod whose controller has kept running, and so has replaced it.
    pub(super) is_replaced: bool,
    create_revision: u64,
    digest: u64,
}

fn digest(value: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    hasher.write(value);
    hasher.finish()
}

impl Object {
    pub(super) fn from_step(step: &Step) -> Self {
        Self {
            key: step.key.clone(),
            lease: step.lease,
            action: Some(Action::Restore),
            mod_revision: 0,
            metadata: Metadata::of(&step.value),
            is_replaced: false,
            create_revision: step.create_revision,
            digest: digest(&step.value),
        }
    }

    pub(super) fn has_value(&self, value: &[u8]) -> bool {
        self.digest == digest(value)
    }

    /// Whether `value` has this object's UID. Returns `None` if encryption makes it impossible to tell.
    pub(super) fn has_same_uid(&self, value: &[u8]) -> Option<bool> {
        if self.has_value(value) {
            return Some(true);
        }
        Some(self.metadata.as_ref()?.uid == Metadata::of(value)?.uid)
    }

    /// Whether the object should persist once restored. Leased (Events), terminating and replaced objects do not.
    pub(super) fn should_persist(&self) -> bool {
        self.lease == 0 && !self.is_terminating() && !self.is_replaced
    }

    pub(super) fn is_terminating(&self) -> bool {
        self.metadata.as_ref().is_some_and(Metadata::is_terminating)
    }

    pub(super) fn owners(&self) -> impl Iterator<Item = &Owner> {
        self.metadata.iter().flat_map(|metadata| &metadata.owner_references)
    }

    pub(super) fn name(&self) -> &[u8] {
        self.key.rsplit(|byte| *byte == b'/').next().unwrap_or_default()
    }
}

/// Returns the indexes of `objects` in *waves*, each of which must be written before the next one starts.
/// Owners are in an earlier wave than their dependents, because the Kubernetes garbage collector deletes an
/// object whose owner is missing. Encrypted objects go as late as possible, since their owners are unknown.
/// Within a wave, older objects come first.
pub(super) fn write_order(objects: &[Object]) -> Vec<Vec<usize>> {
    let mut by_uid = HashMap::new();
    let mut encrypted_by_name = HashMap::<_, Vec<_>>::new();
    for (index, object) in objects.iter().enumerate() {
        match &object.metadata {
            Some(metadata) => _ = by_uid.insert(&metadata.uid, vec![index]),
            None => encrypted_by_name.entry(object.name()).or_default().push(index),
        }
    }
    let mut roots: Vec<_> = (0..objects.len()).collect();
    roots.sort_by_key(|index| (objects[*index].metadata.is_none(), objects[*index].create_revision));

    // Depth-first search; `is_visited` guards against ownership cycles.
    let mut waves = BTreeMap::<_, Vec<_>>::new();
    let mut depths = vec![0; objects.len()];
    let mut is_visited = vec![false; objects.len()];
    for root in roots {
        let mut path = if is_visited[root] { Vec::new() } else { vec![root] };
        while let Some(&index) = path.last() {
            is_visited[index] = true;
            let owners = objects[index].owners().filter_map(|owner| {
                by_uid.get(&owner.uid).or_else(|| encrypted_by_name.get(owner.name.as_bytes()))
            });
            let owners: Vec<_> = owners.flatten().copied().collect();
            if let Some(owner) = owners.iter().find(|owner| !is_visited[**owner]) {
                path.push(*owner);
                continue;
            }
            path.pop();
            depths[index] = owners.iter().map(|owner| depths[*owner] + 1).max().unwrap_or(0);
            let wave = if objects[root].metadata.is_none() { usize::MAX } else { depths[index] };
            waves.entry(wave).or_default().push(index);
        }
    }
    waves.into_values().collect()
}
