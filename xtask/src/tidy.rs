//! The repository's rules. Each rule is a function that takes the source tree and returns the violations.
//!
//! To add a rule, write the function in the matching file and list it in [`RULES`]. Then add a violation of
//! this rule to `tests/it/tidy.rs`. A test in that file fails if a rule has no example violation.

mod crates;
mod documents;
mod imports;
mod links;
mod purity;
mod seeded_bugs;
mod shape;
mod shell_blocks;
mod tokens;
mod tree;
mod words;

pub(crate) use self::links::GUIDE_PAGES;
pub(crate) use self::tree::Tree;

/// A rule of the repository: its name, and the function that finds its violations.
#[derive(Clone, Copy)]
pub(crate) struct Rule {
    pub(crate) name: &'static str,
    pub(crate) check: fn(&Tree) -> Vec<Finding>,
}

/// A violation of a rule.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Finding {
    /// Path relative to the workspace root.
    pub(crate) path: String,
    /// Line number, counted from 1. A violation that concerns the whole file has line 1.
    pub(crate) line: usize,
    pub(crate) message: String,
}

impl Finding {
    fn new(path: &str, line: usize, message: impl Into<String>) -> Self {
        Self { path: path.to_owned(), line, message: message.into() }
    }
}

/// All rules, in the order they run.
pub(crate) const RULES: &[Rule] = &[
    Rule { name: "workspace-members", check: crates::workspace_members },
    Rule { name: "crate-edges", check: crates::crate_edges },
    Rule { name: "core-dependencies", check: crates::core_dependencies },
    Rule { name: "core-features", check: crates::core_features },
    Rule { name: "core-purity", check: purity::core_purity },
    Rule { name: "import-circles", check: imports::import_cycles },
    Rule { name: "layer-order", check: imports::layer_order },
    Rule { name: "seeded-bugs", check: seeded_bugs::seeded_bugs },
    Rule { name: "lexes", check: shape::lexes },
    Rule { name: "file-length", check: shape::file_length },
    Rule { name: "function-length", check: shape::function_length },
    Rule { name: "module-doc", check: shape::module_doc },
    Rule { name: "unsafe", check: words::unsafe_lint },
    Rule { name: "banned-code", check: words::banned_code },
    Rule { name: "lock-file", check: words::lock_file },
    Rule { name: "changelog", check: documents::changelog },
    Rule { name: "adr", check: documents::adr },
    Rule { name: "documents", check: documents::documents },
    Rule { name: "architecture", check: documents::architecture },
    Rule { name: "links", check: links::links },
    Rule { name: "guide-links", check: links::guide_links },
    Rule { name: "shell-blocks", check: shell_blocks::shell_blocks },
];
