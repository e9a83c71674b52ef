//! File names. Index and term have 16 hex digits, so that names sort by index.
//!
//! | name | meaning |
//! |---|---|
//! | `<index>-<term>.snap` | a published snapshot; `(index, term)` is its last entry |
//! | `<index>-<term>.part` | a snapshot that is being created; useless after a restart |
//! | `<index>-<term>-<digest>.part` | a partly received snapshot; a later transfer can continue it |
//! | `<index>-<term>.snap.damaged` | a snapshot found corrupt at startup; removed if disk space is low |
//! | `lock` | locked while a store is open |

use std::fmt;
use std::str::FromStr;

use raft_core::types::{EntryId, LogIndex, Term};

/// A name of a snapshot file or a partial file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Name {
    /// A published snapshot.
    Snapshot(EntryId),
    /// A published snapshot that has failed verification.
    Corrupt(EntryId),
    /// A snapshot that is being created.
    Creating(EntryId),
    /// A snapshot that is being received. The name includes the file's digest, because two different files
    /// may end at the same entry.
    Receiving(EntryId, [u8; 32]),
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Self::Snapshot(last) | Self::Corrupt(last) | Self::Creating(last) | Self::Receiving(last, _)) =
            self;
        write!(f, "{:016x}-{:016x}", last.index.0, last.term.0)?;
        match self {
            Self::Snapshot(_) => f.write_str(".snap"),
            Self::Corrupt(_) => f.write_str(".snap.damaged"),
            Self::Creating(_) => f.write_str(".part"),
            Self::Receiving(_, digest) => write!(f, "-{}.part", blake3::Hash::from_bytes(*digest)),
        }
    }
}

/// The file is neither a snapshot nor a partial file of this store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct UnknownName;

impl FromStr for Name {
    type Err = UnknownName;

    fn from_str(text: &str) -> Result<Self, UnknownName> {
        let (stem, kind) = text.split_once('.').ok_or(UnknownName)?;
        let mut numbers = stem.splitn(3, '-');
        let mut number = || {
            let digits = numbers.next().ok_or(UnknownName)?;
            u64::from_str_radix(digits, 16).map_err(|_| UnknownName)
        };
        let (index, term) = (number()?, number()?);
        let last = EntryId::new(Term(term), LogIndex(index));
        let name = match (kind, numbers.next()) {
            ("snap", None) => Self::Snapshot(last),
            ("snap.damaged", None) => Self::Corrupt(last),
            ("part", None) => Self::Creating(last),
            ("part", Some(digest)) => {
                let digest = blake3::Hash::from_hex(digest).map_err(|_| UnknownName)?;
                Self::Receiving(last, *digest.as_bytes())
            }
            _ => return Err(UnknownName),
        };
        // The code above also accepts `+`, capital letters and missing leading zeros. Reject such names,
        // because this store never writes them.
        if name.to_string() == text { Ok(name) } else { Err(UnknownName) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_round_trip_and_sort_by_index() {
        let last = |index, term| EntryId::new(Term(term), LogIndex(index));
        let names = [Name::Snapshot(last(9, 7)), Name::Snapshot(last(0x10, 2)), Name::Creating(last(3, 1))];
        for name in
            names.into_iter().chain([Name::Receiving(last(3, 1), [0xab; 32]), Name::Corrupt(last(3, 1))])
        {
            assert_eq!(name.to_string().parse(), Ok(name));
        }
        assert_eq!(names[1].to_string(), "0000000000000010-0000000000000002.snap");
        assert!(names[0].to_string() < names[1].to_string());
    }

    #[test]
    fn other_names_are_ignored() {
        let snapshot = "00000000000000AB-0000000000000001.snap";
        assert_eq!(
            snapshot.to_lowercase().parse(),
            Ok(Name::Snapshot(EntryId::new(Term(1), LogIndex(0xab))))
        );
        let copy = format!("{}.bak", snapshot.to_lowercase());
        let foreign = [
            "lock",
            "1-2.snap",
            snapshot,
            &copy,
            "+000000000000001-0000000000000001.snap",
            ".snap",
            "-.part",
        ];
        for text in foreign {
            assert_eq!(text.parse::<Name>(), Err(UnknownName), "{text}");
        }
    }
}
