//! Infers a type's shape (its serialized layout) by probing each of its fields, elements and variants in turn. See `probe`.

use std::collections::BTreeMap;

use super::probe::{Expected, VisitorName};
use super::{ALIAS_SEPARATOR, BYTE, Field, Kind, Shape, Variant, join_path};

/// Arrays that flatten to more fields than this are recorded as `Unknown`, to keep shapes small.
const MAX_ARRAY: usize = 256;

/// These limits ensure that tracing terminates even if recursion goes undetected.
const MAX_PATH: usize = 64;
const MAX_PROBES: usize = 50_000;

type ProbeFn = fn(&[usize], Option<&str>) -> Expected;

pub(super) fn shape_of(probe: ProbeFn) -> Shape {
    let mut tracer = Tracer { probe, probes: 0, records: Vec::new(), cache: BTreeMap::new() };
    let root = tracer.reserve();
    tracer.fill(root, &[]);
    Shape { records: tracer.records }
}

struct Tracer {
    probe: ProbeFn,
    probes: usize,
    records: Vec<Vec<Field>>,
    cache: BTreeMap<VisitorName, Kind>,
}

fn child_path(path: &[usize], position: usize) -> Vec<usize> {
    [path, &[position]].concat()
}

impl Tracer {
    fn probe_at(&mut self, path: &[usize], name: Option<&str>) -> Expected {
        self.probes += 1;
        if path.len() > MAX_PATH || self.probes > MAX_PROBES {
            return Expected::Leaf(Kind::Unknown);
        }
        (self.probe)(path, name)
    }

    fn reserve(&mut self) -> usize {
        self.records.push(Vec::new());
        self.records.len() - 1
    }

    fn fill(&mut self, record: usize, path: &[usize]) {
        self.append(record, path, "");
    }

    /// Appends the fields of the value at `path` to a record.
    fn append(&mut self, record: usize, path: &[usize], name: &str) {
        let kind = match self.probe_at(path, None) {
            Expected::Tuple(length) => {
                for position in 0..length {
                    self.append(record, &child_path(path, position), &join_path(name, &position.to_string()));
                }
                return;
            }
            Expected::Struct(names) => {
                for (position, field) in self.merge_aliases(path, names).into_iter().enumerate() {
                    self.append(record, &child_path(path, position), &join_path(name, &field));
                }
                return;
            }
            Expected::Array(length) => {
                let start = self.records[record].len();
                if length > 0 {
                    self.fill(record, &child_path(path, 0));
                }
                let element = self.records[record].split_off(start);
                if length.saturating_mul(element.len()) <= MAX_ARRAY {
                    for position in 0..length {
                        let name = join_path(name, &position.to_string());
                        let copy = |field: &Field| Field {
                            path: join_path(&name, &field.path),
                            kind: field.kind.clone(),
                        };
                        self.records[record].extend(element.iter().map(copy));
                    }
                    return;
                }
                Kind::Unknown
            }
            expected => self.kind(expected, path),
        };
        self.records[record].push(Field { path: name.to_owned(), kind });
    }

    /// Returns one name per field or variant, merging the aliases that serde lists as separate names.
    fn merge_aliases(&mut self, path: &[usize], names: &[&str]) -> Vec<String> {
        let mut merged = Vec::<String>::new();
        let mut previous = None;
        for name in names {
            let member = if let Expected::Member(number) = self.probe_at(path, Some(name)) {
                Some(number)
            } else {
                None
            };
            match merged.last_mut() {
                Some(last) if member.is_some() && member == previous => last.extend([ALIAS_SEPARATOR, name]),
                _ => merged.push((*name).to_owned()),
            }
            previous = member;
        }
        merged
    }

    fn kind(&mut self, expected: Expected, path: &[usize]) -> Kind {
        match expected {
            Expected::Leaf(kind) => kind,
            Expected::Bool => Kind::Choice(self.variants(&["false", "true"])),
            Expected::Bytes => {
                let record = self.reserve();
                self.records[record].push(Field { path: String::new(), kind: BYTE });
                Kind::Sequence(record)
            }
            Expected::Option(id) | Expected::Sequence(id) | Expected::Map(id) | Expected::Enum(id, _) => {
                match self.cache.get(id) {
                    // A trait object's visitor is shared by many types, so its name does not identify a shape.
                    _ if id.contains("dyn ") => Kind::Unknown,
                    Some(kind) => kind.clone(),
                    None => self.container(id, &expected, path),
                }
            }
            Expected::Tuple(_) | Expected::Array(_) | Expected::Struct(_) | Expected::Member(_) => {
                Kind::Unknown
            }
        }
    }

    /// Traces an enum, option or collection. Caches its kind first, because its contents may refer back to it.
    fn container(&mut self, id: VisitorName, expected: &Expected, path: &[usize]) -> Kind {
        let kind = match expected {
            Expected::Option(_) => Kind::Choice(self.variants(&["None", "Some"])),
            Expected::Enum(_, names) => {
                let names = self.merge_aliases(path, names);
                Kind::Choice(self.variants(&names))
            }
            _ => Kind::Sequence(self.reserve()),
        };
        self.cache.insert(id, kind.clone());
        match (expected, &kind) {
            (Expected::Option(_), Kind::Choice(variants)) => {
                self.fill(variants[1].record, &child_path(path, 0))
            }
            (Expected::Map(_), Kind::Sequence(record)) => {
                self.append(*record, &child_path(path, 0), "key");
                self.append(*record, &child_path(path, 1), "value");
            }
            (_, Kind::Sequence(record)) => self.fill(*record, &child_path(path, 0)),
            (_, Kind::Choice(variants)) => {
                for (position, variant) in variants.iter().enumerate() {
                    self.fill(variant.record, &child_path(path, position));
                }
            }
            _ => {}
        }
        kind
    }

    fn variants(&mut self, names: &[impl ToString]) -> Vec<Variant> {
        names.iter().map(|name| Variant { name: name.to_string(), record: self.reserve() }).collect()
    }
}
