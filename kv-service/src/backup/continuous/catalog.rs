//! The names of the objects. A list of the names is enough to plan a restore or a removal.

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::time::{Duration, UNIX_EPOCH};

use super::target::Target;
use crate::store::journal::Moment;

const FULL: &str = ".kvd";
const ENTRIES: &str = ".entries";

/// The last time that RFC 3339 can express, in milliseconds since 1970.
const MAX_TIME_MS: u64 = 253_402_300_799_999;

/// Shows milliseconds since 1970 in the form that `--to-time` takes.
pub(crate) struct Time(pub(crate) u64);

impl fmt::Display for Time {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(self.0.min(MAX_TIME_MS))).fmt(f)
    }
}

impl Time {
    /// Some file servers refuse colons in names.
    fn in_name(&self) -> String {
        self.to_string().replace(':', "")
    }

    fn of_name(text: &str) -> Option<u64> {
        let text = format!("{}:{}:{}", text.get(..13)?, text.get(13..15)?, text.get(15..)?);
        Some(humantime::parse_rfc3339(&text).ok()?.duration_since(UNIX_EPOCH).ok()?.as_millis() as u64)
    }
}

/// A full backup, or consecutive entries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Object {
    /// The path in the target.
    pub(crate) key: String,
    /// The index of the first entry, or 0 for a full backup.
    pub(super) first: u64,
    pub(crate) end: Moment,
    pub(crate) bytes: u64,
}

impl Object {
    /// `chain` is the folder of the chain. `first` is 0 for a full backup.
    pub(super) fn new(chain: &str, first: u64, end: Moment, bytes: u64) -> Self {
        let name = format!("{:020}_r{}_{}", end.index, end.revision, Time(end.time_ms).in_name());
        let key = match first {
            0 => format!("{chain}/{name}{FULL}"),
            _ => format!("{chain}/{first:020}-{name}{ENTRIES}"),
        };
        Self { key, first, end, bytes }
    }

    pub(crate) const fn is_full(&self) -> bool {
        self.first == 0
    }

    /// Returns the object and its chain. Accepts only the names that [`new`](Self::new) gives, so that the retention
    /// removes no other file.
    fn parse(key: &str, bytes: u64) -> Option<(&str, Self)> {
        let (chain, name) = key.rsplit_once('/')?;
        let (first, name) = match name.strip_suffix(ENTRIES) {
            Some(name) => name.split_once('-')?,
            None => ("0", name.strip_suffix(FULL)?),
        };
        let (index, name) = name.split_once("_r")?;
        let (revision, time) = name.split_once('_')?;
        // Indexes and revisions stay far below this bound, and sums of two do not overflow.
        let number = |text: &str| text.parse::<i64>().ok().and_then(|number| u64::try_from(number).ok());
        let end =
            Moment { index: number(index)?, revision: number(revision)?, time_ms: Time::of_name(time)? };
        let object = Self::new(chain, number(first)?, end, bytes);
        (object.key == key && object.first <= end.index).then_some((chain, object))
    }
}

/// The full backups and the entries of one history.
#[derive(Clone, Debug, Default)]
pub(crate) struct Chain {
    /// The path of its folder in the target.
    pub(crate) folder: String,
    /// In ascending order of their indexes.
    pub(crate) fulls: Vec<Object>,
    /// In ascending order of their first indexes.
    pub(super) entries: Vec<Object>,
}

impl Chain {
    /// Returns the folder for a new chain of this cluster.
    pub(super) fn new_folder(cluster: &str, now_ms: u64) -> String {
        format!("{cluster}/{}_{:08x}", Time(now_ms).in_name(), rand::random::<u32>())
    }

    /// The folder of its cluster, which is empty if the target is that folder.
    pub(crate) fn cluster(&self) -> &str {
        self.folder.rsplit_once('/').map_or("", |(cluster, _)| cluster)
    }

    pub(crate) fn objects(&self) -> impl Iterator<Item = &Object> {
        self.fulls.iter().chain(&self.entries)
    }

    /// The newest moment.
    pub(crate) fn end(&self) -> Moment {
        self.objects().map(|object| object.end).max().unwrap_or_default()
    }

    /// Returns the entries after this index, or `None` if some of them are missing.
    pub(super) fn entries_after(&self, index: u64) -> Option<Vec<&Object>> {
        let later: Vec<_> = self.entries.iter().filter(|object| object.end.index > index).collect();
        let follow =
            |last: u64, object: &&Object| (object.first <= last + 1).then(|| last.max(object.end.index));
        later.iter().try_fold(index, follow).map(|_| later)
    }
}

/// Lists the chains below a folder of the target. The chain that ends last comes last.
pub(crate) fn chains(target: &dyn Target, folder: &str) -> io::Result<Vec<Chain>> {
    let listed = target.list(folder)?;
    Ok(arrange(listed.iter().map(|(key, bytes)| (key.as_str(), *bytes))))
}

pub(super) fn arrange<'a>(listed: impl Iterator<Item = (&'a str, u64)>) -> Vec<Chain> {
    let mut chains = BTreeMap::new();
    for (folder, object) in listed.filter_map(|(key, bytes)| Object::parse(key, bytes)) {
        let chain =
            chains.entry(folder).or_insert_with(|| Chain { folder: folder.into(), ..Chain::default() });
        (if object.is_full() { &mut chain.fulls } else { &mut chain.entries }).push(object);
    }
    let mut chains: Vec<_> = chains.into_values().collect();
    for chain in &mut chains {
        chain.fulls.sort_by_key(|object| object.end);
        chain.entries.sort_by_key(|object| (object.first, object.end));
    }
    chains.sort_by_cached_key(|chain| (chain.end().time_ms, chain.end().index));
    chains
}
