//! Builds the key browser's JSON pages (listings, history and values), limited to the keys that the user may read.

use kv_client::internal::browsing::{self as page, Binary, Kind, Number, PREVIEW_BYTES, Page};
use serde::Serialize;

use super::origin::Origin;
use super::undo::Offers;
use super::{Query, Read};
use crate::server::rpc::status::{Code, Status};
use crate::server::rpc::{Api, errors};
use crate::service::Use;
use crate::store::{ChangeFilter, Changes, Level, LevelEntry, Revision, Stats, Store, View};

/// The wire format: the public `Page` type, plus fields that only the key browser needs.
#[derive(Serialize)]
struct Served<T> {
    #[serde(flatten)]
    page: Page<T>,
    origin: Option<Origin>,
}

#[derive(Serialize)]
struct Listing {
    #[serde(flatten)]
    level: page::Level,
    /// Distinguishes missing permissions from deleted keys, since both produce an empty listing.
    denied: bool,
}

pub(super) struct Reader<'a> {
    api: &'a Api,
    store: &'a Store,
    view: View<'a>,
    is_stale: bool,
}

impl<'a> Reader<'a> {
    pub(super) fn new(api: &'a Api, store: &'a Store, is_stale: bool) -> Result<Self, Status> {
        Ok(Self { api, store, view: store.view(api.user).map_err(errors::access)?, is_stale })
    }

    pub(super) fn read(&self, read: Read, query: &Query) -> Result<Vec<u8>, Status> {
        let Query { after, before, limit, only_deletes, .. } = *query;
        let filter = ChangeFilter { after, before, limit, only_deletes };
        match (read, &query.key) {
            (Read::Level, _) => self.level(query),
            (Read::Changes, None) => {
                let changes = self.view.changes_of_prefix(&query.prefix, filter);
                Ok(self.changes(changes, &query.prefix))
            }
            (Read::Changes, Some(key)) => {
                let changes = self.view.changes_of_key(key, filter).map_err(errors::access)?;
                Ok(self.changes(changes, key))
            }
            (Read::Value, Some(key)) => self.value(key, query.revision),
            (Read::Value, None) => Err(Status::new(Code::InvalidArgument, "missing query parameter: key")),
        }
    }

    fn encode(&self, contents: impl Serialize) -> Vec<u8> {
        let stats = self.store.stats();
        let page = Page {
            revision: Number(stats.revision),
            oldest_revision: Number(stats.oldest_revision),
            stale: self.is_stale,
            contents,
        };
        serde_json::to_vec(&Served { page, origin: Origin::for_request(self.api) })
            .expect("strings and numbers always serialize")
    }

    fn level(&self, query: &Query) -> Result<Vec<u8>, Status> {
        let Stats { revision: newest, oldest_revision: oldest, .. } = self.store.stats();
        let at = Some(query.revision).filter(|revision| *revision != 0);
        if let Some(revision) = at.filter(|revision| !(oldest..=newest).contains(revision)) {
            let reason = format!(
                "revision {revision} is not in the history, which has revisions {oldest} to {newest}"
            );
            return Err(Status::new(Code::NotFound, reason));
        }
        let Level { entries, keys, next } =
            self.view.list_level(&query.prefix, &query.from, query.limit, query.revision);
        let entry = |entry| match entry {
            LevelEntry::Directory { prefix, keys } => page::Entry::Directory { prefix: Binary(prefix), keys },
            LevelEntry::Key { key, meta, value } => page::Entry::Key {
                key: Binary(key),
                revision: Number(meta.mod_revision),
                value: preview(&value),
            },
        };
        let level = page::Level {
            entries: entries.into_iter().map(entry).collect(),
            keys,
            next: next.map(Binary),
            at: at.map(Number),
        };
        Ok(self.encode(Listing { level, denied: !self.view.can_read_within(&query.prefix) }))
    }

    fn changes(&self, Changes { revisions, next }: Changes, requested: &[u8]) -> Vec<u8> {
        let mut offers = Offers::new(self.store);
        let revisions = revisions
            .into_iter()
            .map(|changes| self.revision(changes, requested.len(), &mut offers))
            .collect();
        self.encode(page::Changes { revisions, next: next.map(Number) })
    }

    fn revision(&self, changes: Revision, min_prefix_len: usize, offers: &mut Offers<'_>) -> page::Revision {
        let Revision { revision, stamp, count, has_puts, has_deletions, listed, common_prefix: mut common } =
            changes;
        if count > 1 {
            // Users delete by directory, so cut the common prefix back to its last slash.
            let directory = common.iter().rposition(|byte| *byte == b'/').map_or(0, |slash| slash + 1);
            common.truncate(directory.max(min_prefix_len));
        }
        let change = |(key, value): (Vec<u8>, Option<bytes::Bytes>)| page::Change {
            key: Binary(key),
            value: value.as_deref().map(preview),
        };
        let can_undo = self.view.can_undo(&common, count > 1, revision);
        page::Revision {
            revision: Number(revision),
            stamp: stamp.into(),
            kind: match (has_puts, has_deletions) {
                (true, true) => Kind::Mixed,
                (true, false) => Kind::Put,
                (false, _) => Kind::Delete,
            },
            count,
            first: listed.into_iter().map(change).collect(),
            undo: if can_undo { offers.command(&common, count > 1, revision) } else { None },
            prefix: Binary(common),
        }
    }

    fn value(&self, key: &[u8], revision: u64) -> Result<Vec<u8>, Status> {
        let Some(stored) = self.view.version(key, revision).map_err(errors::access)? else {
            let oldest = self.store.stats().oldest_revision;
            let reason = match revision < oldest {
                true => format!("the history before revision {oldest} is compacted"),
                false => format!("revision {revision} did not write this key"),
            };
            return Err(Status::new(Code::NotFound, reason));
        };
        // Reserve memory for a copy of the value, its base64 encoding, and the JSON page.
        let _memory = self.api.reserve(Use::Results, 4 * stored.value.len())?;
        let lease = Some(stored.meta.lease).filter(|lease| *lease != 0);
        Ok(self.encode(page::Version {
            value: Binary(stored.value.to_vec()),
            create_revision: Number(stored.meta.create_revision),
            version: stored.meta.version,
            lease: lease.map(|lease| format!("{lease:x}")),
            lease_ttl_ms: lease.and_then(|lease| self.store.lease(lease)).map(|lease| lease.ttl_ms),
        }))
    }
}

fn preview(value: &[u8]) -> page::Preview {
    page::Preview {
        bytes: value.len() as u64,
        start: Binary(value[..value.len().min(PREVIEW_BYTES)].to_vec()),
    }
}
