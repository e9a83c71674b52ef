//! The rule about circular imports: folders with the same parent must not form an import cycle, directly or
//! through other folders. In the root of raft-core, the rule applies to every module.
//!
//! A folder and the folder that contains it may use each other.

use std::collections::{BTreeMap, BTreeSet};

use super::tokens::NamePath;
use super::{Finding, Tree};

/// The path of a module from the crate's root, such as `["tidy", "circles"]`.
type Module = Vec<String>;

/// Maps each pair of importing and imported module to the file and line of the first such import.
type Imports<'a> = BTreeMap<(Module, Module), (&'a str, usize)>;

/// There are no circular imports.
pub(crate) fn import_circles(tree: &Tree) -> Vec<Finding> {
    let crates: BTreeSet<&str> =
        tree.files.iter().filter_map(|file| Some(file.path.split_once("/src/")?.0)).collect();
    crates.into_iter().flat_map(|name| circles(tree, name)).collect()
}

fn circles(tree: &Tree, name: &str) -> Vec<Finding> {
    let root = format!("{name}/src/");
    let modules: BTreeSet<Module> =
        tree.rust().filter_map(|(file, _)| Some(module(file.path.strip_prefix(&root)?))).collect();
    let exports = exports(tree, &root, &modules);
    // The rule applies to modules that are folders, and to all modules in the root of raft-core.
    let is_folder =
        |module: &Module| modules.iter().any(|other| other.len() > module.len() && other.starts_with(module));
    let counts = |module: &Module| is_folder(module) || name == "raft-core" && module.len() == 1;
    let mut imports = Imports::new();
    for (file, rust) in tree.rust() {
        let Some(inside) = file.path.strip_prefix(&root) else { continue };
        let own = module(inside);
        for path in &rust.shipped.paths {
            let Some(target) = resolved(&own, path, &modules, &exports) else { continue };
            let common = own.iter().zip(&target).take_while(|(a, b)| a == b).count();
            if common >= own.len() || common >= target.len() {
                continue;
            }
            let edge = (own[..=common].to_vec(), target[..=common].to_vec());
            if counts(&edge.0) && counts(&edge.1) {
                imports.entry(edge).or_insert((&file.path, path.line));
            }
        }
    }
    // Every cycle has at least one import with `from < to` in alphabetical order. Report only these imports:
    // every cycle is still reported, but with fewer duplicates.
    let closes = |(from, to): &(Module, Module)| from < to && reaches(&imports, to, from);
    let closing = imports.iter().filter(|(edge, _)| closes(edge));
    let finding = |((from, to), (path, line)): (&(Module, Module), &(&str, usize))| {
        let (from, to) = (from.join("::"), to.join("::"));
        let what = format!("{from} uses {to}, which uses {from}; move what both need to a module of its own");
        Finding::new(path, *line, what)
    };
    closing.map(finding).collect()
}

fn reaches(imports: &Imports<'_>, from: &Module, to: &Module) -> bool {
    let (mut open, mut seen) = (vec![from], BTreeSet::from([from]));
    while let Some(module) = open.pop() {
        if module == to {
            return true;
        }
        let next = imports.keys().filter(|(from, _)| from == module).map(|(_, to)| to);
        open.extend(next.filter(|to| seen.insert(to)));
    }
    false
}

/// The module of a file, given its path in `src`. The root of the crate has an empty module path.
fn module(inside: &str) -> Module {
    let path = inside.trim_end_matches(".rs").trim_end_matches("/mod");
    let is_root = path == "lib" || path == "main";
    if is_root { Vec::new() } else { path.split('/').map(str::to_owned).collect() }
}

/// Returns the module to which `path` refers. `own` is the module whose code contains the path.
fn resolved(
    own: &Module,
    path: &NamePath,
    modules: &BTreeSet<Module>,
    exports: &BTreeMap<String, Module>,
) -> Option<Module> {
    let supers = path.segments.iter().take_while(|segment| *segment == "super").count();
    let mut target = match path.segments.first()?.as_str() {
        "crate" => path.segments[1..].to_vec(),
        "super" if supers <= own.len() => {
            own[..own.len() - supers].iter().chain(&path.segments[supers..]).cloned().collect()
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

/// The names that the root re-exports, with their modules.
fn exports(tree: &Tree, root: &str, modules: &BTreeSet<Module>) -> BTreeMap<String, Module> {
    let library = tree.file(&format!("{root}lib.rs")).and_then(|file| file.rust.as_ref());
    let paths = library.into_iter().flat_map(|rust| &rust.shipped.paths);
    let export = |path: &NamePath| {
        let names: Module = path.segments.iter().filter(|name| *name != "self").cloned().collect();
        let name = names.last()?.clone();
        let is_root_module = modules.contains(&vec![name.clone()]);
        let module = if modules.contains(&names) { names } else { names[..names.len() - 1].to_vec() };
        (!is_root_module && modules.contains(&module) && !module.is_empty()).then_some((name, module))
    };
    paths.filter_map(export).collect()
}
