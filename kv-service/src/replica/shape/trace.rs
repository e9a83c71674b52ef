//! Builds the shape of a type from one probe for each of its places.

use std::collections::BTreeMap;

use super::probe::{Found, Identity};
use super::{BYTE, Field, Kind, Shape, UNNAMED, Variant, joined};

/// Longer tuples and arrays are unknown, because the probe of each element needs samples of all earlier ones.
const LONGEST_TUPLE: usize = 64;

/// These limits end the trace of a type that never repeats itself.
const LONGEST_PATH: usize = 64;
const MOST_PROBES: usize = 50_000;

pub(super) fn shape_of(probe: fn(&[usize]) -> Found) -> Shape {
    let mut tracer = Tracer { probe, probes: 0, records: Vec::new(), known: BTreeMap::new() };
    let root = tracer.reserve();
    tracer.fill(root, &[]);
    Shape { records: tracer.records }
}

struct Tracer {
    probe: fn(&[usize]) -> Found,
    probes: usize,
    records: Vec<Vec<Field>>,
    known: BTreeMap<Identity, Kind>,
}

fn step(path: &[usize], position: usize) -> Vec<usize> {
    [path, &[position]].concat()
}

impl Tracer {
    fn look(&mut self, path: &[usize]) -> Found {
        self.probes += 1;
        if path.len() > LONGEST_PATH || self.probes > MOST_PROBES {
            return Found::Leaf(Kind::Unknown);
        }
        (self.probe)(path)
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
        let kind = match self.look(path) {
            Found::Tuple(length @ ..=LONGEST_TUPLE) => {
                for position in 0..length {
                    self.append(record, &step(path, position), &joined(name, &position.to_string()));
                }
                return;
            }
            Found::Struct(names) => {
                for (position, field) in self.real_names(path, names).into_iter().enumerate() {
                    self.append(record, &step(path, position), &joined(name, field));
                }
                return;
            }
            found => self.kind(found, path),
        };
        self.records[record].push(Field { path: name.to_owned(), kind });
    }

    /// Returns one name for each field or variant.
    fn real_names(&mut self, path: &[usize], names: &[&'static str]) -> Vec<&'static str> {
        let absent = (0..names.len()).find(|at| matches!(self.look(&step(path, *at)), Found::Absent));
        absent.map_or_else(|| names.to_vec(), |count| vec![UNNAMED; count])
    }

    fn kind(&mut self, found: Found, path: &[usize]) -> Kind {
        match found {
            Found::Leaf(kind) => kind,
            Found::Bool => Kind::Choice(self.variants(&["false", "true"])),
            Found::Bytes => {
                let record = self.reserve();
                self.records[record].push(Field { path: String::new(), kind: BYTE });
                Kind::Sequence(record)
            }
            Found::Option(id) | Found::Sequence(id) | Found::Map(id) | Found::Enum(id, _) => {
                match self.known.get(id) {
                    // One visitor of a trait object stands for many types.
                    _ if id.contains("dyn ") => Kind::Unknown,
                    Some(kind) => kind.clone(),
                    None => self.container(id, &found, path),
                }
            }
            Found::Tuple(_) | Found::Struct(_) | Found::Absent => Kind::Unknown,
        }
    }

    /// The kind is known before its records are traced, because they can contain it.
    fn container(&mut self, id: Identity, found: &Found, path: &[usize]) -> Kind {
        let kind = match found {
            Found::Option(_) => Kind::Choice(self.variants(&["None", "Some"])),
            Found::Enum(_, names) => {
                let names = self.real_names(path, names);
                Kind::Choice(self.variants(&names))
            }
            _ => Kind::Sequence(self.reserve()),
        };
        self.known.insert(id, kind.clone());
        match (found, &kind) {
            (Found::Option(_), Kind::Choice(variants)) => self.fill(variants[1].record, &step(path, 0)),
            (Found::Map(_), Kind::Sequence(record)) => {
                self.append(*record, &step(path, 0), "key");
                self.append(*record, &step(path, 1), "value");
            }
            (_, Kind::Sequence(record)) => self.fill(*record, &step(path, 0)),
            (_, Kind::Choice(variants)) => {
                for (position, variant) in variants.iter().enumerate() {
                    self.fill(variant.record, &step(path, position));
                }
            }
            _ => {}
        }
        kind
    }

    fn variants(&mut self, names: &[&str]) -> Vec<Variant> {
        names.iter().map(|name| Variant { name: (*name).to_owned(), record: self.reserve() }).collect()
    }
}
