//! Checks that destructive shell blocks in the docs are safe to paste into a terminal. A block is destructive if it
//! moves, deletes or overwrites files.
//!
//! An interactive shell continues after a failed command, and expands an unset variable to nothing. `set -eu` would close
//! the reader's terminal on an error, so these blocks must instead be a single `&&` chain and guard each variable with
//! `${NAME:?}`. The rule does not check that a block is safe to run twice.

use super::{Finding, Tree};

const DESTRUCTIVE: [&str; 8] = ["chown", "cp", "dd", "delete", "-delete", "ln", "mv", "rm"];

/// A line of a shell block, without its comment.
struct Line<'a> {
    number: usize,
    code: &'a str,
}

pub(crate) fn shell_blocks(tree: &Tree) -> Vec<Finding> {
    let documents = tree.files.iter().filter(|file| file.path.ends_with(".md"));
    documents.flat_map(|file| check(&file.path, &file.text)).collect()
}

fn check(path: &str, text: &str) -> Vec<Finding> {
    let mut findings = Vec::new();
    for block in blocks(text) {
        if !block.iter().any(|line| is_destructive(line.code)) {
            continue;
        }
        for line in &block[..block.len() - 1] {
            if !line.code.ends_with("&&") && !line.code.ends_with('\\') {
                let message = "this shell block modifies files and would keep running if this line failed; end the line \
                     with &&";
                findings.push(Finding::new(path, line.number, message));
            }
        }
        let mut code_so_far = String::new();
        for line in &block {
            code_so_far = format!("{code_so_far} {}", line.code);
            for name in variables(line.code) {
                if !code_so_far.contains(&format!("${{{name}:?"))
                    && !code_so_far.contains(&format!(" {name}="))
                {
                    let message =
                        format!("this block changes files, and {name} may be unset; write ${{{name}:?}}");
                    findings.push(Finding::new(path, line.number, message));
                }
            }
        }
    }
    findings
}

fn blocks(text: &str) -> Vec<Vec<Line<'_>>> {
    let mut lines = (1..).zip(text.lines().map(str::trim));
    let mut blocks = Vec::new();
    while lines.any(|(_, line)| matches!(line, "```sh" | "```bash" | "```shell")) {
        let mut block = Vec::new();
        for (number, line) in lines.by_ref().take_while(|(_, line)| *line != "```") {
            let code = line.split_once("# ").map_or(line, |(code, _)| code.trim_end());
            if !code.is_empty() {
                block.push(Line { number, code });
            }
        }
        blocks.push(block);
    }
    blocks
}

fn is_destructive(code: &str) -> bool {
    // Match `install` only as a command, not as a package manager's subcommand.
    let installs = code.starts_with("install ") || code.contains("sudo install ");
    installs || code.split([' ', '(', '\'', '"']).any(|word| DESTRUCTIVE.contains(&word))
}

/// The variables that `code` expands without a default.
fn variables(code: &str) -> impl Iterator<Item = &str> {
    code.split('$').skip(1).filter_map(|expansion| {
        let expansion = expansion.trim_start_matches('{');
        let rest = expansion.trim_start_matches(|c: char| c.is_ascii_alphanumeric() || c == '_');
        let name = expansion.strip_suffix(rest)?;
        (!name.is_empty() && !rest.starts_with(":-")).then_some(name)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_destructive_block_must_stop_at_failures_and_unset_variables() {
        for (block, is_safe) in [
            ("kvctl get $KEY # do not delete it\ncargo install kvd", true),
            ("restore \\\n new && # a comment\nmv new data", true),
            ("restore new\nmv new data", false),
            ("sudo install a b\nsystemctl start kvd", false),
            ("mv \"${DIR%/}\"/* old", false),
            ("test -d ${DIR:?} &&\nrm $DIR/a", true),
            ("rm $DIR/a &&\ntest -d ${DIR:?}", false),
            ("old=$(mktemp -d) &&\nmv a $old", true),
            ("find ${WAL:-$DIR/wal} -delete", false),
            ("find ${WAL:-${DIR:?}/wal} -delete", true),
        ] {
            let findings = check("a.md", &format!("   ```sh\n{block}\n   ```\nrm $PROSE\n"));
            assert_eq!(findings.is_empty(), is_safe, "{block}");
        }
    }
}
