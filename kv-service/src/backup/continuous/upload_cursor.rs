//! Appends log entries from the node's journal (its buffer of applied entries) to a backup chain. A [`Position`] is the
//! upload cursor: a new leader either finds a chain that its log continues, or starts a new chain.

use std::io;

use super::catalog::{Catalog, Chain};
use super::entries::{self, Fingerprints, Mark, TimeBounds};
use super::names::{Directory, Kind, Object, Parent};
use super::target::Target;
use crate::store::VERSION_5;
use crate::store::journal::{self, Dropped, Journal, Segment};
use crate::store::wall_clock::{TOLERANCE_MS, WallClock};

/// What a node needs to store entries.
#[derive(Clone, Copy)]
pub(super) struct Writer<'a> {
    pub(super) target: &'a dyn Target,
    pub(super) journal: &'a Journal,
    pub(super) clock: &'a WallClock,
    /// Returns a random number for the name of a directory.
    pub(super) random: &'a (dyn Fn() -> u32 + Sync),
}

/// The end of the chain that this leader extends.
#[derive(Clone, Debug)]
pub(super) struct Position {
    directory: Directory,
    /// The path of the directory.
    pub(super) path: String,
    /// Whether the directory was created through this cursor, rather than inherited.
    owns_directory: bool,
    /// The last object with entries, or `None` at the start of a chain.
    last_object: Option<Object>,
    /// The index of the next entry to upload.
    pub(super) next_index: u64,
    /// The time of the last object.
    pub(super) time_ms: u64,
    /// When the cluster's latest directory was created. A new directory is named with a later time.
    created_ms: u64,
    /// When the cluster's backup began. A new directory records this in its name.
    since_ms: u64,
    /// The bytes that compression has saved in the chain so far.
    savings: u64,
}

/// Why a position is no longer valid.
#[derive(Debug, thiserror::Error)]
pub(super) enum PositionLost {
    #[error("the object {0} has disappeared")]
    ObjectMissing(String),
    #[error("uploads cannot keep up with client writes")]
    EntriesDropped,
}

impl PositionLost {
    pub(super) fn is_cause_of(error: &io::Error) -> bool {
        error.get_ref().is_some_and(|cause| cause.is::<Self>())
    }
}

/// Fails with [`PositionLost`] if there is a `key`, and its object has disappeared.
pub(super) fn require_object(target: &dyn Target, key: Option<&str>) -> io::Result<()> {
    let Some(key) = key else { return Ok(()) };
    match target.exists(key) {
        Ok(true) => Ok(()),
        Ok(false) => Err(io::Error::other(PositionLost::ObjectMissing(key.to_owned()))),
        // An unreadable object must not stop the uploads. The scrub reports and replaces it.
        Err(_) => target.check_available(),
    }
}

fn journal_fingerprints(journal: &Journal, first: u64, last: u64) -> io::Result<Fingerprints> {
    let mut fingerprints = Fingerprints::new();
    let mut next = first.max(journal.first_index());
    while next <= last {
        let Ok(Some(segment)) = journal.segment(next) else { break };
        fingerprints
            .extend(entries::fingerprints(&journal::decode(segment.records).map_err(io::Error::other)?));
        next = segment.last + 1;
    }
    Ok(fingerprints)
}

/// Whether the chain is a prefix of the log that this node has applied.
pub(super) fn journal_extends(Writer { target, journal, .. }: Writer<'_>, chain: &Chain) -> io::Result<bool> {
    let Some(last) = chain.entry_objects().next_back() else { return Ok(false) };
    match journal.hash_before(last.end.index + 1) {
        // The journal starts right after a snapshot at that index, so compare state hashes instead of entries.
        Some(hash) => match entries::load(target, last) {
            Err(error) if entries::is_unusable(&error) => Ok(false),
            stored => Ok(stored?.hash == hash),
        },
        None => entries::log_contains(target, chain.entry_objects().rev(), |range| {
            journal_fingerprints(journal, *range.start(), *range.end())
        }),
    }
}

impl Position {
    /// Finds a chain that is a prefix of this node's log, and returns a cursor at its end. The journal must hold every
    /// entry that was committed when the catalog was listed.
    pub(super) fn find(writer: Writer<'_>, cluster: &str, catalog: &Catalog) -> io::Result<Option<Self>> {
        for chain in catalog.leaf_chains().into_iter().rev() {
            let Some(last) = chain.entry_objects().next_back() else { continue };
            if journal_extends(writer, &chain)? {
                let at_last = chain.objects.iter().filter(|object| object.end.index <= last.end.index);
                return Ok(Some(Self {
                    path: chain.path.clone(),
                    directory: chain.directory.clone(),
                    owns_directory: false,
                    last_object: Some(last.clone()),
                    next_index: last.end.index + 1,
                    time_ms: at_last.map(|object| object.end.time_ms).next_back().unwrap_or(0),
                    savings: entries::savings(writer.target, last).end,
                    ..Self::new_chain(writer, cluster, catalog)
                }));
            }
        }
        Ok(None)
    }

    /// Returns the start of a new chain, at the last entry of the journal.
    pub(super) fn new_chain(writer: Writer<'_>, cluster: &str, catalog: &Catalog) -> Self {
        let stored = catalog.objects().map(|object| object.end.time_ms).max();
        let time_ms =
            writer.clock.ms_ignoring_step().or(stored).unwrap_or_else(|| writer.clock.unchecked_ms());
        Self {
            directory: Directory::parse(&format!("{cluster}/")),
            path: String::new(),
            owns_directory: false,
            last_object: None,
            next_index: writer.journal.last_index().max(1),
            time_ms,
            created_ms: catalog.directories(cluster).map(|directory| directory.created_ms).max().unwrap_or(0),
            since_ms: catalog.directories(cluster).map(Directory::cluster_since_ms).min().unwrap_or(time_ms),
            savings: 0,
        }
    }

    /// Uploads all entries through `index`, and then the mark (idle heartbeat). Returns their uncompressed size.
    pub(super) fn ship(&mut self, writer: Writer<'_>, index: u64, mut mark: Option<Mark>) -> io::Result<u64> {
        // Check that the last upload still exists, to detect a target that has been wiped.
        require_object(writer.target, self.last_object.as_ref().map(|last| last.key.as_str()))?;
        let mut bytes = 0;
        while self.next_index <= index {
            let segment = writer
                .journal
                .segment(self.next_index)
                .map_err(|Dropped| io::Error::other(PositionLost::EntriesDropped))?;
            let Some(segment) = segment else { break };
            let is_format_2 = segment.cluster_version >= VERSION_5;
            let segment_mark = mark.take_if(|mark| is_format_2 && mark.at.index == segment.last);
            bytes += self.upload_segment(writer, &segment, segment_mark)?;
        }
        if let Some(Mark { at, cluster_ms }) =
            mark.filter(|mark| mark.at.index < self.next_index && self.last_object.is_some())
        {
            let mut next = self.for_next_object(writer, true);
            let object = Object::new(&next.path, Kind::Mark { cluster_ms }, at, 0);
            writer.target.create(&object.key, 0, &|_| Ok(()))?;
            next.time_ms = next.time_ms.max(at.time_ms);
            *self = next;
        }
        Ok(bytes)
    }

    fn upload_segment(
        &mut self,
        writer: Writer<'_>,
        segment: &Segment,
        mark: Option<Mark>,
    ) -> io::Result<u64> {
        let is_format_2 = segment.cluster_version >= VERSION_5;
        let mut next = self.for_next_object(writer, is_format_2);
        let bounds = is_format_2.then(|| TimeBounds { plausible: self.plausible_times(writer.clock), mark });
        let object = entries::upload(writer.target, &next.path, segment, bounds, self.time_ms, self.savings)?;
        let bytes = object.bytes.max(segment.records.len() as u64);
        next.savings = self.savings.saturating_add(bytes - object.bytes);
        next.next_index = object.end.index + 1;
        next.time_ms = object.end.time_ms;
        next.last_object = Some(object);
        *self = next;
        Ok(bytes)
    }

    /// The range of plausible timestamps: not before the previous object, and not in the future.
    fn plausible_times(&self, clock: &WallClock) -> std::ops::RangeInclusive<u64> {
        let latest = clock.ms_ignoring_step().map_or(0, |now| now + TOLERANCE_MS);
        let is_known = self.last_object.is_some() && self.time_ms <= latest;
        let earliest = if is_known { self.time_ms.saturating_sub(TOLERANCE_MS) } else { 0 };
        earliest.max(1)..=latest
    }

    /// Returns the position for the next object, which may be in a new directory. In format 2, a leader writes only to
    /// directories that it created (invariant `own directory`). In format 1, all leaders of a chain share one
    /// directory, because older releases expect that.
    fn for_next_object(&self, writer: Writer<'_>, is_format_2: bool) -> Self {
        let is_skewed = is_format_2 && writer.clock.is_skewed();
        let can_reuse_directory = match is_format_2 {
            true => {
                self.owns_directory && !self.directory.is_format_1() && self.directory.is_skewed == is_skewed
            }
            false => self.last_object.is_some() && self.directory.is_format_1(),
        };
        if can_reuse_directory {
            return self.clone();
        }
        let parent =
            Parent { id: self.directory.id.clone(), index: self.next_index - 1, time_ms: self.time_ms };
        // Keep directory names in ascending order even if a clock goes backwards.
        let created_ms = writer.clock.ms_ignoring_step().unwrap_or(self.time_ms).max(self.created_ms + 1);
        let directory = Directory {
            cluster: self.directory.cluster.clone(),
            created_ms,
            id: format!("{:08x}", (writer.random)()),
            since_ms: is_format_2.then_some(self.since_ms),
            parent: (is_format_2 && self.last_object.is_some()).then_some(parent),
            is_skewed,
        };
        Self { path: directory.to_string(), directory, owns_directory: true, created_ms, ..self.clone() }
    }
}
