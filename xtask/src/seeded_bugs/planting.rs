//! Inserts seeded bugs into source code. Each edit site becomes a `match` with one arm per bug and one for the original
//! code.

use std::collections::BTreeMap;
use std::ops::Range;

use super::{Edit, Fault};

/// The source without white space, and the original position of each byte.
struct Compact {
    bytes: Vec<u8>,
    places: Vec<usize>,
}

impl Compact {
    fn new(text: &str) -> Self {
        let solid = text.bytes().enumerate().filter(|(_, byte)| !byte.is_ascii_whitespace());
        let (places, bytes) = solid.unzip();
        Self { bytes, places }
    }

    /// The byte range of the source that `edit` replaces. The range is empty if the edit only inserts code.
    fn find(&self, edit: &Edit) -> Result<Range<usize>, Fault> {
        let [before, old, after] = [&edit.before, &edit.old, &edit.after].map(|text| Self::new(text).bytes);
        let wanted = [&before[..], &old, &after].concat();
        let found: Vec<usize> = match wanted.len() {
            0 => Vec::new(),
            length => {
                let windows = self.bytes.windows(length).enumerate();
                windows.filter(|(_, window)| *window == wanted).map(|(at, _)| at).collect()
            }
        };
        let [at] = found[..] else {
            let what = format!(
                "{}: the code to replace occurs {} times, but must occur exactly once; update the edit, or add \
                 context lines",
                edit.file,
                found.len()
            );
            return Err(Fault { line: edit.line, what });
        };
        let first = at + before.len();
        let start = self.places.get(first).map_or_else(|| self.places[first - 1] + 1, |place| *place);
        let end = if old.is_empty() { start } else { self.places[first + old.len() - 1] + 1 };
        Ok(start..end)
    }
}

/// Returns `source` with a `match` at each edit site. `edits` holds `(bug number, edit)` pairs.
///
/// # Errors
/// An edit does not match the file exactly once, or two edits overlap.
pub(crate) fn plant(source: &str, edits: &[(usize, &Edit)]) -> Result<String, Fault> {
    let compact = Compact::new(source);
    let mut places: BTreeMap<(usize, usize), Vec<(usize, &Edit)>> = BTreeMap::new();
    for (number, edit) in edits {
        let Range { start, end } = compact.find(edit)?;
        places.entry((start, end)).or_default().push((*number, edit));
    }
    let (mut planted, mut done) = (String::new(), 0);
    for ((start, end), edits) in places {
        if start < done {
            let what = format!("{}: this code overlaps with another edit", edits[0].1.file);
            return Err(Fault { line: edits[0].1.line, what });
        }
        planted += &source[done..start];
        planted += &switch(&source[start..end], &edits);
        done = end;
    }
    Ok(planted + &source[done..])
}

fn switch(original: &str, edits: &[(usize, &Edit)]) -> String {
    let arms: String =
        edits.iter().map(|(number, edit)| format!("{number} => {{ {} }}\n", edit.new)).collect();
    let switch = format!("match crate::seeded::planted() {{ {arms} _ => {{ {original} }} }}");
    let is_statement = original.is_empty() || original.ends_with([';', '}']);
    if is_statement { format!("{switch}\n") } else { format!("({switch})") }
}
