//! Inserts seeded bugs into source code. Each edit site becomes a `match` with one arm per bug and one for the original
//! code.

use std::collections::BTreeMap;
use std::ops::Range;

use super::{CatalogueError, Edit};

/// The source without white space, and the original position of each byte.
struct StrippedSource {
    bytes: Vec<u8>,
    offsets: Vec<usize>,
}

impl StrippedSource {
    fn new(text: &str) -> Self {
        let non_whitespace = text.bytes().enumerate().filter(|(_, byte)| !byte.is_ascii_whitespace());
        let (offsets, bytes) = non_whitespace.unzip();
        Self { bytes, offsets }
    }

    /// The byte range of the source that `edit` replaces. The range is empty if the edit only inserts code.
    fn find(&self, edit: &Edit) -> Result<Range<usize>, CatalogueError> {
        let [before, old, after] = [&edit.before, &edit.old, &edit.after].map(|text| Self::new(text).bytes);
        let pattern = [&before[..], &old, &after].concat();
        let matches: Vec<usize> = match pattern.len() {
            0 => Vec::new(),
            length => {
                let windows = self.bytes.windows(length).enumerate();
                windows.filter(|(_, window)| *window == pattern).map(|(at, _)| at).collect()
            }
        };
        let [at] = matches[..] else {
            let message = format!(
                "{}: the code to replace occurs {} times, but must occur exactly once; update the edit, or add \
                 context lines",
                edit.file,
                matches.len()
            );
            return Err(CatalogueError { line: edit.line, message });
        };
        let first = at + before.len();
        let start = self.offsets.get(first).map_or_else(|| self.offsets[first - 1] + 1, |offset| *offset);
        let end = if old.is_empty() { start } else { self.offsets[first + old.len() - 1] + 1 };
        Ok(start..end)
    }
}

/// Returns `source` with a `match` at each edit site. `edits` holds `(bug number, edit)` pairs.
///
/// # Errors
/// An edit does not match the file exactly once, or two edits overlap.
pub(crate) fn plant(source: &str, edits: &[(usize, &Edit)]) -> Result<String, CatalogueError> {
    let stripped = StrippedSource::new(source);
    let mut sites: BTreeMap<(usize, usize), Vec<(usize, &Edit)>> = BTreeMap::new();
    for (number, edit) in edits {
        let Range { start, end } = stripped.find(edit)?;
        sites.entry((start, end)).or_default().push((*number, edit));
    }
    let (mut planted, mut copied_to) = (String::new(), 0);
    for ((start, end), edits) in sites {
        if start < copied_to {
            let message = format!("{}: this code overlaps with another edit", edits[0].1.file);
            return Err(CatalogueError { line: edits[0].1.line, message });
        }
        planted += &source[copied_to..start];
        planted += &render_match(&source[start..end], &edits);
        copied_to = end;
    }
    Ok(planted + &source[copied_to..])
}

fn render_match(original: &str, edits: &[(usize, &Edit)]) -> String {
    let arms: String =
        edits.iter().map(|(number, edit)| format!("{number} => {{ {} }}\n", edit.new)).collect();
    let expression = format!("match crate::seeded::planted() {{ {arms} _ => {{ {original} }} }}");
    let is_statement = original.is_empty() || original.ends_with([';', '}']);
    if is_statement { format!("{expression}\n") } else { format!("({expression})") }
}
