//! Rules about the length of files and functions, and about module documentation.

use super::{Finding, Tree};

const MAX_FILE_LINES: usize = 600;
const MAX_FUNCTION_LINES: usize = 70;

/// Reports Rust files that cannot be tokenised, since the other rules silently skip them.
pub(crate) fn lexes(tree: &Tree) -> Vec<Finding> {
    let broken = tree.files.iter().filter(|file| file.path.ends_with(".rs") && file.rust.is_none());
    broken.map(|file| Finding::new(&file.path, 1, "is not valid Rust; run rustc for details")).collect()
}

/// Checks that every Rust file has at most [`MAX_FILE_LINES`] lines.
pub(crate) fn file_length(tree: &Tree) -> Vec<Finding> {
    let lengths = tree.rust_files().map(|(file, _)| (file, file.text.lines().count()));
    let long = lengths.filter(|(_, lines)| *lines > MAX_FILE_LINES);
    let message = |lines| {
        format!("has {lines} lines, but the limit is {MAX_FILE_LINES}; split the file into smaller modules")
    };
    long.map(|(file, lines)| Finding::new(&file.path, MAX_FILE_LINES + 1, message(lines))).collect()
}

/// Checks that every function has at most [`MAX_FUNCTION_LINES`] lines, from `fn` through the
/// closing brace.
pub(crate) fn function_length(tree: &Tree) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (file, rust) in tree.rust_files() {
        for function in &rust.functions {
            let lines = function.last_line - function.first_line + 1;
            if lines > MAX_FUNCTION_LINES {
                let message = format!(
                    "{} has {lines} lines, but the limit is {MAX_FUNCTION_LINES}; split the function into \
                     smaller functions",
                    function.name
                );
                findings.push(Finding::new(&file.path, function.first_line, message));
            }
        }
    }
    findings
}

/// Checks that every non-test Rust file starts with module documentation.
pub(crate) fn module_doc(tree: &Tree) -> Vec<Finding> {
    let undocumented =
        tree.rust_files().filter(|(file, rust)| !rust.is_test && !file.text.starts_with("//!"));
    let message =
        "does not start with a //! comment; add one that describes the module's purpose and invariants";
    undocumented.map(|(file, _)| Finding::new(&file.path, 1, message)).collect()
}
