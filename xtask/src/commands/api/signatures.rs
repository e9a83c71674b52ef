//! Writes types, generics and signatures as text.
//!
//! Types are named by their last path segment and parameter names are omitted, so moving a definition or renaming a
//! parameter does not change the output.

use rustdoc_types::{
    Abi, AssocItemConstraint, AssocItemConstraintKind, Crate, Function, FunctionHeader, FunctionSignature,
    GenericArg, GenericArgs, GenericBound, GenericParamDef, GenericParamDefKind, Generics, Path,
    PreciseCapturingArg, Term, TraitBoundModifier, Type, WherePredicate,
};

/// Writes the signatures of one crate.
#[derive(Clone, Copy)]
pub(super) struct Signatures<'a>(pub(super) &'a Crate);

/// Joins `parts` and wraps them in `open` and `close`. Returns an empty string if there are no parts.
pub(super) fn list(open: &str, parts: impl Iterator<Item = String>, close: &str) -> String {
    let text = join(parts, ", ");
    if text.is_empty() { text } else { format!("{open}{text}{close}") }
}

pub(super) fn join(parts: impl Iterator<Item = String>, separator: &str) -> String {
    parts.collect::<Vec<_>>().join(separator)
}

/// Returns `word` if `condition` holds, or an empty string otherwise.
pub(super) const fn when(condition: bool, word: &str) -> &str {
    if condition { word } else { "" }
}

impl Signatures<'_> {
    pub(super) fn function(self, function: &Function) -> String {
        let Generics { params, .. } = &function.generics;
        let (header, call) = (header(&function.header), self.inputs_and_output(&function.sig));
        format!("{header}{}{call}{}", self.parameters(params), self.where_clause(&function.generics))
    }

    /// The generic parameters and the `where` clause.
    pub(super) fn generics(self, generics: &Generics) -> String {
        self.parameters(&generics.params) + &self.where_clause(generics)
    }

    pub(super) fn type_(self, type_: &Type) -> String {
        match type_ {
            Type::ResolvedPath(path) => self.path(path),
            Type::Generic(name) | Type::Primitive(name) => name.clone(),
            Type::DynTrait(object) => {
                let traits = object.traits.iter();
                let traits =
                    traits.map(|bound| self.binder(&bound.generic_params) + &self.path(&bound.trait_));
                format!("dyn {}", join(traits.chain(object.lifetime.clone()), " + "))
            }
            Type::FunctionPointer(pointer) => {
                self.binder(&pointer.generic_params)
                    + &header(&pointer.header)
                    + &self.inputs_and_output(&pointer.sig)
            }
            Type::Tuple(types) => format!("({}{})", self.types(types), when(types.len() == 1, ",")),
            Type::Slice(element) => format!("[{}]", self.type_(element)),
            Type::Array { type_, len } => format!("[{}; {len}]", self.type_(type_)),
            Type::Pat { type_, .. } => self.type_(type_),
            Type::ImplTrait(bounds) => self.bounds("impl ", bounds),
            Type::Infer => "_".to_owned(),
            Type::RawPointer { is_mutable, type_ } => {
                format!("*{} {}", if *is_mutable { "mut" } else { "const" }, self.type_(type_))
            }
            Type::BorrowedRef { lifetime, is_mutable, type_ } => {
                let lifetime = list("", lifetime.iter().cloned(), " ");
                format!("&{lifetime}{}{}", when(*is_mutable, "mut "), self.type_(type_))
            }
            Type::QualifiedPath { name, args, self_type, .. } => {
                format!("{}::{name}{}", self.type_(self_type), self.arguments(args.as_deref()))
            }
        }
    }

    /// Formats a path using the item's original name, so that import aliases do not affect the output.
    pub(super) fn path(self, path: &Path) -> String {
        let original_name = self.0.paths.get(&path.id).and_then(|summary| summary.path.last());
        let name = original_name.unwrap_or(&path.path).rsplit("::").next().unwrap_or_default();
        format!("{name}{}", self.arguments(path.args.as_deref()))
    }

    /// Returns `prefix` and the sorted bounds, or an empty string if there are no bounds.
    pub(super) fn bounds(self, prefix: &str, bounds: &[GenericBound]) -> String {
        let mut bounds: Vec<_> = bounds.iter().map(|bound| self.bound(bound)).collect();
        bounds.sort();
        format!("{}{}", when(!bounds.is_empty(), prefix), bounds.join(" + "))
    }

    fn bound(self, bound: &GenericBound) -> String {
        match bound {
            GenericBound::TraitBound { trait_, generic_params, modifier } => {
                let maybe = when(*modifier == TraitBoundModifier::Maybe, "?");
                format!("{}{maybe}{}", self.binder(generic_params), self.path(trait_))
            }
            GenericBound::Outlives(lifetime) => lifetime.clone(),
            GenericBound::Use(captured) => {
                let names = captured.iter().map(|argument| match argument {
                    PreciseCapturingArg::Lifetime(name) | PreciseCapturingArg::Param(name) => name.clone(),
                });
                format!("use<{}>", join(names, ", "))
            }
        }
    }

    fn types(self, types: &[Type]) -> String {
        join(types.iter().map(|type_| self.type_(type_)), ", ")
    }

    fn inputs_and_output(self, signature: &FunctionSignature) -> String {
        let inputs = signature.inputs.iter().map(|(name, type_)| match (name.as_str(), self.type_(type_)) {
            ("self", text) if text.ends_with("Self") => text.replace("Self", "self"),
            ("self", text) => format!("self: {text}"),
            (_, text) => text,
        });
        format!("({}){}", join(inputs, ", "), self.optional(" -> ", signature.output.as_ref()))
    }

    pub(super) fn optional(self, prefix: &str, type_: Option<&Type>) -> String {
        type_.map_or_else(String::new, |type_| format!("{prefix}{}", self.type_(type_)))
    }

    fn arguments(self, arguments: Option<&GenericArgs>) -> String {
        match arguments {
            None => String::new(),
            Some(GenericArgs::AngleBracketed { args, constraints }) => {
                let args = args.iter().map(|argument| match argument {
                    GenericArg::Lifetime(name) => name.clone(),
                    GenericArg::Type(type_) => self.type_(type_),
                    GenericArg::Const(constant) => constant.expr.clone(),
                    GenericArg::Infer => "_".to_owned(),
                });
                list("<", args.chain(constraints.iter().map(|constraint| self.constraint(constraint))), ">")
            }
            Some(GenericArgs::Parenthesized { inputs, output }) => {
                format!("({}){}", self.types(inputs), self.optional(" -> ", output.as_ref()))
            }
            Some(GenericArgs::ReturnTypeNotation) => "(..)".to_owned(),
        }
    }

    fn constraint(self, constraint: &AssocItemConstraint) -> String {
        let binding = match &constraint.binding {
            AssocItemConstraintKind::Equality(term) => format!(" = {}", self.term(term)),
            AssocItemConstraintKind::Constraint(bounds) => self.bounds(": ", bounds),
        };
        format!("{}{}{binding}", constraint.name, self.arguments(constraint.args.as_deref()))
    }

    fn term(self, term: &Term) -> String {
        match term {
            Term::Type(type_) => self.type_(type_),
            Term::Constant(constant) => constant.expr.clone(),
        }
    }

    fn binder(self, parameters: &[GenericParamDef]) -> String {
        if parameters.is_empty() { String::new() } else { format!("for{} ", self.parameters(parameters)) }
    }

    pub(super) fn parameters(self, parameters: &[GenericParamDef]) -> String {
        let texts = parameters.iter().filter_map(|GenericParamDef { name, kind }| match kind {
            // The compiler adds this parameter for an argument of the form `impl Trait`.
            GenericParamDefKind::Type { is_synthetic: true, .. } => None,
            GenericParamDefKind::Type { bounds, default, .. } => {
                Some(format!("{name}{}{}", self.bounds(": ", bounds), self.optional(" = ", default.as_ref())))
            }
            GenericParamDefKind::Lifetime { outlives } => Some(lifetime_bounds(name, outlives)),
            GenericParamDefKind::Const { type_, default } => Some(format!(
                "const {name}: {}{}",
                self.type_(type_),
                list(" = ", default.iter().cloned(), "")
            )),
        });
        list("<", texts, ">")
    }

    pub(super) fn where_clause(self, generics: &Generics) -> String {
        let conditions = generics.where_predicates.iter().map(|predicate| match predicate {
            WherePredicate::BoundPredicate { type_, bounds, generic_params } => {
                self.binder(generic_params) + &self.type_(type_) + &self.bounds(": ", bounds)
            }
            WherePredicate::LifetimePredicate { lifetime, outlives } => lifetime_bounds(lifetime, outlives),
            WherePredicate::EqPredicate { lhs, rhs } => format!("{} = {}", self.type_(lhs), self.term(rhs)),
        });
        let mut conditions: Vec<_> = conditions.collect();
        conditions.sort();
        list(" where ", conditions.into_iter(), "")
    }
}

fn lifetime_bounds(lifetime: &str, others: &[String]) -> String {
    format!("{lifetime}{}{}", when(!others.is_empty(), ": "), others.join(" + "))
}

fn header(header: &FunctionHeader) -> String {
    let words = [
        when(header.is_const, "const "),
        when(header.is_async, "async "),
        when(header.is_unsafe, "unsafe "),
        when(header.abi != Abi::Rust, "extern "),
        "fn",
    ];
    words.concat()
}
