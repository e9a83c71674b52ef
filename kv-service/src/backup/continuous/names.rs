//! Formats and parses the directory and object names in a continuous backup target.
//!
//! ```text
//! TARGET/CLUSTER/LEADER/INDEX_rREVISION_TIME.kvd                a full backup, which also restores as a single file
//! TARGET/CLUSTER/LEADER/FIRST-LAST_rREVISION_TIME.entries       the entries FIRST to LAST
//! TARGET/CLUSTER/LEADER/INDEX_rREVISION_TIME_cCLUSTERTIME.mark  empty; records that the log ended at INDEX at TIME
//! TARGET/CLUSTER/LEADER/diverged                                empty; flags entries that the cluster's log lacks
//! TARGET/CLUSTER/vanished                                       empty; flags that earlier objects have vanished
//!
//! LEADER, format 1   TIME_ID
//! LEADER, format 2   TIME_ID_since-TIME[_after-ID-INDEX-TIME][_skewed]
//! ```
//! `since` is when the cluster's backup began. `after` names the parent directory, with its last index and time.
//! `skewed` means that the leader's clock disagreed with the target's.

use std::time::Duration;
use std::{fmt, io};

use crate::config::time::Time;
use crate::store::journal::HistoryPoint;

/// How often the leader uploads new entries. A journal segment (a batch of entries) that fills up sooner is uploaded
/// immediately.
pub(super) const UPLOAD_INTERVAL: Duration = Duration::from_secs(5);

/// The empty object that flags a diverged directory, so that retention keeps it.
pub(super) const DIVERGED: &str = "diverged";

/// The empty object that flags a cluster's directory whose earlier objects have vanished.
pub(super) const VANISHED: &str = "vanished";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    Entries { first: u64 },
    Full,
    Mark { cluster_ms: u64 },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Object {
    /// The path in the target.
    pub(super) key: String,
    pub(super) kind: Kind,
    /// The object's last index, revision and time. If the time was unknown, the previous object's time is used.
    pub(super) end: HistoryPoint,
    pub(super) bytes: u64,
}

pub(super) fn is_cluster_id(name: &str) -> bool {
    u128::from_str_radix(name, 16).is_ok()
}

/// Parses a number up to `i64::MAX`, so that adding two cannot overflow. Real indexes and revisions are far smaller.
fn parse_number(text: &str) -> Option<u64> {
    text.parse::<i64>().ok().and_then(|number| u64::try_from(number).ok())
}

impl Object {
    pub(super) fn new(directory: &str, kind: Kind, end: HistoryPoint, bytes: u64) -> Self {
        let name = format!("{:020}_r{}_{}", end.index, end.revision, Time(end.time_ms).to_file_name());
        let key = match kind {
            Kind::Entries { first } => format!("{directory}/{first:020}-{name}.entries"),
            Kind::Full => format!("{directory}/{name}.kvd"),
            Kind::Mark { cluster_ms } => format!("{directory}/{name}_c{cluster_ms}.mark"),
        };
        Self { key, kind, end, bytes }
    }

    /// Accepts only names that [`new`](Self::new) generates, so that retention never deletes unrelated files.
    pub(super) fn parse(key: &str, bytes: u64) -> Option<Self> {
        let (directory, name) = key.rsplit_once('/')?;
        let (kind, name) = match name.rsplit_once('.')? {
            (name, "entries") => {
                let (first, name) = name.split_once('-')?;
                (Kind::Entries { first: parse_number(first).filter(|first| *first > 0)? }, name)
            }
            (name, "kvd") => (Kind::Full, name),
            (name, "mark") => {
                let (name, cluster_ms) = name.split_once("_c")?;
                (Kind::Mark { cluster_ms: parse_number(cluster_ms)? }, name)
            }
            _ => return None,
        };
        let (index, name) = name.split_once("_r")?;
        let (revision, time) = name.split_once('_')?;
        let end = HistoryPoint {
            index: parse_number(index)?,
            revision: parse_number(revision)?,
            time_ms: Time::parse_file_name(time)?,
        };
        let object = Self::new(directory, kind, end, bytes);
        (object.key == key && object.first_index().is_none_or(|first| first <= end.index)).then_some(object)
    }

    /// The index of its first entry, if it has entries.
    pub(super) const fn first_index(&self) -> Option<u64> {
        match self.kind {
            Kind::Entries { first } => Some(first),
            Kind::Full | Kind::Mark { .. } => None,
        }
    }

    pub(super) const fn is_full(&self) -> bool {
        matches!(self.kind, Kind::Full)
    }

    pub(super) const fn is_mark(&self) -> bool {
        matches!(self.kind, Kind::Mark { .. })
    }

    /// Adds the key to a read error, unless the error already names it.
    pub(super) fn name_in(&self, error: &io::Error) -> io::Error {
        let text = error.to_string();
        io::Error::new(
            error.kind(),
            if text.starts_with(&self.key) { text } else { format!("{}: {text}", self.key) },
        )
    }

    /// The path of its directory in the target.
    pub(super) fn directory(&self) -> &str {
        self.key.rsplit_once('/').map_or("", |(directory, _)| directory)
    }

    /// Whether the timestamp is reliable for point-in-time restore. A format 2 full backup may reuse an older timestamp.
    pub(super) fn has_reliable_time(&self) -> bool {
        !self.is_full() || self.is_format_1()
    }

    fn is_format_1(&self) -> bool {
        !self.directory().contains("_since-")
    }
}

/// A parsed directory name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Directory {
    /// The cluster's directory. Empty if that is the root of the target.
    pub(super) cluster: String,
    pub(super) created_ms: u64,
    pub(super) id: String,
    /// `None` in format 1.
    pub(super) since_ms: Option<u64>,
    pub(super) parent: Option<Parent>,
    pub(super) is_skewed: bool,
}

/// A link to the preceding directory in the chain, with its last index and time when the link was created.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Parent {
    pub(super) id: String,
    pub(super) index: u64,
    pub(super) time_ms: u64,
}

impl Directory {
    /// An unrecognised name is treated as format 1.
    pub(super) fn parse(path: &str) -> Self {
        let (cluster, name) = path.rsplit_once('/').unwrap_or(("", path));
        let mut parts = name.split('_');
        let created_ms = parts.next().and_then(Time::parse_file_name).unwrap_or(0);
        let id = parts.next().unwrap_or(name).to_owned();
        let part = |prefix: &str| parts.clone().find_map(|part| part.strip_prefix(prefix));
        let parent = |text: &str| {
            let (id, rest) = text.split_once('-')?;
            let (index, time) = rest.split_once('-')?;
            Some(Parent {
                id: id.to_owned(),
                index: parse_number(index)?,
                time_ms: Time::parse_file_name(time)?,
            })
        };
        Self {
            cluster: cluster.to_owned(),
            created_ms,
            id,
            since_ms: part("since-").and_then(Time::parse_file_name),
            parent: part("after-").and_then(parent),
            is_skewed: part("skewed").is_some(),
        }
    }

    /// Whether a leader has named this directory. Any other belongs to the operator, even if it holds copies of objects.
    pub(super) fn is_generated(path: &str) -> bool {
        let directory = Self::parse(path);
        let has_id = directory.id.len() == 8 && directory.id.bytes().all(|byte| byte.is_ascii_hexdigit());
        has_id && !directory.cluster.contains('/') && directory.to_string() == path
    }

    pub(super) const fn is_format_1(&self) -> bool {
        self.since_ms.is_none()
    }

    /// The earliest time at which the cluster is known to have stored a backup.
    pub(super) fn cluster_since_ms(&self) -> u64 {
        self.since_ms.unwrap_or(self.created_ms)
    }
}

/// Shows the path in the target.
impl fmt::Display for Directory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}_{}", self.cluster, Time(self.created_ms).to_file_name(), self.id)?;
        if let Some(since_ms) = self.since_ms {
            write!(f, "_since-{}", Time(since_ms).to_file_name())?;
        }
        if let Some(Parent { id, index, time_ms }) = &self.parent {
            write!(f, "_after-{id}-{index}-{}", Time(*time_ms).to_file_name())?;
        }
        f.write_str(if self.is_skewed { "_skewed" } else { "" })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_format_is_stable() {
        let first = "c/1970-01-01T000001.000Z_0000000a";
        let second = "c/1970-01-01T000003.000Z_0000000b_since-1970-01-01T000001.000Z_after-0000000a-7-1970-01-01T000002.000Z_skewed";
        for path in [first, second] {
            assert_eq!(Directory::parse(path).to_string(), path);
        }
        assert_eq!(
            Directory::parse(second).parent,
            Some(Parent { id: "0000000a".into(), index: 7, time_ms: 2000 })
        );
        for (name, kind) in [
            ("00000000000000000007_r3_1970-01-01T000002.000Z.kvd", Kind::Full),
            (
                "00000000000000000005-00000000000000000007_r3_1970-01-01T000002.000Z.entries",
                Kind::Entries { first: 5 },
            ),
            ("00000000000000000007_r3_1970-01-01T000002.000Z_c900.mark", Kind::Mark { cluster_ms: 900 }),
        ] {
            let object = Object::parse(&format!("{first}/{name}"), 0).unwrap();
            assert_eq!(
                (object.kind, object.end),
                (kind, HistoryPoint { index: 7, revision: 3, time_ms: 2000 })
            );
        }
    }
}
