//! Parses a YAML document into a tree. Like etcd, it uses a port of libyaml, so both accept the same input.
//!
//! Invariant (bounded tree): no input can overflow the stack or exhaust memory.

use std::collections::BTreeMap;

use libyaml_safer::{EventData, Parser};

/// Real config files nest about four levels deep.
const MAX_DEPTH: usize = 32;

/// Limit on the total bytes copied by alias expansion.
const MAX_COPIED_BYTES: usize = 1 << 20;

/// A Unicode private-use character that replaces `!` to hide a tag from the parser.
const TAG_PLACEHOLDER: &str = "\u{10fffd}";

#[derive(Clone, Debug)]
pub(super) enum Value {
    Null,
    /// `is_plain` means unquoted and untagged. Only plain scalars can be numbers.
    Scalar {
        text: String,
        is_plain: bool,
    },
    List(Vec<Self>),
    /// Key-value pairs in document order, including duplicates.
    Section(Vec<(Self, Self)>),
}

impl Value {
    /// Returns the tree's size in bytes and its depth.
    fn size(&self) -> (usize, usize) {
        let children: Vec<_> = match self {
            Self::Null => return (size_of::<Self>(), 0),
            Self::Scalar { text, .. } => return (size_of::<Self>() + text.len(), 0),
            Self::List(items) => items.iter().collect(),
            Self::Section(keys) => keys.iter().flat_map(|(key, value)| [key, value]).collect(),
        };
        let add = |(bytes, levels): (usize, usize), child: &Self| {
            let (child_bytes, child_levels) = child.size();
            (bytes + child_bytes, levels.max(child_levels + 1))
        };
        children.into_iter().fold((size_of::<Self>(), 1), add)
    }
}

/// Returns the first document.
pub(super) fn parse(text: &str) -> Result<Value, String> {
    if text.contains("%TAG") {
        return Err("the YAML %TAG directive is not supported: remove it".to_owned());
    }
    // The parser requires a trailing newline.
    let text = escape_unsafe_tags(text) + "\n";
    let mut parser = Parser::new();
    parser.set_input(text.as_bytes());
    let mut builder = Builder { parser, anchors: BTreeMap::new(), copied_bytes: 0, line: 0 };
    Ok(builder.next(0)?.unwrap_or(Value::Null))
}

/// Turns tags that contain `,` or `%` into ordinary text, because the parser panics on a comma or invalid escape in a
/// tag.
fn escape_unsafe_tags(text: &str) -> String {
    let hide = |word: &str| {
        if word.contains([',', '%']) { word.replace('!', TAG_PLACEHOLDER) } else { word.to_owned() }
    };
    text.split_inclusive([' ', '\t', '\n']).map(hide).collect()
}

struct Builder<'a> {
    parser: Parser<&'a [u8]>,
    anchors: BTreeMap<String, Value>,
    copied_bytes: usize,
    /// The line of the last event.
    line: u64,
}

impl Builder<'_> {
    /// Parses the next value at nesting level `depth`. Returns `None` at the end of the enclosing list or section.
    fn next(&mut self, depth: usize) -> Result<Option<Value>, String> {
        let event = self.parser.parse().map_err(|error| format!("{error} (expected YAML)"))?;
        self.line = event.start_mark.line + 1;
        let (anchor, value) = match event.data {
            EventData::StreamStart { .. } | EventData::DocumentStart { .. } => return self.next(depth),
            EventData::StreamEnd
            | EventData::DocumentEnd { .. }
            | EventData::SequenceEnd
            | EventData::MappingEnd => {
                return Ok(None);
            }
            EventData::Alias { anchor } => return self.expand_alias(&anchor, depth).map(Some),
            EventData::Scalar { anchor, value: text, plain_implicit: is_plain, .. } => {
                let is_null = is_plain && matches!(&*text, "" | "~" | "null" | "Null" | "NULL");
                (
                    anchor,
                    if is_null {
                        Value::Null
                    } else {
                        Value::Scalar { text: text.replace(TAG_PLACEHOLDER, "!"), is_plain }
                    },
                )
            }
            EventData::SequenceStart { anchor, .. } => (anchor, Value::List(self.items(depth + 1)?)),
            EventData::MappingStart { anchor, .. } => {
                let mut items = self.items(depth + 1)?.into_iter();
                let keys = std::iter::from_fn(|| items.next().zip(items.next()));
                (anchor, Value::Section(keys.collect()))
            }
        };
        if let Some(anchor) = anchor {
            self.anchors.insert(anchor, value.clone());
        }
        Ok(Some(value))
    }

    fn items(&mut self, depth: usize) -> Result<Vec<Value>, String> {
        self.check_depth(depth)?;
        let mut items = Vec::new();
        while let Some(item) = self.next(depth)? {
            items.push(item);
        }
        Ok(items)
    }

    fn expand_alias(&mut self, anchor: &str, depth: usize) -> Result<Value, String> {
        let line = self.line;
        let value = self
            .anchors
            .get(anchor)
            .ok_or_else(|| format!("line {line}: alias refers to undefined anchor {anchor}"))?;
        let (bytes, levels) = value.size();
        self.check_depth(depth + levels)?;
        self.copied_bytes += bytes;
        if self.copied_bytes > MAX_COPIED_BYTES {
            return Err(format!(
                "the YAML aliases up to line {line} expand to {} bytes, but the limit is {MAX_COPIED_BYTES}: use \
                 fewer aliases",
                self.copied_bytes
            ));
        }
        Ok(value.clone())
    }

    fn check_depth(&self, levels: usize) -> Result<(), String> {
        if levels > MAX_DEPTH {
            let line = self.line;
            return Err(format!(
                "line {line} is nested {levels} levels deep, but the limit is {MAX_DEPTH}: reduce the nesting"
            ));
        }
        Ok(())
    }
}
