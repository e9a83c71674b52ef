//! Checks the imports between a crate's modules: they follow the layers in ARCHITECTURE.md, and form no cycle.
//!
//! Cycles between layers, which are top-level modules, are always forbidden. A cycle inside a layer is forbidden only if at
//! least two of its modules are directories (have submodules). A module and its parent may always use each other.

use std::collections::{BTreeMap, BTreeSet};

use super::documents::{SINGLE_LAYERS, layers};
use super::tokens::NamePath;
use super::{Finding, Tree};

/// The path of a module from the crate's root, such as `["tidy", "imports"]`.
type Module = Vec<String>;

/// Maps each `(importer, imported)` pair to the file and line of its first import.
type Imports<'a> = BTreeMap<(Module, Module), (&'a str, usize)>;

/// Checks that no library or binary has import cycles.
pub(crate) fn import_cycles(tree: &Tree) -> Vec<Finding> {
    let roots = tree.rust_files().filter_map(|(file, _)| {
        let (directory, name) = file.path.rsplit_once('/')?;
        matches!(name, "lib.rs" | "main.rs").then(|| format!("{directory}/"))
    });
    roots.collect::<BTreeSet<_>>().iter().flat_map(|root| cycles(tree, root)).collect()
}

/// Checks that no top-level module imports from a layer listed after its own in ARCHITECTURE.md.
pub(crate) fn layer_order(tree: &Tree) -> Vec<Finding> {
    let mut findings = Vec::new();
    for package in &tree.packages {
        let layers = layers(tree, &package.name);
        let layer = |module: &Module| layers.get(module.join("::").as_str());
        let root = format!("{}/src/", package.directory());
        for ((from, to), (path, line)) in sibling_imports(tree, &root, &modules(tree, &root)) {
            if layer(&from).is_some() && layer(&from) < layer(&to) {
                let message = format!(
                    "`{}` imports `{}`, which ARCHITECTURE.md puts in a later layer; move the code, or correct the table",
                    from[0], to[0]
                );
                findings.push(Finding::new(path, line, message));
            }
        }
    }
    findings
}

fn modules(tree: &Tree, root: &str) -> BTreeSet<Module> {
    tree.rust_files().filter_map(|(file, _)| Some(module(strip_root(root, &file.path)?))).collect()
}

/// Finds the cycles in the library or binary rooted in the directory `root`.
fn cycles(tree: &Tree, root: &str) -> Vec<Finding> {
    let modules = modules(tree, root);
    let imports = sibling_imports(tree, root, &modules);
    // A cycle is forbidden if it contains two directories, or two top-level modules.
    let is_directory =
        |module: &Module| modules.iter().any(|other| other.len() > module.len() && other.starts_with(module));
    let has_layers = !SINGLE_LAYERS.contains(&root.trim_end_matches("/src/"));
    let is_checked = |module: &Module| is_directory(module) || (has_layers && module.len() == 1);
    let checked: BTreeSet<&Module> =
        imports.keys().map(|(from, _)| from).filter(|from| is_checked(from)).collect();
    let mut findings = Vec::new();
    for ((from, to), (path, line)) in imports.iter().filter(|((from, _), _)| checked.contains(from)) {
        // A cycle between two modules can be found from either one. To avoid duplicates, report it only for the module
        // that sorts first.
        let mut later = checked.iter().filter(|other| **other > from);
        if let Some(other) =
            later.find(|other| reaches(&imports, to, other) && reaches(&imports, other, from))
        {
            let (from, to, other) = (from.join("::"), to.join("::"), other.join("::"));
            let message = format!(
                "this import of {to} creates a dependency cycle between {from} and {other}; move the shared code \
                 to a separate module"
            );
            findings.push(Finding::new(path, *line, message));
        }
    }
    findings
}

/// Returns `path` relative to `root`. Excludes `bin/`, since binaries are not part of the enclosing library.
fn strip_root<'a>(root: &str, path: &'a str) -> Option<&'a str> {
    path.strip_prefix(root).filter(|relative_path| !relative_path.starts_with("bin/"))
}

/// The imports between modules with the same parent. The imports of a module include those of its children.
fn sibling_imports<'a>(tree: &'a Tree, root: &str, modules: &BTreeSet<Module>) -> Imports<'a> {
    let exports = exports(tree, root, modules);
    let mut imports = Imports::new();
    for (file, rust) in tree.rust_files() {
        let Some(importer) = strip_root(root, &file.path).map(module) else { continue };
        for path in &rust.non_test.paths {
            let Some(target) = resolve(&importer, path, modules, &exports) else { continue };
            let common = importer.iter().zip(&target).take_while(|(a, b)| a == b).count();
            if common < importer.len() && common < target.len() {
                let edge = (importer[..=common].to_vec(), target[..=common].to_vec());
                imports.entry(edge).or_insert((&file.path, path.line));
            }
        }
    }
    imports
}

fn reaches(imports: &Imports<'_>, from: &Module, to: &Module) -> bool {
    let (mut pending, mut seen) = (vec![from], BTreeSet::from([from]));
    while let Some(module) = pending.pop() {
        if module == to {
            return true;
        }
        let next = imports.keys().filter(|(from, _)| from == module).map(|(_, to)| to);
        pending.extend(next.filter(|to| seen.insert(to)));
    }
    false
}

/// Converts a file path relative to the source root into a module path, which is empty for the crate root.
fn module(relative_path: &str) -> Module {
    let path = relative_path.trim_end_matches(".rs").trim_end_matches("/mod");
    let is_root = path == "lib" || path == "main";
    if is_root { Vec::new() } else { path.split('/').map(str::to_owned).collect() }
}

/// Returns the module to which `path` refers. `importer` is the module whose code contains the path.
fn resolve(
    importer: &Module,
    path: &NamePath,
    modules: &BTreeSet<Module>,
    exports: &BTreeMap<String, Module>,
) -> Option<Module> {
    let supers = path.segments.iter().take_while(|segment| *segment == "super").count();
    let mut target = match path.segments.first()?.as_str() {
        "crate" => path.segments[1..].to_vec(),
        "super" if supers <= importer.len() => {
            importer[..importer.len() - supers].iter().chain(&path.segments[supers..]).cloned().collect()
        }
        _ => return None,
    };
    if let Some(module) = target.first().and_then(|name| exports.get(name)) {
        target.splice(..1, module.iter().cloned());
    }
    while !modules.contains(&target) {
        target.pop()?;
    }
    Some(target)
}

/// Maps each name that `lib.rs` re-exports to the module that it comes from.
fn exports(tree: &Tree, root: &str, modules: &BTreeSet<Module>) -> BTreeMap<String, Module> {
    let library = tree.file(&format!("{root}lib.rs")).and_then(|file| file.rust.as_ref());
    let paths = library.into_iter().flat_map(|rust| &rust.non_test.paths);
    let export = |path: &NamePath| {
        let names: Module = path.segments.iter().filter(|name| *name != "self").cloned().collect();
        let name = names.last()?.clone();
        let is_root_module = modules.contains(&vec![name.clone()]);
        let module = if modules.contains(&names) { names } else { names[..names.len() - 1].to_vec() };
        (!is_root_module && modules.contains(&module) && !module.is_empty()).then_some((name, module))
    };
    paths.filter_map(export).collect()
}
