//! Compares the shape (serialized layout) of the type that wrote some data with that of the type that will read it, and
//! lists the changes that would cause the data to be misread.

use std::collections::{BTreeSet, VecDeque};

use super::{ALIAS_SEPARATOR, BYTE, Field, Kind, Shape, Variant, join_path};

const MAX_LISTED: usize = 3;

/// Describes each field that differs between two shapes. Appended variants and widened integers are not reported.
#[derive(Debug, Default)]
pub(crate) struct Changes {
    /// Changes that make the reader decode the wrong values.
    pub(super) misread: Vec<String>,
    /// Changes that may be harmless, such as renames or narrowed integers. A value that the reader does not support
    /// fails to decode instead of being misread.
    pub(super) warnings: Vec<String>,
    /// Trailing variants missing from the reader. They are also reported as warnings.
    pub(super) removed: Vec<String>,
    /// Whether a `String` has become a byte string, or the reverse.
    pub(crate) has_retyped_text: bool,
}

impl Changes {
    pub(crate) fn misread(&self) -> Option<String> {
        summarize(&self.misread)
    }

    pub(crate) fn warnings(&self) -> Option<String> {
        summarize(&[&self.removed[..], &self.warnings].concat())
    }

    pub(crate) fn removed(&self) -> Option<String> {
        summarize(&self.removed)
    }
}

fn summarize(changes: &[String]) -> Option<String> {
    let list = changes[..changes.len().min(MAX_LISTED)].join("; ");
    match changes.len() {
        0 => None,
        1..=MAX_LISTED => Some(list),
        count => Some(format!("{list}; and {} more changes", count - MAX_LISTED)),
    }
}

pub(super) fn changes(name: &str, writer: &Shape, reader: &Shape) -> Changes {
    if writer.is_postcard() != reader.is_postcard() {
        let direction = if writer.is_postcard() { "from" } else { "to" };
        let change = format!("the encoding of `{name}` has changed {direction} postcard");
        return Changes { misread: vec![change], ..Changes::default() };
    }
    Comparer::new(writer, reader).run(name, 0, 0)
}

struct Comparer<'a> {
    writer: &'a Shape,
    reader: &'a Shape,
    /// Record pairs still to compare, as (path, writer's record, reader's record).
    queue: VecDeque<(String, usize, usize)>,
    changes: Changes,
    /// Disabled inside `has_same_payload`, to avoid infinite recursion on recursive enums.
    finds_moved_variants: bool,
}

/// Returns the field's path without trailing tuple indexes.
fn field_name(field: &Field) -> &str {
    let mut name = field.path.as_str();
    while let (outer, last) = name.rsplit_once('.').unwrap_or(("", name))
        && last.parse::<usize>().is_ok()
    {
        name = outer;
    }
    name
}

/// Whether two paths share a name or an alias at each level.
fn paths_match(one: &str, other: &str) -> bool {
    let shares = |(one, other): (&str, &str)| {
        one.split(ALIAS_SEPARATOR).any(|name| other.split(ALIAS_SEPARATOR).any(|alias| alias == name))
    };
    one.matches('.').count() == other.matches('.').count() && one.split('.').zip(other.split('.')).all(shares)
}

/// Returns the old and new position of every name that moved.
fn moves(written: &[&str], read: &[&str]) -> Vec<(usize, usize)> {
    let position = |names: &[&str], name: &str| names.iter().position(|other| paths_match(other, name));
    let mut moves = Vec::new();
    for (from, name) in written.iter().enumerate() {
        if name.is_empty() || read.get(from).is_some_and(|now| paths_match(now, name)) {
            continue;
        }
        if let Some(to) = position(read, name)
            && Some(to) != position(written, name)
        {
            moves.push((from, to));
        }
    }
    moves
}

impl<'a> Comparer<'a> {
    fn new(writer: &'a Shape, reader: &'a Shape) -> Self {
        Self {
            writer,
            reader,
            queue: VecDeque::new(),
            changes: Changes::default(),
            finds_moved_variants: true,
        }
    }

    fn run(mut self, name: &str, written: usize, read: usize) -> Changes {
        self.enqueue(name, written, read);
        // Search breadth-first, so that changes in a recursive type are reported under their shortest path.
        let mut compared = BTreeSet::new();
        while let Some((path, written, read)) = self.queue.pop_front() {
            if compared.insert((written, read)) {
                self.compare(&path, written, read);
            }
        }
        self.changes
    }

    fn has_same_payload(&self, written: &Variant, read: &Variant) -> bool {
        let mut fields = self.writer.record(written.record).iter().zip(self.reader.record(read.record));
        let payloads = Self { finds_moved_variants: false, ..Self::new(self.writer, self.reader) };
        fields.all(|(old, new)| paths_match(&old.path, &new.path))
            && payloads.run("", written.record, read.record).misread.is_empty()
    }

    fn enqueue(&mut self, path: &str, written: usize, read: usize) {
        self.queue.push_back((path.to_owned(), written, read));
    }

    fn compare(&mut self, path: &str, written: usize, read: usize) {
        let written = self.writer.record(written);
        let read = self.reader.record(read);
        // An `Unknown` field may hide any number of fields, so stop comparing at the first one that changed.
        let is_uncertain = |(old, new): (&Field, &Field)| {
            (old.kind == Kind::Unknown || new.kind == Kind::Unknown) && old != new
        };
        let has_unknown = written.iter().chain(read).any(|field| field.kind == Kind::Unknown);
        let comparable_len = match written.iter().zip(read).position(is_uncertain) {
            None if has_unknown && written.len() != read.len() => Some(written.len().min(read.len())),
            comparable_len => comparable_len,
        };
        match comparable_len {
            Some(count) => {
                self.changes
                    .warnings
                    .push(format!("`{path}` changed in a part that the type check cannot inspect"));
                self.compare_fields(path, &written[..count], &read[..count]);
            }
            None => self.compare_fields(path, written, read),
        }
    }

    fn compare_fields(&mut self, path: &str, written: &[Field], read: &[Field]) {
        let old_names: Vec<_> = written.iter().map(field_name).collect();
        let new_names: Vec<_> = read.iter().map(field_name).collect();
        if written.len() != read.len() {
            let (longer, shorter, change) = match written.len() < read.len() {
                true => (read, written, "is new"),
                false => (written, read, "is removed"),
            };
            let is_extra =
                |field: &&Field| shorter.iter().all(|other| !paths_match(&other.path, &field.path));
            let mut extra = longer.iter().filter(is_extra);
            let field = match (extra.next(), extra.count()) {
                (Some(field), others) if others < longer.len() - shorter.len() => field,
                _ => &longer[shorter.len()],
            };
            self.changes.misread.push(format!("`{}` {change}", join_path(path, &field.path)));
        } else if let Some((from, _)) = moves(&old_names, &new_names).first() {
            self.changes
                .misread
                .push(format!("`{}` has changed position", join_path(path, old_names[*from])));
        } else {
            for (old, new) in written.iter().zip(read) {
                let path = join_path(path, &old.path);
                if !paths_match(field_name(old), field_name(new)) {
                    self.changes.warnings.push(format!("`{path}` was renamed"));
                }
                self.compare_kinds(&path, &old.kind, &new.kind);
            }
        }
    }

    fn compare_kinds(&mut self, path: &str, written: &Kind, read: &Kind) {
        let change = || format!("`{path}` was {}, but is now {}", describe(written), describe(read));
        match (written, read) {
            (Kind::Sequence(old), Kind::Sequence(new)) => self.enqueue(&format!("{path}[]"), *old, *new),
            (Kind::Choice(old), Kind::Choice(new)) => self.compare_variants(path, old, new),
            _ if written == read => {}
            (
                Kind::Integer { is_signed: was_signed, bits: old @ 16.. },
                Kind::Integer { is_signed, bits: new @ 16.. },
            ) if was_signed == is_signed => self.changes.warnings.extend((new < old).then(change)),
            _ if is_encoding_subset(self.writer, written, self.reader, read)
                || is_encoding_subset(self.reader, read, self.writer, written) =>
            {
                self.changes.warnings.push(change());
                self.changes.has_retyped_text |= *written == Kind::Text || *read == Kind::Text;
            }
            _ => self.changes.misread.push(change()),
        }
    }

    fn compare_variants(&mut self, path: &str, written: &[Variant], read: &[Variant]) {
        let old_names: Vec<_> = written.iter().map(|variant| variant.name.as_str()).collect();
        let new_names: Vec<_> = read.iter().map(|variant| variant.name.as_str()).collect();
        // Renaming `Put` to `PutV1` and adding a new `Put` with a different payload is not a move.
        let is_name_reused = |from: usize, to: usize| {
            let lower = from.min(to);
            self.has_same_payload(&written[lower], &read[lower])
                && !self.has_same_payload(&written[from], &read[to])
        };
        if self.finds_moved_variants
            && let Some((from, _)) =
                moves(&old_names, &new_names).into_iter().find(|(from, to)| !is_name_reused(*from, *to))
        {
            let name = old_names[from];
            self.changes.misread.push(format!("the variant `{name}` of `{path}` has changed position"));
            return;
        }
        for (position, old) in written.iter().enumerate() {
            let name = &old.name;
            let Some(new) = read.get(position) else {
                self.changes.removed.push(format!("the variant `{name}` of `{path}` is missing"));
                continue;
            };
            if !paths_match(&new.name, name) {
                self.changes.warnings.push(format!("the variant `{name}` of `{path}` was renamed"));
            }
            self.enqueue(&format!("{path}::{name}"), old.record, new.record);
        }
    }
}

/// Whether every encoded `narrow` value is also a valid encoding of `wide`.
fn is_encoding_subset(shape: &Shape, narrow: &Kind, other: &Shape, wide: &Kind) -> bool {
    let is_empty = |variant: &Variant| shape.record(variant.record).is_empty();
    match (narrow, wide) {
        (Kind::Text, Kind::Sequence(record)) => {
            matches!(other.record(*record), [field] if field.kind == BYTE)
        }
        (Kind::Choice(variants), Kind::Integer { is_signed, bits }) => {
            variants.iter().all(is_empty) && (!is_signed || *bits == 8)
        }
        // An `Option` is a sequence with at most one element.
        (Kind::Choice(variants), Kind::Sequence(_)) => matches!(&variants[..], [none, _] if is_empty(none)),
        _ => false,
    }
}

fn describe(kind: &Kind) -> String {
    match kind {
        Kind::Integer { is_signed: true, bits } => format!("i{bits}"),
        Kind::Integer { is_signed: false, bits } => format!("u{bits}"),
        Kind::Float { bits } => format!("f{bits}"),
        Kind::Text => "a string".to_owned(),
        Kind::Sequence(_) => "a collection".to_owned(),
        Kind::Choice(variants) => match variants.first().map(|first| first.name.as_str()) {
            Some("false") => "a bool".to_owned(),
            Some("None") => "an Option".to_owned(),
            _ => "an enum".to_owned(),
        },
        Kind::Unknown => "unknown".to_owned(),
    }
}
