//! Describes a crate's public API as a set of *facts*. A fact is a line with an item's path and one property that users
//! can rely on, such as `Id impl Clone`. If a released fact disappears, the change is breaking.
//!
//! Some additions are breaking too. To detect them, two kinds of facts hold a complete list, so that any addition
//! replaces the released fact: `exhaustive` lists all fields or variants of a type, and `requires` lists the trait
//! items that have no default.

use std::collections::BTreeSet;

use rustdoc_types::{
    Attribute, Crate, Id, Impl, Item, ItemEnum, Struct, StructKind, Trait, Type, Variant, VariantKind,
};

use super::exports::{self, Export};
use super::rustdoc::Library;
use super::signatures::{Signatures, join, list, when};
use crate::workspace::Package;

/// Traits that the compiler implements, and that stable Rust cannot name.
const UNSTABLE_TRAITS: [&str; 2] = ["StructuralPartialEq", "TrivialClone"];

/// Returns the facts of a library. `libraries` contains the crates that it may re-export from.
pub(super) fn collect(library: &Library<'_>, libraries: &[Library<'_>]) -> BTreeSet<String> {
    let mut facts = features(library.package);
    for (path, export) in exports::collect(library, libraries) {
        match export {
            Export::Workspace(docs, item) => {
                FactCollector { docs, signatures: Signatures(docs), output: &mut facts }.item(&path, item)
            }
            Export::External(name) => facts.extend([format!("{path} use {name}")]),
        }
    }
    facts
}

fn features(package: &Package) -> BTreeSet<String> {
    let names = package.features.keys().filter(|name| *name != "default");
    let mut facts: BTreeSet<_> = names.map(|name| format!("[{name}] feature")).collect();
    let mut defaults = vec!["default"];
    while let Some(feature) = defaults.pop() {
        for name in package.features.get(feature).into_iter().flatten() {
            if package.features.contains_key(name) && facts.insert(format!("[{name}] default feature")) {
                defaults.push(name);
            }
        }
    }
    facts
}

/// Collects the facts about items that the crate `docs` defines.
struct FactCollector<'a> {
    docs: &'a Crate,
    signatures: Signatures<'a>,
    output: &'a mut BTreeSet<String>,
}

impl<'a> FactCollector<'a> {
    fn add(&mut self, path: &str, fact: &str) {
        self.output.insert(format!("{path} {fact}"));
    }

    fn items(&self, ids: impl IntoIterator<Item = &'a Id>) -> Vec<&'a Item> {
        ids.into_iter().filter_map(|id| self.docs.index.get(id)).collect()
    }

    fn members(&mut self, path: &str, members: &[&'a Item]) {
        for member in members {
            self.item(&format!("{path}::{}", name(member)), member);
        }
    }

    fn item(&mut self, path: &str, item: &'a Item) {
        let signatures = self.signatures;
        let is_non_exhaustive = item.attrs.contains(&Attribute::NonExhaustive);
        let fact = match &item.inner {
            ItemEnum::Module(_) => "mod".to_owned(),
            ItemEnum::Function(function) => signatures.function(function),
            ItemEnum::StructField(type_) => format!("field {}", signatures.type_(type_)),
            ItemEnum::Struct(structure) => self.structure(path, structure, is_non_exhaustive),
            ItemEnum::Variant(variant) => self.variant(path, variant, is_non_exhaustive),
            ItemEnum::Trait(trait_) => self.trait_(path, trait_),
            ItemEnum::Enum(enumeration) => {
                let variants = self.items(&enumeration.variants);
                self.members(path, &variants);
                self.impls(path, &enumeration.impls);
                if !is_non_exhaustive {
                    self.add(path, &format!("exhaustive {{{}}}", names(&variants)));
                }
                format!("enum{}", signatures.generics(&enumeration.generics))
            }
            ItemEnum::Union(union) => {
                self.members(path, &self.items(&union.fields));
                self.impls(path, &union.impls);
                format!("union{}", signatures.generics(&union.generics))
            }
            ItemEnum::TypeAlias(alias) => {
                format!("type{} = {}", signatures.generics(&alias.generics), signatures.type_(&alias.type_))
            }
            ItemEnum::AssocType { generics, bounds, .. } => {
                format!("type{}{}", signatures.generics(generics), signatures.bounds(": ", bounds))
            }
            ItemEnum::Constant { type_, .. } | ItemEnum::AssocConst { type_, .. } => {
                format!("const {}", signatures.type_(type_))
            }
            ItemEnum::Static(value) => {
                format!("static {}{}", when(value.is_mutable, "mut "), signatures.type_(&value.type_))
            }
            other => format!("{:?}", other.item_kind()).to_lowercase(),
        };
        self.add(path, &format!("{}{fact}", when(is_non_exhaustive, "non_exhaustive ")));
    }

    fn structure(&mut self, path: &str, structure: &'a Struct, is_non_exhaustive: bool) -> String {
        let (fields, all_public) = match &structure.kind {
            StructKind::Unit => (Vec::new(), true),
            StructKind::Tuple(ids) => (self.items(ids.iter().flatten()), ids.iter().all(Option::is_some)),
            StructKind::Plain { fields, has_stripped_fields } => (self.items(fields), !has_stripped_fields),
        };
        if all_public && !is_non_exhaustive {
            let shape = match structure.kind {
                StructKind::Unit => "unit".to_owned(),
                StructKind::Tuple(_) => format!("({})", names(&fields)),
                StructKind::Plain { .. } => format!("{{{}}}", names(&fields)),
            };
            self.add(path, &format!("exhaustive {shape}"));
        }
        self.members(path, &fields);
        self.impls(path, &structure.impls);
        format!("struct{}", self.signatures.generics(&structure.generics))
    }

    /// Describes a variant. If it is exhaustive, the fact lists its fields, so adding a field is reported as breaking.
    fn variant(&mut self, path: &str, variant: &'a Variant, is_non_exhaustive: bool) -> String {
        let field = |item: &Item| match &item.inner {
            ItemEnum::StructField(type_) => self.signatures.type_(type_),
            _ => String::new(),
        };
        let (fields, shape) = match &variant.kind {
            VariantKind::Plain => (Vec::new(), String::new()),
            VariantKind::Tuple(ids) => {
                let fields = self.items(ids.iter().flatten());
                let shape = format!("({})", join(fields.iter().map(|item| field(item)), ", "));
                (fields, shape)
            }
            VariantKind::Struct { fields, .. } => {
                let mut fields = self.items(fields);
                fields.sort_by_key(|item| name(item));
                let shape = join(fields.iter().map(|item| format!("{}: {}", name(item), field(item))), ", ");
                (fields, format!(" {{{shape}}}"))
            }
        };
        if is_non_exhaustive {
            self.members(path, &fields);
        }
        let number = list(" = ", variant.discriminant.iter().map(|number| number.value.clone()), "");
        format!("variant{}{number}", when(!is_non_exhaustive, &shape))
    }

    fn trait_(&mut self, path: &str, trait_: &'a Trait) -> String {
        let mut items = self.items(&trait_.items);
        self.members(path, &items);
        items.retain(|item| match &item.inner {
            ItemEnum::Function(function) => !function.has_body,
            ItemEnum::AssocConst { value, .. } => value.is_none(),
            _ => true,
        });
        self.add(path, &format!("requires {{{}}}", names(&items)));
        if trait_.is_dyn_compatible {
            self.add(path, "dyn-compatible");
        }
        // Skip impls for this crate's own types, which are already recorded under the type.
        for item in self.items(&trait_.implementations) {
            if let ItemEnum::Impl(block) = &item.inner
                && block.blanket_impl.is_none()
                && !self.is_local(&block.for_)
            {
                self.trait_impl(path, block);
            }
        }
        let (generics, bounds) =
            (self.signatures.generics(&trait_.generics), self.signatures.bounds(": ", &trait_.bounds));
        format!("{}trait{generics}{bounds}", when(trait_.is_unsafe, "unsafe "))
    }

    fn is_local(&self, type_: &Type) -> bool {
        let Type::ResolvedPath(path) = type_ else { return false };
        self.docs.paths.get(&path.id).is_some_and(|summary| summary.crate_id == 0)
    }

    fn impls(&mut self, path: &str, ids: &'a [Id]) {
        for item in self.items(ids) {
            let ItemEnum::Impl(block) = &item.inner else { continue };
            if block.trait_.is_none() {
                self.inherent_impl(path, block);
            } else if block.blanket_impl.is_none() && !block.is_negative {
                self.trait_impl(path, block);
            }
        }
    }

    /// Records an inherent impl's items, each with the impl block's bounds, since those restrict callers too.
    fn inherent_impl(&mut self, path: &str, block: &'a Impl) {
        let (generics, type_) = (&block.generics, self.signatures.type_(&block.for_));
        let (parameters, where_clause) =
            (self.signatures.parameters(&generics.params), self.signatures.where_clause(generics));
        let context = format!(" in impl{parameters} {type_}{where_clause}");
        let mut members = BTreeSet::new();
        FactCollector { output: &mut members, ..*self }.members(path, &self.items(&block.items));
        self.output.extend(members.into_iter().map(|fact| fact + when(type_.contains('<'), &context)));
    }

    fn trait_impl(&mut self, path: &str, block: &'a Impl) {
        let signatures = self.signatures;
        let trait_ = block.trait_.as_ref().map(|trait_| signatures.path(trait_)).unwrap_or_default();
        let is_ignored_auto_trait = block.is_synthetic && trait_ != "Send" && trait_ != "Sync";
        if is_ignored_auto_trait || UNSTABLE_TRAITS.contains(&trait_.as_str()) {
            return;
        }
        let mut types = BTreeSet::new();
        for item in self.items(&block.items) {
            if let ItemEnum::AssocType { type_, .. } = &item.inner {
                types.insert(format!("{}{}", name(item), signatures.optional("=", type_.as_ref())));
            }
        }
        let types = list("{", types.into_iter(), "}");
        let (parameters, type_) =
            (signatures.parameters(&block.generics.params), signatures.type_(&block.for_));
        let omit_target = parameters.is_empty() && path.rsplit("::").next() == Some(&type_);
        let (target, where_clause) = (format!(" for {type_}"), signatures.where_clause(&block.generics));
        self.add(
            path,
            &format!("impl{parameters} {trait_}{types}{}{where_clause}", when(!omit_target, &target)),
        );
    }
}

fn name(item: &Item) -> &str {
    item.name.as_deref().unwrap_or_default()
}

fn names(items: &[&Item]) -> String {
    let sorted: BTreeSet<_> = items.iter().map(|item| name(item).to_owned()).collect();
    join(sorted.into_iter(), ", ")
}
