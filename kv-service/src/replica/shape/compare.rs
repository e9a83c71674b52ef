//! Schema compatibility: compares the writer's shape with the reader's, and lists the changes that would misread data.

use std::collections::{BTreeSet, VecDeque};

use super::{ALIAS, BYTE, Field, Kind, Shape, Variant, joined};

/// The maximum number of changes listed in a message.
const SHOWN: usize = 3;

/// Describes each field that differs between two shapes. Appended variants and widened integers are not reported.
#[derive(Debug, Default)]
pub(in crate::replica) struct Changes {
    /// Changes that make the reader decode the wrong values.
    pub(super) misread: Vec<String>,
    /// Changes that may be harmless, such as renames. Data that the reader does not support fails to decode.
    pub(super) doubtful: Vec<String>,
    /// Trailing variants missing from the reader. They also count as doubtful.
    pub(super) removed: Vec<String>,
    /// Whether a `String` has become a byte string, or the reverse.
    pub(in crate::replica) has_retyped_text: bool,
}

impl Changes {
    pub(in crate::replica) fn misread(&self) -> Option<String> {
        listed(&self.misread)
    }

    pub(in crate::replica) fn doubtful(&self) -> Option<String> {
        listed(&[&self.removed[..], &self.doubtful].concat())
    }

    pub(in crate::replica) fn removed(&self) -> Option<String> {
        listed(&self.removed)
    }
}

fn listed(changes: &[String]) -> Option<String> {
    let shown = changes[..changes.len().min(SHOWN)].join("; ");
    match changes.len() {
        0 => None,
        1..=SHOWN => Some(shown),
        count => Some(format!("{shown}; and {} more changes", count - SHOWN)),
    }
}

pub(super) fn changes(name: &str, writer: &Shape, reader: &Shape) -> Changes {
    Pair::new(writer, reader).run(name, 0, 0)
}

struct Pair<'a> {
    writer: &'a Shape,
    reader: &'a Shape,
    /// Record pairs still to compare, as (path, writer's record, reader's record).
    waiting: VecDeque<(String, usize, usize)>,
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
fn is_same(one: &str, other: &str) -> bool {
    let shares = |(one, other): (&str, &str)| {
        one.split(ALIAS).any(|name| other.split(ALIAS).any(|alias| alias == name))
    };
    one.matches('.').count() == other.matches('.').count() && one.split('.').zip(other.split('.')).all(shares)
}

/// Returns the old and new position of every name that moved.
fn moves(written: &[&str], read: &[&str]) -> Vec<(usize, usize)> {
    let position = |names: &[&str], name: &str| names.iter().position(|other| is_same(other, name));
    let mut moves = Vec::new();
    for (from, name) in written.iter().enumerate() {
        if name.is_empty() || read.get(from).is_some_and(|now| is_same(now, name)) {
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

impl<'a> Pair<'a> {
    fn new(writer: &'a Shape, reader: &'a Shape) -> Self {
        Self {
            writer,
            reader,
            waiting: VecDeque::new(),
            changes: Changes::default(),
            finds_moved_variants: true,
        }
    }

    fn run(mut self, name: &str, written: usize, read: usize) -> Changes {
        self.records(name, written, read);
        // Search breadth-first, so that changes in a recursive type are reported under their shortest path.
        let mut compared = BTreeSet::new();
        while let Some((place, written, read)) = self.waiting.pop_front() {
            if compared.insert((written, read)) {
                self.compare(&place, written, read);
            }
        }
        self.changes
    }

    fn has_same_payload(&self, written: &Variant, read: &Variant) -> bool {
        let mut fields = self.writer.record(written.record).iter().zip(self.reader.record(read.record));
        let payloads = Self { finds_moved_variants: false, ..Self::new(self.writer, self.reader) };
        fields.all(|(old, new)| is_same(&old.path, &new.path))
            && payloads.run("", written.record, read.record).misread.is_empty()
    }

    fn records(&mut self, place: &str, written: usize, read: usize) {
        self.waiting.push_back((place.to_owned(), written, read));
    }

    fn compare(&mut self, place: &str, written: usize, read: usize) {
        let written = self.writer.record(written);
        let read = self.reader.record(read);
        // An `Unknown` field may hide any number of fields, so stop comparing at the first one that changed.
        let is_uncertain = |(old, new): (&Field, &Field)| {
            (old.kind == Kind::Unknown || new.kind == Kind::Unknown) && old != new
        };
        let has_unknown = written.iter().chain(read).any(|field| field.kind == Kind::Unknown);
        let certain = match written.iter().zip(read).position(is_uncertain) {
            None if has_unknown && written.len() != read.len() => Some(written.len().min(read.len())),
            certain => certain,
        };
        match certain {
            Some(count) => {
                self.changes
                    .doubtful
                    .push(format!("`{place}` changed in a part that the type check cannot inspect"));
                self.fields(place, &written[..count], &read[..count]);
            }
            None => self.fields(place, written, read),
        }
    }

    fn fields(&mut self, place: &str, written: &[Field], read: &[Field]) {
        let old_names: Vec<_> = written.iter().map(field_name).collect();
        let new_names: Vec<_> = read.iter().map(field_name).collect();
        if written.len() != read.len() {
            let (longer, shorter, change) = match written.len() < read.len() {
                true => (read, written, "is new"),
                false => (written, read, "is removed"),
            };
            let is_extra = |field: &&Field| shorter.iter().all(|other| !is_same(&other.path, &field.path));
            let mut extra = longer.iter().filter(is_extra);
            let field = match (extra.next(), extra.count()) {
                (Some(field), others) if others < longer.len() - shorter.len() => field,
                _ => &longer[shorter.len()],
            };
            self.changes.misread.push(format!("`{}` {change}", joined(place, &field.path)));
        } else if let Some((from, _)) = moves(&old_names, &new_names).first() {
            self.changes.misread.push(format!("`{}` has changed position", joined(place, old_names[*from])));
        } else {
            for (old, new) in written.iter().zip(read) {
                let place = joined(place, &old.path);
                if !is_same(field_name(old), field_name(new)) {
                    self.changes.doubtful.push(format!("`{place}` was renamed"));
                }
                self.kinds(&place, &old.kind, &new.kind);
            }
        }
    }

    fn kinds(&mut self, place: &str, written: &Kind, read: &Kind) {
        let change = || format!("`{place}` was {}, but is now {}", described(written), described(read));
        match (written, read) {
            (Kind::Sequence(old), Kind::Sequence(new)) => self.records(&format!("{place}[]"), *old, *new),
            (Kind::Choice(old), Kind::Choice(new)) => self.variants(place, old, new),
            _ if written == read => {}
            (
                Kind::Integer { is_signed: was_signed, bits: old @ 16.. },
                Kind::Integer { is_signed, bits: new @ 16.. },
            ) if was_signed == is_signed => self.changes.doubtful.extend((new < old).then(change)),
            _ if can_replace(self.writer, written, self.reader, read)
                || can_replace(self.reader, read, self.writer, written) =>
            {
                self.changes.doubtful.push(change());
                self.changes.has_retyped_text |= *written == Kind::Text || *read == Kind::Text;
            }
            _ => self.changes.misread.push(change()),
        }
    }

    fn variants(&mut self, place: &str, written: &[Variant], read: &[Variant]) {
        let old_names: Vec<_> = written.iter().map(|variant| variant.name.as_str()).collect();
        let new_names: Vec<_> = read.iter().map(|variant| variant.name.as_str()).collect();
        // Renaming `Put` to `PutV1` and adding a new `Put` with a different payload is not a move.
        let is_name_reused = |from: usize, to: usize| {
            let kept = from.min(to);
            self.has_same_payload(&written[kept], &read[kept])
                && !self.has_same_payload(&written[from], &read[to])
        };
        if self.finds_moved_variants
            && let Some((from, _)) =
                moves(&old_names, &new_names).into_iter().find(|(from, to)| !is_name_reused(*from, *to))
        {
            let name = old_names[from];
            self.changes.misread.push(format!("the variant `{name}` of `{place}` has changed position"));
            return;
        }
        for (position, old) in written.iter().enumerate() {
            let name = &old.name;
            let Some(new) = read.get(position) else {
                self.changes.removed.push(format!("the variant `{name}` of `{place}` is missing"));
                continue;
            };
            if !is_same(&new.name, name) {
                self.changes.doubtful.push(format!("the variant `{name}` of `{place}` was renamed"));
            }
            self.records(&format!("{place}::{name}"), old.record, new.record);
        }
    }
}

/// Whether every encoded `narrow` value is also a valid encoding of `wide`.
fn can_replace(shape: &Shape, narrow: &Kind, other: &Shape, wide: &Kind) -> bool {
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

fn described(kind: &Kind) -> String {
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
