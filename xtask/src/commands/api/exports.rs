//! Finds every public import path of each item, following re-exports across workspace crates.

use rustdoc_types::{Crate, Id, Item, ItemEnum, ItemKind, Use};

use super::rustdoc::Library;

/// The item that a path resolves to.
#[derive(Clone, Copy)]
pub(super) enum Export<'a> {
    /// An item of the workspace, with the crate that defines it.
    Workspace(&'a Crate, &'a Item),
    /// An item from a dependency, with its name in that dependency.
    External(&'a str),
}

/// Returns the items of a library with their paths. The paths omit the name of the crate.
pub(super) fn collect<'a>(
    library: &'a Library<'a>,
    libraries: &'a [Library<'a>],
) -> Vec<(String, Export<'a>)> {
    let mut walk = Walk { libraries, exports: Vec::new() };
    walk.module("", &library.docs, &library.docs.index[&library.docs.root], &[]);
    walk.exports
}

struct Walk<'a> {
    libraries: &'a [Library<'a>],
    exports: Vec<(String, Export<'a>)>,
}

impl<'a> Walk<'a> {
    /// Adds a module's contents. Skips cyclic re-exports, which would produce infinitely many paths.
    fn module(&mut self, prefix: &str, docs: &'a Crate, module: &'a Item, ancestors: &[&'a Item]) {
        let Some(ancestors) = enter(ancestors, module) else { return };
        for (name, export) in self.names(docs, module, &[]) {
            let path = format!("{prefix}{name}");
            if let Export::Workspace(docs, item @ Item { inner: ItemEnum::Module(_), .. }) = export {
                self.module(&format!("{path}::"), docs, item, &ancestors);
            }
            self.exports.push((path, export));
        }
    }

    /// The public names in a module or enum. `ancestors` is the chain of glob imports so far, for cycle detection.
    fn names(&self, docs: &'a Crate, parent: &'a Item, ancestors: &[&'a Item]) -> Vec<(&'a str, Export<'a>)> {
        let Some(ancestors) = enter(ancestors, parent) else { return Vec::new() };
        let ids = match &parent.inner {
            ItemEnum::Module(module) => &module.items,
            ItemEnum::Enum(enumeration) => &enumeration.variants,
            _ => return Vec::new(),
        };
        let (mut names, mut globbed) = (Vec::new(), Vec::new());
        for item in ids.iter().filter_map(|id| docs.index.get(id)) {
            match &item.inner {
                ItemEnum::Module(module) if module.is_stripped => {}
                ItemEnum::Use(import) => match self.resolve(docs, import) {
                    export if !import.is_glob => names.push((import.name.as_str(), export)),
                    Export::Workspace(docs, source) => globbed.extend(self.names(docs, source, &ancestors)),
                    export @ Export::External(_) => names.push(("*", export)),
                },
                _ => names.extend(item.name.as_deref().map(|name| (name, Export::Workspace(docs, item)))),
            }
        }
        // An explicit name shadows a glob import of the same name.
        globbed.retain(|&(name, export)| {
            !names
                .iter()
                .any(|&(other, explicit)| name == other && export.namespace() == explicit.namespace())
        });
        names.extend(globbed);
        names
    }

    fn resolve(&self, docs: &'a Crate, import: &'a Use) -> Export<'a> {
        let definition = import.id.and_then(|id| self.definition(docs, id));
        definition.unwrap_or_else(|| Export::External(import.source.rsplit("::").next().unwrap_or_default()))
    }

    /// Finds an item in the crate that defines it. Rustdoc ids are local to a crate, so an item from another crate is
    /// looked up by its path.
    fn definition(&self, docs: &'a Crate, id: Id) -> Option<Export<'a>> {
        if let Some(item) = docs.index.get(&id).filter(|item| item.crate_id == 0) {
            return Some(Export::Workspace(docs, item));
        }
        let wanted = docs.paths.get(&id)?;
        let docs = &self.libraries.iter().find(|library| library.name == wanted.path[0])?.docs;
        let mut paths = docs.paths.iter();
        let (id, _) =
            paths.find(|(_, summary)| summary.path == wanted.path && summary.kind == wanted.kind)?;
        Some(Export::Workspace(docs, docs.index.get(id)?))
    }
}

/// Appends `item` to `ancestors`. Returns `None` if `ancestors` already contains it.
fn enter<'a>(ancestors: &[&'a Item], item: &'a Item) -> Option<Vec<&'a Item>> {
    (!ancestors.iter().any(|other| std::ptr::eq(*other, item))).then(|| [ancestors, &[item]].concat())
}

impl Export<'_> {
    /// The item's Rust namespace. Names only shadow each other within a namespace.
    fn namespace(self) -> &'static str {
        let Self::Workspace(_, item) = self else { return "types" };
        match item.inner.item_kind() {
            ItemKind::Function | ItemKind::Constant | ItemKind::Static => "values",
            ItemKind::Macro => "macros",
            _ => "types",
        }
    }
}
