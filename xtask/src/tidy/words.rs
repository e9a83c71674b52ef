//! Rules about banned code and text, with a replacement for each. They cover only what the lints in
//! Cargo.toml do not enforce.

use super::tokens::{self, Token};
use super::tree::{Rust, SourceFile};
use super::{Finding, Tree};

/// The only file that may switch off the lint `unsafe_code`.
const UNSAFE_FILE: &str = "raft-log/src/map.rs";

/// One ban: the token sequences that it forbids, where it applies, and what to do instead.
struct BannedCode {
    scope: Scope,
    sequences: &'static [&'static [&'static str]],
    instead: &'static str,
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
        sequences: &[&["#", "[", "ignore"]],
        instead: "enable the test, or remove it",
    },
    BannedCode {
        scope: Scope::Everywhere,
        sequences: &[&["#", "[", "should_panic"]],
        instead: "assert on the returned error instead",
    },
    BannedCode {
        scope: Scope::Library,
        sequences: &[&["println", "!"], &["eprintln", "!"], &["print", "!"], &["eprint", "!"]],
        instead: "return the text, or emit a tracing event",
    },
];

/// Strings that no file may contain at the start of a word, each with the advice to print. `concat!` splits
/// each string, so that this file itself passes the check.
const BANNED_TEXT: [(&str, &str); 9] = [
    (concat!("/wo", "rk/"), "a machine-specific path; write it relative to the workspace"),
    (concat!("/ro", "ot/"), "a machine-specific path; write it relative to the workspace or to $HOME"),
    (concat!("/ho", "me/"), "a machine-specific path; write it relative to the workspace or to $HOME"),
    (concat!("/tmp/tar", "get"), "a machine-specific path; ask cargo metadata for the target directory"),
    (concat!("index.crates", ".io"), "a registry host; configure registries in cargo, not here"),
    (concat!("static.crates", ".io"), "a registry host; configure registries in cargo, not here"),
    (concat!("py", "pi.org"), "a registry host; configure registries in the tools, not here"),
    (concat!("registry.npm", "js.org"), "a registry host; configure registries in the tools, not here"),
    (concat!("deb.deb", "ian.org"), "a registry host; configure registries in the tools, not here"),
];

/// The only source of packages that Cargo.lock may contain.
const PACKAGE_SOURCE: &str = "source = \"registry+https://github.com/rust-lang/crates.io-index\"";

/// The lint `unsafe_code` denies unsafe code, but any file could switch it off. Only [`UNSAFE_FILE`] may
/// name the lint.
pub(crate) fn unsafe_lint(tree: &Tree) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (file, rust) in tree.rust().filter(|(file, _)| file.path != UNSAFE_FILE) {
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

/// The code contains no ignored tests, no tests that expect a panic, and no print statements in libraries.
pub(crate) fn banned_code(tree: &Tree) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (file, rust) in tree.rust() {
        for banned in &BANNED_CODE {
            let tokens = banned.scope.tokens(file, rust);
            for words in banned.sequences {
                let what = format!("{}; {}", words.concat(), banned.instead);
                findings
                    .extend(tokens::find(tokens, words).map(|line| Finding::new(&file.path, line, &*what)));
            }
        }
    }
    findings
}

impl Scope {
    /// The tokens of a file that the ban applies to.
    fn tokens<'a>(self, file: &SourceFile, rust: &'a Rust) -> &'a [Token] {
        match self {
            Self::Everywhere => &rust.tokens,
            Self::Library if is_program(&file.path) => &[],
            Self::Library => &rust.shipped.tokens,
        }
    }
}

/// Whether a file is part of an executable, and not of a library. Only executables may print.
fn is_program(path: &str) -> bool {
    let inside = path.split_once('/').map_or(path, |(_, inside)| inside);
    path.starts_with("xtask/")
        || ["src/bin/", "src/main.rs", "examples/", "chaos/", "testkit/", "build.rs"]
            .iter()
            .any(|program| inside.starts_with(program))
}

/// The repository contains no machine-specific paths or package registry host names.
pub(crate) fn banned_text(tree: &Tree) -> Vec<Finding> {
    let mut findings = Vec::new();
    for file in tree.files.iter().filter(|file| file.path != "Cargo.lock") {
        for (number, line) in file.text.lines().enumerate() {
            for (text, instead) in BANNED_TEXT.iter().filter(|(text, _)| starts_a_word(line, text)) {
                findings.push(Finding::new(&file.path, number + 1, format!("{text} is {instead}")));
            }
        }
    }
    findings
}

/// Whether `text` occurs in `line` at the start of a word.
fn starts_a_word(line: &str, text: &str) -> bool {
    let mut before = line.match_indices(text).map(|(at, _)| line[..at].chars().next_back());
    before.any(|before| before.is_none_or(|c| !c.is_alphanumeric() && !"._-~}".contains(c)))
}

/// All packages come from crates.io.
pub(crate) fn lock_file(tree: &Tree) -> Vec<Finding> {
    let Some(file) = tree.file("Cargo.lock") else {
        return vec![Finding::new(
            "Cargo.lock",
            1,
            "is missing; commit it, so that all builds use the same versions",
        )];
    };
    let sources = file.text.lines().enumerate().filter(|(_, line)| line.starts_with("source = "));
    let foreign = sources.filter(|(_, line)| *line != PACKAGE_SOURCE);
    let what = "the package is not from crates.io; use a version published there";
    foreign.map(|(number, _)| Finding::new(&file.path, number + 1, what)).collect()
}
