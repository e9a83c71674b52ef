//! Rules about banned code, with a replacement for each ban. They cover only what the lints in
//! Cargo.toml do not enforce.

use super::tokens::{self, Token};
use super::tree::{RustFile, SourceFile};
use super::{Finding, Tree};

/// The only file that may switch off the lint `unsafe_code`.
const UNSAFE_FILE: &str = "raft-log/src/map.rs";

/// One ban: the token sequences that it forbids, where it applies, and what to do instead.
struct BannedCode {
    scope: Scope,
    sequences: &'static [&'static [&'static str]],
    advice: &'static str,
}

/// The code that a ban applies to.
#[derive(Clone, Copy)]
enum Scope {
    /// All files.
    Everywhere,
    /// Library code except tests.
    Library,
}

const BANNED_CODE: [BannedCode; 3] = [
    BannedCode {
        scope: Scope::Everywhere,
        sequences: &[&["#", "[", "ignore", "]"]],
        advice: "give the reason, as in #[ignore = \"slow\"]",
    },
    BannedCode {
        scope: Scope::Everywhere,
        sequences: &[&["#", "[", "should_panic"]],
        advice: "assert on the returned error instead",
    },
    BannedCode {
        scope: Scope::Library,
        sequences: &[&["println", "!"], &["eprintln", "!"], &["print", "!"], &["eprint", "!"]],
        advice: "return the text, or emit a tracing event",
    },
];

/// The only source of packages that Cargo.lock may contain.
const PACKAGE_SOURCE: &str = "source = \"registry+https://github.com/rust-lang/crates.io-index\"";

/// Checks that only [`UNSAFE_FILE`] mentions the `unsafe_code` lint. The workspace denies unsafe code with this lint,
/// but any file could otherwise switch it off with an attribute.
pub(crate) fn unsafe_lint(tree: &Tree) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (file, rust) in tree.rust_files().filter(|(file, _)| file.path != UNSAFE_FILE) {
        for line in tokens::find(&rust.tokens, &["unsafe_code"]) {
            findings.push(Finding::new(
                &file.path,
                line,
                format!(
                    "mentions the `unsafe_code` lint, which only {UNSAFE_FILE} may disable; use safe code \
                     instead"
                ),
            ));
        }
    }
    findings
}

/// Checks that each ignored test gives a reason, that no test expects a panic, and that no library prints.
pub(crate) fn banned_code(tree: &Tree) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (file, rust) in tree.rust_files() {
        for banned in &BANNED_CODE {
            let tokens = banned.scope.tokens(file, rust);
            for words in banned.sequences {
                let message = format!("{}; {}", words.concat(), banned.advice);
                findings.extend(
                    tokens::find(tokens, words).map(|line| Finding::new(&file.path, line, &*message)),
                );
            }
        }
    }
    findings
}

impl Scope {
    /// The tokens of a file that the ban applies to.
    fn tokens<'a>(self, file: &SourceFile, rust: &'a RustFile) -> &'a [Token] {
        match self {
            Self::Everywhere => &rust.tokens,
            Self::Library if is_in_binary(&file.path) => &[],
            Self::Library => &rust.non_test.tokens,
        }
    }
}

/// Whether a file is part of an executable, and not of a library. Only executables may print.
fn is_in_binary(path: &str) -> bool {
    let relative_path = path.split_once('/').map_or(path, |(_, relative_path)| relative_path);
    path.starts_with("xtask/")
        || ["src/bin/", "src/main.rs", "examples/", "chaos/", "testkit/", "build.rs"]
            .iter()
            .any(|prefix| relative_path.starts_with(prefix))
}

/// Checks that Cargo.lock exists, and that all its external packages come from crates.io.
pub(crate) fn lock_file(tree: &Tree) -> Vec<Finding> {
    let Some(file) = tree.file("Cargo.lock") else {
        return vec![Finding::new(
            "Cargo.lock",
            1,
            "is missing; commit it, so that all builds use the same versions",
        )];
    };
    let sources = file.text.lines().enumerate().filter(|(_, line)| line.starts_with("source = "));
    let disallowed = sources.filter(|(_, line)| *line != PACKAGE_SOURCE);
    let message = "the package is not from crates.io; use a version published there";
    disallowed.map(|(number, _)| Finding::new(&file.path, number + 1, message)).collect()
}
