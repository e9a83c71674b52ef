//! A type's *shape* is the schema of its postcard encoding: its fields, their kinds and their order. Shapes are
//! inferred from `Deserialize`, and compared to detect incompatible type changes.
//!
//! Postcard concatenates the fields of structs and tuples, and adds no bytes for units or newtypes. A shape therefore
//! flattens nested structs and tuples into one field list, called a *record*. Types that encode identically have the same
//! shape, apart from names.
//!
//! Replicas store and exchange shapes, so the order of all fields and variants here is fixed.

mod compare;
mod panics;
mod probe;
mod scan;
#[cfg(test)]
mod tests;
mod trace;

use std::collections::{BTreeSet, VecDeque};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::encodable::{Encodable, Loaded};
pub(super) use compare::Changes;

/// A table of records. Record 0 is the root type. Records refer to each other by index, which allows recursive types.
/// A type with its own encoding has no records.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Shape {
    records: Vec<Vec<Field>>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Field {
    /// The dot-separated field names and tuple indexes leading to this value, such as `range.0`.
    path: String,
    kind: Kind,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Kind {
    /// An 8-bit integer is encoded as one byte, and a wider integer as a varint.
    Integer {
        is_signed: bool,
        bits: u8,
    },
    Float {
        bits: u8,
    },
    Text,
    /// A length-prefixed collection. Holds the index of the element type's record.
    Sequence(usize),
    /// An enum, an `Option` or a `bool`.
    Choice(Vec<Variant>),
    /// Probing the type's `Deserialize` could not determine the layout.
    Unknown,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Variant {
    name: String,
    record: usize,
}

const ALIAS_SEPARATOR: &str = "|";

const BYTE: Kind = Kind::Integer { is_signed: false, bits: 8 };

impl Shape {
    pub(super) fn of<T: DeserializeOwned>() -> Self {
        trace::shape_of(probe::expected_at::<T>)
    }

    pub(super) fn of_stored<T: Encodable>() -> Self {
        if T::IS_SERDE { Self::of::<Loaded<T>>() } else { Self { records: Vec::new() } }
    }

    const fn is_postcard(&self) -> bool {
        !self.records.is_empty()
    }

    /// Returns the record at `position`, or an empty record if there is none. A shape read from a file or a peer may
    /// contain an out-of-range index.
    fn record(&self, position: usize) -> &[Field] {
        self.records.get(position).map_or(&[], Vec::as_slice)
    }

    /// Returns the shortest path from `root` to the first `Unknown` field in each record.
    fn unknown_fields(&self, root: &str) -> Vec<String> {
        let mut unknown = Vec::new();
        let mut visited = BTreeSet::new();
        let mut queue = VecDeque::from([(root.to_owned(), 0)]);
        while let Some((path, record)) = queue.pop_front() {
            if !visited.insert(record) {
                continue;
            }
            for field in self.record(record) {
                let path = join_path(&path, &field.path);
                match &field.kind {
                    Kind::Unknown => {
                        unknown.push(path);
                        break;
                    }
                    Kind::Sequence(element) => queue.push_back((format!("{path}[]"), *element)),
                    Kind::Choice(variants) => {
                        for variant in variants {
                            queue.push_back((format!("{path}::{}", variant.name), variant.record));
                        }
                    }
                    Kind::Integer { .. } | Kind::Float { .. } | Kind::Text => {}
                }
            }
        }
        unknown
    }
}

/// The shapes of one version of an application.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Shapes {
    pub(super) command: Shape,
    pub(super) state: Shape,
}

impl Shapes {
    pub(super) fn unknown_fields(&self) -> Vec<String> {
        [self.command.unknown_fields("command"), self.state.unknown_fields("state")].concat()
    }

    pub(super) fn command_changes(&self, reader: &Self) -> Changes {
        compare::changes("command", &self.command, &reader.command)
    }

    pub(super) fn state_changes(&self, reader: &Self) -> Changes {
        compare::changes("state", &self.state, &reader.state)
    }

    /// How `reader` would interpret data written with these shapes.
    pub(super) fn changes(&self, reader: &Self) -> Changes {
        let mut changes = self.command_changes(reader);
        let state_changes = self.state_changes(reader);
        changes.misread.extend(state_changes.misread);
        changes.warnings.extend(state_changes.warnings);
        changes.removed.extend(state_changes.removed);
        changes
    }
}

fn join_path(path: &str, next: &str) -> String {
    if path.is_empty() || next.is_empty() { format!("{path}{next}") } else { format!("{path}.{next}") }
}
