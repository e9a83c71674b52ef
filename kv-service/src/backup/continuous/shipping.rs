//! Appends log entries from the node's journal (its buffer of applied entries) to a backup chain. A [`Position`] is the
//! upload cursor: a new leader either finds a chain that its log continues, or starts a new chain.

use std::io;

use super::catalog::{Catalog, Chain};
use super::entries::{self, Dates, Fingerprints, Mark};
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
    is_own: bool,
    /// The last object with entries, or `None` at the start of a chain.
    last: Option<Object>,
    /// The index of the next entry to upload.
    pub(super) next: u64,
    /// The time of the last object.
    pub(super) time_ms: u64,
    /// When the cluster's latest directory was created, and when its backup began. Both are used to name a new
    /// directory.
    created_ms: u64,
    since_ms: u64,
}

/// Why a position is no longer valid.
#[derive(Debug, thiserror::Error)]
pub(super) enum PositionLost {
    #[error("the object {0} has disappeared")]
    Object(String),
    #[error("uploads cannot keep up with client writes")]
    Entries,
}

impl PositionLost {
    pub(super) fn is_cause_of(error: &io::Error) -> bool {
        error.get_ref().is_some_and(|cause| cause.is::<Self>())
    }
}

fn own_entries(journal: &Journal, first: u64, last: u64) -> io::Result<Fingerprints> {
    let mut found = Fingerprints::new();
    let mut next = first.max(journal.first());
    while next <= last {
        let Ok(Some(segment)) = journal.segment(next) else { break };
        found.extend(entries::fingerprints(&journal::decode(segment.records).map_err(io::Error::other)?));
        next = segment.last + 1;
    }
    Ok(found)
}

/// Whether the chain is a prefix of the log that this node has applied.
pub(super) fn journal_continues(
    Writer { target, journal, .. }: Writer<'_>,
    chain: &Chain,
) -> io::Result<bool> {
    let Some(last) = chain.entries().next_back() else { return Ok(false) };
    match journal.hash_before(last.end.index + 1) {
        // The journal starts right after a snapshot at that index, so compare state hashes instead of entries.
        Some(hash) => match entries::load(target, last) {
            Err(error) if entries::is_unusable(&error) => Ok(false),
            stored => Ok(stored?.hash == hash),
        },
        None => entries::continues(target, chain.entries().rev(), |range| {
            own_entries(journal, *range.start(), *range.end())
        }),
    }
}

impl Position {
    /// Finds a chain that is a prefix of this node's log, and returns a cursor at its end. The journal must hold every
    /// entry that was committed when the catalog was listed.
    pub(super) fn find(writer: Writer<'_>, cluster: &str, catalog: &Catalog) -> io::Result<Option<Self>> {
        for chain in catalog.ends().into_iter().rev() {
            let Some(last) = chain.entries().next_back() else { continue };
            if journal_continues(writer, &chain)? {
                let at_last = chain.objects.iter().filter(|object| object.end.index <= last.end.index);
                return Ok(Some(Self {
                    path: chain.path.clone(),
                    directory: chain.directory.clone(),
                    is_own: false,
                    last: Some(last.clone()),
                    next: last.end.index + 1,
                    time_ms: at_last.map(|object| object.end.time_ms).next_back().unwrap_or(0),
                    ..Self::start(writer, cluster, catalog)
                }));
            }
        }
        Ok(None)
    }

    /// Returns the start of a new chain, at the last entry of the journal.
    pub(super) fn start(writer: Writer<'_>, cluster: &str, catalog: &Catalog) -> Self {
        let stored = catalog.objects().map(|object| object.end.time_ms).max();
        let time_ms = writer.clock.steady_ms().or(stored).unwrap_or_else(|| writer.clock.unchecked_ms());
        Self {
            directory: Directory::parse(&format!("{cluster}/")),
            path: String::new(),
            is_own: false,
            last: None,
            next: writer.journal.last().max(1),
            time_ms,
            created_ms: catalog.directories(cluster).map(|directory| directory.created_ms).max().unwrap_or(0),
            since_ms: catalog.directories(cluster).map(Directory::cluster_since_ms).min().unwrap_or(time_ms),
        }
    }

    /// Stores all entries through `index`, and then the mark.
    pub(super) fn ship(&mut self, writer: Writer<'_>, index: u64, mut mark: Option<Mark>) -> io::Result<u64> {
        // Check that the last upload still exists, to detect a target that has been wiped.
        if let Some(last) = &self.last
            && !writer.target.exists(&last.key)?
        {
            return Err(io::Error::other(PositionLost::Object(last.key.clone())));
        }
        let mut bytes = 0;
        while self.next <= index {
            let segment = writer
                .journal
                .segment(self.next)
                .map_err(|Dropped| io::Error::other(PositionLost::Entries))?;
            let Some(segment) = segment else { break };
            let has_format_2 = segment.cluster_version >= VERSION_5;
            let own_mark = mark.take_if(|mark| has_format_2 && mark.at.index == segment.last);
            bytes += self.store(writer, &segment, own_mark)?;
        }
        if let Some(Mark { at, cluster_ms }) =
            mark.filter(|mark| mark.at.index < self.next && self.last.is_some())
        {
            let mut next = self.in_own_directory(writer, true);
            let object = Object::new(&next.path, Kind::Mark { cluster_ms }, at, 0);
            writer.target.create(&object.key, 0, &|_| Ok(()))?;
            next.time_ms = next.time_ms.max(at.time_ms);
            *self = next;
        }
        Ok(bytes)
    }

    fn store(&mut self, writer: Writer<'_>, segment: &Segment, mark: Option<Mark>) -> io::Result<u64> {
        let has_format_2 = segment.cluster_version >= VERSION_5;
        let mut next = self.in_own_directory(writer, has_format_2);
        let dates = has_format_2.then(|| Dates { possible: self.possible_times(writer.clock), mark });
        let object = entries::store(writer.target, &next.path, segment, dates, self.time_ms)?;
        let bytes = object.bytes;
        next.next = object.end.index + 1;
        next.time_ms = object.end.time_ms;
        next.last = Some(object);
        *self = next;
        Ok(bytes)
    }

    /// The range of plausible timestamps: not before the previous object, and not in the future.
    fn possible_times(&self, clock: &WallClock) -> std::ops::RangeInclusive<u64> {
        let latest = clock.steady_ms().map_or(0, |now| now + TOLERANCE_MS);
        let is_known = self.last.is_some() && self.time_ms <= latest;
        let earliest = if is_known { self.time_ms.saturating_sub(TOLERANCE_MS) } else { 0 };
        earliest.max(1)..=latest
    }

    /// Returns the position for the next object. Enforces invariant `own directory`. In format 1, all leaders of a chain
    /// share its directory, because older releases expect that.
    fn in_own_directory(&self, writer: Writer<'_>, has_format_2: bool) -> Self {
        let is_skewed = has_format_2 && writer.clock.is_skewed();
        let fits = match has_format_2 {
            true => self.is_own && !self.directory.has_format_1() && self.directory.is_skewed == is_skewed,
            false => self.last.is_some() && self.directory.has_format_1(),
        };
        if fits {
            return self.clone();
        }
        let parent = Parent { id: self.directory.id.clone(), index: self.next - 1, time_ms: self.time_ms };
        // Keep directory names in ascending order even if a clock goes backwards.
        let created_ms = writer.clock.steady_ms().unwrap_or(self.time_ms).max(self.created_ms + 1);
        let directory = Directory {
            cluster: self.directory.cluster.clone(),
            created_ms,
            id: format!("{:08x}", (writer.random)()),
            since_ms: has_format_2.then_some(self.since_ms),
            parent: (has_format_2 && self.last.is_some()).then_some(parent),
            is_skewed,
        };
        Self { path: directory.to_string(), directory, is_own: true, created_ms, ..self.clone() }
    }
}
