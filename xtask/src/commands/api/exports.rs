//! Finds every public import path of each item, following re-exports across workspace crates.

use rustdoc_types::{Crate, Id, Item, ItemEnum, ItemKind, Use};

use super::rustdoc::Library;

/// The item that a path resolves to.
#[derive(Clone, Copy)]
pub(super) enum Export<'a> {
    /// An item of the workspace, with the crate that defines it.
    Own(&'a Crate, &'a Item),
    /// An item from a dependency, with its name in that dependency.
    Foreign(&'a str),
}

/// Returns the items of a library with their paths. The paths omit the name of the crate.
pub(super) fn of<'a>(library: &'a Library<'a>, all: &'a [Library<'a>]) -> Vec<(String, Export<'a>)> {
    let mut walk = Walk { all, found: Vec::new() };
    walk.module("", &library.docs, &library.docs.index[&library.docs.root], &[]);
    walk.found
}

struct Walk<'a> {
    all: &'a [Library<'a>],
    found: Vec<(String, Export<'a>)>,
}

impl<'a> Walk<'a> {
    /// Adds a module's contents. Skips cyclic re-exports, which would produce infinitely many paths.
    fn module(&mut self, prefix: &str, docs: &'a Crate, module: &'a Item, outer: &[&'a Item]) {
        let Some(outer) = enter(outer, module) else { return };
        for (name, export) in self.names(docs, module, &[]) {
            let path = format!("{prefix}{name}");
            if let Export::Own(docs, item @ Item { inner: ItemEnum::Module(_), .. }) = export {
                self.module(&format!("{path}::"), docs, item, &outer);
            }
            self.found.push((path, export));
        }
    }

    /// The public names in a module or enum. `outer` is the chain of glob imports so far, for cycle detection.
    fn names(&self, docs: &'a Crate, parent: &'a Item, outer: &[&'a Item]) -> Vec<(&'a str, Export<'a>)> {
        let Some(outer) = enter(outer, parent) else { return Vec::new() };
        let ids = match &parent.inner {
            ItemEnum::Module(module) => &module.items,
            ItemEnum::Enum(enumeration) => &enumeration.variants,
            _ => return Vec::new(),
        };
        let (mut names, mut globbed) = (Vec::new(), Vec::new());
        for item in ids.iter().filter_map(|id| docs.index.get(id)) {
            match &item.inner {
                ItemEnum::Module(module) if module.is_stripped => {}
                ItemEnum::Use(import) => match self.target(docs, import) {
                    export if !import.is_glob => names.push((import.name.as_str(), export)),
                    Export::Own(docs, source) => globbed.extend(self.names(docs, source, &outer)),
                    export @ Export::Foreign(_) => names.push(("*", export)),
                },
                _ => names.extend(item.name.as_deref().map(|name| (name, Export::Own(docs, item)))),
            }
        }
        // An explicit name shadows a glob import of the same name.
        globbed.retain(|&(name, export)| {
            !names.iter().any(|&(other, hider)| name == other && export.namespace() == hider.namespace())
        });
        names.extend(globbed);
        names
    }

    fn target(&self, docs: &'a Crate, import: &'a Use) -> Export<'a> {
        let own = import.id.and_then(|id| self.definition(docs, id));
        own.unwrap_or_else(|| Export::Foreign(import.source.rsplit("::").next().unwrap_or_default()))
    }

    /// Finds an item in the crate that defines it. Each crate has its own ids, so the search uses the path.
    fn definition(&self, docs: &'a Crate, id: Id) -> Option<Export<'a>> {
        if let Some(item) = docs.index.get(&id).filter(|item| item.crate_id == 0) {
            return Some(Export::Own(docs, item));
        }
        let wanted = docs.paths.get(&id)?;
        let docs = &self.all.iter().find(|library| library.name == wanted.path[0])?.docs;
        let mut paths = docs.paths.iter();
        let (id, _) = paths.find(|(_, found)| found.path == wanted.path && found.kind == wanted.kind)?;
        Some(Export::Own(docs, docs.index.get(id)?))
    }
}

/// Appends `item` to `outer`. Returns `None` if `outer` already contains it.
fn enter<'a>(outer: &[&'a Item], item: &'a Item) -> Option<Vec<&'a Item>> {
    (!outer.iter().any(|other| std::ptr::eq(*other, item))).then(|| [outer, &[item]].concat())
}

impl Export<'_> {
    /// The item's Rust namespace. Names only shadow each other within a namespace.
    fn namespace(self) -> &'static str {
        let Self::Own(_, item) = self else { return "types" };
        match item.inner.item_kind() {
            ItemKind::Function | ItemKind::Constant | ItemKind::Static => "values",
            ItemKind::Macro => "macros",
            _ => "types",
        }
    }
}
