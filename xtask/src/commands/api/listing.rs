//! Reads and writes a *listing*: the file in `xtask/api` that records a crate's released API as *facts*. A fact is an
//! item's path followed by one property of the item (see the `facts` module).
//!
//! The file is sorted and has one fact per line. As an exception, the line `Id impls Clone Debug` stands for
//! the facts `Id impl Clone` and `Id impl Debug`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::ErrorKind;
use std::path::PathBuf;

use anyhow::{Context, Result};

pub(super) struct Listing {
    path: PathBuf,
    lines: BTreeSet<String>,
}

impl Listing {
    /// Reads a listing. An unreleased crate has no file and yields an empty listing.
    pub(super) fn load(path: PathBuf) -> Result<Self> {
        let text = match fs::read_to_string(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => String::new(),
            other => other.with_context(|| format!("cannot read {}", path.display()))?,
        };
        Ok(Self { path, lines: text.lines().map(str::to_owned).collect() })
    }

    fn facts(&self) -> BTreeSet<String> {
        let mut facts = BTreeSet::new();
        for line in &self.lines {
            match line.split_once(" impls ") {
                Some((path, names)) => {
                    facts.extend(names.split(' ').map(|name| format!("{path} impl {name}")))
                }
                None => facts.extend([line.clone()]),
            }
        }
        facts
    }

    /// Describes each released fact that no longer holds.
    pub(super) fn breaking_changes(&self, current: &BTreeSet<String>) -> Vec<String> {
        let released = self.facts();
        released.difference(current).filter_map(|fact| describe_change(fact, &released, current)).collect()
    }

    /// Adds the facts that are new. Every existing line stays as it is.
    pub(super) fn record(mut self, current: &BTreeSet<String>) -> Result<()> {
        let mut impls = BTreeMap::<_, Vec<_>>::new();
        let released = self.facts();
        for fact in current.difference(&released) {
            match fact.split(' ').collect::<Vec<_>>()[..] {
                [path, "impl", name] => impls.entry(path).or_default().push(name),
                _ => self.lines.extend([fact.clone()]),
            }
        }
        self.lines.extend(impls.iter().map(|(path, names)| format!("{path} impls {}", names.join(" "))));
        let text: String = self.lines.into_iter().map(|line| line + "\n").collect();
        fs::write(&self.path, text).with_context(|| format!("cannot write {}", self.path.display()))
    }
}

/// Describes how a released fact was changed or removed. Returns `None` if the change is not breaking.
fn describe_change(fact: &str, released: &BTreeSet<String>, current: &BTreeSet<String>) -> Option<String> {
    let (path, old) = fact.split_once(' ').unwrap_or((fact, ""));
    let prefix = format!("{path} ");
    let same_path = current.range(prefix.clone()..).take_while(|other| other.starts_with(&prefix));
    let mut candidates = same_path.filter(|other| kind(&other[prefix.len()..]) == kind(old));
    let replacement = candidates.find(|other| kind(old) == "requires" || !released.contains(*other));
    let Some(new) = replacement.map(|other| &other[prefix.len()..]).filter(|_| kind(old) != "impl") else {
        return Some(format!("gone: {fact}"));
    };
    let added = names(new).difference(&names(old)).copied().collect::<Vec<_>>().join(", ");
    match kind(old) {
        // Giving a required item a default is not a breaking change.
        "requires" if added.is_empty() => None,
        "requires" => Some(format!("new required item: {added} in the trait {path}")),
        "exhaustive" if !added.is_empty() => {
            Some(format!("new field or variant: {added} in exhaustive {path}"))
        }
        _ => Some(format!("changed: {path}\n    was: {old}\n    now: {new}")),
    }
}

/// Classifies a fact, so that the old and new facts for a path can be paired up.
fn kind(fact: &str) -> &'static str {
    let kinds = ["exhaustive", "requires", "impl", "dyn-compatible"];
    kinds.into_iter().find(|kind| fact.starts_with(kind)).unwrap_or("definition")
}

/// The names in a fact like `requires {a, b}`.
fn names(fact: &str) -> BTreeSet<&str> {
    fact.split([' ', ',', '{', '}', '(', ')']).skip(1).filter(|name| !name.is_empty()).collect()
}
