//! Checks that documentation links point to an existing file, directory or heading.

use super::{Finding, Tree};

const ALERTS: &str = "kv-service/deploy/alerts.yaml";

/// The pages of the manual that [`GUIDE_MODULE`] includes in rustdoc.
pub(crate) const GUIDE_PAGES: [&str; 2] = ["docs/library.md", "docs/library-database.md"];
const GUIDE_MODULE: &str = "kv-service/src/guide.rs";

/// Checks the relative links in all Markdown files and the runbook link of every alert. Links in code blocks are
/// ignored.
pub(crate) fn links(tree: &Tree) -> Vec<Finding> {
    let documents = tree.files.iter().filter(|file| file.path.ends_with(".md"));
    documents
        .flat_map(|file| targets(&file.text).map(|(line, target)| (file.path.as_str(), line, target)))
        .filter(|(from, _, target)| !target.contains("://") && !exists(tree, from, target))
        .chain(broken_runbooks(tree))
        .map(|(from, line, target)| {
            Finding::new(from, line, format!("the link to {target} is broken; correct or remove it"))
        })
        .collect()
}

/// Checks that the guide's links to other files also work in rustdoc. Each must be a reference, `[text][label]`, whose
/// label [`GUIDE_MODULE`] defines again before it includes the page.
pub(crate) fn guide_links(tree: &Tree) -> Vec<Finding> {
    let mut findings = Vec::new();
    let module = tree.file(GUIDE_MODULE).map_or("", |file| &file.text);
    for page in GUIDE_PAGES.iter().filter_map(|path| tree.file(path)) {
        let before = module.split_once(&format!("/{}\")", page.path)).map_or("", |(before, _)| before);
        let own_docs = before.rsplit("pub mod ").next().unwrap_or_default();
        let lines: Vec<_> = page.text.lines().collect();
        for (number, target) in targets(&page.text) {
            let label = definition(lines[number - 1]).map(|(label, _)| label);
            let is_redefined = label.is_some_and(|label| own_docs.contains(&format!("//! [{label}]: ")));
            if !(is_redefined || target.starts_with('#') || target.contains("://")) {
                let message = format!(
                    "the link to {target} is broken in rustdoc; write it as [text][label], and define the label \
                     both here and in {GUIDE_MODULE}"
                );
                findings.push(Finding::new(&page.path, number, message));
            }
        }
    }
    findings
}

/// The file, line and target of each `runbook` annotation that points to a missing section of the manual.
fn broken_runbooks(tree: &Tree) -> impl Iterator<Item = (&str, usize, &str)> {
    let text = tree.file(ALERTS).map_or("", |file| &file.text);
    (1..).zip(text.lines()).filter_map(|(number, line)| {
        let target = line.trim().strip_prefix("runbook: ")?;
        (!exists(tree, "docs/", target)).then_some((ALERTS, number, target))
    })
}

/// Line numbers and targets of the links `[text](target)`, and of the definitions `[label]: target`.
fn targets(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let mut is_code = false;
    let prose = (1..).zip(text.lines()).filter(move |(_, line)| {
        let fence = line.trim_start().starts_with("```");
        is_code ^= fence;
        !is_code && !fence
    });
    prose.flat_map(|(number, line)| {
        let after = line.split("](").skip(1);
        let inline = after.filter_map(|rest| rest.split_once(')')).map(|(target, _)| target);
        inline.chain(definition(line).map(|(_, target)| target)).map(move |target| (number, target))
    })
}

/// Parses `[label]: target`.
fn definition(line: &str) -> Option<(&str, &str)> {
    line.strip_prefix('[')?.split_once("]: ").filter(|(_, target)| !target.contains(' '))
}

fn exists(tree: &Tree, from: &str, target: &str) -> bool {
    let (path, heading) = target.split_once('#').unwrap_or((target, ""));
    let path = if path.is_empty() { from.to_owned() } else { resolve(from, path) };
    let Some(file) = tree.file(&path) else {
        // The target is a directory, or a file that is not text.
        return heading.is_empty() && tree.path_exists(&path);
    };
    heading.is_empty() || file.text.lines().filter_map(anchor).any(|anchor| anchor == heading)
}

/// Resolves `path` relative to the directory of `from`.
fn resolve(from: &str, path: &str) -> String {
    let mut parts: Vec<&str> = from.split('/').collect();
    parts.pop();
    for part in path.split('/') {
        match part {
            "" | "." => {}
            ".." => drop(parts.pop()),
            name => parts.push(name),
        }
    }
    parts.join("/")
}

/// Returns the anchor defined by a heading or by an `<a id="…"></a>` line (used to keep old links working).
fn anchor(line: &str) -> Option<String> {
    if let Some(rest) = line.strip_prefix("<a id=\"") {
        return rest.strip_suffix("\"></a>").map(str::to_owned);
    }
    let title = line.trim_start_matches('#').strip_prefix(' ').filter(|_| line.starts_with('#'))?;
    let slug_chars = title.trim().chars().filter(|c| c.is_alphanumeric() || "-_ ".contains(*c));
    Some(slug_chars.map(|c| if c == ' ' { '-' } else { c.to_ascii_lowercase() }).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_in_code_blocks_are_ignored() {
        let text = "a [b](c.md) and [d](e/f#g)\n```sh\n[no](no.md)\n```\n[h](#i)\n[j]: k.md\n";
        assert_eq!(targets(text).collect::<Vec<_>>(), [(1, "c.md"), (1, "e/f#g"), (5, "#i"), (6, "k.md")]);
    }

    #[test]
    fn paths_are_relative_to_the_directory_of_the_document() {
        for (from, path, expected) in [
            ("README.md", "docs/adr", "docs/adr"),
            ("docs/a.md", "../raft-core/", "raft-core"),
            ("docs/a.md", "b.md", "docs/b.md"),
        ] {
            assert_eq!(resolve(from, path), expected);
        }
    }

    #[test]
    fn headings_and_html_ids_define_anchors() {
        assert_eq!(
            anchor("## When a majority is lost, forever").as_deref(),
            Some("when-a-majority-is-lost-forever")
        );
        assert_eq!(anchor("#[test]"), None);
        assert_eq!(anchor("<a id=\"old-name\"></a>").as_deref(), Some("old-name"));
    }
}
